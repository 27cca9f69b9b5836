//! Names the jobs and hooks whose work restored data lacks. Their records still say "complete".

use prost_types::Timestamp;
use swarm_proto::defaults::STACK_LABEL;
use swarm_proto::rollout::is_scheduled;
use swarm_proto::v1::{ClaimedSlot, ListTasksRequest, Service, Task, TaskState, WantedData};

use crate::daemon::Daemon;
use crate::failure::Result;
use crate::output;

/// Data that a restore has brought back.
#[derive(Clone, Debug, Default)]
pub struct Restored {
    /// The name of its volume.
    pub name: String,
    pub slots: Vec<ClaimedSlot>,
    pub time: jiff::Timestamp,
    /// The cluster's log index at that time; 0 if it is unknown.
    pub index: u64,
}

impl Restored {
    /// Returns `None` if the time of the data is unknown.
    pub fn of(wanted: &WantedData) -> Option<Self> {
        let source = wanted.source();
        // The claim of a copy is as old as the last change of its slots.
        let as_of = source
            .claim
            .iter()
            .flat_map(|it| &it.as_of)
            .find(|_| source.is_backup());
        Some(Self {
            name: wanted.name.clone(),
            slots: wanted.slots.clone(),
            time: jiff::Timestamp::from_second(
                source.time.filter(|_| !source.is_volume())?.seconds,
            )
            .ok()?,
            index: as_of.map_or(0, |at| at.index),
        })
    }
}

/// Prints a warning for each service with such a job or hook.
pub async fn warn(daemon: &Daemon, restored: &[Restored]) -> Result {
    if restored.is_empty() || !daemon.info().await?.control_available {
        return Ok(());
    }
    let request = ListTasksRequest {
        with_one_offs: true,
        ..ListTasksRequest::default()
    };
    let tasks = daemon.tasks(request).await?;
    let services = daemon.services(Default::default()).await?;
    for service in &services {
        let done = Vec::from_iter(completions(service, &tasks));
        let lacking = restored.iter().filter(|data| {
            may_write(service, data, &services) && done.iter().any(|it| it.follows(data))
        });
        let names = Vec::from_iter(lacking.map(|it| &*it.name)).join(", ");
        let name = service.name();
        let what = if service.may_complete() && !has_hooks(service) {
            format!("job {name}")
        } else {
            format!("a pre_start hook of {name}")
        };
        if !names.is_empty() {
            // That one runs again by itself.
            let prefix = if is_scheduled(service) {
                "The scheduled"
            } else {
                "WARNING:"
            };
            output::warn(&format!(
                "{prefix} {what} completed after the restored data of {names} was saved. If it changes that data, as a migration does, run it again with `swarm service update --force {name}`."
            ));
        }
    }
    Ok(())
}

/// When a task or a run ended, and a log index from then or later.
struct Completion(Timestamp, u64);

impl Completion {
    fn follows(&self, data: &Restored) -> bool {
        self.1 > data.index && self.0.seconds >= data.time.as_second()
    }
}

fn completions<'a>(
    service: &'a Service,
    tasks: &'a [Task],
) -> impl Iterator<Item = Completion> + 'a {
    let counts = |task: &&Task| {
        let is_own = !task.is_one_off() && service.may_complete();
        task.service_id == service.id
            && task.state() == TaskState::Complete
            && (is_own || task.hook().is_some())
    };
    let of_tasks = tasks
        .iter()
        .filter(counts)
        .filter_map(|it| Some(Completion(it.meta?.updated_at?, it.version())));
    // The tasks of a removed node are deleted, and only the service's record is left.
    let is_current = |it: &Task| counts(&it) && it.spec_version == service.spec_version;
    let has_lost_hooks =
        has_hooks(service) && service.pending_hook.is_none() && !tasks.iter().any(is_current);
    let updated = service
        .update_status
        .as_ref()
        .and_then(|it| it.completed_at);
    let hooks = has_lost_hooks.then(|| updated.or(service.meta?.updated_at));
    let runs = service
        .runs
        .iter()
        .filter(|it| it.completed > 0)
        .map(|it| it.ended_at);
    of_tasks.chain(
        runs.chain(hooks)
            .flatten()
            .map(|at| Completion(at, service.version())),
    )
}

/// Whether `service` mounts the volume, or shares a stack or a network with a service that does.
fn may_write(service: &Service, data: &Restored, all: &[Service]) -> bool {
    let networks = |it: &'_ Service| {
        let attached = it.task_spec().into_iter().flat_map(|it| &it.networks);
        Vec::from_iter(attached.map(|it| it.target.clone()))
    };
    let stack = service.labels().get(STACK_LABEL);
    let mut users = all
        .iter()
        .filter(|it| data.slots.iter().any(|slot| slot.service_name == it.name()));
    service
        .task_spec()
        .iter()
        .any(|it| it.mounts().iter().any(|it| it.source == data.name))
        || users.any(|user| {
            user.id == service.id
                || (stack.is_some() && user.labels().get(STACK_LABEL) == stack)
                || networks(user)
                    .iter()
                    .any(|it| networks(service).contains(it))
        })
}

fn has_hooks(service: &Service) -> bool {
    service.spec.iter().any(|it| !it.hooks().is_empty())
}

#[cfg(test)]
mod tests {
    use swarm_proto::v1::{JobRun, Meta, Version};

    use super::*;

    #[test]
    fn a_run_counts_by_its_end_also_when_its_tasks_are_gone() {
        let job = Service {
            spec_version: Some(Version { index: 10 }),
            meta: Some(Meta {
                version: Some(Version { index: 30 }),
                ..Meta::default()
            }),
            runs: vec![JobRun {
                completed: 1,
                ended_at: Some(Timestamp::default()),
                ..JobRun::default()
            }],
            ..Service::default()
        };
        let is_named = |index| {
            let data = Restored {
                index,
                ..Restored::default()
            };
            completions(&job, &[]).any(|it| it.follows(&data))
        };
        assert_eq!([20, 30].map(is_named), [true, false]);
    }
}
