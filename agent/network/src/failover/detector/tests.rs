use std::collections::VecDeque;

use proptest::prelude::*;

use super::*;

const fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

/// A detector whose peers all have the same round-trip time.
#[derive(Default)]
struct Network {
    detector: FailureDetector<u32>,
    peers: u32,
    now: Duration,
    round_trip: Duration,
    is_busy: bool,
    /// The peer and send time of each probe whose reply has not been read.
    in_flight: VecDeque<(u32, Duration)>,
    sent: usize,
}

impl Network {
    fn new(peers: u32, round_trip: Duration, is_busy: bool) -> Self {
        let mut network = Self {
            peers,
            round_trip,
            is_busy,
            ..Self::default()
        };
        network.detector.set_peers((0..peers).collect());
        network
    }

    /// Runs for `time`, waking as the real loop does. Each probe gets a reply if `passes` returns
    /// true. Returns the time after which a peer was first unreachable.
    fn run(&mut self, time: Duration, mut passes: impl FnMut() -> bool) -> Option<Duration> {
        let (begin, mut verdict) = (self.now, None);
        while self.now < begin + time {
            let (now, round_trip) = (self.now, self.round_trip);
            for peer in (0..self.peers).filter(|_| self.is_busy) {
                self.detector.record_traffic(&peer, now);
            }
            let has_arrived = |(_, sent): &mut (u32, Duration)| *sent + round_trip <= now;
            while let Some((peer, sent)) = self.in_flight.pop_front_if(has_arrived) {
                self.detector.record_reply(&peer, now, now - sent);
            }
            for peer in self.detector.poll(now) {
                self.sent += 1;
                self.in_flight.extend(passes().then_some((peer, now)));
            }
            if self.detector.unreachable().next().is_some() {
                verdict.get_or_insert(now - begin);
            }
            let reply = self.in_flight.front().map(|(_, sent)| *sent + round_trip);
            let wakeups = [reply, self.detector.next_poll(now), Some(begin + time)];
            self.now = wakeups.into_iter().flatten().min().unwrap().max(now);
        }
        verdict
    }
}

proptest! {
    #[test]
    fn a_busy_peer_is_unreachable_within_half_a_second_and_returns_with_one_probe(
        healthy in 1000..2000u64,
        round_trip in 1..10u64,
    ) {
        let mut network = Network::new(1, ms(round_trip), true);
        prop_assert_eq!(network.run(ms(healthy), || true), None);
        let verdict = network.run(ms(healthy), || false).unwrap();
        prop_assert!((ms(400)..=ms(520)).contains(&verdict), "{verdict:?}");
        network.run(BUSY_PROBE_INTERVAL + ms(round_trip + 1), || true);
        prop_assert!(!network.detector.is_unreachable(&0));
    }

    #[test]
    fn stalls_and_slow_paths_make_no_peer_unreachable(
        round_trip in 1..700u64,
        turns in proptest::collection::vec((1..500u64, 0..5000u64), 1..40),
    ) {
        let mut network = Network::new(3, ms(round_trip), true);
        for (running, stalled) in turns {
            prop_assert_eq!(network.run(ms(running), || true), None);
            network.now += ms(stalled);
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(16))]

    #[test]
    fn ten_minutes_of_five_percent_loss_make_no_peer_unreachable(
        round_trip in 1..300u64,
        mut rng in Just(()).prop_perturb(|(), rng| rng),
    ) {
        let mut network = Network::new(3, ms(round_trip), true);
        let passes = || (0..2).all(|_| rng.next_u32() % 20 != 0);
        prop_assert_eq!(network.run(ms(600_000), passes), None);
    }
}

#[test]
fn an_idle_peer_is_probed_only_when_it_is_new_or_suspect() {
    let mut network = Network::new(1, ms(1), false);
    network.run(ms(60_000), || true);
    assert_eq!(network.sent, 1);
    assert_eq!(network.detector.next_poll(network.now), None);

    network.detector.suspect(&0);
    assert_eq!(network.run(ms(60_000), || false), Some(ms(402)));
    assert_eq!(network.sent, 1 + LOST_PROBES as usize);
}

#[test]
fn replies_that_were_read_late_do_not_slow_down_the_verdict() {
    let mut network = Network::new(1, ms(1), true);
    network.run(ms(1050), || true);
    for round_trip in [700, 700, 700, 1] {
        network.detector.record_reply(&0, ms(1050), ms(round_trip));
    }
    assert!(network.run(ms(1000), || false).unwrap() <= ms(520));
}

#[test]
fn a_sudden_delay_or_a_long_detour_makes_no_peer_unreachable() {
    for (round_trip, is_detour) in [(350, false), (700, true)] {
        let mut network = Network::new(1, ms(1), true);
        network.run(ms(1050), || true);
        network.round_trip = ms(round_trip);
        if is_detour {
            network.detector.record_detour(&0, network.now);
        }
        let mut count = 0_u32;
        let passes = || {
            count += 1;
            count % 25 != 1
        };
        assert_eq!(network.run(ms(60_000), passes), None);
        assert!(network.detector.probe_timeout() > ms(round_trip + 400));
    }
}

#[test]
fn routine_probes_end_after_the_traffic() {
    let mut network = Network::new(1, ms(1), true);
    network.run(ms(1000), || true);
    network.is_busy = false;
    network.run(TRAFFIC_LINGER, || true);
    assert_eq!(network.detector.next_poll(network.now), None);
}

#[test]
fn a_peer_that_has_never_replied_gets_three_seconds() {
    let mut network = Network::new(1, ms(1), true);
    assert_eq!(network.run(ms(5000), || false), Some(ms(3000)));
}

#[test]
fn after_a_restart_a_dead_peer_is_found_before_a_syn_is_retransmitted() {
    for (passes, verdict) in [(false, Some(ms(590))), (true, None)] {
        let mut network = Network::new(1, ms(400), false);
        network.detector.assume_contact();
        assert_eq!(network.run(ms(5000), || passes), verdict);
    }
}

#[test]
fn a_reply_from_before_the_failure_does_not_revive_a_peer() {
    let mut network = Network::new(1, ms(1), true);
    network.run(ms(1000), || true);
    network.run(ms(700), || false);
    network.detector.record_reply(&0, ms(990), ms(1));
    assert!(network.detector.is_unreachable(&0));
}

#[test]
fn the_probe_rate_is_bounded_with_hundreds_of_peers() {
    let mut network = Network::new(500, ms(1), true);
    assert_eq!(network.run(ms(5000), || true), None);
    assert!(std::mem::take(&mut network.sent) <= 5000);
    network.run(ms(3000), || false);
    assert!(network.sent <= 3 * 3200);
    assert_eq!(network.detector.unreachable().count(), 500);
}
