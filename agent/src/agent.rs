//! One node's agent: puts the parts together and owns their loops.
//!
//! Loops: the worker (takes assignments, owns one loop per task), the
//! programmer (tables into the data plane), the session (one manager at a
//! time) and the garbage collector. On start everything continues without a
//! manager from the local store: running containers are adopted, sandboxes
//! reconciled, tables programmed. [`Agent::stop`] leaves containers, sandboxes
//! and tables as they are; [`Agent::leave`] removes every trace.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;

use swarm_disk::{Disk, Threads};
use swarm_proto::names::{task_name, task_short_name};
use swarm_proto::v1::{Holdings, Network, NodeDescription, Task, TaskState, TaskStatus};
use swarm_proto::{NetworkId, NodeId, TaskId};
use tokio::sync::{Notify, mpsc, oneshot, watch};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tracing::Instrument as _;

use super::assignments::store::{LocalError, LocalState, LocalStore, WriteBatch};
use super::assignments::tables::{self, Goal, Programmed};
use super::session::reporter::Reporter;
use super::session::request::Request;
use super::tasks::board::Board;
pub use super::tasks::board::TaskView;
use super::tasks::driver::Deps;
pub use super::tasks::expanded::EnvTemplate;
use super::tasks::expanded::expand;
use super::tasks::spec::{container_spec, own_place, sandbox_spec};
use super::tasks::supervisor::{Adopted, Runner, adopt, data_path_port};
use super::tasks::turn::Turn;
use crate::attachments::{self, Attachments};
use crate::network::{Dataplane, NetworkError};
use crate::owner::Owner;
use crate::relay::Relay;
use crate::runtime::{
    Container, ExecConfig, ExecSession, LogOptions, LogStream, Runtime, RuntimeError,
};
use crate::session::{Connector, SessionLoop, SessionState};
use crate::timing::GARBAGE_RETRY;
use crate::volumes::{TaskVolumes, unmounted};

/// Requests to the worker under way: one set of the session, and a leave.
const REQUESTS: usize = 4;

/// What an agent is made of.
pub struct AgentConfig {
    /// The local store is kept in `agent` below it.
    pub data_dir: PathBuf,
    /// This node.
    pub node_id: NodeId,
    /// Managers to try before any is known from a session: host:port.
    pub remotes: Vec<String>,
    /// Address that VXLAN packets leave from.
    pub data_path_addr: IpAddr,
    /// What the node says of itself: [`crate::description::HostDescription::watch`].
    pub description: watch::Receiver<NodeDescription>,
    /// Connections to managers: the node's `Arc<Identity>`.
    pub connector: Arc<dyn Connector>,
    /// Containers.
    pub runtime: Arc<dyn Runtime>,
    /// Named volumes.
    pub volumes: Arc<dyn TaskVolumes>,
    /// Networks.
    pub dataplane: Arc<dyn Dataplane>,
    /// Persons' own containers on the cluster's networks.
    pub attachments: Attachments,
    /// Where connections go that managers ask for.
    pub relay: Relay,
    /// What `data_dir` is on.
    pub disk: Arc<dyn Disk>,
    /// Where the disk is waited for.
    pub threads: Threads,
}

/// Why an agent cannot do what it is asked.
#[derive(Debug, thiserror::Error)]
pub enum AgentError {
    /// The local store.
    #[error(transparent)]
    Local(#[from] LocalError),
    /// The containers found on start, or a container asked for.
    #[error(transparent)]
    Runtime(#[from] RuntimeError),
    /// The networks found on start.
    #[error(transparent)]
    Network(#[from] NetworkError),
    /// Nothing on this node has this name.
    #[error("no such task on this node: {0}")]
    NoSuchTask(String),
    /// Nothing can be started in a container that does not run.
    #[error("task {task} is not running: {why}")]
    NotRunning {
        /// "web.1"
        task: String,
        /// Its state, or how it ended.
        why: String,
    },
    /// There is no output of a task that never had a container.
    #[error("task {task} has no output, since it has not run: {why}")]
    NeverRan {
        /// "web.1"
        task: String,
        /// Its state, or how it ended.
        why: String,
    },
    /// A service is named that has several tasks here.
    #[error("{service} has several tasks on this node, name one of them: {tasks}")]
    SeveralTasks {
        /// The service.
        service: String,
        /// "web.1, web.3"
        tasks: String,
    },
    /// More than one task begins with this.
    #[error("task {0} is ambiguous: give more of its ID")]
    Ambiguous(String),
    /// The agent has ended.
    #[error("the agent has stopped")]
    Stopped,
}

/// Records the owners of the adopted tasks' volumes, and notes their images' unmounted ones before any status is reported.
async fn adopt_volumes(
    config: &AgentConfig,
    adopted: &[Adopted],
    containers: &[Container],
    reporter: &Reporter,
) {
    let node = config.description.borrow().clone();
    let tasks: Vec<Arc<Task>> = (adopted.iter())
        .filter_map(|adopted| expand(&config.node_id, &node, &adopted.task).ok())
        .map(|expanded| expanded.task)
        .collect();
    config.volumes.adopt(&tasks).await;
    let owners: BTreeSet<&Owner> = containers.iter().map(|found| &found.owner).collect();
    for task in &tasks {
        let id = TaskId::from(&task.id);
        if owners.contains(&Owner::Task(id.clone()))
            && let Some(reason) = unmounted(&*config.volumes, task).await
        {
            reporter.note(&id, reason);
        }
    }
}

/// A running agent. Dropping it ends its loops at once, as a crash would; use [`Agent::stop`].
pub struct Agent {
    runtime: Arc<dyn Runtime>,
    dataplane: Arc<dyn Dataplane>,
    attachments: Attachments,
    board: Arc<Board>,
    broken: watch::Receiver<Option<LocalError>>,
    session: watch::Receiver<SessionState>,
    programmed: watch::Receiver<Programmed>,
    goal: watch::Receiver<Goal>,
    requests: mpsc::Sender<Request>,
    /// Ends the session first, so that nobody is told of a half-stopped node.
    session_cancel: CancellationToken,
    session_leave: CancellationToken,
    cancel: CancellationToken,
    session_loop: Option<JoinHandle<()>>,
    loops: Vec<(&'static str, JoinHandle<()>)>,
}

impl Agent {
    /// Adopts what an earlier life left on this node, and starts all loops. Persons' own containers are left alone.
    ///
    /// # Errors
    /// The local store is corrupt (with the file), or the runtime or the kernel cannot be asked
    /// what they hold. Nothing was changed then that a later start would miss.
    pub async fn start(config: AgentConfig) -> Result<Self, AgentError> {
        let (disk, threads) = (config.disk.clone(), config.threads);
        let data_dir = config.data_dir.clone();
        let opening = async move { LocalStore::open(&*disk, threads, &data_dir).await };
        let opened = threads.blocking().run(opening).await;
        let (local, stored) = opened.map_err(|_| AgentError::Stopped)??;
        // On disk before anything is reported under this number.
        let starts = stored.starts + 1;
        let mut begun = WriteBatch::default();
        begun.starts(starts);
        local.commit(begun).await?;
        let containers = config.runtime.list().await?;
        let adopted = adopt(&stored, containers.clone());
        let reporter = Arc::new(Reporter::new(starts));
        adopt_volumes(&config, &adopted, &containers, &reporter).await;
        // All that tasks have: what else they have left is removed.
        let tasks = adopted.iter().filter(|task| task.machine.has_sandbox());
        let sandboxes = tasks
            .filter_map(|task| sandbox_spec(&task.task).ok())
            .chain(own_place(&stored.held, &config.node_id))
            .collect();
        config.dataplane.reconcile(sandboxes).await?;
        // A task that nobody here knows of is what is left of another life of this machine.
        for Container { owner, .. } in containers {
            if matches!(&owner, Owner::Task(task) if !stored.tasks.contains_key(task)) {
                tracing::warn!(task = %owner, "removing a container without a task");
                config.runtime.remove(&owner).await?;
            }
        }
        let port = data_path_port(stored.session.as_ref());
        match config
            .dataplane
            .set_underlay(&config.node_id, config.data_path_addr, port)
            .await
        {
            Ok(()) => {}
            // Tasks without an overlay network need no such address; the others are told the reason.
            Err(NetworkError::Invalid(reason)) => {
                tracing::warn!(%reason, "no overlay networks on this node");
            }
            Err(error) => return Err(error.into()),
        }
        Ok(Self::spawn(config, local, reporter, stored, adopted, port))
    }

    fn spawn(
        config: AgentConfig,
        local: LocalStore,
        reporter: Arc<Reporter>,
        stored: LocalState,
        adopted: Vec<Adopted>,
        port: u16,
    ) -> Self {
        let cancel = CancellationToken::new();
        let session_cancel = CancellationToken::new();
        let session_leave = CancellationToken::new();
        let board = Arc::new(Board::default());
        // Whoever asks for a task from now on finds it, also before its loop has begun.
        for task in &adopted {
            let view = TaskView {
                task: task.task.clone(),
                env_template: None,
                status: task.machine.status().clone(),
                running: task.machine.is_running(),
            };
            board.set(&TaskId::from(&task.task.id), view);
        }
        let collect = Arc::new(Notify::new());
        let (goal, goal_watch) = watch::channel(Goal::default());
        let (programmed, programmed_watch) = watch::channel(Programmed::default());
        let (requests, inbox) = mpsc::channel(REQUESTS);
        let (state, session) = watch::channel(SessionState {
            info: stored.session.clone(),
            ..Default::default()
        });
        let broken = local.broken();
        let link = attachments::Link {
            connector: config.connector.clone(),
            session: session.clone(),
            goal: goal_watch.clone(),
            programmed: programmed_watch.clone(),
            reporter: reporter.clone(),
        };
        let deps = Arc::new(Deps {
            files_turn: Turn::default(),
            node: config.node_id.clone(),
            description: config.description.clone(),
            runtime: config.runtime.clone(),
            dataplane: config.dataplane.clone(),
            local,
            reporter: reporter.clone(),
            board: board.clone(),
            programmed: programmed_watch.clone(),
            images: Arc::default(),
            link: link.clone(),
            volumes: config.volumes.clone(),
        });
        config.attachments.begin(link.clone());
        let tidier = attachments::tidy(config.attachments.clone(), link, cancel.clone());
        let worker = Runner::new(
            deps.clone(),
            stored,
            goal,
            session.clone(),
            (config.data_path_addr, port),
            collect.clone(),
            cancel.clone(),
        );
        let programmer = tables::run(
            config.dataplane.clone(),
            goal_watch.clone(),
            programmed,
            cancel.clone(),
        );
        let collector = collect_garbage(deps, collect, cancel.clone());
        let session_loop = SessionLoop {
            connector: config.connector,
            remotes: config.remotes,
            description: config.description,
            reporter,
            programmed: programmed_watch.clone(),
            worker: requests.clone(),
            state,
            relay: config.relay,
            end: cancel.clone(),
            cancel: session_cancel.clone(),
            leave: session_leave.clone(),
        };
        let span = tracing::info_span!("agent", node = %config.node_id);
        let worker = worker.run(inbox, adopted).instrument(span.clone());
        let programmer = programmer.instrument(span.clone());
        let collector = collector.instrument(span.clone());
        let tidier = tidier.instrument(span.clone());
        Self {
            runtime: config.runtime,
            dataplane: config.dataplane,
            attachments: config.attachments,
            board,
            broken,
            session,
            programmed: programmed_watch,
            goal: goal_watch,
            requests,
            session_cancel,
            session_leave,
            cancel,
            session_loop: Some(tokio::spawn(session_loop.run().instrument(span))),
            loops: vec![
                ("worker", tokio::spawn(worker)),
                ("programmer", tokio::spawn(programmer)),
                ("image collector", tokio::spawn(collector)),
                ("attachments", tokio::spawn(tidier)),
            ],
        }
    }

    /// The session: whether there is one, the node's role, all managers. The daemon renews the
    /// certificate when the role differs from the certificate's.
    #[must_use]
    pub fn session(&self) -> watch::Receiver<SessionState> {
        self.session.clone()
    }

    /// The failure of the local store after which the agent takes nothing in, once there is one:
    /// the process has to end. Tasks that run go on.
    #[must_use]
    pub fn broken(&self) -> watch::Receiver<Option<LocalError>> {
        self.broken.clone()
    }

    /// The newest revision of the node's assignments of which the kernel has everything; 0 before
    /// the first.
    #[must_use]
    pub fn revision(&self) -> u64 {
        self.programmed.borrow().revision
    }

    /// All tasks of this node.
    #[must_use]
    pub fn tasks(&self) -> Vec<TaskView> {
        self.board.all()
    }

    /// All that it knows of its cluster, for managers that have lost theirs.
    ///
    /// # Errors
    /// The runtime cannot be asked for its containers.
    pub async fn holdings(&self) -> Result<Holdings, AgentError> {
        let containers = self.runtime.list().await?;
        let (held, info) = (
            self.goal.borrow().held.clone(),
            self.session.borrow().info.clone(),
        );
        Ok(Holdings {
            info,
            ..crate::holdings::of(&held, &self.board, &containers)
        })
    }

    /// How many containers run.
    #[must_use]
    pub fn containers_running(&self) -> usize {
        self.tasks().iter().filter(|view| view.running).count()
    }

    /// The networks that exist in the kernel now.
    pub async fn held_networks(&self) -> BTreeMap<NetworkId, Network> {
        self.dataplane.held_networks().await
    }

    /// CIDR of the gateway bridge, once it is there.
    #[must_use]
    pub fn gateway_subnet(&self) -> Option<String> {
        self.dataplane.gateway_subnet()
    }

    /// The task that people mean by its ID, a unique prefix of it, or its name ("web.1").
    ///
    /// # Errors
    /// [`AgentError::NoSuchTask`], [`AgentError::Ambiguous`]
    pub fn find_task(&self, reference: &str) -> Result<TaskView, AgentError> {
        find(self.tasks(), reference)
    }

    /// Starts a process in a task's container.
    ///
    /// # Errors
    /// There is no such task here, or its container does not run.
    pub async fn exec(
        &self,
        reference: &str,
        config: ExecConfig,
    ) -> Result<ExecSession, AgentError> {
        let view = find(self.known_tasks(), reference)?;
        if !view.running {
            return Err(AgentError::NotRunning {
                task: task_short_name(&view.task),
                why: why_not_running(&view.status),
            });
        }
        let owner = Owner::from(&*view.task);
        Ok(self.runtime.exec(&owner, config).await?)
    }

    /// The output of a task's container; also of one that has ended, as long as its log is kept.
    ///
    /// # Errors
    /// There is no such task here, or it never had a container.
    pub async fn logs(
        &self,
        reference: &str,
        options: LogOptions,
    ) -> Result<LogStream, AgentError> {
        let view = find(self.known_tasks(), reference)?;
        let owner = Owner::from(&*view.task);
        match self.runtime.logs(&owner, options).await {
            Err(RuntimeError::NotFound(_)) => Err(AgentError::NeverRan {
                task: task_short_name(&view.task),
                why: why_not_running(&view.status),
            }),
            other => Ok(other?),
        }
    }

    /// All tasks of this node, and those that have ended and left a log.
    fn known_tasks(&self) -> Vec<TaskView> {
        let mut tasks = self.tasks();
        // Of a container that is removed just now both are known.
        let known: BTreeSet<String> = tasks.iter().map(|view| view.task.id.clone()).collect();
        let kept = self.runtime.kept_logs().into_iter();
        tasks.extend(
            kept.filter(|task| !known.contains(&task.id))
                .map(|task| TaskView {
                    status: task.status.clone().unwrap_or_default(),
                    task: Arc::new(task),
                    env_template: None,
                    running: false,
                }),
        );
        tasks
    }

    /// Stops all tasks, removes every trace of them and of their networks, and says goodbye.
    /// Takes as long as the longest grace period. Whoever cannot wait drops the future and the agent:
    /// the next start goes on where it ended.
    ///
    /// # Errors
    /// [`AgentError::Stopped`]
    pub async fn leave(&mut self) -> Result<(), AgentError> {
        let (done, gone) = oneshot::channel();
        self.requests
            .send(Request::Leave(done))
            .await
            .map_err(|_| AgentError::Stopped)?;
        gone.await.map_err(|_| AgentError::Stopped)?;
        self.session_leave.cancel();
        self.end().await;
        Ok(())
    }

    /// Ends all loops. Containers, sandboxes and tables stay as they are.
    pub async fn stop(mut self) {
        self.session_cancel.cancel();
        self.end().await;
    }

    async fn end(&mut self) {
        self.attachments.end();
        if let Some(session) = self.session_loop.take() {
            joined("session", session.await);
        }
        self.cancel.cancel();
        for (name, task) in std::mem::take(&mut self.loops) {
            joined(name, task.await);
        }
    }
}

impl Drop for Agent {
    fn drop(&mut self) {
        let loops = self.loops.iter().map(|(_, task)| task);
        for task in loops.chain(&self.session_loop) {
            task.abort();
        }
    }
}

fn joined(name: &str, result: Result<(), tokio::task::JoinError>) {
    if let Err(error) = result
        && !error.is_cancelled()
    {
        tracing::error!(%error, "the {name} loop of the agent has panicked");
    }
}

/// For people, as `service ps` says it.
fn why_not_running(status: &TaskStatus) -> String {
    match status.err.as_str() {
        "" => status.message.clone(),
        err => err.to_owned(),
    }
}

fn find(tasks: Vec<TaskView>, reference: &str) -> Result<TaskView, AgentError> {
    let missing = || AgentError::NoSuchTask(reference.to_owned());
    if reference.is_empty() {
        return Err(missing());
    }
    let exact = |view: &&TaskView| view.task.id == reference || task_name(&view.task) == reference;
    if let Some(view) = tasks.iter().find(exact) {
        return Ok(view.clone());
    }
    // A slot's history has one name: the one that runs is meant, or else the newest that has run. What
    // waits to be started after a crash has nothing to say yet.
    let rank = |view: &&TaskView| {
        let index = |task: &Task| {
            let version = task.meta.as_ref().and_then(|meta| meta.version);
            version.map_or(0, |version| version.index)
        };
        let has_run = matches!(
            view.status.state(),
            TaskState::Running | TaskState::Complete | TaskState::Shutdown | TaskState::Failed
        );
        (view.running, has_run, index(&view.task))
    };
    let named = tasks
        .iter()
        .filter(|view| task_short_name(&view.task) == reference);
    if let Some(view) = named.max_by_key(rank) {
        return Ok(view.clone());
    }
    // People who know Docker name a service: that is enough if it has one task here.
    let of_service = |view: &&TaskView| {
        let named = view.task.service_annotations.as_ref();
        named.is_some_and(|service| service.name == reference)
    };
    let mut slots = BTreeMap::new();
    for view in tasks.iter().filter(of_service) {
        let best = slots.entry(task_short_name(&view.task)).or_insert(view);
        if rank(&view) > rank(best) {
            *best = view;
        }
    }
    // What is left of slots that are elsewhere now does not count beside one that runs.
    if slots.values().any(|view| view.running) {
        slots.retain(|_, view| view.running);
    }
    match slots.len() {
        0 => {}
        1 => return Ok(slots.into_values().next().expect("one").clone()),
        _ => {
            return Err(AgentError::SeveralTasks {
                service: reference.to_owned(),
                tasks: slots.into_keys().collect::<Vec<_>>().join(", "),
            });
        }
    }
    let mut prefixed = tasks.iter().filter(|v| v.task.id.starts_with(reference));
    match (prefixed.next(), prefixed.next()) {
        (None, _) => Err(missing()),
        (Some(view), None) => Ok(view.clone()),
        (Some(_), Some(_)) => Err(AgentError::Ambiguous(reference.to_owned())),
    }
}

/// Drops the logs of tasks that the cluster no longer remembers.
async fn drop_forgotten_logs(deps: &Deps) -> Result<(), String> {
    let kept = deps.runtime.kept_logs().into_iter().map(|task| task.id);
    let kept: Vec<String> = kept.collect();
    if kept.is_empty() {
        return Ok(());
    }
    let forgotten = deps.link.forgotten(kept).await;
    let forgotten = forgotten.map_err(|status| status.message().to_owned())?;
    let dropped = deps.runtime.drop_logs(&forgotten).await;
    dropped.map_err(|error| error.to_string())
}

/// Has the logs of forgotten tasks and unused images dropped when tasks have gone and when an image was unused for
/// long enough. No image goes while one is pulled.
async fn collect_garbage(deps: Arc<Deps>, wanted: Arc<Notify>, cancel: CancellationToken) {
    let collect = async {
        // What an earlier life of the agent has left.
        let mut next = Some(GARBAGE_RETRY);
        loop {
            let due = async {
                match next {
                    Some(wait) => tokio::time::sleep(wait).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                () = wanted.notified() => {}
                () = due => {}
            }
            let logs = drop_forgotten_logs(&deps).await;
            let guard = loop {
                match deps.images.lock.try_write() {
                    Ok(guard) => break guard,
                    Err(_) => deps.images.released.notified().await,
                }
            };
            let keep: BTreeSet<String> = deps
                .board
                .all()
                .iter()
                .filter_map(|view| container_spec(&view.task).ok())
                .map(|spec| spec.image.clone())
                .collect();
            let keep: Vec<String> = keep.into_iter().collect();
            next = match deps.runtime.collect_garbage(&keep).await {
                Ok(next) => next,
                Err(error) => {
                    tracing::warn!(%error, "unused images stay on this node");
                    Some(GARBAGE_RETRY)
                }
            };
            if let Err(error) = logs {
                tracing::warn!(%error, "logs of tasks that are gone stay on this node");
                next = next.map_or(Some(GARBAGE_RETRY), |next| Some(next.min(GARBAGE_RETRY)));
            }
            drop(guard);
        }
    };
    tokio::select! {
        () = cancel.cancelled() => {}
        () = collect => {}
    }
}

#[cfg(test)]
mod tests;
