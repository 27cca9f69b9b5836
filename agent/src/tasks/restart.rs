//! Decides whether and when a node restarts a task's container while no manager answers. Pure.

use std::collections::VecDeque;
use std::time::Duration;

use swarm_proto::task_restart::{STABLE_AFTER, default_delay};
use swarm_proto::v1::{Mount, RestartPolicy, TaskState, Volume, VolumeRole, VolumeScope};
use tokio::time::Instant;

use crate::timing::LOCAL_RESTART_MIN;

/// Number of restarts whose times are kept. Earlier ones count as long as the oldest of these does.
const TIMES_MAX: usize = 1000;

/// The restarts of a slot, as far as the node knows them.
#[derive(Debug)]
pub(super) struct History {
    /// The uptime at each restart, and the number of attempts that it stands for.
    restarts: VecDeque<(Duration, u64)>,
    /// When the last restart's delay ends.
    started: Instant,
    /// Number of consecutive early exits.
    crashes: u32,
}

impl History {
    /// Creates the history of a slot with `earlier` restarts, whose times are unknown.
    pub fn new(earlier: u32, now: Instant) -> Self {
        Self {
            restarts: [(Duration::ZERO, earlier.into())].into(),
            started: now,
            crashes: 0,
        }
    }

    /// Records a restart after the program has ended in `state`, and returns its delay. Returns
    /// `None` if the policy forbids it.
    pub fn next(
        &mut self,
        policy: &RestartPolicy,
        state: TaskState,
        now: Instant,
    ) -> Option<Duration> {
        let span = |given: Option<prost_types::Duration>| Duration::try_from(given?).ok();
        let window = span(policy.window).filter(|window| !window.is_zero());
        // The window measures only the time for which the program ran.
        let ran_for = now.saturating_duration_since(self.started);
        let uptime = self.restarts.back()?.0 + ran_for;
        let counted = self
            .restarts
            .iter()
            .filter(|(at, _)| window.is_none_or(|window| uptime.saturating_sub(*at) < window));
        let attempts: u64 = counted.map(|(_, count)| count).sum();
        if !policy.restarts_after(state) || (1..=attempts).contains(&policy.max_attempts) {
            return None;
        }
        let was_stable = ran_for >= window.unwrap_or(STABLE_AFTER);
        self.crashes = if was_stable {
            1
        } else {
            self.crashes.saturating_add(1)
        };
        if self.restarts.len() == TIMES_MAX {
            let (_, count) = self.restarts.pop_front()?;
            self.restarts.front_mut()?.1 += count;
        }
        self.restarts.push_back((uptime, 1));
        let delay = span(policy.delay)
            .unwrap_or(default_delay(self.crashes))
            .max(LOCAL_RESTART_MIN);
        self.started = now.checked_add(delay).unwrap_or(now);
        Some(delay)
    }
}

/// Whether no task on another node can be using the volume's data in place of this one.
pub(super) fn is_safe(mount: &Mount, volume: &Volume) -> bool {
    let is_shared =
        [Some(volume.scope()), mount.volume_scope()].contains(&Some(VolumeScope::Shared));
    volume.role() == VolumeRole::Active && (mount.read_only || !is_shared)
}

#[cfg(test)]
mod tests {
    use swarm_proto::v1::RestartCondition;

    use super::*;

    /// Returns the delay in seconds after a crash at each of these times.
    fn delays<const N: usize>(
        policy: RestartPolicy,
        earlier: u32,
        times: [u64; N],
    ) -> [Option<u64>; N] {
        let start = Instant::now();
        let mut history = History::new(earlier, start);
        times.map(|at| {
            Some(
                history
                    .next(&policy, TaskState::Failed, start + Duration::from_secs(at))?
                    .as_secs(),
            )
        })
    }

    #[test]
    fn restarts_follow_the_policy() {
        let mut policy = RestartPolicy::default();
        assert_eq!(
            delays(policy, 0, [1, 10, 30, 60, 200]),
            [5, 10, 20, 30, 5].map(Some)
        );
        (policy.max_attempts, policy.delay) = (2, Duration::from_secs(3).try_into().ok());
        assert_eq!(delays(policy, 1, [1, 500]), [Some(3), None]);
        policy.window = Duration::from_secs(100).try_into().ok();
        assert_eq!(
            delays(policy, 1, [1, 500, 510, 520]),
            [Some(3), Some(3), Some(3), None]
        );
        // Waiting for longer than the window forgives no attempt.
        policy.delay = Duration::from_secs(200).try_into().ok();
        assert_eq!(
            delays(policy, 0, [1, 202, 403]),
            [Some(200), Some(200), None]
        );
        policy.set_condition(RestartCondition::OnFailure);
        let now = Instant::now();
        assert_eq!(
            History::new(0, now).next(&policy, TaskState::Complete, now),
            None
        );
    }

    #[test]
    fn a_moving_or_writable_shared_volume_forbids_a_restart() {
        let (mut mount, mut volume) = (Mount::default(), Volume::default());
        assert!(is_safe(&mount, &volume));
        volume.options.insert("type".into(), "nfs".into());
        assert!(!is_safe(&mount, &volume));
        mount.read_only = true;
        assert!(is_safe(&mount, &volume));
        volume.set_role(VolumeRole::Moving);
        assert!(!is_safe(&mount, &volume));
    }
}
