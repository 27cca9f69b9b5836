//! Tests of `session.rs`.

use super::*;

const PERIOD: Duration = Duration::from_secs(1);
const ON_TIME: Duration = Duration::from_millis(2);
const LATE: Duration = Duration::from_millis(300);

#[test]
fn a_session_ends_long_after_its_node_is_down() {
    let mut silence = Silence::default();
    for _ in 1..SESSION_MISSED_MAX {
        assert_eq!(silence.missed(ON_TIME, PERIOD), Missed::Wait);
    }
    assert_eq!(silence.missed(ON_TIME, PERIOD), Missed::Over);
    assert!(PERIOD * SESSION_MISSED_MAX >= 10 * grace(PERIOD));
}

#[test]
fn what_a_busy_manager_does_not_read_is_nobodys_silence_for_a_while() {
    let mut silence = Silence::default();
    assert_eq!(silence.missed(ON_TIME, PERIOD), Missed::Wait);
    let seen = [(); 3].map(|()| silence.missed(LATE, PERIOD));
    assert_eq!(seen, [Missed::Unheard, Missed::Unheard, Missed::Unheard]);
    // An agent that is dead is seen to be so by a manager that is always busy, too.
    let seen = [(); 3].map(|()| silence.missed(LATE, PERIOD));
    assert_eq!(seen, [Missed::Wait, Missed::Wait, Missed::Wait]);
}
