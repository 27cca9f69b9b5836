//! Tests of `liveness.rs`.

use proptest::prelude::*;
use swarm_store::testing::{create, node, observe, transaction};

use super::standing::*;
use super::time::*;
use super::tracker::*;
use super::*;
use swarm_proto::defaults::{
    HEARTBEAT, SESSION_BACKOFF_MAX, SESSION_PROBE_INTERVAL, SESSION_PROBE_TIMEOUT,
};
use swarm_store::State;

const SECOND: Duration = Duration::from_secs(1);

fn cluster_of(nodes: &[&str]) -> State {
    let made = nodes.iter().map(|id| create(node(id, "192.0.2.1")));
    State::default()
        .apply(1, &transaction(made))
        .expect("valid")
        .state
}

/// A manager that nobody asks for.
fn by() -> NodeId {
    NodeId::from("m")
}

fn after(state: &State, verdict: &Findings) -> State {
    let actions = verdict.observations.iter().map(|seen| StoreAction {
        action: Some(store_action::Action::NodeObservation(seen.clone())),
    });
    let applied = state.apply(state.index() + 1, &transaction(actions));
    applied.expect("valid").state
}

fn changes(verdict: &Findings) -> Vec<(&str, NodeState, &str)> {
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
fn a_node_that_nobody_hears_for_a_grace_period_is_down_and_up_when_it_is_heard() {
    let state = cluster_of(&["a", "b"]);
    let start = Instant::now();
    let mut tracker = Tracker::default();
    let verdict = tracker.judge(&state, start);
    assert_eq!(verdict.observations, []);
    assert_eq!(verdict.next, Some(start + 3 * SECOND));
    assert!(tracker.heard("a".into(), 7, &by(), start + SECOND));
    let verdict = tracker.judge(&state, start + 3 * SECOND);
    assert_eq!(changes(&verdict), [("b", NodeState::Down, SILENT)]);
    assert_eq!(verdict.next, Some(start + 4 * SECOND));
    assert_eq!(tracker.revision("a"), 7);
    let state = after(&state, &verdict);
    assert_eq!(tracker.judge(&state, start + 3 * SECOND).observations, []);
    assert!(
        tracker.heard("b".into(), 0, &by(), start + 4 * SECOND),
        "news"
    );
    assert!(!tracker.heard("a".into(), 0, &by(), start + 4 * SECOND));
    let verdict = tracker.judge(&state, start + 4 * SECOND);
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
    tracker.heard("a".into(), 0, &by(), start);
    assert_eq!(tracker.judge(&slow, start).observations, []);
    let changed = start + 20 * SECOND;
    let verdict = tracker.judge(&fast, changed);
    assert_eq!(verdict.observations, []);
    let end = changed + crate::timing::PERIOD_CHANGE_MAX;
    assert_eq!(verdict.next, Some(end));
    let verdict = tracker.judge(&fast, end);
    assert_eq!(changes(&verdict), [("a", NodeState::Down, SILENT)]);
}

#[test]
fn a_node_that_says_goodbye_is_down_at_once() {
    let state = cluster_of(&["a"]);
    let start = Instant::now();
    let mut tracker = Tracker::default();
    tracker.heard("a".into(), 0, &by(), start);
    assert_eq!(tracker.judge(&state, start).observations, []);
    tracker.left("a".into(), start);
    let verdict = tracker.judge(&state, start);
    assert_eq!(changes(&verdict), [("a", NodeState::Down, LEFT)]);
    assert!(
        tracker.heard("a".into(), 0, &by(), start),
        "it is back: that is news"
    );
}

#[test]
fn a_new_leader_gives_everyone_a_grace_period_and_revives_nobody_unheard() {
    let seen = transaction([observe("b", NodeState::Down)]);
    let state = cluster_of(&["a", "b"])
        .apply(2, &seen)
        .expect("valid")
        .state;
    let start = Instant::now();
    let mut tracker = Tracker::default();
    assert_eq!(tracker.judge(&state, start).observations, []);
    assert_eq!(tracker.judge(&state, start + 2 * SECOND).observations, []);
    let verdict = tracker.judge(&state, start + 3 * SECOND);
    assert_eq!(changes(&verdict), [("a", NodeState::Down, SILENT)]);
}

#[test]
fn after_a_time_without_a_leader_agents_may_still_be_waiting_to_come_back() {
    let state = cluster_of(&["a"]);
    let start = Instant::now();
    for gap in [None, Some(4 * SECOND)] {
        let mut tracker = Tracker::after(gap, 3 * SECOND);
        let until = start + SESSION_BACKOFF_MAX + 3 * SECOND;
        let verdict = tracker.judge(&state, start);
        assert_eq!((verdict.observations.len(), verdict.next), (0, Some(until)));
        // One that is new has no session to come back to.
        let both = cluster_of(&["a", "b"]);
        let verdict = tracker.judge(&both, start + SECOND);
        assert_eq!(verdict.next, Some(start + 4 * SECOND));
        let verdict = tracker.judge(&both, start + 4 * SECOND);
        assert_eq!(changes(&verdict), [("b", NodeState::Down, SILENT)]);
        let verdict = tracker.judge(&state, until);
        assert_eq!(changes(&verdict), [("a", NodeState::Down, SILENT)]);
    }
    let mut tracker = Tracker::after(Some(2 * SECOND), 3 * SECOND);
    assert_eq!(tracker.judge(&state, start).next, Some(start + 3 * SECOND));
}

#[test]
fn agents_are_told_that_no_leader_hears_their_manager_in_time_to_be_heard_elsewhere() {
    let start = Instant::now();
    let mut standing = Standing::new(start);
    let at = |seconds: f64| start + SECOND.mul_f64(seconds);
    let seen = [1.0, 2.0, 3.0].map(|after| standing.hearing(at(after), SECOND, false));
    assert_eq!(seen, [Hearing::Heard, Hearing::Doubtful, Hearing::Unheard]);
    standing.taken(at(3.0), false);
    assert_eq!(standing.gap(at(4.0)), Some(SECOND));
    let seen = [4.4, 4.5, 5.4, 5.5].map(|after| standing.hearing(at(after), SECOND, true));
    let [doubtful, unheard] = [Hearing::Doubtful, Hearing::Unheard];
    assert_eq!(seen, [Hearing::Heard, doubtful, doubtful, unheard]);
    // Seen a little later, if a report takes so long to fail; for the many there is the time that the leader
    // gives nodes whose manager is silent.
    let late = SECOND.mul_f64(REPORT_PATIENCE + REPORT_AGAIN);
    assert!(SECOND.mul_f64(DOUBTFUL_AFTER) + late < grace(SECOND));
    assert!(SECOND.mul_f64(UNHEARD_AFTER) + late + SECOND < grace(SECOND) + elsewhere(SECOND));
    // It has led, and nobody answers it.
    standing.taken(at(5.0), true);
    assert_eq!(standing.hearing(at(5.0), SECOND, true), Hearing::Heard);
    assert_eq!(standing.hearing(at(5.0), SECOND, false), doubtful);
    assert_eq!(standing.hearing(at(7.5), SECOND, false), unheard);
}

#[test]
fn time_in_which_the_leader_did_not_run_is_nobodys_silence() {
    let state = cluster_of(&["a"]);
    let start = Instant::now();
    let mut tracker = Tracker::default();
    tracker.heard("a".into(), 0, &by(), start);
    tracker.judge(&state, start);
    let verdict = tracker.judge(&state, start + 60 * SECOND);
    assert_eq!(verdict.observations, []);
    assert_eq!(verdict.next, Some(start + 63 * SECOND));
    let verdict = tracker.judge(&state, start + 63 * SECOND);
    assert_eq!(changes(&verdict), [("a", NodeState::Down, SILENT)]);
}

/// Three managers' nodes and two others.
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

/// The manager reports having heard nodes.
fn report(tracker: &mut Tracker, by: &str, nodes: &[&str], now: Instant) {
    tracker.reported(by.into(), now);
    for node in nodes {
        tracker.heard((*node).into(), 0, &by.into(), now);
    }
}

#[test]
fn agents_of_a_manager_that_hangs_get_the_time_to_go_elsewhere() {
    let mut state = managers_and_workers();
    let hung = Instant::now();
    let mut tracker = Tracker::default();
    tracker.judge(&state, hung);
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
        let verdict = tracker.judge(&state, now);
        for seen in &verdict.observations {
            down.insert(seen.node_id.clone(), now - hung);
        }
        state = after(&state, &verdict);
    }
    // A worker of a manager that reports, and the node that hangs itself: as ever.
    assert_eq!(down.remove("w2"), Some(grace(SECOND)));
    assert_eq!(down.remove("m2"), Some(grace(SECOND)));
    // The one who may not know it yet.
    let at = down.remove("w1").expect("down at last");
    let known = SESSION_PROBE_INTERVAL + SESSION_PROBE_TIMEOUT + SECOND;
    assert!(at > known && at < known + SECOND, "{at:?}");
    assert_eq!(down, BTreeMap::new());
}

#[test]
fn a_new_leader_waits_for_the_agents_of_the_one_that_hangs() {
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
        let verdict = tracker.judge(&state, now);
        for seen in &verdict.observations {
            down.insert(seen.node_id.clone(), now - began);
        }
        state = after(&state, &verdict);
    }
    assert_eq!(down.remove("m1"), Some(grace(SECOND)));
    // Came in time, and then died with a manager that works.
    assert_eq!(down.remove("w1"), Some(SECOND.mul_f64(4.5) + grace(SECOND)));
    assert_eq!(down, BTreeMap::new());
}

#[test]
fn of_many_that_fall_silent_at_once_few_are_down_each_second() {
    let ids: Vec<String> = (0..400).map(|number| format!("w{number:03}")).collect();
    let ids: Vec<&str> = ids.iter().map(String::as_str).collect();
    let mut state = cluster_of(&ids);
    let start = Instant::now();
    let mut tracker = Tracker::default();
    for id in &ids {
        tracker.heard((*id).into(), 0, &by(), start);
    }
    let mut now = start + 3 * SECOND;
    let mut down = 0;
    for second in 0..=10 {
        // Whoever is heard again meanwhile was never Down.
        for id in &ids[200..] {
            tracker.heard((*id).into(), 0, &by(), now);
        }
        let until = now + SECOND;
        while now < until {
            let verdict = tracker.judge(&state, now);
            down += verdict.observations.len();
            assert!(
                verdict
                    .observations
                    .iter()
                    .all(|seen| *seen.node_id < *ids[200])
            );
            assert!(down <= 50 + 10 * (second + 1), "{down} after {second} s");
            assert_eq!(verdict.doubted, 200 - down);
            state = after(&state, &verdict);
            now = verdict.next.expect("others are silent later").min(until);
        }
        assert!(down >= 50 + 10 * second, "{down} after {second} s");
    }
    // After a while it is as before: a few are Down at once.
    let state = cluster_of(&ids[..40]);
    now += 10 * SECOND;
    for id in &ids[..40] {
        tracker.heard((*id).into(), 0, &by(), now);
    }
    assert_eq!(tracker.judge(&state, now).observations, []);
    let verdict = tracker.judge(&state, now + 3 * SECOND);
    assert_eq!((verdict.observations.len(), verdict.doubted), (40, 0));
}

#[test]
fn who_dies_is_down_within_five_seconds_whatever_its_manager_does() {
    assert!(grace(HEARTBEAT) + HEARTBEAT < 5 * SECOND);
    // With long periods the agents have noticed anyway.
    assert_eq!(elsewhere(3 * SECOND), Duration::ZERO);
    assert!(elsewhere(HEARTBEAT) < grace(HEARTBEAT));
}

proptest! {
    #[test]
    fn who_is_heard_every_period_is_never_down(
        beats in prop::collection::vec(500..1000u64, 1..100),
    ) {
        let state = cluster_of(&["a"]);
        let mut now = Instant::now();
        let mut tracker = Tracker::default();
        for beat in beats {
            tracker.heard("a".into(), 0, &by(), now);
            prop_assert_eq!(tracker.judge(&state, now).observations, vec![]);
            now += Duration::from_millis(beat);
        }
    }
}
