//! Turns a frame from the TUN device into the packets that a network card would send. Does no I/O.
//!
//! Containers control the content of frames, so a malformed one is dropped.

use super::offload::{Gso, Offload};
use super::packet::{
    DATAGRAMS_MAX, FIN, IPV4_ID, Layout, PACKET_MAX, PSH, TCP_CHECKSUM, TCP_FLAGS, TCP_SEQUENCE,
    VXLAN, add, finish_udp, get_u16, set_u16, sum,
};

/// Maximum segments per frame, which bounds the time that one frame takes. A full frame has about
/// 50, or 1,366 with the smallest MSS that Linux accepts.
pub const SEGMENTS_MAX: usize = 2048;

/// Calls `emit` with each packet of `frame`, which it overwrites. Emits nothing and returns `None`
/// if the frame does not match `offload`.
pub fn split(frame: &mut [u8], offload: Offload, mut emit: impl FnMut(&[u8])) -> Option<()> {
    match offload {
        Offload::None => {}
        Offload::Checksum { start, offset } => {
            let covered = frame.get_mut(start..).filter(|it| offset + 2 <= it.len())?;
            // In UDP, zero means that there is no checksum. 0xffff is the same number.
            let checksum = Some(!sum(covered)).filter(|checksum| *checksum != 0);
            set_u16(covered, offset, checksum.unwrap_or(0xffff));
        }
        Offload::Datagrams { .. } => return None,
        Offload::Segments(gso) => return split_tcp(frame, gso, emit),
    }
    emit(frame);
    Some(())
}

/// Splits a frame of TCP segments in VXLAN, and calls `emit` with the packets as UDP GSO frames.
/// A kernel without tunnel offload accepts those, and its VXLAN device merges the segments again.
pub fn regroup(frame: &mut [u8], gso: Gso, mut emit: impl FnMut(&[u8], Offload)) {
    let (mut group, mut size) = (Vec::with_capacity(PACKET_MAX), 0);
    let mut flush = |group: &mut Vec<u8>, size| {
        finish_udp(group);
        emit(group, Offload::Datagrams { size });
        group.truncate(VXLAN);
    };
    split_tcp(frame, gso, |packet| {
        let payload = &packet[VXLAN..];
        if group.is_empty() {
            group.extend_from_slice(&packet[..VXLAN]);
            size = payload.len();
        } else if group.len() + size > PACKET_MAX.min(VXLAN + DATAGRAMS_MAX * size) {
            flush(&mut group, size);
        }
        group.extend_from_slice(payload);
    });
    if !group.is_empty() {
        flush(&mut group, size);
    }
}

fn split_tcp(frame: &mut [u8], gso: Gso, mut emit: impl FnMut(&[u8])) -> Option<()> {
    let layout = Layout::new(frame, gso.ip, gso.is_ipv6, gso.tcp)?;
    let total = frame.len() - layout.payload;
    if gso.size == 0 || total.div_ceil(gso.size) > SEGMENTS_MAX {
        return None;
    }
    let headers = frame[..layout.payload].to_vec();
    let first_sequence = layout.sequence(&headers);
    // The checksum field holds the sum of the pseudo-header. Subtract the frame's length from it.
    let partial = get_u16(&headers, layout.tcp + TCP_CHECKSUM);
    let partial = add(partial, !((frame.len() - layout.tcp) as u16));
    let ipv4_headers = [
        (layout.ip > 0).then_some(0),
        (!layout.is_ipv6).then_some(layout.ip),
    ];
    for (index, start) in (0..total.max(1)).step_by(gso.size).enumerate() {
        let end = total.min(start + gso.size);
        // Write the headers over the bytes that were already emitted, so the payload need not move.
        let packet = &mut frame[start..layout.payload + end];
        packet[..layout.payload].copy_from_slice(&headers);
        for ip in ipv4_headers.into_iter().flatten() {
            let id = get_u16(&headers, ip + IPV4_ID).wrapping_add(index as u16);
            set_u16(packet, ip + IPV4_ID, id);
        }
        layout.set_lengths(packet);

        let tcp = &mut packet[layout.tcp..];
        let sequence = first_sequence.wrapping_add(start as u32);
        tcp[TCP_SEQUENCE..][..4].copy_from_slice(&sequence.to_be_bytes());
        if end < total {
            tcp[TCP_FLAGS] &= !(FIN | PSH);
        }
        set_u16(tcp, TCP_CHECKSUM, add(partial, tcp.len() as u16));
        set_u16(tcp, TCP_CHECKSUM, !sum(tcp));
        emit(packet);
    }
    Some(())
}
