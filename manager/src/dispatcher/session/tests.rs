//! Tests of `session.rs`.

use super::*;

const PERIOD: Duration = Duration::from_secs(1);
const ON_TIME: Duration = Duration::from_millis(2);
const LATE: Duration = Duration::from_millis(300);

#[test]
fn a_session_ends_long_after_its_node_is_down() {
    let mut counter = MissedHeartbeats::default();
    for _ in 1..SESSION_MISSED_MAX {
        assert_eq!(counter.missed(ON_TIME, PERIOD), Missed::Wait);
    }
    assert_eq!(counter.missed(ON_TIME, PERIOD), Missed::Over);
    assert!(PERIOD * SESSION_MISSED_MAX >= 10 * grace(PERIOD));
}

#[test]
fn a_busy_manager_excuses_a_few_missed_heartbeats() {
    let mut counter = MissedHeartbeats::default();
    assert_eq!(counter.missed(ON_TIME, PERIOD), Missed::Wait);
    let seen = [(); 3].map(|()| counter.missed(LATE, PERIOD));
    assert_eq!(seen, [Missed::Excused, Missed::Excused, Missed::Excused]);
    // Even a permanently overloaded manager detects a dead agent.
    let seen = [(); 3].map(|()| counter.missed(LATE, PERIOD));
    assert_eq!(seen, [Missed::Wait, Missed::Wait, Missed::Wait]);
}
