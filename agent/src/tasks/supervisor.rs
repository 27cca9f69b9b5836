//! The worker loop: applies and persists assignments, passes the network tables to the loop that
//! programs the data plane, and owns one loop per task.
//!
//! Assignments are on disk before they take effect, so a crash at any point is safe. The decisions
//! are made in [`crate::assignments::state`] and [`super::machine`].

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use swarm_engine::tasks::expanded::expand;
use swarm_network::failover::Transitions;
use swarm_proto::TaskId;
use swarm_proto::defaults::DATA_PATH_PORT;
use swarm_proto::names::is_attachment;
use swarm_proto::task_model::is_wanted;
use swarm_proto::v1::assignment_change::Change;
use swarm_proto::v1::{SessionInfo, Task, TaskState};
use swarm_runtime::{Container, Runtime};
use swarm_sys::owner::Owner;
use tokio::sync::{Notify, mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::Instrument as _;

use super::driver::{Assignment, Deps};
use super::machine::{DesiredState, Machine};
use super::recovery::drive_or_fail;
use crate::assignments::state::{AssignmentSet, AssignmentState, Plan, apply, networks_of};
use crate::assignments::store::{LocalState, TaskRecord, WriteBatch};
use crate::assignments::tables::Goal;
use crate::session::SessionState;
use crate::session::request::{ApplyError, Request};

/// A task from a previous run of the agent.
pub(crate) struct Adopted {
    pub task: Arc<Task>,
    pub removed: bool,
    pub machine: Machine,
}

/// Matches each stored task with its container in the runtime.
pub(crate) fn adopt(
    stored: &LocalState,
    containers: Vec<Container>,
    runtime: &dyn Runtime,
) -> Vec<Adopted> {
    let mut containers: BTreeMap<_, _> = containers
        .into_iter()
        .map(|container| (container.owner.clone(), container))
        .collect();
    stored
        .tasks
        .iter()
        .filter(|(_, stored)| !is_attachment(&stored.task))
        .map(|(id, stored)| {
            let container = containers.remove(&Owner::Task(id.clone()));
            let mut machine = Machine::new(
                id.clone(),
                DesiredState::of(&stored.task, stored.removed),
                &stored.record,
                container.as_ref().map(|found| found.state.clone()),
            );
            if container.is_some_and(|found| found.interrupted) {
                machine.interrupted();
            }
            machine.found_fence(runtime.fence(&Owner::Task(id.clone())));
            Adopted {
                task: stored.task.clone(),
                removed: stored.removed,
                machine,
            }
        })
        .collect()
}

/// Returns the VXLAN UDP port from the latest session information, or the default.
pub(crate) fn data_path_port(info: Option<&SessionInfo>) -> u16 {
    info.and_then(|info| u16::try_from(info.data_path_port).ok())
        .filter(|&port| port != 0)
        .unwrap_or(DATA_PATH_PORT)
}

/// Returns the delay of `--on-silence stop`, if the task has one and is meant to run.
fn stops_after(task: &Task) -> Option<Duration> {
    let after = task.spec.as_ref()?.stops_after();
    after.filter(|_| is_wanted(task))
}

pub(crate) struct Runner {
    deps: Arc<Deps>,
    held: AssignmentState,
    goal: watch::Sender<Goal>,
    /// Tasks with a loop: those assigned and those being removed.
    actors: BTreeMap<TaskId, watch::Sender<Assignment>>,
    loops: JoinSet<(TaskId, bool)>,
    session: watch::Receiver<SessionState>,
    saved: Option<SessionInfo>,
    underlay: (IpAddr, u16),
    collect: Arc<Notify>,
    leaving: Option<oneshot::Sender<()>>,
    /// Whether the host shuts down, so that no task may start.
    halted: bool,
    /// When the node lost contact with the leader; `None` while it has contact.
    leaderless_since: Option<Instant>,
    /// New tasks with `--on-silence stop` that wait for a lease. Without one, the assignment may be
    /// so old that the task has been replaced.
    deferred: BTreeMap<TaskId, Arc<Task>>,
    cancel: CancellationToken,
}

impl Runner {
    pub fn new(
        deps: Arc<Deps>,
        stored: LocalState,
        goal: watch::Sender<Goal>,
        session: watch::Receiver<SessionState>,
        underlay: (IpAddr, u16),
        collect: Arc<Notify>,
        cancel: CancellationToken,
    ) -> Self {
        Self {
            deps,
            held: stored.held,
            goal,
            actors: BTreeMap::new(),
            loops: JoinSet::new(),
            session,
            saved: stored.session,
            underlay,
            collect,
            leaving: None,
            halted: false,
            deferred: BTreeMap::new(),
            leaderless_since: Some(Instant::now()),
            cancel,
        }
    }

    pub async fn run(mut self, mut inbox: mpsc::Receiver<Request>, adopted: Vec<Adopted>) {
        for Adopted { task, .. } in adopted.iter().filter(|it| it.machine.is_running()) {
            let expanded = expand(&self.deps.node, &self.deps.description.borrow(), task);
            self.deps
                .writers
                .adopt(expanded.map_or_else(|_| task.clone(), |it| it.task));
        }
        self.deps.writers.set_assigned(&self.held.tasks);
        for task in adopted {
            let id = TaskId::from(&task.task.id);
            // The status may not have been acknowledged. Resending is safe: merging is idempotent.
            self.deps.reporter.push(&id, task.machine.status().clone());
            self.spawn(id, task.task, task.removed, task.machine);
        }
        self.set_goal();
        loop {
            self.start_deferred();
            let next_stop = self.stop_tasks_without_leader();
            tokio::select! {
                () = self.cancel.cancelled() => break,
                () = tokio::time::sleep_until(next_stop.unwrap_or_else(Instant::now)), if next_stop.is_some() => {}
                Some(request) = inbox.recv() => match request {
                    Request::Apply(set, done) => {
                        let result = self.apply(&set).await;
                        // The session may have ended meanwhile.
                        let _ = done.send(result);
                    }
                    Request::Leave(done) => self.leave(done).await,
                    Request::End if self.leaving.is_none() => {
                        let (nobody, _) = oneshot::channel();
                        self.leave(nobody).await;
                    }
                    Request::End => {}
                    Request::Halt => self.halt(),
                },
                Some(ended) = self.loops.join_next() => match ended {
                    Ok((id, true)) => self.gone(&id).await,
                    Ok((id, false)) => tracing::debug!(task = %id, "stopped supervising the task; its container keeps running"),
                    Err(error) => tracing::error!(%error, "a task's lifecycle loop panicked"),
                },
                Ok(()) = self.session.changed() => self.save_session().await,
            }
        }
        // The same token cancels all task loops.
        while let Some(ended) = self.loops.join_next().await {
            if let Err(error) = ended {
                tracing::error!(%error, "a task's lifecycle loop panicked");
            }
        }
    }

    /// Stops each `--on-silence stop` task once the leader has been unreachable for the task's
    /// timeout. Returns the next such deadline. The time counts from the loss of the session or the end
    /// of the lease, whichever is first; see [`swarm_proto::liveness`].
    fn stop_tasks_without_leader(&mut self) -> Option<Instant> {
        let now = Instant::now();
        let lease_end = self.session.borrow().timing.lease_end;
        self.leaderless_since = if self.session.borrow().has_leader() {
            None
        } else {
            self.leaderless_since.or(Some(now))
        };
        let waiting = self.actors.iter().filter_map(|(id, wanted)| {
            let task = Arc::clone(&wanted.borrow().task);
            let after = stops_after(&task)?;
            let since = lease_end.into_iter().chain(self.leaderless_since).min()?;
            if now.saturating_duration_since(since) < after {
                return since.checked_add(after);
            }
            tracing::warn!(task = %id, ?after, "no contact with the leader: stopping the task (--on-silence stop)");
            self.deps.fences.allow_drain(&task);
            let stopped = Task {
                desired_state: TaskState::Shutdown.into(),
                withdrawn: true,
                ..Task::clone(&task)
            };
            wanted.send_modify(|wanted| wanted.task = Arc::new(stopped));
            None
        });
        waiting.min()
    }

    /// Tries again to start the tasks that wait for a lease, as they are assigned now.
    fn start_deferred(&mut self) {
        for id in std::mem::take(&mut self.deferred).into_keys() {
            if let Some(task) = self.held.tasks.get(&id).cloned() {
                self.start(task);
            }
        }
    }

    fn halt(&mut self) {
        self.halted = true;
        for actor in self.actors.values() {
            actor.send_modify(|wanted| wanted.halted = true);
        }
    }

    async fn apply(&mut self, set: &AssignmentSet) -> Result<(), ApplyError> {
        // An error would end the session, which has yet to tell the managers that this node leaves.
        if self.leaving.is_some() {
            return Ok(());
        }
        let next = apply(&self.held, set, &self.deps.node)?;
        let mut changes = set.messages.iter().flat_map(|it| &it.changes);
        if set.complete || changes.any(|it| matches!(it.change, Some(Change::RemoveTask(_)))) {
            self.deps.history_changed.notify_one();
        }
        // Set the VXLAN port before the first sandbox is created.
        self.save_session().await;
        self.switch_to(next).await
    }

    async fn switch_to(&mut self, next: AssignmentState) -> Result<(), ApplyError> {
        let mut batch = WriteBatch::default();
        batch.assignments(&self.held, &next);
        self.deps.local.commit(batch).await?;
        let plan = Plan::between(&self.held, &next);
        self.held = next;
        self.deps.writers.set_assigned(&self.held.tasks);
        for task in plan.update {
            self.update_task(&TaskId::from(&task.id), Some(task), false);
        }
        for id in plan.remove {
            if let Some(task) = self.deferred.remove(&id) {
                // The end of its loop deletes the stored task.
                let desired = DesiredState::of(&task, true);
                let machine = Machine::new(id.clone(), desired, &known_record(&task), None);
                self.spawn(id.clone(), task, true, machine);
            }
            if !self.actors.contains_key(&id) {
                self.deps.reporter.forget(&id);
            }
            self.update_task(&id, None, true);
        }
        // The goal comes first, so that a new task does not rely on a network that is about to go.
        self.set_goal();
        for task in plan.start.into_iter().filter(|task| !is_attachment(task)) {
            self.start(task);
        }
        Ok(())
    }

    fn start(&mut self, task: Arc<Task>) {
        let id = TaskId::from(&task.id);
        if self.actors.contains_key(&id) {
            // The task was assigned again during its removal. The shutdown continues, and the
            // task's final status is reported to the managers.
            self.update_task(&id, Some(task), false);
            return;
        }
        if self.halted {
            return;
        }
        if stops_after(&task).is_some() && self.session.borrow().timing.is_expired(Instant::now()) {
            self.deferred.insert(id, task);
            return;
        }
        self.deps.fences.add(&task);
        let record = known_record(&task);
        let machine = Machine::new(id.clone(), DesiredState::of(&task, false), &record, None);
        self.spawn(id, task, false, machine);
    }

    fn spawn(&mut self, id: TaskId, task: Arc<Task>, removed: bool, machine: Machine) {
        let span = tracing::info_span!("task", id = %id);
        let (wanted, watch) = watch::channel(Assignment {
            task,
            removed,
            halted: self.halted,
        });
        let deps = self.deps.clone();
        let cancel = self.cancel.clone();
        self.actors.insert(id.clone(), wanted);
        let task = async move {
            let gone = drive_or_fail(&deps, &id, machine, watch, cancel).await;
            (id, gone)
        };
        self.loops.spawn(task.instrument(span));
    }

    fn update_task(&self, id: &TaskId, task: Option<Arc<Task>>, removed: bool) {
        if let Some(actor) = self.actors.get(id) {
            actor.send_modify(|wanted| {
                wanted.removed = removed;
                if let Some(task) = task {
                    wanted.task = task;
                }
            });
        }
    }

    /// Finishes the bookkeeping for a task that has been removed completely.
    async fn gone(&mut self, id: &TaskId) {
        self.actors.remove(id);
        self.deps.fences.remove(id);
        let before = self.deps.status_cache.remove(id);
        self.deps.volumes.task_changed(before.as_ref(), None);
        self.deps.task_removed.notify_one();
        match self.leaving {
            None => self.deps.reporter.forget(id),
            // The tables no longer change, so the tasks that are still stopping would call this one.
            Some(_) => self
                .deps
                .status_cache
                .set_transitions(id, Transitions::ENDED),
        }
        if let Some(task) = self.held.tasks.get(id).cloned() {
            // The task was assigned again during its removal. Mark it started, so it never reruns.
            let mut record = known_record(&task);
            record.started = true;
            let mut batch = WriteBatch::default();
            batch.task(&task);
            if let Err(error) = self.deps.local.commit(batch).await {
                tracing::error!(task = %id, %error, "cannot save the task to the local store");
            }
            let machine = Machine::new(id.clone(), DesiredState::of(&task, false), &record, None);
            self.spawn(id.clone(), task, false, machine);
        }
        self.set_goal();
        let removing = self.actors.values().any(|wanted| wanted.borrow().removed);
        if !removing {
            self.collect.notify_one();
        }
        self.finish_leave().await;
    }

    async fn leave(&mut self, done: oneshot::Sender<()>) {
        self.leaving = Some(done);
        let nothing = AssignmentState {
            revision: self.held.revision,
            ..Default::default()
        };
        if let Err(error) = self.switch_to(nothing).await {
            tracing::error!(%error, "cannot delete the node's tasks from the local store; stopping them anyway");
            self.deferred.clear();
            for id in self.actors.keys() {
                self.update_task(id, None, true);
            }
        }
        self.finish_leave().await;
    }

    async fn finish_leave(&mut self) {
        if self.actors.is_empty()
            && let Some(done) = self.leaving.take()
        {
            if let Some(logs) = self.deps.runtime.retained_logs()
                && let Err(error) = logs.remove_services(logs.services()).await
            {
                tracing::error!(%error, "cannot delete the retained task logs");
            }
            // The caller may have stopped waiting, so ignore a send error. Then refill `leaving`
            // with a dummy sender: new assignments are ignored only while it is set.
            let _ = done.send(());
            let (never, _) = oneshot::channel();
            self.leaving = Some(never);
        }
    }

    /// Publishes the desired network state to the loop that programs the data plane.
    fn set_goal(&self) {
        let lingering = self
            .actors
            .values()
            .filter(|wanted| wanted.borrow().removed)
            .flat_map(|wanted| networks_of(&wanted.borrow().task))
            .collect();
        self.goal.send_replace(Goal {
            held: self.held.clone(),
            lingering,
            is_leaving: self.leaving.is_some(),
        });
    }

    /// Persists the managers, role and VXLAN port, and applies a changed port.
    async fn save_session(&mut self) {
        let info = self.session.borrow_and_update().info.clone();
        let Some(info) = info else { return };
        if self.saved.as_ref() == Some(&info) {
            return;
        }
        let port = data_path_port(Some(&info));
        if port != self.underlay.1 {
            let (addr, _) = self.underlay;
            match self
                .deps
                .dataplane
                .set_underlay(&self.deps.node, addr, port)
                .await
            {
                Ok(()) => self.underlay.1 = port,
                Err(error) => {
                    tracing::warn!(%error, "cannot switch VXLAN traffic to data path port {port}");
                    return;
                }
            }
        }
        let mut batch = WriteBatch::default();
        batch.session(&info);
        match self.deps.local.commit(batch).await {
            Ok(()) => self.saved = Some(info),
            Err(error) => tracing::error!(%error, "cannot save the managers' addresses"),
        }
    }
}

/// Derives a record from the managers' status of a task, so that a task that has already run is not
/// started again after the local store is lost.
fn known_record(task: &Task) -> TaskRecord {
    let status = task.status.clone();
    let status = status.filter(|status| status.state > TaskState::Assigned as i32);
    TaskRecord {
        started: status
            .as_ref()
            .is_some_and(|status| status.state >= TaskState::Starting as i32),
        status,
        ..TaskRecord::default()
    }
}
