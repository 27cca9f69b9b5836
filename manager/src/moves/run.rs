//! The leader loop that supervises moves.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use swarm_proto::backoff::Backoff;
use swarm_proto::v1::{MovePhase, VolumeMove};
use swarm_store::State;
use tokio::time::Instant;

use super::phases;
use super::turn::Turns;
use crate::leader::{Feed, LoopContext, sleep_until};
use crate::orchestrator::Decision;
use crate::timing::{MOVE_STALL_MAX, SLOW_MOVE_STALL_MAX};

/// Number of ended moves that are kept.
pub(super) const ENDED_KEPT: usize = 20;

/// Returns the transitions that are due, and deletes the oldest ended moves. Pure.
pub(crate) fn decide(
    state: &State,
    now: Duration,
    is_stalled: impl Fn(&VolumeMove) -> bool,
) -> Decision {
    let (active, mut ended): (Vec<_>, Vec<_>) =
        state.volume_moves().partition(|moving| moving.is_active());
    ended.sort_by_key(|moving| Reverse(moving.version()));
    let mut turns = Turns::new(state, now);
    let transitions = active.iter().filter_map(|moving| {
        let due = phases::supervise(state, moving, is_stalled(moving));
        due.map(|action| vec![action])
            .or_else(|| turns.decide(moving))
    });
    let removals = ended
        .iter()
        .skip(ENDED_KEPT)
        .map(|moving| vec![moving.removal()]);
    let groups = transitions.chain(removals).collect();
    Decision {
        groups,
        wake_at: turns.wake_at,
        ..Decision::default()
    }
}

/// Supervises moves until the term ends.
pub(crate) async fn run(context: LoopContext) {
    let mut feed = Feed::new(&context);
    let mut deadlines = Deadlines::default();
    loop {
        let now = Instant::now();
        // The feed may lag behind this loop's last write, and so hide a move that it has admitted.
        let (state, time) = (context.consensus.store().state(), context.now());
        deadlines.update(&state, now);
        let Decision {
            groups, wake_at, ..
        } = decide(&state, time, |moving| deadlines.has_passed(moving, now));
        let next_turn = wake_at.and_then(|at| now.checked_add(at.saturating_sub(time)));
        if !groups.is_empty() {
            let Some(proposed) = context.submit(groups).await else {
                return;
            };
            // A rejected write needs no retry: its move has changed, which triggers another pass.
            if proposed.failed.is_some() {
                feed = Feed::new(&context);
                continue;
            }
        }
        tokio::select! {
            () = context.cancel.cancelled() => return,
            fed = feed.next(&context) => if fed.is_none() { return },
            () = sleep_until(deadlines.next_after(now)) => {}
            () = sleep_until(next_turn) => {}
        }
    }
}

/// The timing of each active move, by ID. The times are monotonic, so a jump of the wall clock
/// interrupts no move. A new leader starts them afresh.
#[derive(Debug, Default)]
struct Deadlines(BTreeMap<String, Timing>);

#[derive(Clone, Copy, Debug)]
struct Timing {
    attempt: u64,
    /// When the attempt began.
    begun: Instant,
    /// How long the attempt took to catch up, once it has.
    copying: Option<Duration>,
    /// In FINISHING, the move's version and the time by which it must have another.
    deadline: Option<(u64, Instant)>,
}

impl Timing {
    fn update(known: Option<Self>, moving: &VolumeMove, now: Instant) -> Self {
        let known = known.filter(|known| known.attempt == moving.attempt);
        let mut timing = known.unwrap_or(Self {
            attempt: moving.attempt,
            begun: now,
            copying: None,
            deadline: None,
        });
        if moving.caught_up {
            timing.copying.get_or_insert(now - timing.begun);
        }
        let has_changed = timing
            .deadline
            .is_none_or(|(version, _)| version != moving.version());
        if moving.phase() == MovePhase::Finishing && has_changed {
            let copying = *timing.copying.get_or_insert(now - timing.begun);
            let limit = stall_limit(copying, moving.attempt);
            timing.deadline = Some((moving.version(), now + limit));
        }
        timing
    }
}

/// Returns how long FINISHING may show no progress. A pass over empty files and a sync to disk
/// change no byte count, and take longer for a volume that took long to copy.
fn stall_limit(copying: Duration, attempt: u64) -> Duration {
    let first = copying
        .saturating_mul(3)
        .clamp(MOVE_STALL_MAX, SLOW_MOVE_STALL_MAX);
    let earlier = attempt.min(phases::ATTEMPTS_MAX - 1) as u32;
    Backoff::new(first, Duration::MAX).delay_after(earlier + 1)
}

impl Deadlines {
    fn update(&mut self, state: &State, now: Instant) {
        let active = state.volume_moves().filter(|moving| moving.is_active());
        let timings = active.map(|moving| {
            let known = self.0.get(&moving.id).copied();
            (moving.id.clone(), Timing::update(known, moving, now))
        });
        self.0 = timings.collect();
    }

    fn has_passed(&self, moving: &VolumeMove, now: Instant) -> bool {
        let deadline = self.0.get(&moving.id).and_then(|timing| timing.deadline);
        deadline.is_some_and(|(_, at)| at <= now)
    }

    fn next_after(&self, now: Instant) -> Option<Instant> {
        let deadlines = self.0.values().filter_map(|timing| timing.deadline);
        deadlines.map(|(_, at)| at).filter(|at| *at > now).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_copy_and_each_attempt_extend_the_stall_limit() {
        for (copying, attempt, limit) in
            [(1, 0, 60), (100, 0, 300), (100, 1, 600), (9999, 99, 28_800)]
        {
            let mut moving = VolumeMove {
                attempt,
                ..VolumeMove::default()
            };
            let begun = Instant::now();
            let timing = Timing::update(None, &moving, begun);
            assert_eq!(timing.deadline, None);
            moving.set_phase(MovePhase::Finishing);
            let now = begun + Duration::from_secs(copying);
            let (_, at) = Timing::update(Some(timing), &moving, now).deadline.unwrap();
            assert_eq!((at - now).as_secs(), limit);
        }
    }
}
