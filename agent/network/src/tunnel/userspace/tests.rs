//! Tests of a frame's way through the helper's pure parts.

use std::net::SocketAddr;

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::Index;

use super::fuzzing::{check_coalescing, coalesce, frame, seeds, split, tunnel_frame};
use super::offload::{Gso, Offload};
use super::outbox::Outbox;
use super::packet::{DATAGRAMS_MAX, Layout, PACKET_MAX, TCP_CHECKSUM, UDP, VXLAN, add, sum};
use super::peers::Peers;
use super::segment::{SEGMENTS_MAX, regroup};
use crate::tunnel::device::{Change, Remote, State, public};

proptest! {
    #[test]
    fn the_sum_matches_its_definition(bytes in vec(any::<u8>(), 0..200)) {
        let words = bytes.chunks(2).map(|word| [word[0], *word.get(1).unwrap_or(&0)]);
        prop_assert_eq!(sum(&bytes), words.map(u16::from_be_bytes).fold(0, add));
    }

    #[test]
    fn segments_are_valid_and_merge_into_the_original_frame(
        is_ipv6: bool,
        payload in vec(any::<u8>(), 1500..6000),
        size in 48..1400_usize,
    ) {
        let (frame, offload @ Offload::Segments(gso)) = frame(is_ipv6, &payload, size) else {
            unreachable!()
        };
        prop_assert_eq!(Offload::decode(&offload.encode()), Some(offload));
        let packets = split(&frame, offload);
        prop_assert_eq!(packets.len(), payload.len().div_ceil(size));
        for (packet, chunk) in packets.iter().zip(payload.chunks(size)) {
            let layout = Layout::new(packet, gso.ip, is_ipv6, gso.tcp).unwrap();
            prop_assert_eq!(&packet[layout.payload..], chunk);
            prop_assert_eq!(sum(&packet[..UDP]), 0xffff);
            prop_assert!(is_ipv6 || sum(&packet[gso.ip..gso.tcp]) == 0xffff);
            prop_assert_eq!(add(layout.pseudo_header_sum(packet), sum(&packet[gso.tcp..])), 0xffff);
        }
        prop_assert_eq!(coalesce(&packets), [(frame, offload)]);
    }

    #[test]
    fn udp_frames_hold_the_same_packets(length in 1..65_000_usize, size in 48..9000_usize) {
        let (mut frame, offload @ Offload::Segments(gso)) = frame(false, &vec![7; length], size) else {
            unreachable!()
        };
        let mut packets = split(&frame, offload).into_iter();
        regroup(&mut frame, gso, |group, offload| {
            let Offload::Datagrams { size } = offload else { unreachable!() };
            let payloads = group[VXLAN..].chunks(size);
            assert!(group.len() <= PACKET_MAX && payloads.len() <= DATAGRAMS_MAX);
            payloads.for_each(|payload| assert_eq!(payload, &packets.next().unwrap()[VXLAN..]));
        });
        prop_assert_eq!(packets.next(), None);
    }

    #[test]
    fn lost_repeated_and_reordered_segments_stay_as_they_arrived(order in vec(0..6_usize, 0..20)) {
        let (frame, offload) = frame(false, &Vec::from_iter(0..=250), 48);
        let packets = split(&frame, offload);
        check_coalescing(&Vec::from_iter(order.iter().map(|index| packets[*index].clone())));
    }

    #[test]
    fn damaged_frames_break_no_invariant(seed: Index, damage in vec(any::<(Index, u8)>(), 0..4), cut: Option<Index>) {
        let mut data = seed.get(&seeds()).clone();
        for (at, byte) in damage {
            *at.get_mut(&mut data) = byte;
        }
        data.truncate(cut.map_or(usize::MAX, |cut| cut.index(data.len())));
        tunnel_frame(&data);
    }
}

#[test]
fn segments_merge_only_if_all_significant_header_bytes_agree() {
    for is_ipv6 in [false, true] {
        let (frame, offload @ Offload::Segments(Gso { ip, tcp, .. })) =
            frame(is_ipv6, &[0; 96], 48)
        else {
            unreachable!()
        };
        // The IPv4 IDs and the checksums.
        let mut ignored = vec![4, 10, UDP + 6, tcp + TCP_CHECKSUM];
        ignored.extend([ip + 4, ip + 10].iter().filter(|_| !is_ipv6));
        for at in 0..frame.len() - 96 {
            let mut packets = split(&frame, offload);
            packets[1][at] ^= 0x41;
            let is_merged = coalesce(&packets).len() == 1;
            assert_eq!(is_merged, ignored.contains(&(at & !1)), "byte {at}");
        }
    }
}

#[test]
fn a_frame_with_an_unreasonable_segment_size_is_dropped() {
    for (size, expected) in [(0, 0), (1, 0), (2, SEGMENTS_MAX)] {
        let (frame, offload) = frame(false, &[0; 2 * SEGMENTS_MAX], size);
        assert_eq!(split(&frame, offload).len(), expected);
    }
}

#[test]
fn a_missing_checksum_is_completed() {
    let at = |start, offset| Offload::Checksum { start, offset };
    assert_eq!(split(&[9, 0, 1, 0, 2], at(1, 0)), [[9, 0xff, 0xfc, 0, 2]]);
    assert_eq!(split(&[0, 0, 0xff, 0xff], at(0, 0)), [[0xff; 4]]);
    assert!(split(&[0; 4], at(1, 2)).is_empty() && split(&[0; 4], at(5, 0)).is_empty());
}

fn remote(number: u8) -> Remote {
    Remote {
        key: public([number * 8; 32]),
        addr: [240, 0, 0, number].into(),
        endpoint: None,
        handshake_done: false,
    }
}

fn endpoint(number: u8) -> SocketAddr {
    ([192, 0, 2, number], 4790).into()
}

/// Delivers the datagrams in `sent`, and returns the decrypted packets and the responses.
fn deliver(sent: &Outbox, from: u8, to: &mut Peers) -> (Vec<Vec<u8>>, Outbox) {
    let (mut packets, mut responses) = (Vec::new(), Outbox::default());
    for datagram in sent
        .batches()
        .flat_map(|batch| batch.bytes.chunks(batch.size))
    {
        let packet = to.decrypt(datagram, endpoint(from), &mut responses);
        packets.extend(packet.map(|packet| packet.to_vec()));
    }
    (packets, responses)
}

#[test]
fn frames_cross_the_tunnel_once_and_only_from_the_peers_address() {
    let mut sent = Outbox::default();
    let known = Remote {
        endpoint: Some(endpoint(2)),
        ..remote(2)
    };
    let [mut one, mut two] = [(1, known), (2, remote(1))].map(|(number, peer)| {
        let mut peers = Peers::new(number.into());
        let own = Some(([number * 8; 32], 4790));
        peers.configure(
            Change {
                own,
                remove: Vec::new(),
                add: vec![peer],
            },
            &mut sent,
        );
        peers
    });
    // This frame waits for the handshake.
    let (mut frame, offload) = frame(false, &[7; 4000], 1318);
    let packets = split(&frame, offload);
    one.encrypt(&mut frame.clone(), offload, &mut sent).unwrap();
    let (_, response) = deliver(&sent, 1, &mut two);
    let (_, queued) = deliver(&response, 2, &mut one);
    assert_eq!(deliver(&queued, 1, &mut two).0, packets);
    assert!(deliver(&queued, 1, &mut two).0.is_empty(), "a replay");

    sent.clear();
    one.encrypt(&mut frame.clone(), offload, &mut sent).unwrap();
    assert_eq!(sent.batches().count(), 1);
    frame[15] = 3;
    one.encrypt(&mut frame, offload, &mut sent).unwrap();
    assert_eq!(deliver(&sent, 1, &mut two).0, packets);
}

#[test]
fn a_helper_without_a_version_is_replaced_and_its_peers_are_kept() {
    let old = serde_json::json!({ "public": vec![0; 32], "port": 4790, "remotes": [remote(1), remote(2)] });
    let old: State = serde_json::from_value(old).unwrap();
    assert_ne!(old.helper_version, super::VERSION);
    let mut change = Change {
        own: None,
        remove: vec![remote(1).key],
        add: vec![remote(3)],
    };
    change.carry_over(&old.remotes);
    assert_eq!(
        (change.remove, change.add),
        (vec![], vec![remote(3), remote(2)])
    );
}
