//! Reports the updates, hooks and runs of jobs that were in progress in a restored backup.

use std::time::Duration;

use prost_types::Timestamp;
use swarm_proto::rollout::is_scheduled;
use swarm_proto::time::since_epoch;
use swarm_proto::v1::{
    Cluster, JobRun, ListTasksRequest, Node, RunState, Service, Task, TaskState, UpdateState,
};

use crate::daemon::Daemon;
use crate::failure::{Failure, Result};
use crate::{output, retry};

/// Warns of the work that has not ended or has run again, and fails if some has failed.
pub(super) async fn report(daemon: &Daemon) -> Result {
    let restored = retry::across_failover(async || Restored::fetch(daemon).await).await?;
    let mut errors = Vec::new();
    for service in &restored.services {
        for fate in restored.fates(service) {
            let text = fate.describe(service.name());
            if matches!(fate, Fate::Failed | Fate::Paused) {
                errors.push(Failure::Plain(text));
            } else {
                output::warn(&format!("WARNING: {text}"));
            }
        }
    }
    output::list::finish(&errors)
}

/// What has become of a service's work in progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Fate {
    /// A task of the run or a hook was started after the restore.
    Repeated,
    /// It goes on. A run whose task was lost with its node only counts as failed until that task is
    /// replaced.
    Unfinished,
    /// A task's container is gone from a surviving node, as it is after it has completed between the
    /// backup and the restore.
    Unknown,
    /// The program of a job's task has failed.
    Failed,
    /// The update has stopped at a task, a hook or a dependency that has ended since the restore.
    Paused,
}

impl Fate {
    fn describe(self, name: &str) -> String {
        let rerun = format!("`swarm service update --force {name}`");
        match self {
            Self::Repeated => format!(
                "the job or the hook of {name} has been started since the restore; it may also have completed before the loss"
            ),
            Self::Unfinished => format!(
                "the update or the run of {name} has not ended yet; follow it with `swarm service ps {name}`"
            ),
            Self::Unknown => format!(
                "job {name} was in progress in the backup, and its result is lost, so it is shown as failed; check whether it has done its work, and if not, run it again with {rerun}"
            ),
            Self::Failed => format!(
                "job {name} has failed since the restore: see `swarm service ps --no-trunc {name}`, and run it again with {rerun}"
            ),
            Self::Paused => format!(
                "the update of {name} has paused since the restore, so its previous version may serve: `swarm why {name}` has the cause"
            ),
        }
    }
}

/// The cluster at the end of its restore.
#[derive(Default)]
struct Restored {
    cluster: Cluster,
    services: Vec<Service>,
    tasks: Vec<Task>,
    nodes: Vec<Node>,
}

impl Restored {
    async fn fetch(daemon: &Daemon) -> Result<Self> {
        let all = ListTasksRequest {
            with_one_offs: true,
            ..ListTasksRequest::default()
        };
        Ok(Self {
            cluster: daemon.cluster().await?,
            services: daemon.services(Default::default()).await?,
            tasks: daemon.tasks(all).await?,
            nodes: daemon.nodes(Default::default()).await?,
        })
    }

    /// Returns what the user must know about the service. A success at the first attempt needs no word.
    fn fates(&self, service: &Service) -> Vec<Fate> {
        let run = self.resumed_run(service);
        let is_restored = service
            .spec_version
            .is_some_and(|it| self.cluster.was_restored(it.index));
        let tasks = Vec::from_iter(self.tasks.iter().filter(|task| {
            task.service_id == service.id
                && (run.is_some_and(|run| task.run == run.number)
                    || (is_restored && task.hook().is_some()))
        }));
        let is_new = |task: &&Task| self.is_since(task.meta.and_then(|it| it.created_at));
        let end = match run.map(JobRun::state) {
            Some(RunState::Running) => Some(Fate::Unfinished),
            Some(RunState::Failed) => {
                let ends = tasks.iter().map(|task| self.end_of(task));
                ends.max().or(Some(Fate::Unfinished))
            }
            _ => self.end_of_update(service),
        };
        let is_repeated = tasks.iter().any(is_new) && end < Some(Fate::Failed);
        is_repeated
            .then_some(Fate::Repeated)
            .into_iter()
            .chain(end)
            .collect()
    }

    /// Returns the job's run if it began before the restore, has not ended before it, and has no
    /// schedule. A new node reopens the run of a global job.
    fn resumed_run<'a>(&self, service: &'a Service) -> Option<&'a JobRun> {
        let run = service.current_run().filter(|_| !is_scheduled(service))?;
        let began = run.started_at.as_ref().map_or(Duration::ZERO, since_epoch);
        let had_begun = began.as_secs() <= self.cluster.restored_at().as_secs();
        let had_ended = run.ended_at.is_some() && !self.is_since(run.ended_at);
        (had_begun && !had_ended).then_some(run)
    }

    /// Judges a task of a run that is recorded as failed.
    fn end_of(&self, task: &Task) -> Fate {
        let is_on_ready_node = self
            .nodes
            .iter()
            .any(|it| it.id == task.node_id && it.is_ready());
        let is_lost = task.status.iter().any(|it| it.is_ended_by_host());
        // A global job's task goes with its node. A numbered slot keeps its failed attempts.
        let stays = is_on_ready_node || task.slot > 0;
        match task.state() {
            TaskState::Failed | TaskState::Rejected if stays && is_lost => Fate::Unknown,
            TaskState::Failed | TaskState::Rejected if stays => Fate::Failed,
            state if !is_on_ready_node || state <= TaskState::Complete => Fate::Unfinished,
            _ => Fate::Unknown,
        }
    }

    fn end_of_update(&self, service: &Service) -> Option<Fate> {
        let status = service.update_status.clone().unwrap_or_default();
        match status.state() {
            UpdateState::Updating | UpdateState::RollbackStarted => Some(Fate::Unfinished),
            UpdateState::Paused | UpdateState::RollbackPaused => {
                let id = status.failed_task()?;
                let task = self.tasks.iter().find(|task| task.id == id)?;
                if !self.is_since(task.status.as_ref()?.timestamp) {
                    None
                } else if self.end_of(task) == Fate::Unfinished {
                    Some(Fate::Unfinished)
                } else {
                    Some(Fate::Paused)
                }
            }
            _ => service.pending_hook.map(|_| Fate::Unfinished),
        }
    }

    /// Whether `time` is not before the restore.
    fn is_since(&self, time: Option<Timestamp>) -> bool {
        time.is_some_and(|it| since_epoch(&it) >= self.cluster.restored_at())
    }
}

#[cfg(test)]
mod tests {
    use swarm_proto::lineage::ENTRIES_PER_SECOND;
    use swarm_proto::task_restart::CONTAINER_LOST;
    use swarm_proto::v1::{
        HookStep, Meta, NodeState, NodeStatus, OneOff, Reason, TaskStatus, UpdateStatus, Version,
    };

    use super::*;

    const BEFORE: i64 = 50;
    const RESTORE: u64 = 100;
    const AFTER: i64 = 110;

    fn at(seconds: i64) -> Timestamp {
        Timestamp { seconds, nanos: 0 }
    }

    /// Returns a task on the Ready node that has ended after the restore.
    fn task(created: i64, state: TaskState, code: &str) -> Task {
        Task {
            id: "task".to_owned(),
            run: 1,
            meta: Some(Meta {
                created_at: Some(at(created)),
                ..Meta::default()
            }),
            status: Some(TaskStatus {
                state: state.into(),
                timestamp: Some(at(AFTER)),
                reason: Some(Reason {
                    code: code.to_owned(),
                    ..Reason::default()
                }),
                ..TaskStatus::default()
            }),
            ..Task::default()
        }
    }

    fn fates(service: &Service, task: Task) -> Vec<Fate> {
        let node = Node {
            status: Some(NodeStatus {
                state: NodeState::Ready.into(),
                ..NodeStatus::default()
            }),
            ..Node::default()
        };
        let restored = Restored {
            cluster: Cluster {
                restored_in: RESTORE * ENTRIES_PER_SECOND,
                ..Cluster::default()
            },
            tasks: vec![task],
            nodes: vec![node],
            ..Restored::default()
        };
        restored.fates(service)
    }

    fn job(state: RunState, started: i64, ended: i64) -> Service {
        let run = JobRun {
            number: 1,
            state: state.into(),
            started_at: Some(at(started)),
            ended_at: Some(at(ended)),
            ..JobRun::default()
        };
        Service {
            runs: vec![run],
            ..Service::default()
        }
    }

    #[test]
    fn only_a_program_that_has_failed_in_a_resumed_run_is_a_failure() {
        let exited = task(BEFORE, TaskState::Failed, "non-zero-exit");
        let resumed = job(RunState::Failed, BEFORE, AFTER);
        assert_eq!(fates(&resumed, exited.clone()), [Fate::Failed]);
        for other in [BEFORE, AFTER] {
            assert_eq!(
                fates(&job(RunState::Failed, other, other), exited.clone()),
                []
            );
        }
        let gone = task(BEFORE, TaskState::Failed, CONTAINER_LOST);
        assert_eq!(fates(&resumed, gone.clone()), [Fate::Unknown]);
        let gone_with_node = Task {
            slot: 1,
            node_id: "lost".to_owned(),
            ..gone
        };
        assert_eq!(fates(&resumed, gone_with_node), [Fate::Unknown]);
        let on_lost_node = Task {
            node_id: "lost".to_owned(),
            ..exited
        };
        assert_eq!(fates(&resumed, on_lost_node.clone()), [Fate::Unfinished]);
        let in_slot = Task {
            slot: 1,
            ..on_lost_node
        };
        assert_eq!(fates(&resumed, in_slot), [Fate::Failed]);
    }

    #[test]
    fn a_job_or_hook_that_has_run_again_is_named() {
        let resumed = job(RunState::Complete, BEFORE, AFTER);
        let again = task(AFTER, TaskState::Complete, "");
        assert_eq!(fates(&resumed, task(BEFORE, TaskState::Complete, "")), []);
        assert_eq!(fates(&resumed, again.clone()), [Fate::Repeated]);
        let service = Service {
            spec_version: Some(Version { index: 1 }),
            ..Service::default()
        };
        let one_off = OneOff {
            hook: Some(HookStep::default()),
            ..OneOff::default()
        };
        let hook = Task {
            one_off: Some(one_off),
            ..again
        };
        assert_eq!(fates(&service, hook), [Fate::Repeated]);
    }

    #[test]
    fn only_an_update_that_has_paused_since_the_restore_is_a_failure() {
        let status = UpdateStatus {
            state: UpdateState::Paused.into(),
            failed_task_id: "task".to_owned(),
            ..UpdateStatus::default()
        };
        let service = Service {
            update_status: Some(status),
            ..Service::default()
        };
        let mut failed = task(BEFORE, TaskState::Failed, CONTAINER_LOST);
        assert_eq!(fates(&service, failed.clone()), [Fate::Paused]);
        failed.status.get_or_insert_default().timestamp = Some(at(BEFORE));
        assert_eq!(fates(&service, failed), []);
    }
}
