//! Invariants of segmentation and coalescing, shared by the fuzz target and the property tests.

use super::coalesce::Coalescer;
use super::offload::{Gso, HEADER, Offload};
use super::packet::{
    ACK, IPV4_HEADER, IPV6_HEADER, Layout, PSH, TCP_CHECKSUM, TCP_FLAGS, UDP, set_u16,
};
use super::segment::{self, SEGMENTS_MAX};

/// Splits a frame with its virtio-net header, and merges the packets again. Then merges the same
/// bytes as packets that a peer has sent, each preceded by its length.
pub fn tunnel_frame(data: &[u8]) {
    if let Some((header, frame)) = data.split_first_chunk::<HEADER>()
        && let Some(offload) = Offload::decode(header)
    {
        let packets = split(frame, offload);
        assert!(packets.len() <= SEGMENTS_MAX);
        check_coalescing(&packets);
    }
    let (mut packets, mut rest) = (Vec::new(), data);
    while let Some((length, tail)) = rest.split_first()
        && let Some((packet, tail)) = tail.split_at_checked(usize::from(*length))
    {
        packets.push(packet.to_vec());
        rest = tail;
    }
    check_coalescing(&packets);
}

/// Returns seeds for [`tunnel_frame`].
#[must_use]
pub fn seeds() -> Vec<Vec<u8>> {
    let seeds = [false, true].into_iter().flat_map(|is_ipv6| {
        let (frame, offload) = frame(is_ipv6, &[7; 100], 30);
        let packets = split(&frame, offload).into_iter();
        let packets = packets.flat_map(|packet| [vec![packet.len() as u8], packet].concat());
        [[&offload.encode()[..], &frame].concat(), packets.collect()]
    });
    seeds.collect()
}

/// Checks that merging and splitting again preserves the packets' order, lengths and payloads.
pub(super) fn check_coalescing(packets: &[Vec<u8>]) {
    let mut originals = packets.iter();
    for (frame, offload) in coalesce(packets) {
        let Offload::Segments(gso) = offload else {
            assert_eq!(Some(&frame), originals.next());
            continue;
        };
        let layout = Layout::new(&frame, gso.ip, gso.is_ipv6, gso.tcp).expect("a valid frame");
        for packet in split(&frame, offload) {
            let original = originals.next().expect("no packet is added");
            assert_eq!(packet[layout.payload..], original[layout.payload..]);
            // Ports, sequence numbers, flags and window.
            let fields = layout.tcp..layout.tcp + TCP_CHECKSUM;
            assert_eq!(packet[fields.clone()], original[fields]);
        }
    }
    assert_eq!(originals.next(), None, "a packet is lost");
}

pub(super) fn split(frame: &[u8], offload: Offload) -> Vec<Vec<u8>> {
    let mut packets = Vec::new();
    let emit = |packet: &[u8]| packets.push(packet.to_vec());
    segment::split(&mut frame.to_vec(), offload, emit);
    packets
}

pub(super) fn coalesce(packets: &[Vec<u8>]) -> Vec<(Vec<u8>, Offload)> {
    let (mut coalescer, mut frames) = (Coalescer::default(), Vec::new());
    let mut deliver = |frame: &mut [u8], offload| frames.push((frame.to_vec(), offload));
    for packet in packets {
        coalescer.push(&mut packet.clone(), &mut deliver);
    }
    coalescer.flush(deliver);
    frames
}

/// Builds a frame from 240.0.0.1 to 240.0.0.2 as the kernel does, with segments of `size` bytes.
pub(super) fn frame(is_ipv6: bool, payload: &[u8], size: usize) -> (Vec<u8>, Offload) {
    let mut frame = vec![
        0x45, 0, 0, 0, 0, 1, 0, 0, 64, 17, 0, 0, 240, 0, 0, 1, 240, 0, 0, 2,
    ];
    frame.resize(UDP + 8, 0x12);
    frame.extend([0x08, 0, 0, 0, 0, 0x10, 0, 0]);
    frame.extend([2; 12]);
    let ip = frame.len() + 2;
    if is_ipv6 {
        frame.extend([0x86, 0xdd, 0x60, 0, 0, 0, 0, 0, 6, 64]);
        frame.resize(ip + IPV6_HEADER, 0xfd);
    } else {
        frame.extend([0x08, 0, 0x45, 0, 0, 0, 0xff, 0xfe, 0x40, 0, 64, 6, 0, 0]);
        frame.resize(ip + IPV4_HEADER, 10);
    }
    let tcp = frame.len();
    // The sequence number is about to wrap. The header has 12 bytes of options.
    frame.extend([0x80, 0, 0, 80, 0xff, 0xff, 0xff, 0xf0, 0, 0, 0, 9, 0x80]);
    frame.resize(tcp + 32, 1);
    frame[tcp + TCP_FLAGS] = ACK | PSH;
    let layout = Layout {
        ip,
        is_ipv6,
        tcp,
        payload: frame.len(),
    };
    frame.extend(payload);
    layout.set_lengths(&mut frame);
    let partial = layout.pseudo_header_sum(&frame);
    set_u16(&mut frame, tcp + TCP_CHECKSUM, partial);
    (
        frame,
        Offload::Segments(Gso {
            ip,
            is_ipv6,
            tcp,
            size,
        }),
    )
}
