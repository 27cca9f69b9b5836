//! Performs what [`super::machine`] decides: one loop for each task.
//!
//! Holds no state of its own but the steps in flight. When the agent stops,
//! waits and pulls are dropped, steps that touch the kernel are finished, and
//! the container is left running.

use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::SystemTime;

use futures::StreamExt as _;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use swarm_proto::defaults::FILE_MODE;
use swarm_proto::names::file_path;
use swarm_proto::v1::{
    GetTaskFileRequest, MountType, NodeDescription, ObjectKind, PortConfig, Task, TaskStatus,
};
use swarm_proto::{NodeId, TaskId};
use tokio::sync::{Notify, OwnedRwLockReadGuard, RwLock, mpsc, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::Code;

use super::board::{Board, TaskView};
use super::expanded::{Expanded, expand};
use super::health;
use super::machine::{Action, Event, Machine, Prepare, StepFailure, Wish};
use super::spec::{container_config, container_spec, sandbox_spec, stop_grace};
use super::turn::Turn;
use crate::assignments::held::networks_of;
use crate::assignments::store::{LocalStore, WriteBatch};
use crate::assignments::tables::Programmed;
use crate::attachments::Link;
use crate::host_files::HostFiles;
use crate::network::{Dataplane, NetworkError, Sandbox};
use crate::owner::Owner;
use crate::runtime::{ContainerFile, Exit, Runtime, RuntimeError};
use crate::session::reporter::Reporter;
use crate::timing::{FINISH_MAX, KILL_MAX, RETRY, RETRY_MAX, WITHDRAWAL_MAX};
use crate::volumes::{TaskVolumes, make_source, unmounted};

/// Attempts at a step that may succeed when tried again.
const ATTEMPTS: u32 = 3;
/// Bytes of secrets, configs and expanded environment that a task may hold in memory while another task fetches its own.
const SMALL_FILES_MAX: usize = 256 << 10;

/// Lets pulls and image garbage collection exclude each other.
///
/// Only pulls: an image that is there stays as long as a task on the board names it, however long the
/// task waits for something else.
#[derive(Debug, Default)]
pub(crate) struct Images {
    /// Read: an image is pulled. Write: images are collected.
    pub lock: Arc<RwLock<()>>,
    /// A reader has gone.
    pub released: Notify,
}

/// Held while an image is pulled.
struct Pulling {
    images: Arc<Images>,
    guard: Option<OwnedRwLockReadGuard<()>>,
}

impl Pulling {
    async fn begin(images: Arc<Images>) -> Self {
        let guard = Some(images.lock.clone().read_owned().await);
        Self { images, guard }
    }
}

impl Drop for Pulling {
    fn drop(&mut self) {
        self.guard = None;
        self.images.released.notify_one();
    }
}

/// What every task's loop needs.
pub(crate) struct Deps {
    /// Held while a task's secrets and configs are fetched and, if they and its expanded environment are large, until its
    /// container has them.
    pub files_turn: Turn,
    pub node: NodeId,
    /// What the node says of itself.
    pub description: watch::Receiver<NodeDescription>,
    pub runtime: Arc<dyn Runtime>,
    pub dataplane: Arc<dyn Dataplane>,
    pub local: LocalStore,
    pub reporter: Arc<Reporter>,
    pub board: Arc<Board>,
    pub programmed: watch::Receiver<Programmed>,
    pub images: Arc<Images>,
    pub link: Link,
    pub volumes: Arc<dyn TaskVolumes>,
}

/// What the managers want of a task.
#[derive(Clone, Debug)]
pub(crate) struct Wanted {
    pub task: Arc<Task>,
    pub removed: bool,
}

/// What comes back from a step.
enum Done {
    Event(Event),
    /// The record was saved (or not); these events waited for it.
    Saved(Result<(), StepFailure>, Vec<AfterSave>),
    Nothing,
}

/// What follows when the record is on disk.
enum AfterSave {
    Start,
    Finish(Box<TaskStatus>),
}

struct Driver {
    id: TaskId,
    deps: Arc<Deps>,
    machine: Machine,
    wanted: watch::Receiver<Wanted>,
    /// The wanted task with its templates expanded, which is the only form that steps and the board get.
    expanded: Result<Expanded, String>,
    steps: FuturesUnordered<BoxFuture<'static, Done>>,
    /// What steps have to say before they are done.
    notes: (mpsc::UnboundedSender<Event>, mpsc::UnboundedReceiver<Event>),
    /// Ends waits that may be ended when the agent stops.
    stop: CancellationToken,
    /// Ends a pull and the wait for networks.
    prepare: CancellationToken,
    /// Ends health checks.
    running: CancellationToken,
    sandbox: Arc<Mutex<Option<Sandbox>>>,
    /// The state that was shown last, and since when.
    since: (i32, prost_types::Timestamp),
    dirty: bool,
    saving: bool,
    after_save: Vec<AfterSave>,
}

/// Runs until the task is gone (true) or the agent stops (false).
pub(crate) async fn drive(
    deps: Arc<Deps>,
    machine: Machine,
    wanted: watch::Receiver<Wanted>,
    cancel: CancellationToken,
) -> bool {
    let stop = CancellationToken::new();
    let id = TaskId::from(&wanted.borrow().task.id);
    let expanded = expand(
        &deps.node,
        &deps.description.borrow(),
        &wanted.borrow().task,
    );
    let mut driver = Driver {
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
        since: Default::default(),
        dirty: false,
        saving: false,
        after_save: Vec::new(),
    };
    driver.show();
    let actions = driver.machine.steps();
    driver.perform_all(actions);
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
                driver.take_wish();
            }
            () = cancel.cancelled() => break,
        }
    }
    driver.stop.cancel();
    let finish = async { while driver.steps.next().await.is_some() {} };
    if tokio::time::timeout(FINISH_MAX, finish).await.is_err() {
        tracing::warn!("steps in flight are left to the next start of the agent");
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

    fn take_wish(&mut self) {
        let wanted = self.wanted.borrow_and_update().clone();
        self.expanded = expand(
            &self.deps.node,
            &self.deps.description.borrow(),
            &wanted.task,
        );
        let wish = Wish::of(&wanted.task, wanted.removed);
        let actions = self.machine.on(Event::Wanted(wish));
        self.perform_all(actions);
        self.show();
    }

    fn take(&mut self, done: Done) {
        match done {
            Done::Nothing => {}
            Done::Event(event) => {
                if matches!(event, Event::Exited(_)) {
                    self.running.cancel();
                }
                let actions = self.machine.on(event);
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
                // The managers must know, even when the disk does not.
                self.report(*status);
                Event::Finished
            }
        };
        let actions = self.machine.on(event);
        self.perform_all(actions);
    }

    fn show(&mut self) {
        let mut status = self.machine.status().clone();
        if self.since.0 != status.state {
            self.since = (status.state, SystemTime::now().into());
        }
        status.timestamp = Some(self.since.1);
        let expanded = self.expanded.as_ref().ok();
        let now = TaskView {
            task: self.task(),
            env_template: expanded.and_then(|expanded| expanded.env.clone()),
            status,
            running: self.machine.is_running(),
        };
        let before = self.deps.board.set(&self.id, now.clone());
        self.deps.volumes.saw(before.as_ref(), Some(&now));
    }

    fn report(&self, mut status: TaskStatus) {
        status.timestamp = Some(SystemTime::now().into());
        tracing::debug!(state = status.state, err = %status.err, "status");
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
                self.step("pull", async move {
                    let _pulling = Pulling::begin(deps.images.clone()).await;
                    tokio::select! {
                        () = cancel.cancelled() => Done::Nothing,
                        result = pull(&deps, &task) => Done::Event(match result {
                            Ok(()) => Event::ImageReady,
                            Err(failure) => Event::PrepareFailed(Prepare::Image, failure),
                        }),
                    }
                });
            }
            Action::EnsureSandbox { patient } => {
                let (cancel, slot) = (self.prepare.clone(), self.sandbox.clone());
                self.step("sandbox", async move {
                    Done::Event(match sandbox(&deps, &task, patient, &cancel).await {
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
            Action::Create => {
                let (sandbox, expanded) = (self.sandbox.lock().clone(), self.expanded.clone());
                self.step("create", async move {
                    Done::Event(match create(&deps, expanded, sandbox).await {
                        Ok(()) => Event::Created,
                        Err(failure) => Event::PrepareFailed(Prepare::Container, failure),
                    })
                });
            }
            Action::Start => self.step("start", async move {
                Done::Event(match deps.runtime.start(&owner).await {
                    Ok(pid) => Event::Started(pid),
                    Err(error) => Event::StartFailed(runtime_failure("start-failed", &error)),
                })
            }),
            Action::Watch => {
                let stop = self.stop.clone();
                self.step("watch", async move {
                    tokio::select! {
                        () = stop.cancelled() => Done::Nothing,
                        exit = watch_exit(&*deps.runtime, &owner) => Done::Event(Event::Exited(exit)),
                    }
                });
            }
            Action::CheckHealth { passed } => {
                let running = self.running.clone();
                let notes = self.notes.0.clone();
                // Nobody listens when the agent stops.
                let say = move |event| drop(notes.send(event));
                self.step("health", async move {
                    let watch = health::watch(&*deps.runtime, &task, passed, say);
                    tokio::select! {
                        () = running.cancelled() => Done::Nothing,
                        event = watch => Done::Event(event),
                    }
                });
            }
            Action::AwaitWithdrawal => {
                let stop = self.stop.clone();
                self.step("withdrawal", async move {
                    tokio::select! {
                        () = stop.cancelled() => Done::Nothing,
                        () = tokio::time::sleep(WITHDRAWAL_MAX) => Done::Event(Event::WaitedEnough),
                    }
                });
            }
            Action::AwaitUnserved => {
                let stop = self.stop.clone();
                let (id, networks) = (self.id.clone(), networks_of(&task));
                let mut programmed = deps.programmed.clone();
                self.step("out of balancing", async move {
                    let out = programmed.wait_for(|told| {
                        let mut views = networks.iter().filter_map(|id| told.networks.get(id));
                        views.all(|view| view.endpoints.get(&id).is_none_or(|row| !row.ready))
                    });
                    tokio::select! {
                        () = stop.cancelled() => Done::Nothing,
                        _ = tokio::time::timeout(WITHDRAWAL_MAX, out) => Done::Event(Event::Unserved),
                    }
                });
            }
            Action::Drain => {
                let stop = self.stop.clone();
                let notes = self.notes.0.clone();
                self.step("drain", async move {
                    let say = |count| drop(notes.send(Event::StillServing(count)));
                    let gone = async {
                        let callers_gone =
                            deps.dataplane.callers_gone(&owner, stop_grace(&task), &say);
                        callers_gone.await;
                    };
                    tokio::select! {
                        () = stop.cancelled() => Done::Nothing,
                        () = gone => Done::Event(Event::Drained),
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
                    let grace = stop_grace(&task);
                    let call = deps.runtime.stop(&owner, grace);
                    Done::Event(match tokio::time::timeout(grace + KILL_MAX, call).await {
                        Ok(Ok(exit)) => Event::Stopped(exit),
                        Ok(Err(error)) => Event::StopStuck(error.to_string()),
                        Err(_) => Event::StopStuck(format!(
                            "still there {} s after SIGKILL",
                            KILL_MAX.as_secs()
                        )),
                    })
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
                                tracing::warn!(%error, "cannot remove sandbox, trying again");
                            }
                        }
                    }
                    Done::Nothing
                });
            }
            Action::RemoveContainer => {
                let stop = self.stop.clone();
                let ended = log_owner(&task, self.machine.status());
                self.step("remove container", async move {
                    if let Err(error) = deps.runtime.keep_log(&ended).await {
                        tracing::warn!(%error, "the log of an ended task is not kept");
                    }
                    for attempt in 0.. {
                        if !pause(attempt, &stop).await {
                            break;
                        }
                        match deps.runtime.remove(&owner).await {
                            Ok(()) | Err(RuntimeError::NotFound(_)) => {
                                deps.volumes.give_back(&task).await;
                                return Done::Event(Event::ContainerRemoved);
                            }
                            Err(error) => {
                                tracing::warn!(%error, "cannot remove container, trying again");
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
                        tracing::error!(%error, "a removed task stays in the local store");
                    }
                    Done::Event(Event::Forgotten)
                });
            }
        }
    }

    fn step(&mut self, name: &'static str, step: impl Future<Output = Done> + Send + 'static) {
        self.steps.push(Box::pin(async move {
            let begin = Instant::now();
            let done = step.await;
            tracing::debug!(
                step = name,
                took_ms = begin.elapsed().as_secs_f64() * 1e3,
                "done"
            );
            done
        }));
    }

    /// One write at a time, so that an older record never replaces a newer one.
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
            let result = local.commit(batch).await.map_err(|error| StepFailure {
                code: "local-store",
                text: format!("this node cannot save the task: {error}"),
            });
            Done::Saved(result, after)
        });
    }
}

/// What is to be known of a task of which only the log is left.
fn log_owner(task: &Task, status: &TaskStatus) -> Task {
    Task {
        id: task.id.clone(),
        meta: task.meta,
        service_id: task.service_id.clone(),
        service_annotations: task.service_annotations.clone(),
        slot: task.slot,
        node_id: task.node_id.clone(),
        status: Some(status.clone()),
        ..Task::default()
    }
}

/// Waits before attempt number `attempt` (from 0). False if the agent stops meanwhile.
pub(crate) async fn pause(attempt: u32, stop: &CancellationToken) -> bool {
    if attempt == 0 {
        return true;
    }
    let wait = RETRY
        .saturating_mul(1 << (attempt - 1).min(10))
        .min(RETRY_MAX);
    tokio::select! {
        () = stop.cancelled() => false,
        () = tokio::time::sleep(wait) => true,
    }
}

fn runtime_failure(code: &'static str, error: &RuntimeError) -> StepFailure {
    match error {
        // The words that people know from Docker.
        RuntimeError::NoSuchImage { image } => StepFailure {
            code: "image-not-found",
            text: format!("No such image: {image}"),
        },
        RuntimeError::Pull { .. } => StepFailure {
            code: "image-pull-failed",
            text: error.to_string(),
        },
        _ => StepFailure {
            code,
            text: error.to_string(),
        },
    }
}

fn invalid(text: String) -> StepFailure {
    StepFailure {
        code: "invalid-config",
        text,
    }
}

async fn pull(deps: &Deps, task: &Task) -> Result<(), StepFailure> {
    let spec = container_spec(task).map_err(invalid)?;
    let never = CancellationToken::new();
    let mut attempt = 0;
    loop {
        match deps
            .runtime
            .pull(&spec.image, spec.pull_auth.as_ref())
            .await
        {
            Ok(_) => return Ok(()),
            Err(error) if error.is_fatal() || attempt + 1 == ATTEMPTS => {
                return Err(runtime_failure("prepare-failed", &error));
            }
            Err(error) => tracing::info!(%error, "pulling again"),
        }
        attempt += 1;
        pause(attempt, &never).await;
    }
}

/// `None` if it was given up while waiting.
async fn sandbox(
    deps: &Deps,
    task: &Task,
    patient: bool,
    cancel: &CancellationToken,
) -> Option<Result<Sandbox, StepFailure>> {
    if in_host_network(task) {
        let own = Some(IpAddr::V4(Ipv4Addr::LOCALHOST));
        return Some(Ok(Sandbox {
            gateway_addr: own,
            host_addr: own,
            ..Sandbox::default()
        }));
    }
    let spec = match sandbox_spec(task) {
        Ok(spec) => spec,
        Err(text) => return Some(Err(invalid(text))),
    };
    let needed = networks_of(task);
    let mut programmed = deps.programmed.clone();
    let ready = programmed.wait_for(|state| {
        needed
            .iter()
            .all(|network| state.networks.contains_key(network))
    });
    tokio::select! {
        () = cancel.cancelled() => return None,
        ready = ready => if ready.is_err() { return None },
    }
    for attempt in 0.. {
        if !pause(attempt, cancel).await {
            return None;
        }
        let (code, error) = match deps.dataplane.ensure_sandbox(&spec).await {
            Ok(sandbox) => return Some(Ok(sandbox)),
            Err(error @ NetworkError::PortTaken { .. }) => ("port-taken", error),
            Err(error @ NetworkError::Invalid(_)) => ("invalid-config", error),
            Err(error) => ("network-failed", error),
        };
        // Who had the port may just be letting go of it.
        let hopeless = code == "invalid-config" || attempt + 1 >= ATTEMPTS;
        if hopeless && !patient {
            return Some(Err(StepFailure {
                code,
                text: error.to_string(),
            }));
        }
        tracing::warn!(%error, "making the sandbox again");
    }
    None
}

/// Whether its programs listen on the node itself.
fn in_host_network(task: &Task) -> bool {
    let host = task.spec.as_ref().and_then(|spec| spec.host.as_ref());
    host.is_some_and(|host| host.network_mode == "host")
}

/// The task's secrets and configs. They go from a manager's memory to the container's, and are kept nowhere else.
async fn files(deps: &Deps, task: &Task) -> Result<Vec<ContainerFile>, StepFailure> {
    let spec = container_spec(task).map_err(invalid)?;
    let secrets = spec.secrets.iter().map(|file| (ObjectKind::Secret, file));
    let configs = spec.configs.iter().map(|file| (ObjectKind::Config, file));
    let never = CancellationToken::new();
    let mut files = Vec::new();
    for (kind, file) in secrets.chain(configs) {
        let request = GetTaskFileRequest {
            task_id: task.id.clone(),
            kind: kind.into(),
            id: file.id.clone(),
        };
        let mut attempt = 0;
        let data = loop {
            match deps.link.file(request.clone()).await {
                Ok(data) => break data,
                Err(status) => {
                    attempt += 1;
                    let may_pass = matches!(status.code(), Code::Unavailable | Code::Unknown);
                    if !may_pass || attempt == ATTEMPTS {
                        return Err(StepFailure {
                            code: "file-unavailable",
                            text: format!("{} {}: {}", kind.word(), file.name, status.message()),
                        });
                    }
                    pause(attempt, &never).await;
                }
            }
        };
        files.push(ContainerFile {
            target: file_path(kind, file),
            uid: file.uid,
            gid: file.gid,
            mode: file.mode.unwrap_or(FILE_MODE),
            data,
        });
    }
    Ok(files)
}

async fn create(
    deps: &Deps,
    expanded: Result<Expanded, String>,
    sandbox: Option<Sandbox>,
) -> Result<(), StepFailure> {
    let sandbox = sandbox.ok_or_else(|| invalid("the sandbox is missing".to_owned()))?;
    let Expanded { task, env } = expanded.map_err(invalid)?;
    let mut config = container_config(&task, &sandbox).map_err(invalid)?;
    if in_host_network(&task) {
        let host = HostFiles::read().await.of(&config.spec).map_err(invalid)?;
        config.hostname = host.hostname;
        config.etc_hosts = host.etc_hosts;
        config.resolv_conf = host.resolv_conf;
    }
    // One task at a time, so that memory does not grow with the number of replicas.
    let mut turn = None;
    let env_size = env.as_ref().map_or(0, |env| env.size());
    let has_files = !config.spec.secrets.is_empty() || !config.spec.configs.is_empty();
    if has_files || env_size > SMALL_FILES_MAX {
        turn = deps.files_turn.take().await;
    }
    config.files = files(deps, &task).await?;
    let size: usize = config.files.iter().map(|file| file.data.len()).sum();
    let _turn = turn.filter(|_| size + env_size > SMALL_FILES_MAX);
    if let Some(env) = env {
        let env = env.expand().map_err(invalid)?;
        // The spec's variables come first; `container_config` has appended its own.
        config.spec.env.splice(..env.len(), env);
    }
    let unavailable = |text| StepFailure {
        code: "volume-unavailable",
        text,
    };
    for mount in &mut config.spec.mounts {
        if mount.r#type() != MountType::Volume {
            make_source(mount).await.map_err(unavailable)?;
            continue;
        }
        let path = deps.volumes.take(&task, mount).await.map_err(unavailable)?;
        if !mount.no_copy && mount.sub_path.is_empty() {
            config.filled.push((mount.target.clone(), path.clone()));
        }
        mount.source = path.to_string_lossy().into_owned();
        mount.set_type(MountType::Bind);
    }
    let created = deps.runtime.create(&config).await;
    created.map_err(|error| runtime_failure("create-failed", &error))?;
    if let Some(reason) = unmounted(&*deps.volumes, &task).await {
        deps.reporter.note(&TaskId::from(&task.id), reason);
    }
    Ok(())
}

/// Returns when the container has ended, however often asking fails.
pub(crate) async fn watch_exit(runtime: &dyn Runtime, owner: &Owner) -> Exit {
    let never = CancellationToken::new();
    for attempt in 0.. {
        pause(attempt, &never).await;
        match runtime.wait(owner).await {
            Ok(exit) => return exit,
            Err(RuntimeError::NotFound(_)) => break,
            Err(error) => tracing::warn!(%error, "cannot watch the container, trying again"),
        }
    }
    // Somebody took the container away behind our back.
    Exit {
        code: 137,
        oom_killed: false,
    }
}
