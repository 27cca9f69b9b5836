//! Performs the actions of [`super::machine`], in one loop per task.
//!
//! The driver's only state is the steps in flight. When the agent stops, waits and image pulls are
//! cancelled, steps that change kernel state run to completion, and the container keeps running.

mod drain;
mod images;
mod mount;
mod observe;
mod prepare;
mod replace;
mod restart;
mod seed;
mod start;
mod stop;
mod written;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::SystemTime;

use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use parking_lot::Mutex;
use swarm_engine::probe::Prober;
use swarm_engine::tasks::expanded::{Expanded, expand};
use swarm_engine::tasks::spec::SpecError;
use swarm_engine::tasks::view::TaskView;
use swarm_engine::tasks::volumes::TaskVolumes;
use swarm_network::failover::Transitions;
use swarm_network::{Dataplane, Sandbox};
use swarm_proto::liveness::REJOIN_MAX;
use swarm_proto::v1::{NodeDescription, PortConfig, Reason, Task, TaskState, TaskStatus};
use swarm_proto::{NodeId, TaskId};
use swarm_runtime::supervise::watch_exit;
use swarm_runtime::timing::SHUTDOWN_TIMEOUT;
use swarm_runtime::{Fence, Runtime, RuntimeError};
use swarm_sys::owner::Owner;
use swarm_sys::retry::pause;
use tokio::sync::{Notify, mpsc, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use self::drain::drain;
pub(crate) use self::images::{Images, Pulling};
use self::mount::{Mounted, Start, mount_all};
use self::prepare::{create, pull, sandbox};
use self::replace::Replacer;
use super::fair_lock::FairLock;
use super::fence::Fences;
use super::first_write::WriteWatcher;
use super::health;
use super::machine::{Action, DesiredState, Event, Machine, Prepare, StepFailure};
use super::restart::History;
use super::status_cache::StatusCache;
use super::waiting::Waiting;
use super::writers::Writers;
use crate::assignments::state::networks_of;
use crate::assignments::store::{LocalStore, WriteBatch};
use crate::assignments::tables::Programmed;
use crate::manager_link::ManagerLink;
use crate::manager_link::volumes::VolumeLink;
use crate::retained_logs::log_owner;
use crate::session::reporter::Reporter;

/// Dependencies shared by all task loops.
pub(crate) struct Deps {
    /// Limits how many tasks have large data in memory at once. A task holds this lock while it
    /// fetches its secrets and configs. If they and its environment are large, it keeps the lock
    /// until its container is created.
    pub files_lock: FairLock,
    pub node: NodeId,
    /// The node's data directory.
    pub data_dir: PathBuf,
    /// The node's description, for templates.
    pub description: watch::Receiver<NodeDescription>,
    pub runtime: Arc<dyn Runtime>,
    pub dataplane: Arc<dyn Dataplane>,
    pub local: LocalStore,
    pub reporter: Arc<Reporter>,
    pub status_cache: Arc<StatusCache>,
    pub programmed: watch::Receiver<Programmed>,
    pub images: Arc<Images>,
    pub link: ManagerLink,
    pub volumes: Arc<dyn TaskVolumes>,
    pub writers: Writers,
    pub write_watcher: WriteWatcher,
    pub fences: Arc<Fences>,
    /// `None` if the node cannot have volumes.
    pub volume_link: Option<Arc<VolumeLink>>,
    /// Notified when a task has been removed from this node.
    pub task_removed: Notify,
    /// Notified when an ended task may have left the cluster's history.
    pub history_changed: Notify,
}

/// A task as last assigned, and whether it has since been unassigned.
#[derive(Clone, Debug)]
pub(crate) struct Assignment {
    pub task: Arc<Task>,
    pub removed: bool,
    /// Whether the task must stop because the host shuts down.
    pub halted: bool,
}

/// The result of a step.
enum Done {
    Event(Event),
    Mounted(Mounted),
    /// The container is to start again, with these mounts.
    Remounted(Mounted),
    /// The warnings from filling the new volumes, and how the start went.
    Seeded(Vec<Reason>, Event),
    /// The result of saving the task's record, and the actions that were waiting for the save.
    Saved(Result<(), StepFailure>, Vec<AfterSave>),
    Nothing,
}

/// An action that must wait until the task's record is on disk.
enum AfterSave {
    Start,
    Finish(Box<TaskStatus>),
}

struct Driver {
    id: TaskId,
    deps: Arc<Deps>,
    machine: Machine,
    wanted: watch::Receiver<Assignment>,
    /// The task with its templates expanded. Steps and the status cache use this form.
    expanded: Result<Expanded, SpecError>,
    steps: FuturesUnordered<BoxFuture<'static, Done>>,
    /// Intermediate events from steps in flight.
    notes: (mpsc::UnboundedSender<Event>, mpsc::UnboundedReceiver<Event>),
    /// Cancels the interruptible waits when the agent stops.
    stop: CancellationToken,
    /// Cancels an image pull, and the waits for networks and volumes.
    prepare: CancellationToken,
    /// Ends health checks.
    running: CancellationToken,
    sandbox: Arc<Mutex<Option<Sandbox>>>,
    /// The mounts for the container that is about to be created.
    mounted: Mounted,
    /// The hostname that the managers have given for the slot, before the assignment has it.
    kept_hostname: String,
    /// Whether the container ran before this loop, so that only the managers know since when.
    is_adopted: bool,
    /// When the container last started.
    started_at: Option<prost_types::Timestamp>,
    replace: Arc<Replacer>,
    restarts: History,
    /// The last published state, or `None` if the container has exited, and when that began.
    since: (Option<i32>, prost_types::Timestamp),
    /// The last reported state, health and number of restarts, and when they were first reported.
    reported: Option<((i32, bool, u32), prost_types::Timestamp)>,
    dirty: bool,
    saving: bool,
    after_save: Vec<AfterSave>,
}

/// Runs until the task is gone (true) or the agent stops (false).
pub(crate) async fn drive(
    deps: Arc<Deps>,
    machine: Machine,
    wanted: watch::Receiver<Assignment>,
    cancel: CancellationToken,
) -> bool {
    let stop = CancellationToken::new();
    let id = TaskId::from(&wanted.borrow().task.id);
    let expanded = expand(
        &deps.node,
        &deps.description.borrow(),
        &wanted.borrow().task,
    );
    let earlier = wanted
        .borrow()
        .task
        .restarts
        .saturating_add(machine.status().local_restarts());
    let mut driver = Driver {
        replace: Arc::new(Replacer {
            requested: CancellationToken::new(),
            link: deps.link.clone(),
        }),
        is_adopted: machine.is_running(),
        restarts: History::new(earlier, Instant::now()),
        id,
        expanded,
        deps,
        machine,
        wanted,
        steps: FuturesUnordered::new(),
        notes: mpsc::unbounded_channel(),
        prepare: stop.child_token(),
        running: stop.child_token(),
        stop,
        sandbox: Arc::default(),
        mounted: Mounted::default(),
        kept_hostname: String::new(),
        started_at: None,
        reported: None,
        since: (None, SystemTime::now().into()),
        dirty: false,
        saving: false,
        after_save: Vec::new(),
    };
    driver.show();
    let actions = driver.machine.steps();
    driver.perform_all(actions);
    let mut replace = std::pin::pin!(driver.replace.requested.clone().cancelled_owned().fuse());
    loop {
        if driver.machine.is_forgotten() {
            return true;
        }
        tokio::select! {
            Some(done) = driver.steps.next() => driver.take(done),
            Some(event) = driver.notes.1.recv() => driver.take(Done::Event(event)),
            changed = driver.wanted.changed() => {
                if changed.is_err() {
                    break;
                }
                driver.update_desired();
            }
            () = &mut replace => {
                // No manager withdraws the task, so tell the other nodes directly.
                driver.deps.status_cache.set_transitions(&driver.id, Transitions::ENDED);
                driver.take(Done::Event(Event::Replace));
            }
            () = cancel.cancelled() => break,
        }
    }
    driver.stop.cancel();
    let finish = async { while driver.steps.next().await.is_some() {} };
    if tokio::time::timeout(SHUTDOWN_TIMEOUT, finish)
        .await
        .is_err()
    {
        tracing::warn!(
            "task operations did not finish before shutdown; swarmd resumes them when it restarts"
        );
    }
    false
}

impl Driver {
    /// Returns the expanded task, or the assigned one if its templates are invalid.
    fn task(&self) -> Arc<Task> {
        match &self.expanded {
            Ok(expanded) => expanded.task.clone(),
            Err(_) => self.wanted.borrow().task.clone(),
        }
    }

    fn update_desired(&mut self) {
        let wanted = self.wanted.borrow_and_update().clone();
        self.expanded = expand(
            &self.deps.node,
            &self.deps.description.borrow(),
            &wanted.task,
        );
        let mut target = DesiredState::of(&wanted.task, wanted.removed);
        if wanted.halted && target.desired <= TaskState::Running.into() {
            // No manager withdraws the task, so tell the other nodes directly.
            self.deps
                .status_cache
                .set_transitions(&self.id, Transitions::ENDED);
            target.desired = TaskState::Shutdown.into();
        }
        let actions = self.machine.on(Event::Desired(target));
        self.perform_all(actions);
        self.show();
    }

    fn take(&mut self, done: Done) {
        match done {
            Done::Nothing => {}
            Done::Event(event) => {
                if matches!(
                    event,
                    Event::Exited(_) | Event::Interrupted(_) | Event::Fenced(_)
                ) {
                    self.running.cancel();
                }
                let actions = self.machine.on(event);
                self.perform_all(actions);
            }
            Done::Mounted(mounted) => {
                let actions = self.machine.on(Event::Mounted {
                    warnings: mounted.warnings.clone(),
                    image_volumes: mounted.image_volumes.clone(),
                    seeds: mounted.seeds.clone(),
                });
                self.kept_hostname.clone_from(&mounted.kept_hostname);
                self.mounted = mounted;
                self.perform_all(actions);
            }
            Done::Seeded(warnings, outcome) => {
                let actions = self.machine.on(Event::Warned(warnings));
                self.perform_all(actions);
                self.take(Done::Event(outcome));
            }
            Done::Remounted(mounted) => {
                (self.mounted, self.running) = (mounted, self.stop.child_token());
                let actions = self.machine.on(Event::Restart(SystemTime::now().into()));
                self.perform_all(actions);
            }
            Done::Saved(result, after) => {
                self.saving = false;
                for next in after {
                    self.after_save(next, &result);
                }
                self.save();
            }
        }
        self.show();
    }

    fn after_save(&mut self, next: AfterSave, result: &Result<(), StepFailure>) {
        let event = match (next, result) {
            (AfterSave::Start, Ok(())) => Event::StartSaved,
            (AfterSave::Start, Err(failure)) => Event::SaveFailed(failure.clone()),
            (AfterSave::Finish(status), _) => {
                // Report the terminal status even if it could not be saved.
                self.report(*status);
                Event::Finished
            }
        };
        let actions = self.machine.on(event);
        self.perform_all(actions);
    }

    fn show(&mut self) {
        let mut status = self.machine.local_status();
        let has_exited = status.container.iter().any(|it| it.pid == 0);
        let stage = (!has_exited).then_some(status.state);
        if self.since.0 != stage {
            self.since = (stage, SystemTime::now().into());
        }
        status.timestamp = Some(self.since.1);
        let expanded = self.expanded.as_ref().ok();
        let mut task = self.task();
        if task.kept_hostname.is_empty() && !self.kept_hostname.is_empty() {
            Arc::make_mut(&mut task)
                .kept_hostname
                .clone_from(&self.kept_hostname);
        }
        if self.machine.is_running() {
            let known = self.machine.restarted_at().or(self.started_at);
            self.started_at = known.or((!self.is_adopted).then_some(self.since.1));
        }
        let now = TaskView {
            task,
            env_template: expanded.and_then(|expanded| expanded.env.clone()),
            image_volumes: self.machine.image_volumes(),
            status,
            running: self.machine.is_running(),
            started_at: self.started_at,
            replace: Some(self.replace.clone()),
        };
        self.deps
            .status_cache
            .set_transitions(&self.id, self.machine.transitions());
        if self.machine.has_stopped_writing() {
            self.deps.writers.release(&self.id);
        }
        let before = self.deps.status_cache.set(&self.id, now.clone());
        self.deps.volumes.task_changed(before.as_ref(), Some(&now));
    }

    fn report(&mut self, mut status: TaskStatus) {
        // Clients show the time as the age of the state, which a new detail does not change.
        let stage = |it: &TaskStatus| (it.state, it.healthy, it.local_restarts());
        let earlier = self.reported.filter(|it| it.0 == stage(&status));
        self.reported = earlier.or(Some((stage(&status), SystemTime::now().into())));
        status.timestamp = self.reported.map(|it| it.1);
        tracing::debug!(state = status.state, err = %status.err, "task status changed");
        self.deps.reporter.push(&self.id, status);
    }

    fn perform_all(&mut self, actions: Vec<Action>) {
        for action in actions {
            self.perform(action);
        }
    }

    fn perform(&mut self, action: Action) {
        let task = self.task();
        let deps = self.deps.clone();
        let owner = Owner::Task(self.id.clone());
        match action {
            Action::Report(status) => {
                self.report(status);
                self.dirty = true;
                self.save();
            }
            Action::SaveStart => {
                self.dirty = true;
                self.after_save.push(AfterSave::Start);
                self.save();
            }
            Action::Finish(status) => {
                self.dirty = true;
                self.after_save.push(AfterSave::Finish(Box::new(status)));
                self.save();
            }
            Action::CancelPrepare => self.prepare.cancel(),
            Action::Pull => {
                let cancel = self.prepare.clone();
                let wanted = self.wanted.clone();
                self.step("pull", async move {
                    let _pulling = Pulling::begin(deps.images.clone()).await;
                    tokio::select! {
                        () = cancel.cancelled() => Done::Nothing,
                        result = pull(&deps, wanted) => Done::Event(match result {
                            Ok(()) => Event::ImageReady,
                            Err(failure) => Event::PrepareFailed(Prepare::Image, failure),
                        }),
                    }
                });
            }
            Action::EnsureSandbox { retry_forever } => {
                let (cancel, slot) = (self.prepare.clone(), self.sandbox.clone());
                self.step("sandbox", async move {
                    Done::Event(match sandbox(&deps, &task, retry_forever, &cancel).await {
                        None => Event::SandboxAbandoned,
                        Some(Ok(sandbox)) => {
                            let ports: Vec<PortConfig> = sandbox.host_ports.clone();
                            *slot.lock() = Some(sandbox);
                            Event::SandboxReady(ports)
                        }
                        Some(Err(failure)) => Event::PrepareFailed(Prepare::Sandbox, failure),
                    })
                });
            }
            Action::Mount => self.mount(),
            Action::Create => self.create(Start::First),
            Action::Recreate => self.create(Start::Again),
            Action::AwaitWriters => self.await_writers(),
            Action::ConsiderRestart(state) => self.consider_restart(state),
            Action::Start => self.start(),
            Action::Watch => {
                self.watch_memory();
                self.watch_writes();
                let stop = self.stop.clone();
                self.step("watch", async move {
                    tokio::select! {
                        () = stop.cancelled() => Done::Nothing,
                        exit = watch_exit(&*deps.runtime, &owner) => if deps.runtime.fence(&owner) == Fence::Tripped {
                            Done::Event(Event::Fenced(exit))
                        } else if deps.runtime.is_interrupted(&owner) {
                            Done::Event(Event::Interrupted(exit))
                        } else {
                            Done::Event(Event::Exited(exit))
                        },
                    }
                });
            }
            Action::CheckHealth { passed } => {
                if passed && self.machine.status().listening().is_awaited() {
                    self.watch_ports();
                }
                let passed = passed.then(|| self.machine.status().clone());
                let running = self.running.clone();
                let notes = self.notes.0.clone();
                // The receiver is gone when the agent stops.
                let notify = move |event| drop(notes.send(event));
                let wanted = self.wanted.clone();
                let assigned = move || wanted.borrow().task.clone();
                self.step("health", async move {
                    let prober = Prober {
                        runtime: &*deps.runtime,
                        dataplane: &*deps.dataplane,
                        owner: &owner,
                    };
                    let watch = health::watch(prober, assigned, passed, notify);
                    tokio::select! {
                        () = running.cancelled() => Done::Nothing,
                        event = watch => Done::Event(event),
                    }
                });
            }
            Action::AwaitWithdrawal => {
                let stop = self.stop.clone();
                let mut limit = deps.link.state.borrow().withdrawal_timeout();
                if task.has_relief() {
                    limit += REJOIN_MAX;
                }
                self.step("withdrawal", async move {
                    tokio::select! {
                        () = stop.cancelled() => Done::Nothing,
                        () = tokio::time::sleep(limit) => Done::Event(Event::WithdrawalTimedOut),
                    }
                });
            }
            Action::AwaitOutOfRotation => {
                let stop = self.stop.clone();
                let (id, networks) = (self.id.clone(), networks_of(&task));
                let mut programmed = deps.programmed.clone();
                let limit = deps.link.state.borrow().withdrawal_timeout();
                self.step("out of balancing", async move {
                    let out = programmed.wait_for(|state| {
                        let mut views = networks.iter().filter_map(|id| state.networks.get(id));
                        views.all(|view| view.endpoints.get(&id).is_none_or(|row| !row.ready))
                    });
                    tokio::select! {
                        () = stop.cancelled() => Done::Nothing,
                        _ = tokio::time::timeout(limit, out) => Done::Event(Event::OutOfRotation),
                    }
                });
            }
            Action::Drain => {
                let stop = self.stop.clone();
                let notes = self.notes.0.clone();
                self.step("drain", async move {
                    let notify = |count| drop(notes.send(Event::StillServing(count)));
                    tokio::select! {
                        () = stop.cancelled() => Done::Nothing,
                        () = drain(&deps, &owner, &task, &notify) => Done::Event(Event::Drained),
                    }
                });
            }
            Action::Stop { attempt } => {
                self.running.cancel();
                let stop = self.stop.clone();
                self.step("stop", async move {
                    if !pause(attempt, &stop).await {
                        return Done::Nothing;
                    }
                    Done::Event(stop::stop(&*deps.runtime, &task).await)
                });
            }
            Action::RemoveSandbox => {
                let stop = self.stop.clone();
                self.step("remove sandbox", async move {
                    for attempt in 0.. {
                        if !pause(attempt, &stop).await {
                            break;
                        }
                        match deps.dataplane.remove_sandbox(&owner).await {
                            Ok(()) => return Done::Event(Event::SandboxRemoved),
                            Err(error) => {
                                tracing::warn!(%error, "cannot remove the network sandbox; retrying");
                            }
                        }
                    }
                    Done::Nothing
                });
            }
            Action::RemoveContainer => {
                let stop = self.stop.clone();
                let ended = log_owner(&task, self.machine.status());
                let shown = deps.status_cache.view(&self.id).and_then(|it| it.remains());
                self.step("remove container", async move {
                    if let Err(error) = deps.runtime.retain_log(&ended, shown).await {
                        tracing::warn!(%error, "cannot retain the log of a stopped task");
                    }
                    for attempt in 0.. {
                        if !pause(attempt, &stop).await {
                            break;
                        }
                        match deps.runtime.remove(&owner).await {
                            Ok(()) | Err(RuntimeError::NotFound(_)) => {
                                deps.volumes.release(&task).await;
                                return Done::Event(Event::ContainerRemoved);
                            }
                            Err(error) => {
                                tracing::warn!(%error, "cannot remove the container; retrying");
                            }
                        }
                    }
                    Done::Nothing
                });
            }
            Action::Forget => {
                let mut batch = WriteBatch::default();
                batch.remove_task(&self.id);
                self.step("forget", async move {
                    if let Err(error) = deps.local.commit(batch).await {
                        tracing::error!(%error, "cannot delete a removed task from the local store");
                    }
                    Done::Event(Event::Forgotten)
                });
            }
        }
    }

    fn mount(&mut self) {
        let (deps, expanded) = (self.deps.clone(), self.expanded.clone());
        let (cancel, waiting) = (self.prepare.clone(), Waiting(self.notes.0.clone()));
        self.step("mount", async move {
            let mounting =
                async { mount_all(&deps, &expanded.map_err(invalid)?.task, &waiting).await };
            match cancel.run_until_cancelled(mounting).await {
                None => Done::Event(Event::MountAbandoned),
                Some(Ok(mounted)) => Done::Mounted(mounted),
                Some(Err(failure)) => {
                    Done::Event(Event::PrepareFailed(Prepare::Container, failure))
                }
            }
        });
    }

    fn create(&mut self, start: Start) {
        let deps = self.deps.clone();
        let mounted = std::mem::take(&mut self.mounted);
        let (sandbox, expanded) = (self.sandbox.lock().clone(), self.expanded.clone());
        self.step("create", async move {
            Done::Event(
                match create(&deps, expanded, sandbox, mounted, start).await {
                    Ok(()) => Event::Created,
                    Err(failure) => Event::PrepareFailed(Prepare::Container, failure),
                },
            )
        });
    }

    fn consider_restart(&mut self, state: TaskState) {
        let (deps, task) = (self.deps.clone(), self.task());
        let (cancel, waiting) = (self.prepare.clone(), Waiting(self.notes.0.clone()));
        let delay = self.restarts.next(&task.policy(), state, Instant::now());
        let delay = delay.filter(|_| deps.runtime.can_recreate(&Owner::from(&*task)));
        if delay.is_some() {
            // Repeat the status, to learn whether a manager commits it.
            self.report(self.machine.status().clone());
        }
        let mounts = self.machine.image_volumes();
        self.step("restart", async move {
            let prepare = async { restart::prepare(&deps, &task, &mounts, delay?, &waiting).await };
            let mounted = cancel.run_until_cancelled(prepare).await.flatten();
            mounted.map_or(Done::Event(Event::NoRestart), Done::Remounted)
        });
    }

    fn step(&mut self, name: &'static str, step: impl Future<Output = Done> + Send + 'static) {
        self.steps.push(Box::pin(async move {
            let begin = Instant::now();
            let done = step.await;
            tracing::debug!(
                step = name,
                took_ms = begin.elapsed().as_secs_f64() * 1e3,
                "task step finished"
            );
            done
        }));
    }

    /// Saves the record if it is dirty. One write at a time, so that writes cannot be reordered.
    fn save(&mut self) {
        if self.saving || !self.dirty {
            return;
        }
        self.dirty = false;
        self.saving = true;
        let after = std::mem::take(&mut self.after_save);
        let mut record = self.machine.record();
        for next in &after {
            if let AfterSave::Finish(status) = next {
                record.status = Some(status.as_ref().clone());
            }
        }
        let mut batch = WriteBatch::default();
        batch.record(&self.id, &record);
        let local = self.deps.local.clone();
        self.step("save", async move {
            let result = local.commit(batch).await.map_err(|error| {
                let text = format!("this node cannot save the task to its local store: {error}");
                StepFailure::new("local-store", text)
            });
            Done::Saved(result, after)
        });
    }
}

fn invalid(reason: impl std::fmt::Display) -> StepFailure {
    StepFailure::new("invalid-config", reason.to_string())
}

fn runtime_failure(code: &'static str, error: &RuntimeError) -> StepFailure {
    let (code, text) = match error {
        // Use the same error message as Docker.
        RuntimeError::NoSuchImage { image } => {
            ("image-not-found", format!("No such image: {image}"))
        }
        RuntimeError::Pull { .. } => ("image-pull-failed", error.to_string()),
        _ => (code, error.to_string()),
    };
    let cause = error.cause();
    StepFailure { code, text, cause }
}
