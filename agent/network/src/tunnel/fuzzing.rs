//! The fuzz target for the signals of other nodes.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::{Duration, Instant};

use super::detour::{Detours, Member, Situation};
use super::relay::Relay;
use super::signal::Signal;

const MEMBER: Ipv4Addr = Ipv4Addr::new(1, 0, 0, 1);
const RELAY: Ipv4Addr = Ipv4Addr::new(1, 0, 0, 2);
const STRANGER: Ipv4Addr = Ipv4Addr::new(1, 0, 0, 3);

/// Passes each line to a node, as the end of a detour and as a relay. The line's first byte selects
/// the sender, the elapsed time and the state of the path; the rest is the message.
///
/// # Panics
/// Panics if a node without a shared network gets a detour, or one without a tunnel is served.
pub fn tunnel_signal(data: &[u8]) {
    let (mut detours, mut relay, mut now) = (Detours::default(), Relay::default(), Instant::now());
    let mut at = Situation {
        own: Ipv4Addr::new(1, 0, 0, 0),
        members: [].into(),
        relays: vec![RELAY],
        remotes: Vec::new(),
        routes: BTreeSet::new(),
    };
    let endpoint = |addr: Ipv4Addr| {
        [MEMBER, RELAY]
            .contains(&addr)
            .then_some(SocketAddr::from((addr, 1)))
    };
    for line in data.split(|byte| *byte == b'\n') {
        let Some((&bits, message)) = line.split_first() else {
            continue;
        };
        let Ok(signal) = serde_json::from_slice::<Signal>(message) else {
            continue;
        };
        let from = [RELAY, MEMBER, STRANGER, at.own][usize::from(bits & 3)];
        now += Duration::from_secs(u64::from(bits >> 5));
        if let Some((to, _)) = relay.pass(from, signal, endpoint) {
            assert!(to != from && endpoint(to).and(endpoint(from)).is_some());
        }
        assert!(relay.ports.len() <= 2);
        let member = Member {
            key: [1; 32],
            is_unreachable: bits & 4 == 0,
            lacks_handshake: bits & 8 == 0,
        };
        at.members.insert(MEMBER, member);
        let (change, _) = detours.plan(&at, &[(from, signal)], now);
        at.remotes.retain(|it| !change.remove.contains(&it.key));
        at.remotes.extend(change.add);
        at.routes = detours.routes();
        assert!(at.routes.len() <= at.remotes.len() && at.remotes.len() <= 1);
        for remote in &mut at.remotes {
            assert_eq!(remote.addr, MEMBER);
            remote.handshake_done |= remote.endpoint.is_some() && bits & 16 == 0;
        }
        assert!(detours.seen(MEMBER).all(|seen| !seen.ip().is_loopback()));
    }
}

/// Returns seeds for [`tunnel_signal`].
#[must_use]
pub fn seeds() -> Vec<Vec<u8>> {
    let (peer, seen, port) = (MEMBER, SocketAddr::from(([192, 0, 2, 1], 4790)), 50000);
    let lines = [
        (0_u8, Signal::Request { peer }),
        (0, Signal::Accept { peer }),
        (0, Signal::Invite { peer, seen }),
        (0, Signal::Offer { peer, seen, port }),
        (1, Signal::Ping),
        (1, Signal::Pong),
    ];
    let mut seed = Vec::new();
    for (bits, signal) in lines {
        seed.push(bits);
        seed.extend(serde_json::to_vec(&signal).unwrap_or_default());
        seed.push(b'\n');
    }
    vec![seed.repeat(4), seed]
}
