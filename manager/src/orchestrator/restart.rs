//! Applies the restart policy: whether and when an ended task gets a successor in its slot.
//!
//! Everything is derived from the slot's tasks. Each task passes the count of consecutive restarts
//! to its successor, so the leader keeps no state.

use std::sync::Arc;
use std::time::Duration;

use swarm_proto::backoff::Backoff;
use swarm_proto::defaults::RESTART_DELAY;
use swarm_proto::task_restart::{RESTART_REQUESTED, STABLE_AFTER, default_delay};
use swarm_proto::time::{since_epoch, span};
use swarm_proto::v1::{Cause, RestartCondition, RestartPolicy, Service, Task, TaskState};

use super::view::{created_at, ended_by_itself, ended_by_program, ran_for};
use crate::clock::CLOCK_SKEW_MAX;
use crate::timing::{RESTART_MIN, RESTART_MIN_CAP};

/// The restart decision for an ended task.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Next {
    /// Restart immediately, because the cluster or the host stopped the task, or its spec changed.
    Now {
        /// The successor's restart count.
        restarts: u32,
    },
    /// Restart after a delay.
    After {
        /// The delay, from the time at which the decision is made.
        delay: Duration,
        /// The successor's restart count.
        restarts: u32,
    },
    /// The policy forbids a restart.
    Never,
}

/// Returns the service's restart policy. A job's completed task is never restarted.
pub(crate) fn policy(service: &Service) -> RestartPolicy {
    let task = service.task_spec();
    let mut policy = task.and_then(|task| task.restart).unwrap_or_default();
    if service.is_job() && policy.condition() == RestartCondition::Any {
        policy.set_condition(RestartCondition::OnFailure);
    }
    policy
}

/// Returns how many old tasks per slot must be kept to count the restart attempts within the
/// policy's window.
pub(crate) fn history_needed(policy: &RestartPolicy) -> usize {
    const MOST: u64 = 1000;
    match span(policy.window.as_ref(), Duration::ZERO) {
        Duration::ZERO => 0,
        _ => usize::try_from(policy.max_attempts.min(MOST)).unwrap_or(0),
    }
}

/// Decides whether and when to restart a slot that has no live task. `last` is the slot's newest
/// task. `same_spec` is whether the successor would have the same spec as `last`.
pub(crate) fn next(
    policy: &RestartPolicy,
    last: &Task,
    slot: &[&Arc<Task>],
    same_spec: bool,
) -> Next {
    let is_requested = last.reason().is_some_and(|it| it.code == RESTART_REQUESTED);
    if policy.condition() == RestartCondition::None && !is_requested {
        return Next::Never;
    }
    if !ended_by_program(last) {
        return Next::Now {
            restarts: if same_spec { last.restarts } else { 0 },
        };
    }
    if !policy.restarts_after(last.state()) {
        return Next::Never;
    }
    if !same_spec {
        return Next::Now { restarts: 0 };
    }
    if policy.max_attempts > 0 && lacked_pushed_image(last) {
        return Next::After {
            delay: delay(policy, last.restarts, 0).max(RESTART_DELAY),
            restarts: last.restarts,
        };
    }
    let window = span(policy.window.as_ref(), Duration::ZERO);
    if policy.max_attempts > 0 && attempts(last, slot, window) >= policy.max_attempts {
        return Next::Never;
    }
    let in_a_row = if ran_stably(policy, last) {
        0
    } else {
        last.restarts
    };
    // With a maximum number of attempts but no window, the restart count is never reset.
    let counts_for_ever = policy.max_attempts > 0 && window.is_zero();
    let counted = if counts_for_ever {
        last.restarts.saturating_add(local_restarts(last))
    } else {
        in_a_row
    };
    Next::After {
        delay: delay(policy, in_a_row, crashes(policy, last, slot)),
        restarts: counted.saturating_add(1),
    }
}

/// Whether no node could deliver the task's image. That uses no attempt: after a restore or an outage,
/// the image comes back later than the service.
fn lacked_pushed_image(task: &Task) -> bool {
    task.diagnosis().cause() == Cause::PushedImageUnavailable
}

/// Whether the task failed before its program started, for example because its image was missing.
pub(crate) fn was_rejected(task: &Task) -> bool {
    let status = task.status.as_ref();
    let container = status.and_then(|status| status.container.as_ref());
    // Check the exit code too: a program that exits immediately may never be reported as running,
    // although it did start.
    let exited = container.is_some_and(|container| container.exit_code != 0);
    ended_by_itself(task)
        && task.state() != TaskState::Complete
        && task.running_since.is_none()
        && !exited
}

/// Returns when the task's restart delay ends. Returns `None` if there is no delay, or if the
/// task's creation time is in the future, which means that its timestamps came from a wrong clock.
pub(crate) fn was_held_until(task: &Task, now: Duration) -> Option<Duration> {
    let knows = created_at(task) <= now + CLOCK_SKEW_MAX;
    task.not_before.as_ref().map(since_epoch).filter(|_| knows)
}

fn ran_stably(policy: &RestartPolicy, task: &Task) -> bool {
    let stable_after = match span(policy.window.as_ref(), Duration::ZERO) {
        Duration::ZERO => STABLE_AFTER,
        window => window,
    };
    ran_for(task).is_some_and(|ran| ran >= stable_after)
}

/// Counts the slot's consecutive early exits, including `last`. Returns 0 if `last` never started
/// or ran long enough to count as stable. The count is limited by the task history, which is long
/// enough to reach the maximum backoff.
fn crashes(policy: &RestartPolicy, last: &Task, slot: &[&Arc<Task>]) -> u32 {
    if was_rejected(last) || ran_stably(policy, last) {
        return 0;
    }
    let before = slot.iter().rev().filter(|task| task.id != last.id);
    let in_a_row = before
        .take_while(|task| task.spec_version == last.spec_version && !ran_stably(policy, task))
        .filter(|task| ended_by_program(task) && !was_rejected(task));
    u32::try_from(in_a_row.count())
        .unwrap_or(u32::MAX)
        .saturating_add(1)
}

/// Returns the restart delay. `in_a_row` is the number of consecutive restarts, and `crashes` the
/// number of consecutive early exits of the program.
///
/// A configured delay is used unchanged, unless it is below a small minimum. The default delay
/// doubles with each crash.
fn delay(policy: &RestartPolicy, in_a_row: u32, crashes: u32) -> Duration {
    let least = Backoff::new(2 * RESTART_MIN, RESTART_MIN_CAP).delay_after(in_a_row);
    match policy.delay.as_ref() {
        Some(chosen) => span(Some(chosen), RESTART_DELAY).max(least),
        None => default_delay(crashes),
    }
}

/// Counts the restarts within the window. The window measures only the time for which the slot's
/// tasks ran, because waiting for the next attempt is no time without failures.
fn attempts(last: &Task, slot: &[&Arc<Task>], window: Duration) -> u64 {
    if window.is_zero() {
        return u64::from(last.restarts) + u64::from(local_restarts(last));
    }
    let (mut attempts, mut uptime) = (0, Duration::ZERO);
    let of_version = slot
        .iter()
        .filter(|task| task.spec_version == last.spec_version);
    for task in of_version.rev() {
        uptime += ran_for(task).unwrap_or_default();
        if uptime >= window {
            break;
        }
        let is_attempt = task.not_before.is_some() && !lacked_pushed_image(task);
        // The times of a node's own restarts are unknown, except that they follow the task's start.
        attempts += u64::from(is_attempt) + u64::from(local_restarts(task));
    }
    attempts
}

fn local_restarts(task: &Task) -> u32 {
    task.status
        .as_ref()
        .map_or(0, |status| status.local_restarts())
}

#[cfg(test)]
mod tests {
    use swarm_proto::time::timestamp;
    use swarm_proto::v1::{ContainerStatus, Meta, TaskStatus};

    use super::*;

    fn seconds(count: u64) -> Duration {
        Duration::from_secs(count)
    }

    fn proto_span(count: i64) -> Option<prost_types::Duration> {
        Some(prost_types::Duration {
            seconds: count,
            nanos: 0,
        })
    }

    fn ended(state: TaskState, created: u64, restarts: u32) -> Arc<Task> {
        Arc::new(Task {
            id: format!("{created} {restarts}"),
            meta: Some(Meta {
                created_at: Some(timestamp(seconds(created))),
                updated_at: Some(timestamp(seconds(created + 1))),
                ..Meta::default()
            }),
            status: Some(TaskStatus {
                state: state.into(),
                ..TaskStatus::default()
            }),
            running_since: Some(timestamp(seconds(created))),
            desired_state: TaskState::Running.into(),
            not_before: (restarts > 0).then(|| timestamp(seconds(created))),
            restarts,
            ..Task::default()
        })
    }

    fn after(policy: &RestartPolicy, task: &Arc<Task>) -> Next {
        next(policy, task, &[task], true)
    }

    /// Returns the delay after each of these tasks of one slot, in milliseconds.
    fn delays(policy: &RestartPolicy, tasks: &[Arc<Task>]) -> Vec<u128> {
        let delay = |count: usize| {
            let slot: Vec<&Arc<Task>> = tasks[..count].iter().collect();
            match next(policy, slot[count - 1], &slot, true) {
                Next::After { delay, .. } => delay.as_millis(),
                other => panic!("{other:?}"),
            }
        };
        (1..=tasks.len()).map(delay).collect()
    }

    fn in_a_row(change: impl Fn(u32, &mut Task)) -> Vec<Arc<Task>> {
        let task = |at: u32| {
            let mut task = ended(TaskState::Failed, u64::from(at) * 10, at);
            change(at, Arc::make_mut(&mut task));
            task
        };
        (0..6).map(task).collect()
    }

    #[test]
    fn the_default_delay_doubles_up_to_half_a_minute_on_crashes() {
        let tasks = in_a_row(|_, _| ());
        let policy = RestartPolicy::default();
        assert_eq!(
            delays(&policy, &tasks),
            [5000, 10_000, 20_000, 30_000, 30_000, 30_000]
        );
        // Rejections, such as for a port in use, do not increase the backoff.
        let tasks = in_a_row(|at, task| {
            if at < 4 {
                task.running_since = None;
            }
        });
        assert_eq!(
            delays(&policy, &tasks),
            [5000, 5000, 5000, 5000, 5000, 10_000]
        );
        // A task that exited before it was reported as running counts as a crash.
        let tasks = in_a_row(|_, task| {
            task.running_since = None;
            task.status.as_mut().unwrap().container = Some(ContainerStatus {
                exit_code: 137,
                ..ContainerStatus::default()
            });
        });
        assert_eq!(delays(&policy, &tasks)[..3], [5000, 10_000, 20_000]);
    }

    #[test]
    fn a_configured_delay_is_used_and_a_zero_delay_does_not_spin() {
        let tasks = in_a_row(|_, _| ());
        for (chosen, expected) in [
            (7, [7000; 6]),
            (3600, [3_600_000; 6]),
            (0, [0, 200, 400, 800, 1000, 1000]),
        ] {
            let policy = RestartPolicy {
                delay: proto_span(chosen),
                ..RestartPolicy::default()
            };
            assert_eq!(delays(&policy, &tasks), expected);
        }
    }

    #[test]
    fn a_task_that_ran_long_starts_the_count_afresh() {
        let mut task = ended(TaskState::Failed, 10, 4);
        Arc::make_mut(&mut task).running_since = Some(timestamp(seconds(10)));
        Arc::make_mut(&mut task).meta.as_mut().unwrap().updated_at =
            Some(timestamp(seconds(10) + STABLE_AFTER));
        assert_eq!(
            after(&RestartPolicy::default(), &task),
            Next::After {
                delay: seconds(5),
                restarts: 1
            }
        );
    }

    #[test]
    fn the_condition_decides_which_tasks_are_restarted() {
        let policy = |condition: RestartCondition| RestartPolicy {
            condition: condition.into(),
            ..RestartPolicy::default()
        };
        let (complete, failed) = (
            ended(TaskState::Complete, 1, 0),
            ended(TaskState::Failed, 1, 0),
        );
        assert_eq!(after(&policy(RestartCondition::None), &failed), Next::Never);
        assert_eq!(
            after(&policy(RestartCondition::OnFailure), &complete),
            Next::Never
        );
        for (condition, task) in [
            (RestartCondition::OnFailure, &failed),
            (RestartCondition::Any, &complete),
        ] {
            assert!(matches!(
                after(&policy(condition), task),
                Next::After { .. }
            ));
        }
    }

    #[test]
    fn a_task_that_the_cluster_stopped_is_replaced_at_once() {
        for state in [TaskState::Shutdown, TaskState::Orphaned, TaskState::Running] {
            let task = ended(state, 1, 3);
            assert_eq!(
                after(&RestartPolicy::default(), &task),
                Next::Now { restarts: 3 }
            );
        }
    }

    #[test]
    fn attempts_without_a_window_are_counted_for_ever() {
        let policy = RestartPolicy {
            max_attempts: 3,
            ..RestartPolicy::default()
        };
        let mut task = ended(TaskState::Failed, 1, 2);
        Arc::make_mut(&mut task).running_since = Some(timestamp(seconds(0)));
        Arc::make_mut(&mut task).meta.as_mut().unwrap().updated_at =
            Some(timestamp(seconds(100_000)));
        assert!(matches!(
            after(&policy, &task),
            Next::After { restarts: 3, .. }
        ));
        Arc::make_mut(&mut task).restarts = 3;
        assert_eq!(after(&policy, &task), Next::Never);
    }

    #[test]
    fn waiting_for_a_pushed_image_uses_no_attempt() {
        let policy = RestartPolicy {
            max_attempts: 3,
            ..RestartPolicy::default()
        };
        let mut task = ended(TaskState::Rejected, 1, 3);
        assert_eq!(after(&policy, &task), Next::Never);
        let status = Arc::make_mut(&mut task).status.as_mut().unwrap();
        status.reason.get_or_insert_default().diagnosis =
            Some(Cause::PushedImageUnavailable.into());
        let (delay, restarts) = (RESTART_DELAY, 3);
        assert_eq!(after(&policy, &task), Next::After { delay, restarts });
    }

    /// Returns the decision after tasks that each ran for these seconds, an hour apart.
    fn after_uptimes(policy: &RestartPolicy, uptimes: &[u64]) -> Next {
        let task = |(attempt, uptime): (u32, &u64)| {
            let created = u64::from(attempt) * 3600;
            let mut task = ended(TaskState::Failed, created, attempt);
            let meta = Arc::make_mut(&mut task).meta.as_mut().unwrap();
            meta.updated_at = Some(timestamp(seconds(created + uptime)));
            task
        };
        let tasks: Vec<Arc<Task>> = (0..).zip(uptimes).map(task).collect();
        let slot: Vec<&Arc<Task>> = tasks.iter().collect();
        next(policy, slot.last().unwrap(), &slot, true)
    }

    #[test]
    fn the_window_measures_uptime_and_not_the_waits_between_attempts() {
        let policy = RestartPolicy {
            max_attempts: 2,
            window: proto_span(100),
            ..RestartPolicy::default()
        };
        for (uptimes, gives_up) in [
            (&[0, 0][..], false),
            (&[0, 0, 0], true),
            (&[500, 40, 40], true),
            (&[0, 60, 60], false),
            (&[0, 0, 0, 100], false),
            (&[0, 0, 100, 0], false),
            (&[0, 0, 100, 0, 0], true),
        ] {
            let next = after_uptimes(&policy, uptimes);
            assert_eq!(next == Next::Never, gives_up, "{uptimes:?}");
        }
    }
}
