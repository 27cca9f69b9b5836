//! Finds the tasks whose drain will not finish without an operator.

use std::collections::BTreeMap;

use swarm_proto::names::task_short_name;
use swarm_proto::replace::is_up_to_date;
use swarm_proto::task_model::fills_slot;
use swarm_proto::v1::{FailureAction, Service, Task, TaskState, UpdateState};

/// Returns the service's leaving tasks that get no working replacement, each with the reason.
/// `failed` has the IDs of the tasks for which the managers judge their slots as failing.
pub(super) fn find<'a>(
    service: &Service,
    tasks: &'a [Task],
    failed: &[String],
    leaves: impl Fn(&Task) -> bool,
) -> Vec<(&'a Task, String)> {
    let mut slots: BTreeMap<u64, Vec<&Task>> = BTreeMap::new();
    for task in tasks.iter().filter(|task| task.service_id == service.id) {
        if task.slot > 0 && task.run == 0 && !task.is_one_off() {
            slots.entry(task.slot).or_default().push(task);
        }
    }
    let config = service.rollout_config();
    let failures: Vec<&Task> = slots
        .values()
        .filter(|slot| slot.iter().any(|task| fills_slot(task) || leaves(task)))
        .filter_map(|slot| {
            slot.iter()
                .copied()
                .find(|it| failed.contains(&it.id) && it.state() > TaskState::Running)
        })
        .filter(|task| is_up_to_date(task, service) && !leaves(task))
        .collect();
    #[allow(clippy::cast_precision_loss)] // a ratio of counts
    let ratio = failures.len() as f32 / slots.len().max(1) as f32;
    let pauses =
        config.failure_action() != FailureAction::Continue && ratio > config.max_failure_ratio;
    let keeps_outdated = is_update_paused(service, slots.values().flatten().copied());
    let halt = |slot: &Vec<&'a Task>| {
        let old = slot
            .iter()
            .copied()
            .filter(|task| leaves(task))
            .max_by_key(|task| fills_slot(task))?;
        let stays = fills_slot(old)
            && old.state() == TaskState::Running
            && !slot.iter().any(|new| new.id != old.id && fills_slot(new));
        let name = service.name();
        let reason = if stays && keeps_outdated && !is_up_to_date(old, service) {
            format!(
                "keeps running because the update of {name} is paused: update the service again, or roll it back"
            )
        } else if let Some(failed) = failures.iter().find(|task| task.slot == old.slot) {
            format!("its replacement fails: {}", failed.status.as_ref()?.err)
        } else {
            let failed = failures.first().filter(|_| stays && pauses)?;
            format!("keeps running while {} is failing", task_short_name(failed))
        };
        Some((old, reason))
    };
    slots.values().filter_map(halt).collect()
}

/// Whether an update has paused after it began to replace tasks. The tasks of a service that is
/// held back by a dependency or a hook still move, with their old version.
fn is_update_paused<'a>(service: &Service, mut tasks: impl Iterator<Item = &'a Task>) -> bool {
    service.update_status.as_ref().is_some_and(|status| {
        status.spec_version == service.spec_version
            && matches!(
                status.state(),
                UpdateState::Paused | UpdateState::RollbackPaused
            )
            && (!status.blocked || tasks.any(|task| task.spec_version == service.spec_version))
    })
}

#[cfg(test)]
mod tests {
    use swarm_proto::v1::{UpdateStatus, Version};

    use super::*;
    use crate::tasks::tests::task;

    fn service() -> Service {
        Service {
            id: "s".to_owned(),
            ..Service::default()
        }
    }

    fn reasons(service: &Service, tasks: &[Task], failed: &str) -> Vec<String> {
        let found = find(service, tasks, &[failed.to_owned()], |task| {
            task.id.starts_with("old")
        });
        found.into_iter().map(|(_, reason)| reason).collect()
    }

    #[test]
    fn a_replacement_that_keeps_failing_halts_the_drain() {
        let tasks = [
            task("old1", 1, 1, TaskState::Running, ""),
            task("old2", 2, 1, TaskState::Running, ""),
            task("new", 1, 2, TaskState::Failed, "exit code 1"),
        ];
        assert!(reasons(&service(), &tasks, "").is_empty());
        assert_eq!(
            reasons(&service(), &tasks, "new"),
            [
                "its replacement fails: exit code 1",
                "keeps running while web.1 is failing"
            ]
        );
    }

    #[test]
    fn a_paused_update_halts_the_drain_unless_its_version_is_held_back() {
        let spec_version = Some(Version { index: 2 });
        for blocked in [false, true] {
            let status = UpdateStatus {
                state: UpdateState::Paused.into(),
                spec_version,
                blocked,
                ..UpdateStatus::default()
            };
            let paused = Service {
                spec_version,
                update_status: Some(status),
                ..service()
            };
            let tasks = [task("old", 1, 1, TaskState::Running, "")];
            assert_eq!(reasons(&paused, &tasks, "").is_empty(), blocked);
        }
    }
}
