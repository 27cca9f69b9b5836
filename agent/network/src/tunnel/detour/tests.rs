use super::*;

const PEER: Ipv4Addr = Ipv4Addr::new(5, 0, 0, 1);
const NEAR: Ipv4Addr = Ipv4Addr::new(6, 0, 0, 1);
const FAR: Ipv4Addr = Ipv4Addr::new(7, 0, 0, 1);
const SEEN: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)), 4790);
const OFFER: Signal = Signal::Offer {
    peer: PEER,
    seen: SEEN,
    port: 50000,
};

/// A node on whose detour device each handshake succeeds, unless it `loses_handshakes`.
struct Node {
    loses_handshakes: bool,
    detours: Detours,
    at: Situation,
    now: Instant,
}

impl Node {
    fn new() -> Self {
        let member = Member {
            key: [1; 32],
            is_unreachable: false,
            lacks_handshake: false,
        };
        Self {
            loses_handshakes: false,
            detours: Detours::default(),
            at: Situation {
                own: Ipv4Addr::new(9, 0, 0, 1),
                members: [(PEER, member)].into(),
                relays: vec![FAR, NEAR],
                remotes: Vec::new(),
                routes: BTreeSet::new(),
            },
            now: Instant::now(),
        }
    }

    fn relayed() -> Self {
        let mut node = Self::new();
        assert!(node.step(false, &[]).is_empty());
        assert_eq!(node.step(true, &[]).len(), 2);
        node.step(true, &[(NEAR, OFFER), (FAR, OFFER)]);
        node.step(false, &[]);
        assert_eq!(node.detours.relay_of(PEER), Some(NEAR));
        node
    }

    fn step(&mut self, is_unreachable: bool, inbox: &[(Ipv4Addr, Signal)]) -> Signals {
        self.now += Duration::from_secs(1);
        self.at.members.get_mut(&PEER).unwrap().is_unreachable = is_unreachable;
        self.receive(inbox)
    }

    fn receive(&mut self, inbox: &[(Ipv4Addr, Signal)]) -> Signals {
        let (change, outbox) = self.detours.plan(&self.at, inbox, self.now);
        self.at
            .remotes
            .retain(|it| !change.remove.contains(&it.key));
        for mut remote in change.add {
            remote.handshake_done = remote.endpoint.is_some() && !self.loses_handshakes;
            self.at.remotes.push(remote);
        }
        self.at.routes = self.detours.routes();
        outbox
    }

    /// Returns the relays that it uses during three minutes in which [`NEAR`] and [`FAR`] take these
    /// times to answer, in ms.
    fn relays_used(&mut self, [near, far]: [u64; 2]) -> Vec<Ipv4Addr> {
        let mut used = Vec::new();
        for _ in 0..180 {
            for (relay, signal) in self.step(false, &[]) {
                if signal == (Signal::Request { peer: PEER }) {
                    self.now += Duration::from_millis(if relay == NEAR { near } else { far });
                    self.receive(&[(relay, OFFER)]);
                }
            }
            used.push(self.detours.relay_of(PEER).unwrap());
        }
        used.dedup();
        used
    }
}

#[test]
fn a_detour_stays_until_the_direct_path_is_steady() {
    let mut node = Node::relayed();
    for _ in 0..50 {
        for inbox in [&[(PEER, Signal::Pong)][..], &[(FAR, OFFER)], &[], &[]] {
            node.step(false, inbox);
            assert_eq!(node.detours.relay_of(PEER), Some(NEAR));
        }
    }
    assert!(node.detours.seen(PEER).eq([&SEEN]));
    for pongs in 1..=PONGS_TO_CLOSE {
        node.step(false, &[(PEER, Signal::Pong)]);
        assert_eq!(node.at.routes.is_empty(), pongs >= PONGS_TO_RETURN);
        assert_eq!(node.at.remotes.is_empty(), pongs == PONGS_TO_CLOSE);
    }
}

#[test]
fn a_dead_relay_is_replaced_or_given_up() {
    let mut node = Node::relayed();
    node.step(true, &[]);
    node.step(true, &[(FAR, OFFER)]);
    node.step(false, &[]);
    assert_eq!(node.detours.relay_of(PEER), Some(FAR));
    for _ in 0..DETOUR_LINGER.as_secs() {
        node.step(true, &[]);
    }
    assert!(node.at.remotes.is_empty() && node.at.routes.is_empty());
}

#[test]
fn a_detour_survives_a_restart_and_a_new_key() {
    let mut node = Node::relayed();
    node.detours = Detours::default();
    for key in [1, 2, 2] {
        node.at.members.get_mut(&PEER).unwrap().key = [key; 32];
        node.step(false, &[]);
        assert_eq!(node.detours.relay_of(PEER), Some(NEAR));
        assert!(node.at.remotes.iter().map(|it| it.key).eq([[key; 32]]));
    }
}

#[test]
fn only_members_are_accepted_and_only_one_end_dials() {
    let mut node = Node::new();
    let invite = |peer| (NEAR, Signal::Invite { peer, seen: SEEN });
    assert!(node.step(false, &[invite(FAR)]).is_empty());
    let sent = node.step(true, &[invite(PEER), (NEAR, OFFER)]);
    assert!(sent.contains(&(NEAR, Signal::Accept { peer: PEER })));
    assert_eq!(node.at.remotes[0].endpoint, None);
}

#[test]
fn the_route_stays_while_the_handshake_for_a_new_key_is_repeated() {
    let mut node = Node::relayed();
    node.loses_handshakes = true;
    node.at.members.get_mut(&PEER).unwrap().key = [2; 32];
    node.step(false, &[]);
    let sent = node.step(false, &[]);
    assert!(sent.contains(&(NEAR, Signal::Request { peer: PEER })));
    assert!(node.at.routes.contains(&PEER));
    node.loses_handshakes = false;
    node.step(false, &[(NEAR, OFFER)]);
    assert!(node.at.remotes[0].handshake_done && node.at.routes.contains(&PEER));
}

#[test]
fn new_containers_wait_for_a_slow_detour_but_not_for_one_that_keeps_failing() {
    let mut node = Node::new();
    node.loses_handshakes = true;
    node.step(true, &[]);
    assert!(!node.detours.awaits(node.now), "the peer may be down");
    node.step(true, &[(NEAR, OFFER)]);
    assert!(node.detours.awaits(node.now + Duration::from_millis(1200)));
    for seconds in 1..30 {
        node.step(true, &[(NEAR, OFFER)]);
        assert_eq!(
            node.detours.awaits(node.now),
            seconds < DETOUR_TIMEOUT.as_secs()
        );
    }
}

#[test]
fn a_direct_path_that_recovers_during_the_handshake_is_used_until_it_fails_again() {
    let mut node = Node::new();
    node.step(true, &[]);
    node.step(true, &[(NEAR, OFFER)]);
    node.step(false, &[(PEER, Signal::Pong)]);
    assert!(node.at.remotes[0].handshake_done && node.at.routes.is_empty());
    node.step(true, &[]);
    assert_eq!(node.detours.relay_of(PEER), Some(NEAR));
}

#[test]
fn only_a_much_nearer_relay_takes_over() {
    for (in_use, other, changes) in [(160, 5, true), (160, 130, false), (20, 1, false)] {
        let used = Node::relayed().relays_used([in_use, other]);
        assert_eq!(used, [NEAR, FAR][..=usize::from(changes)]);
    }
}

#[test]
fn a_nearer_relay_is_dialed_once_nothing_is_in_flight_through_the_old_one() {
    let mut node = Node::relayed();
    assert_eq!(node.relays_used([200, 300]), [NEAR]);
    let request = (FAR, Signal::Request { peer: PEER });
    while !node.step(false, &[]).contains(&request) {}
    // A direct path that replies now and then must not prolong the pause.
    node.receive(&[(PEER, Signal::Pong)]);
    for _ in 0..20 {
        node.receive(&[(FAR, OFFER)]);
        assert_eq!(node.at.remotes[0].endpoint, None);
        assert!(node.at.routes.contains(&PEER) && node.detours.awaits(node.now));
        node.now += Duration::from_millis(10);
    }
    node.receive(&[]);
    assert_eq!(node.at.remotes[0].endpoint, Some((FAR, 50000).into()));
}

#[test]
fn a_relay_that_becomes_slow_is_replaced() {
    let mut node = Node::relayed();
    assert_eq!(node.relays_used([20, 40]), [NEAR]);
    assert_eq!(node.relays_used([300, 40]), [NEAR, FAR]);
}

#[test]
fn a_late_offer_is_not_timed_against_the_request_to_another_relay() {
    let mut node = Node::relayed();
    assert_eq!(node.relays_used([100, 200]), [NEAR]);
    let request = (NEAR, Signal::Request { peer: PEER });
    while !node.step(false, &[]).contains(&request) {}
    node.receive(&[(FAR, OFFER)]);
    node.step(false, &[]);
    assert_eq!(node.detours.relay_of(PEER), Some(NEAR));
}
