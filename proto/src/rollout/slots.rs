//! Assesses the slots of a service from their tasks.

use std::collections::BTreeMap;
use std::time::Duration;

use super::assessment::{Assessment, Phase};
use super::model::{created_at, has_failed, policy};
use super::needs::excuse;
use super::objects::Objects;
use crate::defaults::NO_SUITABLE_NODE;
use crate::names::task_short_name;
use crate::replace::is_up_to_date;
use crate::task_model::{Share, is_counted, is_live, is_serving, is_wanted};
use crate::task_restart::STABLE_AFTER;
use crate::task_state::is_terminal;
use crate::time::since_epoch;
use crate::v1::{
    RestartCondition, Service, SilenceAction, Task, TaskState, UpdateState, UpdateStatus,
};

/// Consecutive failures after which a slot with unlimited restarts counts as failing.
pub const ATTEMPTS: usize = 3;
/// Time after which a task without a node, or a replacement that lacks a member, counts as failing.
pub const OBSTACLE_MAX: Duration = Duration::from_secs(30);
/// A start time further in the future than this comes from a wrong clock, and is not waited for.
pub(super) const SKEW_MAX: Duration = Duration::from_secs(10);

/// What counts in an assessment; see [`crate::v1::AssessServicesRequest`].
#[derive(Clone, Copy, Default)]
pub(super) struct Scope<'a> {
    pub(super) slots: &'a [u64],
    pub(super) replaced: &'a [String],
    pub(super) any_version: bool,
    pub(super) since: Duration,
    /// How long after `since` crashes do not count.
    pub(super) patience: Duration,
    /// Whether a scheduled job's run in progress must end.
    pub(super) awaits_run: bool,
}

/// A service that has the deployed spec.
pub(super) struct Subject<'a> {
    pub(super) objects: &'a dyn Objects,
    pub(super) scope: Scope<'a>,
    pub(super) service: &'a Service,
    pub(super) tasks: &'a [&'a Task],
    pub(super) must_complete: bool,
    pub(super) now: Duration,
}

impl Subject<'_> {
    /// Returns the status of the update or rollback in progress.
    pub(super) fn update(&self) -> Option<&UpdateStatus> {
        self.update_in([UpdateState::Updating, UpdateState::RollbackStarted])
    }

    pub(super) fn update_in(&self, states: [UpdateState; 2]) -> Option<&UpdateStatus> {
        self.service.update_status.as_ref().filter(|status| {
            states.contains(&status.state())
                && !self.scope.any_version
                && (status.spec_version.is_none()
                    || status.spec_version == self.service.spec_version)
        })
    }

    pub(super) fn slots(&self) -> Vec<Assessment> {
        let run = self.service.current_run().map_or(0, |run| run.number);
        let mut slots: BTreeMap<(u64, &str), Vec<&Task>> = BTreeMap::new();
        for &task in self.tasks {
            if task.run == run && !task.is_one_off() && task.desired_state() != TaskState::Remove {
                let node = if task.slot == 0 {
                    task.node_id.as_str()
                } else {
                    ""
                };
                slots.entry((task.slot, node)).or_default().push(task);
            }
        }
        slots
            .into_iter()
            .filter(|((slot, _), _)| self.scope.slots.is_empty() || self.scope.slots.contains(slot))
            .filter_map(|(_, tasks)| {
                let found = self.slot(tasks.clone())?;
                if matches!(found.phase, Phase::Waiting | Phase::Starting) && found.due.is_none() {
                    self.awaits_down_node(&tasks).or(Some(found))
                } else {
                    Some(found)
                }
            })
            .collect()
    }

    /// Assesses a slot that can go on only when a down node returns. It fails once no other slot has
    /// made progress for a while.
    fn awaits_down_node(&self, slot: &[&Task]) -> Option<Assessment> {
        let is_placed = |task: &Task| is_live(task) && self.objects.is_up(&task.node_id);
        if self.service.is_job() || slot.iter().any(|task| is_placed(task)) {
            return None;
        }
        let silence = self.service.task_spec().and_then(|it| it.silence);
        let is_kept = silence.is_some_and(|it| it.action() == SilenceAction::Keep);
        let assigned = slot.iter().filter(|task| !task.node_id.is_empty());
        let task = assigned.max_by_key(|task| created_at(task))?;
        let down_since = self.objects.down_since(&task.node_id)?;
        // Any other task is replaced when its delay ends.
        let stays = is_kept || task.phase().is_stranded() || !is_wanted(task);
        if !stays || is_terminal(task.state()) {
            return None;
        }
        // The scheduler's reason has the remedies.
        let unplaced = slot
            .iter()
            .filter(|it| is_live(it))
            .filter_map(|it| it.reason())
            .find(|it| it.code == NO_SUITABLE_NODE);
        let text = unplaced.map_or_else(
            || format!("{} is on a node that is down", task_short_name(task)),
            |reason| reason.message.clone(),
        );
        let others_start = self.tasks.iter().any(|it| {
            is_placed(it)
                && !is_serving(it)
                && it.restarts == 0
                && it.desired_state() == TaskState::Running
        });
        if others_start {
            return Some(Assessment::new(Phase::Waiting, &text, ""));
        }
        let progress = self.tasks.iter().filter_map(|it| it.serving_since()).max();
        Some(self.obstacle(&text, down_since.max(progress.unwrap_or_default())))
    }

    /// Assesses an obstacle that arose at `since`.
    pub(super) fn obstacle(&self, text: &str, since: Duration) -> Assessment {
        let due = self.deadline_after(since);
        if due > self.now {
            Assessment {
                due: Some(due),
                ..Assessment::new(Phase::Waiting, text, "")
            }
        } else {
            Assessment {
                at: Duration::MAX,
                ..Assessment::new(Phase::Failing, text, "")
            }
        }
    }

    /// Assesses one slot. Returns `None` for a node that a global service has left.
    fn slot(&self, mut tasks: Vec<&Task>) -> Option<Assessment> {
        let service = self.service;
        let is_current = |task: &Task| self.scope.any_version || is_up_to_date(task, service);
        let replaced = tasks
            .iter()
            .filter(|it| self.scope.replaced.contains(&it.id));
        let replaced_at = replaced.map(|it| created_at(it)).max();
        tasks.retain(|it| {
            !self.scope.replaced.contains(&it.id)
                && (is_counted(it) || Some(created_at(it)) > replaced_at)
        });
        tasks.sort_by_key(|task| (is_counted(task), created_at(task)));
        let Some(&last) = tasks.last() else {
            return Some(Assessment::new(Phase::Waiting, "waiting", ""));
        };
        let policy = policy(service);
        let is_limited = policy.condition() == RestartCondition::None || policy.max_attempts > 0;
        let has_completed =
            |task: &Task| task.state() == TaskState::Complete && service.may_complete();
        let has_finished =
            is_current(last) && (has_completed(last) || (is_limited && has_failed(last)));
        if last.slot == 0 && !is_counted(last) && !has_finished {
            return None;
        }
        let has_outdated = tasks
            .iter()
            .any(|task| is_counted(task) && !is_current(task));
        let has_covered = tasks.iter().any(|task| {
            task.phase().is_covered() && task.share() == Share::Full && !is_current(task)
        });
        // Leave out the failures of an earlier deployment of the same spec.
        tasks.retain(|task| {
            self.scope.any_version
                || task.spec_version == service.spec_version
                || ((is_counted(task) || task.id == last.id) && is_up_to_date(task, service))
        });
        let waiting = || {
            Assessment::new(
                Phase::Waiting,
                self.update().map_or("waiting", |it| it.message.as_str()),
                "",
            )
        };
        let Some(&task) = tasks.last().filter(|task| !task.phase().is_stranded()) else {
            return Some(waiting());
        };
        let serves =
            is_serving(task) && (!self.scope.any_version || self.objects.is_up(&task.node_id));
        if serves && has_covered {
            let text = "a task of the previous version keeps the traffic on a node that is down";
            return Some(Assessment::new(Phase::Waiting, text, &task.id));
        }
        if has_completed(task) || (serves && !self.must_complete) {
            let at = task.serving_since().unwrap_or_default();
            let due = at.saturating_add(probation(task, &tasks));
            let is_on_probation = serves && due > at.max(self.now) && at <= self.now + SKEW_MAX;
            return Some(if has_outdated {
                waiting()
            } else if is_on_probation {
                Assessment {
                    at,
                    due: Some(due),
                    ..Assessment::new(Phase::Verifying, "verifying a restarted task", &task.id)
                }
            } else {
                Assessment {
                    at,
                    ..Assessment::default()
                }
            });
        }
        if is_limited && !is_counted(task) && is_terminal(task.state()) && self.update().is_none() {
            return Some(Assessment::of_task(Phase::Failed, task));
        }
        // The attempts within a window may never run out.
        let is_endless = policy.max_attempts > 0 && u64::from(task.restarts) > policy.max_attempts;
        Some(self.unready(task, &tasks, is_limited && !is_endless))
    }

    /// Returns when an obstacle that arose at `since` fails the wait.
    fn deadline_after(&self, since: Duration) -> Duration {
        // The last change may have removed the cause.
        let changed = self.service.meta.and_then(|it| it.updated_at);
        let changed = changed.as_ref().map_or(Duration::ZERO, since_epoch);
        since.max(self.scope.since).max(changed) + OBSTACLE_MAX
    }

    /// Assesses a slot whose latest attempt, `task`, is not ready yet.
    pub(super) fn unready(&self, task: &Task, attempts: &[&Task], is_limited: bool) -> Assessment {
        let unplaced = task
            .reason()
            .filter(|reason| reason.code == NO_SUITABLE_NODE && task.state() == TaskState::Pending);
        // An update waits for a node, but it cannot end while no slot has one.
        let runs_nowhere = || {
            !task.diagnosis().cause().is_volume_affinity()
                && self
                    .tasks
                    .iter()
                    .all(|it| it.state() < TaskState::Assigned || is_terminal(it.state()))
        };
        if let Some(reason) =
            unplaced.filter(|_| task.is_one_off() || self.update().is_none() || runs_nowhere())
        {
            let since = reason.since.as_ref().map_or(created_at(task), since_epoch);
            let due = self.deadline_after(since);
            return if due > self.now {
                Assessment {
                    due: Some(due),
                    ..Assessment::of_task(Phase::Waiting, task)
                }
            } else {
                Assessment {
                    at: Duration::MAX,
                    ..Assessment::of_task(Phase::Failing, task)
                }
            };
        }
        if task.restarts == 0 {
            return match task.state() {
                state if state < TaskState::Assigned && unplaced.is_none() => Assessment {
                    task_id: String::new(),
                    ..Assessment::of_task(Phase::Waiting, task)
                },
                state if state < TaskState::Assigned || is_terminal(state) => {
                    Assessment::of_task(Phase::Waiting, task)
                }
                _ => Assessment::of_task(Phase::Starting, task),
            };
        }
        let ended: Vec<&Task> = attempts
            .iter()
            .copied()
            .filter(|it| is_terminal(it.state()))
            .collect();
        // `restarts` starts anew after a long attempt, which is no success for a task that must complete.
        let counted = ended
            .iter()
            .filter(|it| self.must_complete && has_failed(it))
            .count();
        let is_trying = matches!(task.state(), TaskState::Starting | TaskState::Running);
        let last = ended.last().copied().unwrap_or(task);
        let mut found = Assessment {
            at: created_at(task),
            ..Assessment::of_task(Phase::Waiting, last)
        };
        // A new constraint or restart policy replaces no task, but may have removed the cause.
        let revised = self.service.revised_at.as_ref().map(since_epoch);
        let has_failed_since = Some(created_at(task)) >= revised;
        if !is_limited
            && !is_trying
            && has_failed_since
            && found.at >= self.scope.since + self.scope.patience
            && counted.max(task.restarts as usize) >= ATTEMPTS
        {
            match excuse(self.objects, self.service, last) {
                None => found.phase = Phase::Failing,
                Some(excuse) => found.text = format!("{}; {excuse}", found.text),
            }
        }
        found
    }
}

/// Returns how long `task` must run to show that it does not exit early as the attempt before it did.
fn probation(task: &Task, attempts: &[&Task]) -> Duration {
    let previous = attempts.iter().rfind(|it| it.id != task.id);
    previous
        .filter(|it| task.restarts > 0 && (has_failed(it) || it.state() == TaskState::Complete))
        .and_then(|it| it.running_since.as_ref())
        .map(|since| created_at(task).saturating_sub(since_epoch(since)))
        .filter(|ran| *ran < STABLE_AFTER)
        .map_or(Duration::ZERO, |ran| STABLE_AFTER.min(2 * ran))
}
