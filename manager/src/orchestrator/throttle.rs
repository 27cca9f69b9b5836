//! Slows down restart loops while the leader's disk is full. Pure.
//!
//! Each restart adds to the Raft log. At a constant rate, that would use up the spare space, without
//! which the manager can neither start nor remove the service that has filled the disk.

use std::collections::BTreeMap;
use std::time::Duration;

use swarm_proto::backoff::Backoff;
use swarm_proto::v1::store_action::Action;
use swarm_proto::v1::{Object, StoreAction, Task, object};

use super::Decision;

/// The pauses between a slot's restarts.
const PAUSES: Backoff = Backoff::new(Duration::from_secs(60), Duration::MAX);
/// Interval at which a held restart is reconsidered. Nothing reports that space has become free.
const RECHECK: Duration = Duration::from_secs(2);

/// A service ID and a slot number, with the node ID for a global service.
type SlotId = (String, u64, String);

/// The last restart of each slot since the disk became full, and the number of its restarts.
#[derive(Debug, Default)]
pub(super) struct Throttle(BTreeMap<SlotId, (Duration, u32)>);

impl Throttle {
    /// Removes the restarts that come too early from `decision`.
    pub(super) fn apply(
        &mut self,
        decision: &mut Decision,
        now: Duration,
        is_full: impl FnOnce() -> bool,
    ) {
        if !decision.groups.iter().any(|group| restart(group).is_some()) {
            return;
        }
        if !is_full() {
            return self.0.clear();
        }
        let count = decision.groups.len();
        decision
            .groups
            .retain(|group| restart(group).is_none_or(|task| self.admits(task, now)));
        if decision.groups.len() < count {
            decision.wake(now + RECHECK);
        }
    }

    fn admits(&mut self, task: &Task, now: Duration) -> bool {
        let slot = (task.service_id.clone(), task.slot, task.node_id.clone());
        let (last, restarts) = self.0.entry(slot).or_default();
        let is_due = now.abs_diff(*last) >= PAUSES.delay_after(*restarts);
        if is_due {
            (*last, *restarts) = (now, *restarts + 1);
        }
        is_due
    }
}

/// Returns the successor of a failed task, if the actions create one.
fn restart(group: &[StoreAction]) -> Option<&Task> {
    group.iter().find_map(|action| match &action.action {
        Some(Action::Create(Object {
            object: Some(object::Object::Task(task)),
        })) => task.not_before.map(|_| task),
        _ => None,
    })
}

#[cfg(test)]
mod tests {
    use swarm_proto::actions::create;

    use super::*;

    #[test]
    fn restarts_become_rare_until_the_disk_has_room() {
        let mut throttle = Throttle::default();
        let mut passes = |slot, second, is_full| {
            let mut decision = Decision::default();
            decision.push(vec![create(Task::default())]);
            decision.push(vec![create(Task {
                slot,
                not_before: Some(Default::default()),
                ..Task::default()
            })]);
            throttle.apply(&mut decision, Duration::from_secs(second), || is_full);
            assert_eq!(decision.groups.len() == 1, decision.wake_at.is_some());
            decision.groups.len() == 2
        };
        let times: Vec<_> = (0..1000)
            .filter(|second| passes(1, *second, true))
            .collect();
        assert_eq!(times, [0, 60, 180, 420, 900]);
        assert!(passes(2, 1000, true));
        assert!(passes(1, 1000, false));
    }
}
