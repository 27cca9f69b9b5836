//! Tests of `liveness.rs`.

use std::time::Instant;

use proptest::prelude::*;
use swarm_store::testing::{create, node, observe, transaction};

use super::leader_contact::*;
use super::time::*;
use super::tracker::*;
use super::*;
use swarm_proto::defaults::{
    HEARTBEAT, LEFT, SESSION_BACKOFF_MAX, SESSION_PROBE_INTERVAL, SESSION_PROBE_TIMEOUT,
};
use swarm_proto::liveness::STOP_MARGIN;
use swarm_store::State;

const SECOND: Duration = Duration::from_secs(1);

fn cluster_of(nodes: &[&str]) -> State {
    let made = nodes.iter().map(|id| create(node(id, "192.0.2.1")));
    State::default()
        .apply(1, &transaction(made))
        .expect("valid")
        .state
}

/// Returns an arbitrary reporting manager.
fn by() -> NodeId {
    NodeId::from("m")
}

fn after(state: &State, verdict: &Verdict) -> State {
    let actions = verdict.observations.iter().map(|seen| StoreAction {
        action: Some(store_action::Action::NodeObservation(seen.clone())),
    });
    let applied = state.apply(state.index() + 1, &transaction(actions));
    applied.expect("valid").state
}

fn changes(verdict: &Verdict) -> Vec<(&str, NodeState, &str)> {
    verdict
        .observations
        .iter()
        .map(|seen| {
            let status = seen.status.as_ref().expect("set");
            (
                seen.node_id.as_str(),
                status.state(),
                status.message.as_str(),
            )
        })
        .collect()
}

#[test]
fn a_node_is_down_after_the_grace_period_and_ready_at_its_next_heartbeat() {
    let state = cluster_of(&["a", "b"]);
    let start = Instant::now();
    let mut tracker = Tracker::default();
    let verdict = tracker.evaluate(&state, start);
    assert_eq!(verdict.observations, []);
    assert_eq!(verdict.next, Some(start + 3 * SECOND));
    assert!(tracker.heartbeat("a".into(), 7, &by(), start + SECOND));
    let verdict = tracker.evaluate(&state, start + 3 * SECOND);
    assert_eq!(
        changes(&verdict),
        [("b", NodeState::Down, HEARTBEAT_FAILURE)]
    );
    assert_eq!(verdict.next, Some(start + 4 * SECOND));
    assert_eq!(tracker.revision("a"), 7);
    let state = after(&state, &verdict);
    assert_eq!(
        tracker.evaluate(&state, start + 3 * SECOND).observations,
        []
    );
    assert!(
        tracker.heartbeat("b".into(), 0, &by(), start + 4 * SECOND),
        "news"
    );
    assert!(!tracker.heartbeat("a".into(), 0, &by(), start + 4 * SECOND));
    let verdict = tracker.evaluate(&state, start + 4 * SECOND);
    assert_eq!(changes(&verdict), [("b", NodeState::Ready, "")]);
}

#[test]
fn nodes_get_time_to_learn_a_shorter_period() {
    let with_period = |period: Duration| {
        let mut cluster = swarm_store::testing::cluster("c");
        cluster.spec.get_or_insert_default().heartbeat_period = period.try_into().ok();
        let made = transaction([create(cluster), create(node("a", "192.0.2.1"))]);
        State::default().apply(1, &made).expect("valid").state
    };
    let (slow, fast) = (with_period(30 * SECOND), with_period(SECOND));
    let start = Instant::now();
    let mut tracker = Tracker::default();
    tracker.heartbeat("a".into(), 0, &by(), start);
    assert_eq!(tracker.evaluate(&slow, start).observations, []);
    let changed = start + 20 * SECOND;
    let verdict = tracker.evaluate(&fast, changed);
    assert_eq!(verdict.observations, []);
    let end = changed + crate::timing::PERIOD_CHANGE_MAX;
    assert_eq!(verdict.next, Some(end));
    let verdict = tracker.evaluate(&fast, end);
    assert_eq!(
        changes(&verdict),
        [("a", NodeState::Down, HEARTBEAT_FAILURE)]
    );
}

#[test]
fn a_node_that_leaves_is_down_at_once() {
    let state = cluster_of(&["a"]);
    let start = Instant::now();
    let mut tracker = Tracker::default();
    tracker.heartbeat("a".into(), 0, &by(), start);
    assert_eq!(tracker.evaluate(&state, start).observations, []);
    tracker.left("a".into(), start);
    let verdict = tracker.evaluate(&state, start);
    assert_eq!(changes(&verdict), [("a", NodeState::Down, LEFT)]);
    assert!(
        tracker.heartbeat("a".into(), 0, &by(), start),
        "its return is a state change"
    );
}

#[test]
fn a_new_leader_grants_a_grace_period_and_keeps_down_nodes_down() {
    let seen = transaction([observe("b", NodeState::Down)]);
    let state = cluster_of(&["a", "b"])
        .apply(2, &seen)
        .expect("valid")
        .state;
    let start = Instant::now();
    let mut tracker = Tracker::default();
    assert_eq!(tracker.evaluate(&state, start).observations, []);
    assert_eq!(
        tracker.evaluate(&state, start + 2 * SECOND).observations,
        []
    );
    let verdict = tracker.evaluate(&state, start + 3 * SECOND);
    assert_eq!(
        changes(&verdict),
        [("a", NodeState::Down, HEARTBEAT_FAILURE)]
    );
}

#[test]
fn a_long_leaderless_gap_extends_the_grace_by_the_reconnect_backoff() {
    let state = cluster_of(&["a"]);
    let start = Instant::now();
    for gap in [None, Some(4 * SECOND)] {
        let mut tracker = Tracker::after(gap, 3 * SECOND);
        let until = start + SESSION_BACKOFF_MAX + 3 * SECOND;
        let verdict = tracker.evaluate(&state, start);
        assert_eq!((verdict.observations.len(), verdict.next), (0, Some(until)));
        // A new node has no session to re-establish, so it gets no extra time.
        let both = cluster_of(&["a", "b"]);
        let verdict = tracker.evaluate(&both, start + SECOND);
        assert_eq!(verdict.next, Some(start + 4 * SECOND));
        let verdict = tracker.evaluate(&both, start + 4 * SECOND);
        assert_eq!(
            changes(&verdict),
            [("b", NodeState::Down, HEARTBEAT_FAILURE)]
        );
        let verdict = tracker.evaluate(&state, until);
        assert_eq!(
            changes(&verdict),
            [("a", NodeState::Down, HEARTBEAT_FAILURE)]
        );
    }
    let mut tracker = Tracker::after(Some(2 * SECOND), 3 * SECOND);
    assert_eq!(
        tracker.evaluate(&state, start).next,
        Some(start + 3 * SECOND)
    );
}

#[test]
fn lost_leader_contact_is_detected_in_time_for_agents_to_reconnect() {
    let start = Instant::now();
    let mut contact = ContactTracker::new(start);
    let at = |seconds: f64| start + SECOND.mul_f64(seconds);
    let seen = [1.0, 2.0, 3.0].map(|after| contact.leader_contact(at(after), SECOND, false));
    assert_eq!(
        seen,
        [
            LeaderContact::Connected,
            LeaderContact::Uncertain,
            LeaderContact::Lost
        ]
    );
    contact.accepted(at(3.0), false);
    assert_eq!(contact.gap(at(4.0)), Some(SECOND));
    let seen = [4.4, 4.5, 5.4, 5.5].map(|after| contact.leader_contact(at(after), SECOND, true));
    let [uncertain, lost] = [LeaderContact::Uncertain, LeaderContact::Lost];
    assert_eq!(seen, [LeaderContact::Connected, uncertain, uncertain, lost]);
    // Detection is delayed by the time a report takes to fail. The majority of agents also get the
    // extra time that the leader gives to the nodes of an unreachable manager.
    let late = SECOND.mul_f64(REPORT_TIMEOUT + REPORT_RETRY);
    assert!(SECOND.mul_f64(UNCERTAIN_AFTER) + late < grace(SECOND));
    assert!(SECOND.mul_f64(LOST_AFTER) + late + SECOND < grace(SECOND) + failover_grace(SECOND));
    // This manager was the leader and lost its quorum.
    contact.accepted(at(5.0), true);
    assert_eq!(
        contact.leader_contact(at(5.0), SECOND, true),
        LeaderContact::Connected
    );
    assert_eq!(contact.leader_contact(at(5.0), SECOND, false), uncertain);
    assert_eq!(contact.leader_contact(at(7.5), SECOND, false), lost);
}

#[test]
fn a_stalled_leader_grants_a_new_grace_period() {
    let state = cluster_of(&["a"]);
    let start = Instant::now();
    let mut tracker = Tracker::default();
    tracker.heartbeat("a".into(), 0, &by(), start);
    tracker.evaluate(&state, start);
    let verdict = tracker.evaluate(&state, start + 60 * SECOND);
    assert_eq!(verdict.observations, []);
    assert_eq!(verdict.next, Some(start + 63 * SECOND));
    let verdict = tracker.evaluate(&state, start + 63 * SECOND);
    assert_eq!(
        changes(&verdict),
        [("a", NodeState::Down, HEARTBEAT_FAILURE)]
    );
}

/// Returns a state with three managers and two workers.
fn managers_and_workers() -> State {
    let made = ["m1", "m2", "m3"].map(|id| create(manager(id)));
    let workers = ["w1", "w2"].map(|id| create(node(id, "192.0.2.1")));
    let all = transaction(made.into_iter().chain(workers));
    State::default().apply(1, &all).expect("valid").state
}

fn manager(id: &str) -> swarm_proto::v1::Node {
    let mut made = node(id, "192.0.2.1");
    made.manager_status = Some(swarm_proto::v1::ManagerStatus::default());
    made
}

/// Delivers a report of the manager `by` with heartbeats of `nodes`.
fn report(tracker: &mut Tracker, by: &str, nodes: &[&str], now: Instant) {
    tracker.reported(by.into(), now);
    for node in nodes {
        tracker.heartbeat((*node).into(), 0, &by.into(), now);
    }
}

#[test]
fn agents_of_a_hung_manager_get_time_to_reconnect() {
    let mut state = managers_and_workers();
    let hung = Instant::now();
    let mut tracker = Tracker::default();
    tracker.evaluate(&state, hung);
    report(&mut tracker, "m1", &["m1", "m2", "m3", "w2"], hung);
    report(&mut tracker, "m3", &["m1"], hung);
    report(&mut tracker, "m2", &["w1", "m2"], hung);
    let mut down = BTreeMap::new();
    for tenth in 0..100 {
        let now = hung + SECOND.mul_f64(0.1) * tenth;
        if tenth % 10 == 0 {
            report(&mut tracker, "m1", &["m1", "m3"], now);
            report(&mut tracker, "m3", &[], now);
        }
        let verdict = tracker.evaluate(&state, now);
        for seen in &verdict.observations {
            down.insert(seen.node_id.clone(), now - hung);
        }
        state = after(&state, &verdict);
    }
    // A worker of a healthy manager, and the hung manager itself, get the usual grace period.
    assert_eq!(down.remove("w2"), Some(grace(SECOND)));
    assert_eq!(down.remove("m2"), Some(grace(SECOND)));
    // The worker of the hung manager gets time to notice and reconnect.
    let at = down.remove("w1").expect("down at last");
    let known = SESSION_PROBE_INTERVAL + SESSION_PROBE_TIMEOUT + SECOND;
    assert!(at > known && at < known + SECOND, "{at:?}");
    assert_eq!(down, BTreeMap::new());
}

#[test]
fn a_new_leader_waits_for_the_agents_of_a_hung_leader() {
    let mut state = managers_and_workers();
    let began = Instant::now();
    let mut tracker = Tracker::after(Some(SECOND), grace(SECOND));
    let mut down = BTreeMap::new();
    for tenth in 0..100 {
        let now = began + SECOND.mul_f64(0.1) * tenth;
        if tenth % 10 == 0 {
            report(&mut tracker, "m2", &["m2", "w2"], now);
            report(&mut tracker, "m3", &["m3"], now);
        }
        if tenth == 45 {
            report(&mut tracker, "m2", &["w1"], now);
        }
        let verdict = tracker.evaluate(&state, now);
        for seen in &verdict.observations {
            down.insert(seen.node_id.clone(), now - began);
        }
        state = after(&state, &verdict);
    }
    assert_eq!(down.remove("m1"), Some(grace(SECOND)));
    // w1 reconnected in time, then died while connected to a healthy manager.
    assert_eq!(down.remove("w1"), Some(SECOND.mul_f64(4.5) + grace(SECOND)));
    assert_eq!(down, BTreeMap::new());
}

#[test]
fn mass_timeouts_are_marked_down_at_a_limited_rate() {
    let ids: Vec<String> = (0..400).map(|number| format!("w{number:03}")).collect();
    let ids: Vec<&str> = ids.iter().map(String::as_str).collect();
    let mut state = cluster_of(&ids);
    let start = Instant::now();
    let mut tracker = Tracker::default();
    for id in &ids {
        tracker.heartbeat((*id).into(), 0, &by(), start);
    }
    let mut now = start + 3 * SECOND;
    let mut down = 0;
    for second in 0..=10 {
        // A node that resumes its heartbeats in time is never marked Down.
        for id in &ids[200..] {
            tracker.heartbeat((*id).into(), 0, &by(), now);
        }
        let until = now + SECOND;
        while now < until {
            let verdict = tracker.evaluate(&state, now);
            down += verdict.observations.len();
            assert!(
                verdict
                    .observations
                    .iter()
                    .all(|seen| *seen.node_id < *ids[200])
            );
            assert!(down <= 50 + 10 * (second + 1), "{down} after {second} s");
            assert_eq!(verdict.deferred, 200 - down);
            state = after(&state, &verdict);
            now = verdict.next.expect("other nodes time out later").min(until);
        }
        assert!(down >= 50 + 10 * second, "{down} after {second} s");
    }
    // After a quiet interval, a small burst is again marked Down at once.
    let state = cluster_of(&ids[..40]);
    now += 10 * SECOND;
    for id in &ids[..40] {
        tracker.heartbeat((*id).into(), 0, &by(), now);
    }
    assert_eq!(tracker.evaluate(&state, now).observations, []);
    let verdict = tracker.evaluate(&state, now + 3 * SECOND);
    assert_eq!((verdict.observations.len(), verdict.deferred), (40, 0));
}

#[test]
fn a_dead_node_is_down_within_five_seconds() {
    assert!(grace(HEARTBEAT) + HEARTBEAT < 5 * SECOND);
    // With long periods, agents notice a hung manager within the normal grace period.
    assert_eq!(failover_grace(3 * SECOND), Duration::ZERO);
    assert!(failover_grace(HEARTBEAT) < grace(HEARTBEAT));
}

/// Returns when the tracker marks the only node Down, if it gets no further heartbeat.
fn down_at(tracker: &mut Tracker, mut now: Instant) -> Instant {
    let state = cluster_of(&["a"]);
    while let Some(next) = tracker.evaluate(&state, now).next {
        now = next;
    }
    now
}

#[test]
fn a_node_gets_its_own_allowance_and_that_of_the_farthest_manager() {
    let start = Instant::now();
    let mut tracker = Tracker::default();
    tracker.heartbeat("a".into(), 0, &by(), start);
    tracker.allowances.set_node("a".into(), SECOND);
    tracker.allowances.set_manager(by(), SECOND, start);
    tracker
        .allowances
        .set_manager("far".into(), 2 * SECOND, start);
    assert_eq!(down_at(&mut tracker, start), start + 6 * SECOND);
}

#[test]
fn a_new_leader_assumes_the_largest_allowance_until_a_node_is_reported() {
    let start = Instant::now();
    for (is_reported, seconds) in [(false, 7), (true, 3)] {
        let mut tracker = Tracker::default();
        tracker.allowances.inherited = 4 * SECOND;
        if is_reported {
            tracker.heartbeat("a".into(), 0, &by(), start);
        }
        assert_eq!(down_at(&mut tracker, start), start + SECOND * seconds);
    }
}

proptest! {
    /// Reports are delayed or lost, allowances jump, and the leader changes.
    #[test]
    fn a_lease_ends_before_the_tasks_of_its_node_are_replaced(
        reports in prop::collection::vec((0..5000u64, 0..20_000u32, 0..4u8), 1..20),
    ) {
        let (state, mut now) = (cluster_of(&["a"]), Instant::now());
        let (mut tracker, mut contact) = (Tracker::default(), ContactTracker::new(now));
        let (mut lease_end, mut down) = (now, None);
        for (delay, allowance, fate) in reports {
            let sent = now;
            now += Duration::from_millis(delay);
            match fate {
                0 => {}
                1 => tracker = Tracker::after(Some(SECOND), grace(SECOND)),
                _ => {
                    tracker.heartbeat("a".into(), 0, &by(), now);
                    tracker.allowances.set_node("a".into(), allowance_of(allowance));
                    contact.renew([NodeId::from("a")], sent, SECOND);
                    down = None;
                }
            }
            if !tracker.evaluate(&state, now).observations.is_empty() {
                down = down.or(Some(now));
            }
            let rest = contact.lease("a", now, SECOND);
            if !rest.is_zero() {
                lease_end = lease_end.max(now + rest);
            }
        }
        let down = down.unwrap_or_else(|| down_at(&mut tracker, now));
        prop_assert!(lease_end + 4 * SECOND <= down + STOP_MARGIN);
    }

    #[test]
    fn a_node_with_regular_heartbeats_is_never_down(
        beats in prop::collection::vec(500..1000u64, 1..100),
    ) {
        let state = cluster_of(&["a"]);
        let mut now = Instant::now();
        let mut tracker = Tracker::default();
        for beat in beats {
            tracker.heartbeat("a".into(), 0, &by(), now);
            prop_assert_eq!(tracker.evaluate(&state, now).observations, vec![]);
            now += Duration::from_millis(beat);
        }
    }
}

#[test]
fn a_new_leader_keeps_its_allowance_until_it_accepts_its_own_report() {
    let start = Instant::now();
    let mut contact = ContactTracker::new(start);
    for _ in 0..20 {
        contact.delays.record(SECOND);
    }
    contact.accepted(start, false);
    let elected = start + SECOND * 3;
    assert_eq!(
        contact.leader_contact(elected, SECOND, false),
        LeaderContact::Connected
    );
    contact.accepted(elected, true);
    assert!(contact.delays.allowance().is_zero());
}

#[tokio::test(start_paused = true)]
async fn an_elected_manager_dials_only_another_leader() {
    for (leader, is_dialed) in [("m", false), ("other", true)] {
        let consensus = swarm_store::testing::LocalConsensus::new();
        consensus.set_leadership(swarm_store::Leadership {
            term: 2,
            is_leader: false,
            leader: Some(swarm_store::Member {
                raft_id: 1,
                node_id: leader.into(),
                addr: "192.0.2.1:2377".into(),
                voter: true,
                reachable: true,
                round_trip: None,
            }),
        });
        let (dialed, dials) = std::sync::mpsc::channel();
        let connect: Connect = Arc::new(move |_| {
            dialed.send(()).unwrap();
            Err("unreachable".into())
        });
        let cancel = tokio_util::sync::CancellationToken::new();
        let reporter = Liveness::new(consensus, by(), connect).run_reporter(cancel);
        tokio::time::timeout(SECOND * 3, reporter)
            .await
            .unwrap_err();
        assert_eq!(dials.try_recv().is_ok(), is_dialed, "{leader}");
    }
}

#[test]
fn the_time_for_which_a_nodes_manager_or_the_leader_is_starved_does_not_count() {
    let other = NodeId::from("other");
    for (starved, stall, down_after) in [
        (None, 2, 5),
        (Some(&by()), 2, 5),
        (Some(&other), 2, 3),
        (None, 100, 18),
    ] {
        let (mut state, mut tracker, begin) =
            (cluster_of(&["a"]), Tracker::default(), Instant::now());
        tracker.stalled(starved, SECOND * 7);
        tracker.heartbeat("a".into(), 0, &by(), begin);
        tracker.stalled(starved, SECOND * stall);
        let is_down = |second: &u32| {
            state = after(&state, &tracker.evaluate(&state, begin + SECOND * *second));
            state.node("a").unwrap().state() == NodeState::Down
        };
        assert_eq!((0..30).find(is_down), Some(down_after), "{starved:?}");
    }
}

#[test]
fn a_stall_counts_while_it_lasts_and_only_once() {
    let (mut stalls, begin) = (Stalls::default(), Instant::now());
    stalls.tick(begin, SECOND);
    assert_eq!(stalls.total(begin + SECOND + SECOND / 100), Duration::ZERO);
    let stalled = stalls.total(begin + SECOND * 3);
    assert!(stalled > SECOND.mul_f64(1.9));
    stalls.tick(begin + SECOND * 3, SECOND);
    assert_eq!(stalls.total(begin + SECOND * 4), stalled);
}
