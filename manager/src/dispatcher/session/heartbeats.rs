//! Counts an agent's missed heartbeats, and decides when they end its session.

use std::time::Duration;

/// Maximum lateness of a timer, as a fraction of the heartbeat period. If a timer fires later, this
/// manager is overloaded, and the agent's messages may be waiting unread.
const BUSY: f64 = 0.1;

/// Maximum number of consecutive missed heartbeats that are ignored because this manager is
/// overloaded.
const EXCUSED_MAX: u32 = 3;

/// Number of consecutive missed heartbeats that ends the session. The node is marked Down much
/// earlier, and Ready again at its next heartbeat. The limit is high because a new session costs a
/// handshake and the complete assignment set, and thousands of new sessions would further overload
/// a busy manager.
pub(super) const SESSION_MISSED_MAX: u32 = 30;

/// Counters of the periods in which an agent sent nothing.
#[derive(Debug, Default)]
pub(super) struct MissedHeartbeats {
    /// Consecutive periods without a message.
    missed: u32,
    /// Periods without a message that were ignored because this manager was overloaded.
    excused: u32,
}

#[derive(Debug, PartialEq)]
pub(super) enum Missed {
    Wait,
    /// This manager may have been too busy to read a message, so the period counts as a heartbeat.
    Excused,
    /// The agent has missed too many heartbeats, so its session ends.
    Over,
}

impl MissedHeartbeats {
    /// Records a period without a message, whose timer fired `late` after its deadline.
    pub(super) fn missed(&mut self, late: Duration, period: Duration) -> Missed {
        if late > period.mul_f64(BUSY) && self.excused < EXCUSED_MAX {
            self.excused += 1;
            self.missed = 0;
            return Missed::Excused;
        }
        self.missed += 1;
        if self.missed < SESSION_MISSED_MAX {
            Missed::Wait
        } else {
            Missed::Over
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::dispatcher::liveness::grace;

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
}
