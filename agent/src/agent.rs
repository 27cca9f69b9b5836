//! The node's agent: assembles its components and owns their loops.
//!
//! The loops are the worker (applies assignments and owns one loop per task), the programmer
//! (writes network tables to the data plane), the session (with one manager at a time), the volume
//! reporter and the garbage collectors. At startup the agent resumes from the local store without a
//! manager: it adopts running containers, reconciles sandboxes and programs the tables.
//! [`Agent::stop`] leaves containers, sandboxes and tables in place; [`Agent::leave`] removes them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;

use futures::FutureExt as _;
use swarm_disk::{Disk, Threads};
use swarm_engine::attachments::Attachments;
use swarm_engine::tasks::expanded::expand;
use swarm_engine::tasks::view::TaskView;
use swarm_engine::tasks::volumes::TaskVolumes;
use swarm_identity::Identity;
use swarm_network::{Dataplane, NetworkError};
use swarm_proto::names::task_short_name;
use swarm_proto::v1::{Holdings, Network, NodeDescription, Task, TaskStatus};
use swarm_proto::{NetworkId, NodeId, TaskId};
use swarm_runtime::{
    Container, ExecConfig, ExecSession, LogOptions, LogStream, RetainedLogs, Runtime, RuntimeError,
};
use swarm_sys::owner::Owner;
use tokio::sync::{Notify, mpsc, oneshot, watch};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tracing::Instrument as _;

use crate::assets;
use crate::assignments::store::{LocalError, LocalState, LocalStore, WriteBatch};
use crate::assignments::tables;
use crate::assignments::tables::{Goal, Programmed};
use crate::audit::Audit;
use crate::directories::Directories;
use crate::error::AgentError;
use crate::garbage::{collect_garbage, collect_volumes};
use crate::manager_link::ManagerLink;
use crate::manager_link::attachments::AttachmentLink;
use crate::manager_link::volumes::VolumeLink;
use crate::relay::Relay;
use crate::session::reporter::Reporter;
use crate::session::request::Request;
use crate::session::{Connector, SessionLoop, SessionState};
use crate::shutdown::Shutdown;
use crate::tasks::driver::Deps;
use crate::tasks::failures::report_failures;
use crate::tasks::fair_lock::FairLock;
use crate::tasks::fence::Fences;
use crate::tasks::lookup::find;
use crate::tasks::spec::{ingress_sandbox_spec, sandbox_spec};
use crate::tasks::status_cache::StatusCache;
use crate::tasks::supervisor::{Adopted, Runner, adopt, data_path_port};
use crate::tasks::warnings;
use crate::tasks::writers::Writers;
use crate::volumes::Transfer;
use crate::volumes::mover::{MoveConfig, follow_assignments};
use crate::volumes::report::keep_reported;

/// Capacity of the worker's request queue: enough for an assignment set and a leave request.
const REQUESTS: usize = 4;

/// Configuration and dependencies of an agent.
pub struct AgentConfig {
    /// Data directory. The local store is in its `agent` subdirectory.
    pub data_dir: PathBuf,
    /// This node.
    pub node_id: NodeId,
    /// Manager addresses (host:port) to try until a manager has sent the current list.
    pub remotes: Vec<String>,
    /// The one of `remotes` that the operator has just given, if any. It is tried first.
    pub given: Option<String>,
    /// Address that VXLAN packets leave from.
    pub data_path_addr: IpAddr,
    /// The node's description, from [`crate::description::HostDescription::watch`].
    pub description: watch::Receiver<NodeDescription>,
    /// Connections to managers: the node's `Arc<Identity>`.
    pub connector: Arc<dyn Connector>,
    /// Container runtime.
    pub runtime: Arc<dyn Runtime>,
    /// Named volumes.
    pub volumes: Arc<dyn TaskVolumes>,
    /// The identity with which the node connects to other nodes, and how it moves volumes. Without
    /// it, the node does not follow its volume assignments.
    pub moves: Option<(Arc<Identity>, MoveConfig)>,
    /// Network data plane.
    pub dataplane: Arc<dyn Dataplane>,
    /// Attachments of standalone containers to cluster networks.
    pub attachments: Attachments,
    /// Receiver of the Docker API connections that managers request.
    pub relay: Relay,
    /// The file system that holds `data_dir`.
    pub disk: Arc<dyn Disk>,
    /// Threads for blocking disk I/O.
    pub threads: Threads,
}

/// Records the owners of the adopted tasks' volumes, and registers the tasks' warnings about
/// volumes. Must run before any task status is reported.
async fn adopt_volumes(
    config: &AgentConfig,
    adopted: &[Adopted],
    containers: &[Container],
    reporter: &Reporter,
) {
    let node = config.description.borrow().clone();
    let (tasks, machines): (Vec<Arc<Task>>, Vec<_>) = adopted
        .iter()
        .filter_map(|adopted| {
            let expanded = expand(&config.node_id, &node, &adopted.task).ok()?;
            Some((expanded.task, &adopted.machine))
        })
        .unzip();
    config.volumes.adopt(&tasks).await;
    let owners: BTreeSet<&Owner> = containers.iter().map(|found| &found.owner).collect();
    for (task, machine) in tasks.iter().zip(machines) {
        let id = TaskId::from(&task.id);
        if owners.contains(&Owner::Task(id.clone())) {
            let reasons = warnings::by_state(&*config.volumes, task, machine.warnings(), &[]).await;
            reporter.note(&id, reasons);
        }
    }
}

/// Runs the loops that report the node's volumes and delete the anonymous ones of ended tasks.
async fn report_and_collect_volumes(deps: Arc<Deps>, cancel: CancellationToken) {
    if let Some(link) = deps.volume_link.clone() {
        let reporting = keep_reported(link, cancel.clone());
        tokio::join!(reporting, collect_volumes(deps, cancel));
    }
}

/// A running agent. Dropping it ends its loops at once, as a crash would; use [`Agent::stop`].
pub struct Agent {
    runtime: Arc<dyn Runtime>,
    dataplane: Arc<dyn Dataplane>,
    volumes: Arc<dyn TaskVolumes>,
    directories: Directories,
    transfer: Option<Arc<dyn Transfer>>,
    attachments: Attachments,
    status_cache: Arc<StatusCache>,
    reporter: Arc<Reporter>,
    broken: watch::Receiver<Option<LocalError>>,
    link: ManagerLink,
    audit: Audit,
    programmed: watch::Receiver<Programmed>,
    goal: watch::Receiver<Goal>,
    requests: mpsc::Sender<Request>,
    /// Ends the session with the manager. Cancelled before the other loops are stopped, so that
    /// managers get no reports from a half-stopped node.
    session_cancel: CancellationToken,
    session_leave: CancellationToken,
    cancel: CancellationToken,
    session_loop: Option<JoinHandle<()>>,
    loops: Vec<(&'static str, JoinHandle<()>)>,
}

impl Agent {
    /// Adopts the tasks of a previous run and starts all loops. Ignores standalone containers.
    ///
    /// # Errors
    /// Fails if the local store is corrupt (the error names the file), or if the runtime or the
    /// kernel cannot be queried. A failed start loses no state, so it can be retried.
    pub async fn start(config: AgentConfig) -> Result<Self, AgentError> {
        let (disk, threads) = (config.disk.clone(), config.threads);
        let data_dir = config.data_dir.clone();
        let opening = async move { LocalStore::open(&*disk, threads, &data_dir).await };
        let opened = threads.blocking().run(opening).await;
        let (local, stored) = opened.map_err(|_| AgentError::Stopped)??;
        // Managers order task statuses by the agent's start count, so persist the new count before
        // any status is reported.
        let starts = stored.starts + 1;
        let mut begun = WriteBatch::default();
        begun.starts(starts);
        local.commit(begun).await?;
        let containers = config.runtime.list().await?;
        let adopted = adopt(&stored, containers.clone(), &*config.runtime);
        let reporter = Arc::new(Reporter::new(starts));
        adopt_volumes(&config, &adopted, &containers, &reporter).await;
        // `reconcile` removes every task sandbox that is not in `sandboxes`.
        let tasks = adopted.iter().filter(|task| task.machine.has_sandbox());
        let sandboxes = tasks
            .filter_map(|task| sandbox_spec(&task.task).ok())
            .chain(ingress_sandbox_spec(&stored.held, &config.node_id))
            .collect();
        config.dataplane.reconcile(sandboxes).await?;
        // Remove task containers that the local store does not list: no loop would ever manage
        // them.
        for Container { owner, .. } in containers {
            if matches!(&owner, Owner::Task(task) if !stored.tasks.contains_key(task)) {
                tracing::warn!(task = %owner, "removing a leftover container whose task is unknown to this node");
                config.runtime.remove(&owner).await?;
                let unknown = swarm_proto::v1::Task {
                    id: owner.as_str().to_owned(),
                    ..Default::default()
                };
                config.volumes.release(&unknown).await;
            }
        }
        let port = data_path_port(stored.session.as_ref());
        match config
            .dataplane
            .set_underlay(&config.node_id, config.data_path_addr, port)
            .await
        {
            Ok(()) => {}
            // An unusable data path address is not fatal: only tasks on overlay networks will fail.
            Err(NetworkError::Invalid(reason)) => {
                tracing::warn!(%reason, "overlay networks are unavailable on this node");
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
        let status_cache = Arc::new(status_cache_of(&adopted));
        let collect = Arc::new(Notify::new());
        let (goal, goal_watch) = watch::channel(Goal::default());
        let (programmed, programmed_watch) = watch::channel(Programmed::default());
        let (requests, inbox) = mpsc::channel(REQUESTS);
        let (state, session) = watch::channel(SessionState {
            info: stored.session.clone(),
            ..Default::default()
        });
        let broken = local.broken();
        let link = ManagerLink::new(config.connector.clone(), session.clone());
        let attaching = AttachmentLink {
            link: link.clone(),
            goal: goal_watch.clone(),
            programmed: programmed_watch.clone(),
            reporter: reporter.clone(),
        };
        let directories = Directories::new(config.disk.clone(), config.threads, &config.data_dir);
        let volume_link = config
            .volumes
            .copies()
            .map(|copies| Arc::new(VolumeLink::new(link.clone(), copies, directories.clone())));
        let (runtime, description) = (config.runtime.clone(), config.description.clone());
        let fences = Arc::new(Fences::new(runtime, session.clone(), description));
        adopted.iter().for_each(|adopted| fences.add(&adopted.task));
        let renewer = Arc::clone(&fences).run(cancel.clone());
        let deps = Arc::new(Deps {
            fences,
            files_lock: FairLock::default(),
            node: config.node_id.clone(),
            data_dir: config.data_dir.clone(),
            description: config.description.clone(),
            runtime: config.runtime.clone(),
            dataplane: config.dataplane.clone(),
            local,
            reporter: reporter.clone(),
            status_cache: status_cache.clone(),
            programmed: programmed_watch.clone(),
            images: Arc::default(),
            link: link.clone(),
            volumes: config.volumes.clone(),
            write_watcher: Default::default(),
            writers: Writers::default(),
            volume_link,
            task_removed: Notify::new(),
            history_changed: Notify::new(),
        });
        config.attachments.begin(Arc::new(attaching.clone()));
        let releaser = {
            let (attachments, cancel) = (config.attachments.clone(), cancel.clone());
            let link = attaching.clone();
            async move {
                let release = attachments.release_unused(&link);
                cancel.run_until_cancelled(release).await;
            }
        };
        let worker = Runner::new(
            deps.clone(),
            stored,
            goal,
            session.clone(),
            (config.data_path_addr, port),
            collect.clone(),
            cancel.clone(),
        );
        let addr = config.data_path_addr;
        let moves = config.moves;
        let transfer = moves.as_ref().map(|(_, it)| it.transfer.clone());
        let mover = follow_assignments(deps.clone(), moves, addr, cancel.clone());
        let programmer = tables::run(
            config.dataplane.clone(),
            goal_watch.clone(),
            programmed,
            cancel.clone(),
        );
        let volumes = report_and_collect_volumes(deps.clone(), cancel.clone());
        let failures = report_failures(
            deps.clone(),
            config.attachments.clone(),
            attaching,
            cancel.clone(),
        );
        let assets = assets::follow(deps.clone(), cancel.clone());
        let (audit, auditor) = Audit::new(link.clone());
        let auditor = cancel.clone().run_until_cancelled_owned(auditor).map(drop);
        let collector = collect_garbage(deps, collect, cancel.clone());
        let session_loop = SessionLoop {
            connector: config.connector,
            remotes: config.remotes,
            given: config.given,
            description: config.description,
            reporter: reporter.clone(),
            programmed: programmed_watch.clone(),
            worker: requests.clone(),
            state,
            relay: config.relay,
            end: cancel.clone(),
            cancel: session_cancel.clone(),
            leave: session_leave.clone(),
        };
        let span = tracing::info_span!("agent", node = %config.node_id);
        let mover = mover.instrument(span.clone());
        let worker = worker.run(inbox, adopted).instrument(span.clone());
        let programmer = programmer.instrument(span.clone());
        let collector = collector.instrument(span.clone());
        let volumes = volumes.instrument(span.clone());
        let releaser = releaser.instrument(span.clone());
        Self {
            runtime: config.runtime,
            dataplane: config.dataplane,
            volumes: config.volumes,
            directories,
            transfer,
            attachments: config.attachments,
            status_cache,
            reporter,
            broken,
            link,
            audit,
            programmed: programmed_watch,
            goal: goal_watch,
            requests,
            session_cancel,
            session_leave,
            cancel,
            session_loop: Some(tokio::spawn(session_loop.run().instrument(span))),
            loops: vec![
                ("worker", tokio::spawn(worker)),
                ("volume mover", tokio::spawn(mover)),
                ("programmer", tokio::spawn(programmer)),
                ("failed endpoints", tokio::spawn(failures)),
                ("image collector", tokio::spawn(collector)),
                ("volume records", tokio::spawn(volumes)),
                ("fences", tokio::spawn(renewer)),
                ("audit", tokio::spawn(auditor)),
                ("assets", tokio::spawn(assets)),
                ("attachments", tokio::spawn(releaser)),
            ],
        }
    }

    /// Watches the session state, which includes the node's role and the list of managers. The
    /// daemon renews the node's certificate when the role differs from the certificate's.
    #[must_use]
    pub fn session(&self) -> watch::Receiver<SessionState> {
        self.link.state.clone()
    }

    /// Returns the link to the session's manager.
    #[must_use]
    pub fn link(&self) -> ManagerLink {
        self.link.clone()
    }

    /// Returns the record of users' access to this node's tasks.
    #[must_use]
    pub fn audit(&self) -> Audit {
        self.audit.clone()
    }

    /// Watches for a fatal failure of the local store. After such a failure, the agent accepts no
    /// assignments and the process must exit. Running tasks continue.
    #[must_use]
    pub fn broken(&self) -> watch::Receiver<Option<LocalError>> {
        self.broken.clone()
    }

    /// Returns the newest revision (Raft index) of the node's assignments whose network tables are
    /// all programmed into the kernel, or 0 if there is none.
    #[must_use]
    pub fn revision(&self) -> u64 {
        self.programmed.borrow().revision
    }

    /// Returns all tasks of this node.
    #[must_use]
    pub fn tasks(&self) -> Vec<TaskView> {
        self.status_cache.all()
    }

    /// Returns the agent's copy of the cluster state, for `swarm recover --from-agents`.
    ///
    /// # Errors
    /// Fails if the runtime cannot list its containers.
    pub async fn holdings(&self) -> Result<Holdings, AgentError> {
        let containers = self.runtime.list().await?;
        let (held, info) = (
            self.goal.borrow().held.clone(),
            self.link.state.borrow().info.clone(),
        );
        let served = self.dataplane.certificates().await.unwrap_or_default();
        let report = self.volumes.copies().map(|copies| copies.report());
        let mut report = report.unwrap_or_default();
        let (directories, _) = self.directories.read();
        report.copies.extend(directories);
        if let Some((copies, transfer)) = self.volumes.copies().zip(self.transfer.as_ref()) {
            let received = crate::recovery_inventory::received(&*copies, &**transfer);
            report.copies.extend(received.await);
        }
        Ok(Holdings {
            info,
            certificates: served.certificates,
            trusted_proxies: served.trusted_proxies,
            images: crate::recovery_inventory::images(&held, &*self.runtime).await,
            volumes: crate::recovery_inventory::volumes(report.copies),
            standbys: report.standbys,
            ..crate::recovery_inventory::collect(
                &held,
                &self.status_cache,
                &self.reporter,
                &containers,
                &*self.runtime,
            )
        })
    }

    /// Returns the number of running task containers.
    #[must_use]
    pub fn containers_running(&self) -> usize {
        self.tasks().iter().filter(|view| view.running).count()
    }

    /// Returns the networks that currently exist in the kernel.
    pub async fn held_networks(&self) -> BTreeMap<NetworkId, Network> {
        self.dataplane.held_networks().await
    }

    /// Returns the CIDR of the gateway bridge, if the bridge exists.
    #[must_use]
    pub fn gateway_subnet(&self) -> Option<String> {
        self.dataplane.gateway_subnet()
    }

    /// Finds a task by ID, unique ID prefix, name ("web.1") or service name.
    ///
    /// # Errors
    /// Fails if the reference matches no task or several tasks.
    pub fn find_task(&self, reference: &str) -> Result<TaskView, AgentError> {
        find(self.tasks(), reference)
    }

    /// Starts a process in a task's container.
    ///
    /// # Errors
    /// Fails if the task is not on this node or its container is not running.
    pub async fn exec(
        &self,
        reference: &str,
        config: ExecConfig,
    ) -> Result<ExecSession, AgentError> {
        let owner = Owner::from(&*self.running_task(reference)?.task);
        Ok(self.runtime.exec(&owner, config).await?)
    }

    /// Returns the owner of a running task's network sandbox.
    ///
    /// # Errors
    /// Fails as [`Self::exec`] does, and for a task with host networking.
    pub fn sandbox_owner(&self, reference: &str) -> Result<Owner, AgentError> {
        let view = self.running_task(reference)?;
        if view.task.in_host_network() {
            return Err(AgentError::HostNetwork(task_short_name(&view.task)));
        }
        Ok(Owner::from(&*view.task))
    }

    /// Like [`Self::find_task`], for a task whose container runs.
    ///
    /// # Errors
    /// Fails as [`Self::exec`] does.
    pub fn running_task(&self, reference: &str) -> Result<TaskView, AgentError> {
        let view = find(self.known_tasks(), reference)?;
        if !view.running {
            return Err(AgentError::NotRunning {
                task: task_short_name(&view.task),
                why: why_not_running(&view.status),
            });
        }
        Ok(view)
    }

    /// Streams the logs of a task's container. Also works for an ended task whose log was kept.
    ///
    /// # Errors
    /// Fails if the task is not on this node or never had a container.
    pub async fn logs(
        &self,
        reference: &str,
        options: LogOptions,
    ) -> Result<LogStream, AgentError> {
        let id = TaskId::from(reference);
        if self
            .runtime
            .retained_logs()
            .is_some_and(|logs| logs.contains(&id))
        {
            return Ok(self.runtime.logs(&Owner::Task(id), options).await?);
        }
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

    /// Returns all tasks of this node, plus the ended tasks whose logs are pinned.
    fn known_tasks(&self) -> Vec<TaskView> {
        let mut tasks = self.tasks();
        // While a task's container is being removed, the task is in both lists; include it only
        // once.
        let known: BTreeSet<String> = tasks.iter().map(|view| view.task.id.clone()).collect();
        let kept = self
            .runtime
            .retained_logs()
            .into_iter()
            .flat_map(RetainedLogs::pinned);
        tasks.extend(
            kept.filter(|task| !known.contains(&task.id))
                .map(TaskView::ended),
        );
        tasks
    }

    /// Stops all tasks, removes them and their networks, and sends `Goodbye` to the manager.
    ///
    /// Takes as long as the longest grace period. A caller that cannot wait may drop the future
    /// and the agent; the next start resumes the cleanup.
    ///
    /// # Errors
    /// Fails with [`AgentError::Stopped`] if the agent has already stopped.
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

    /// Returns the handle with which the tasks are stopped when the host shuts down.
    #[must_use]
    pub fn shutdown(&self) -> Shutdown {
        Shutdown {
            tasks: self.status_cache.clone(),
            reporter: self.reporter.clone(),
            session: self.link.state.clone(),
            worker: self.requests.clone(),
        }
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
        tracing::error!(%error, "the agent's {name} loop has panicked");
    }
}

/// Returns the status's error, or its message if there is no error, as `service ps` does.
fn why_not_running(status: &TaskStatus) -> String {
    match status.err.as_str() {
        "" => status.message.clone(),
        err => err.to_owned(),
    }
}

/// Returns a cache with the adopted tasks, so that lookups find a task before its loop has started.
fn status_cache_of(adopted: &[Adopted]) -> StatusCache {
    let status_cache = StatusCache::default();
    for task in adopted {
        let view = TaskView {
            task: task.task.clone(),
            env_template: None,
            image_volumes: task.machine.image_volumes(),
            // The loop publishes an exit that happened meanwhile, and so emits its event.
            status: task.machine.status().clone(),
            running: task.machine.is_running(),
            started_at: task.machine.restarted_at(),
            replace: None,
        };
        status_cache.set(&TaskId::from(&task.task.id), view);
    }
    status_cache
}

#[cfg(test)]
mod tests;
