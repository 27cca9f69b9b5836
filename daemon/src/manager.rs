//! Starts and stops the manager on this node: Raft member, leader loops and gRPC server.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use anyhow::{Context as _, Result, bail};
use futures::StreamExt as _;
use futures::stream::BoxStream;
use parking_lot::Mutex;
use swarm_identity::identity::trust::may_be_later_epoch;
use swarm_identity::{
    AuthorizeLayer, Check, Connection, DataKey, Identity, KeyStore, Listener, grpc_server,
};
use swarm_insight::journal::Journal;
use swarm_manager::clock::system_clock;
use swarm_manager::{LeaderContact, Manager, ManagerConfig, Relay, ca};
use swarm_proto::NodeId;
use swarm_proto::v1::dispatcher_server::SERVICE_NAME as DISPATCHER;
use swarm_proto::v1::{NodeRole, Transaction};
use swarm_raft::{RaftConfig, RaftNode, StartError};
use swarm_store::{Consensus as _, State};
use tokio::sync::{mpsc, watch};
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;
use tonic_health::ServingStatus;
use tonic_health::server::HealthReporter;

use crate::environment::Environment;
use crate::identity_claim::IdentityClaim;
use crate::query_context::NodeQueryContext;
use crate::quorum_recovery::{self, InventoryStore};
use crate::raft_dir::{RaftDir, Reason};
use crate::router::ManagerSlot;
use crate::timing::{DRAIN_TIMEOUT, LEAVE_GROUP_TIMEOUT};
use crate::{autolock, docker_events, port_test};

/// Accept backlog for priority connections (Raft and liveness traffic).
const URGENT_CONNECTIONS: usize = 64;

/// The dependencies and configuration needed to start a manager.
#[derive(Clone)]
pub struct ManagerContext {
    /// This node's identity.
    pub identity: Arc<Identity>,
    /// This machine's claim to the identity; `None` if the host has no boot ID.
    pub(crate) claim: Option<Arc<IdentityClaim>>,
    /// Encryption key for the Raft log and snapshots.
    pub(crate) data_key: Arc<Mutex<DataKey>>,
    /// Storage for the node's identity and the Raft log's encryption key.
    pub key_store: KeyStore,
    /// Manager addresses (host:port) from the last `swarm join`.
    pub remotes: Vec<String>,
    /// Directory of the Raft log and snapshots.
    pub(crate) raft_dir: RaftDir,
    /// The node's external dependencies.
    pub env: Environment,
    /// Address at which other nodes reach this manager.
    pub advertise_addr: SocketAddr,
    /// Address that the API binds to.
    pub listen_addr: SocketAddr,
    /// Exposes the manager's services on the local socket.
    pub slot: ManagerSlot,
    /// Reports a fatal error to `main`, which then exits.
    pub fatal: mpsc::Sender<String>,
}

impl ManagerContext {
    /// Builds the configuration of the Raft member.
    #[must_use]
    pub fn raft_config(&self) -> RaftConfig {
        let mut config = RaftConfig::new(
            self.raft_dir.path(),
            self.advertise_addr.to_string(),
            Arc::clone(&self.identity),
            self.data_key(),
        );
        config.disk = Arc::clone(&self.env.disk);
        config.threads = self.env.threads;
        if let Some(claim) = &self.claim {
            config.boot_id.clone_from(&claim.machine.boot_id);
            config.isolated = Arc::clone(&claim.isolated);
        }
        (self.env.tune)(&mut config);
        config
    }

    /// Returns the store for the inventories (tasks, networks, secrets and configs) that nodes
    /// upload during `recover --from-agents`.
    pub(crate) fn inventories(&self) -> InventoryStore {
        InventoryStore::new(
            Arc::clone(&self.env.disk),
            self.raft_dir.path().join("holdings"),
            &self.data_key(),
        )
    }

    pub(crate) fn data_key(&self) -> DataKey {
        self.data_key.lock().clone()
    }

    /// Deletes or archives the Raft log after this manager was demoted or removed from the Raft
    /// group. The manager must not be running.
    pub(crate) async fn retire_log(&self) -> Result<()> {
        self.raft_dir.retire(self.retirement_reason().await).await
    }

    /// Determines why the Raft log is no longer used. The result is derived from the log and the
    /// certificate, so that it is the same after a restart.
    async fn retirement_reason(&self) -> Reason {
        let (as_of, approved) = (self.identity.peer().as_of, self.identity.trust().approved());
        let is_superseded = |epoch, index| approved > epoch || may_be_later_epoch(index, as_of);
        // If the cluster was never recovered, there is no need to read the log.
        if !self.raft_dir.has_log() || !is_superseded(0, 0) {
            return Reason::Demoted;
        }
        match swarm_raft::salvage(&self.raft_config()).await {
            Ok(state) if state.is_gathering() => Reason::AbandonedRecovery,
            Ok(state) if state.cluster().is_none() => Reason::FailedStart,
            Ok(state) if is_superseded(state.epoch(), state.index()) => Reason::LaterEpoch,
            Ok(_) => Reason::Demoted,
            Err(error) => {
                tracing::warn!(%error, "cannot read the Raft log; archiving it instead of deleting it");
                Reason::Unexplained
            }
        }
    }

    /// Replaces the Raft encryption key if it could decrypt an archived log under `kept-logs`. Call
    /// this before the key file is stored unencrypted or used for a new log.
    pub(crate) fn rotate_data_key(&self) -> Result<()> {
        if self.raft_dir.rotate_data_key()?
            && let Some(stored) = self.key_store.load()?
        {
            *self.data_key.lock() = stored.data_key;
        }
        Ok(())
    }
}

/// How a manager obtains its initial state.
pub enum StartMode {
    /// Creates a new cluster from this transaction.
    Bootstrap(Box<Transaction>),
    /// Joins the Raft group of these managers (host:port).
    Join(Vec<String>),
    /// Resumes from the existing log.
    Resume,
    /// Starts a recovered cluster from this state, with this node as its only manager.
    Epoch(Box<State>),
}

impl StartMode {
    /// Returns `Resume` if a Raft log exists. Otherwise returns `Join`: the node was just promoted,
    /// or a crash interrupted its first start as a manager.
    pub(crate) fn resume(raft_dir: &RaftDir, remotes: Vec<String>) -> Self {
        if raft_dir.has_log() {
            Self::Resume
        } else {
            Self::Join(remotes)
        }
    }
}

/// A running manager and its background tasks.
pub struct RunningManager {
    raft: Arc<RaftNode>,
    manager: Manager,
    cancel: CancellationToken,
    server: JoinHandle<()>,
    /// Serves the priority connections (Raft and liveness traffic) of other managers.
    urgent_server: JoinHandle<()>,
    fatal_task: JoinHandle<()>,
    health_task: JoinHandle<()>,
    identity: Arc<Identity>,
    journal: Option<Journal>,
    journal_task: JoinHandle<()>,
    /// Tasks for autolock, Docker's events, scheduled backups, notifications, and detecting that the
    /// cluster was recovered without this manager.
    background: JoinSet<()>,
    backup_reports: Arc<swarm_backup_schedule::Reports>,
}

impl RunningManager {
    /// Starts the Raft member, then the gRPC server, then the background tasks.
    ///
    /// # Errors
    /// Fails if the port is in use, the log is damaged, the join is rejected, or `stop` is
    /// cancelled before the join completes. Nothing is left running.
    pub async fn start(
        context: &ManagerContext,
        start_mode: StartMode,
        stop: &CancellationToken,
    ) -> Result<Self> {
        // Bind before writing anything: a port that is in use is the most common failure.
        let listener = Listener::bind(
            &context.listen_addr.to_string(),
            Arc::clone(&context.identity),
        )
        .await?;
        let joining = matches!(start_mode, StartMode::Join(_));
        let raft = start_raft(context, start_mode, stop).await?;
        let for_journal = raft.store().hold_changes();
        let replica = Arc::downgrade(&raft);
        context.identity.trust().set_replica(Some(Box::new(move || {
            let known = replica.upgrade().map(|raft| quorum_recovery::known(&raft));
            known.unwrap_or_default()
        })));
        let manager = Manager::start(ManagerConfig::new(
            raft.clone(),
            Arc::clone(&context.identity),
            context.env.threads,
            Arc::clone(&context.env.web),
        ));
        if let Some(claim) = &context.claim {
            manager.machines().set_boot_id(&claim.machine.boot_id);
        }
        let cancel = CancellationToken::new();
        let health = HealthReporter::new();
        let routes = manager
            .routes()
            .add_service(raft.service())
            .add_service(swarm_notify::service(
                manager.control().clone(),
                Arc::clone(raft.store()),
            ))
            .add_service(port_test::service(
                Arc::clone(&context.env.host),
                Arc::clone(raft.store()),
                context.identity.node_id().clone(),
            ))
            .add_service(quorum_recovery::service(&raft, context.inventories()));
        let routes = crate::reflection::with_reflection(routes, health.clone());
        let (urgent, urgent_connections) = mpsc::channel(URGENT_CONNECTIONS);
        let serve = |routes, incoming| {
            let check = ca::admission(Arc::clone(raft.store()));
            serve(routes, incoming, check, cancel.clone())
        };
        let server = tokio::spawn(serve(
            routes.clone(),
            listener.incoming_with_urgent(urgent).boxed(),
        ));
        // Serve Raft messages on Raft's own runtime, so they never queue behind agent sessions.
        // Serve liveness reports there too, so that a busy manager does not mark nodes as down.
        let urgent_server = raft.runtime().spawn(serve(
            Routes::new(raft.service()).add_service(manager.liveness_service()),
            ReceiverStream::new(urgent_connections)
                .map(Connection::move_here)
                .boxed(),
        ));
        let fatal_task = tokio::spawn(watch_fatal(
            raft.fatal(),
            context.fatal.clone(),
            cancel.clone(),
        ));
        let health_task = tokio::spawn(report_health(
            manager.leader_contact(),
            health,
            cancel.clone(),
        ));
        let journal = open_journal(context).await;
        let journal_task = {
            let (journal, store, cancel) =
                (journal.clone(), Arc::clone(raft.store()), cancel.clone());
            tokio::spawn(async move {
                if let Some(journal) = journal {
                    journal
                        .follow(store, for_journal, system_clock(), cancel)
                        .await;
                }
            })
        };
        let backup_reports = Arc::<swarm_backup_schedule::Reports>::default();
        let background = spawn_background(context, &raft, &manager, backup_reports.clone());
        let running = Self {
            background,
            backup_reports,
            raft,
            manager,
            cancel,
            server,
            urgent_server,
            fatal_task,
            health_task,
            identity: Arc::clone(&context.identity),
            journal,
            journal_task,
        };
        if joining && let Err(error) = unless_stopped(stop, running.raft.joined()).await {
            running.stop(context).await;
            return Err(error.context("cannot join the Raft group"));
        }
        context.slot.open(routes);
        Ok(running)
    }

    /// Returns the Raft member.
    #[must_use]
    pub fn raft(&self) -> &Arc<RaftNode> {
        &self.raft
    }

    /// Returns the manager's services and loops.
    pub(crate) fn manager(&self) -> &Manager {
        &self.manager
    }

    /// Returns this node's ID.
    #[must_use]
    pub fn node_id(&self) -> NodeId {
        self.identity.node_id()
    }

    /// Returns the journal of cluster changes, if this manager has one.
    #[must_use]
    pub fn journal(&self) -> Option<&Journal> {
        self.journal.as_ref()
    }

    /// Returns the certificate authority.
    #[must_use]
    pub fn ca(&self) -> &ca::CaService {
        self.manager.ca()
    }

    /// Returns what is wrong with the scheduled backups.
    #[must_use]
    pub fn backup_reports(&self) -> Arc<swarm_backup_schedule::Reports> {
        Arc::clone(&self.backup_reports)
    }

    /// Returns the relay that connects to the Docker API of other nodes.
    #[must_use]
    pub fn relay(&self) -> &Relay {
        self.manager.relay()
    }

    /// Watches for permanent removal from the Raft group; the value is the reason. An expelled
    /// manager can return only by joining again.
    #[must_use]
    pub fn expelled(&self) -> watch::Receiver<Option<String>> {
        self.raft.expelled()
    }

    /// Returns the cluster's feature level.
    #[must_use]
    pub fn feature_level(&self) -> u32 {
        self.raft.store().state().feature_level()
    }

    /// Returns the number of Raft voters.
    #[must_use]
    pub fn voters(&self) -> usize {
        self.raft
            .members()
            .iter()
            .filter(|member| member.voter)
            .count()
    }

    /// Returns the number of nodes, and how many of them are managers.
    #[must_use]
    pub fn counts(&self) -> (u32, u32) {
        let state = self.raft.store().state();
        let count = |nodes: usize| u32::try_from(nodes).unwrap_or(u32::MAX);
        (
            count(state.nodes().count()),
            count(
                state
                    .nodes()
                    .filter(|node| node.role() == NodeRole::Manager)
                    .count(),
            ),
        )
    }

    /// Removes this manager from the Raft group. A failure or timeout is logged, not returned.
    pub async fn leave(&self) {
        if self.voters() <= 1 {
            return;
        }
        match tokio::time::timeout(LEAVE_GROUP_TIMEOUT, self.raft.leave()).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => {
                tracing::warn!(%error, "cannot leave the Raft group; demote this node from another manager");
            }
            Err(_) => tracing::warn!(
                "leaving the Raft group timed out after {LEAVE_GROUP_TIMEOUT:?}; demote this node \
                 from another manager"
            ),
        }
    }

    /// Transfers leadership and stops the manager.
    pub async fn stop(mut self, context: &ManagerContext) {
        self.background.shutdown().await;
        context.slot.close(crate::router::PREPARING);
        self.manager.stop().await;
        self.raft.shutdown().await;
        self.identity.trust().set_replica(None);
        self.cancel.cancel();
        let drained = Instant::now() + DRAIN_TIMEOUT;
        for mut server in [self.server, self.urgent_server] {
            if tokio::time::timeout_at(drained, &mut server).await.is_err() {
                // Clients can keep streams open indefinitely.
                server.abort();
                let _ = server.await;
            }
        }
        let _ = self.fatal_task.await;
        let _ = self.health_task.await;
        let _ = self.journal_task.await;
    }
}

async fn start_raft(
    context: &ManagerContext,
    start_mode: StartMode,
    stop: &CancellationToken,
) -> Result<Arc<RaftNode>> {
    let config = context.raft_config();

    let member = match start_mode {
        StartMode::Bootstrap(transaction) => RaftNode::bootstrap(config, *transaction),
        StartMode::Join(remotes) => RaftNode::join(config, remotes),
        StartMode::Resume => RaftNode::start(config),
        StartMode::Epoch(state) => {
            swarm_raft::found(&config, &state).await?;
            RaftNode::start(config)
        }
    };
    unless_stopped(stop, member)
        .await
        .context("cannot start the Raft member")
}

/// Starts the loops that end with the manager and need no orderly shutdown.
fn spawn_background(
    context: &ManagerContext,
    raft: &Arc<RaftNode>,
    manager: &Manager,
    backup_reports: Arc<swarm_backup_schedule::Reports>,
) -> JoinSet<()> {
    let mut background = JoinSet::new();
    background.spawn(autolock::follow(raft.clone(), context.key_store.clone()));
    background.spawn(docker_events::follow(raft.clone(), context.slot.events()));
    let backups = swarm_backup_schedule::Context {
        consensus: raft.clone(),
        control: manager.control().clone(),
        relay: manager.relay().clone(),
        own: context.identity.node_id(),
        directory_file: context.env.data_dir.join("backup-directory"),
    };
    background.spawn(swarm_backup_schedule::run(backups, backup_reports));
    let nodes = Arc::new(manager.relay().clone());
    background.spawn(swarm_notify::run(swarm_notify::Context {
        consensus: raft.clone(),
        control: manager.control().clone(),
        access: Arc::new(NodeQueryContext::of_manager(raft.clone(), nodes)),
        clock: system_clock(),
        own: context.identity.node_id(),
        disk: Arc::clone(&context.env.disk),
        quorum_file: context.env.data_dir.join("quorum-notices"),
    }));
    background.spawn(quorum_recovery::follow_epoch(
        Arc::clone(raft),
        Arc::clone(&context.identity),
        context.key_store.clone(),
        context.remotes.clone(),
    ));
    background
}

/// Opens the journal. A failure is only logged, because the manager works without a journal.
async fn open_journal(context: &ManagerContext) -> Option<Journal> {
    if context.env.journal_max == 0 {
        return None;
    }
    let dir = context.raft_dir.path().join("journal");
    let (disk, key) = (Arc::clone(&context.env.disk), &context.data_key());
    let opened = Journal::open(disk, context.env.threads, dir, key, context.env.journal_max).await;
    opened
        .inspect_err(|error| tracing::warn!(%error, "cannot open the journal; cluster history will not be recorded"))
        .ok()
}

async fn unless_stopped<T>(
    stop: &CancellationToken,
    step: impl Future<Output = Result<T, StartError>>,
) -> Result<T> {
    tokio::select! {
        done = step => Ok(done?),
        () = stop.cancelled() => bail!("this node is stopping, or has been demoted"),
    }
}

/// Reports the dispatcher as healthy while this manager can forward agent heartbeats to a leader.
async fn report_health(
    mut hearing: watch::Receiver<LeaderContact>,
    health: HealthReporter,
    cancel: CancellationToken,
) {
    loop {
        let status = match *hearing.borrow_and_update() {
            LeaderContact::Connected => ServingStatus::Serving,
            LeaderContact::Uncertain | LeaderContact::Lost => ServingStatus::NotServing,
        };
        health.set_service_status(DISPATCHER, status).await;
        tokio::select! {
            () = cancel.cancelled() => return,
            changed = hearing.changed() => if changed.is_err() { return },
        }
    }
}

async fn serve(
    routes: Routes,
    incoming: BoxStream<'static, io::Result<Connection>>,
    check: Check,
    cancel: CancellationToken,
) {
    let served = grpc_server()
        .layer(AuthorizeLayer::with_check(check))
        .serve_with_incoming_shutdown(routes, incoming, cancel.cancelled())
        .await;
    if let Err(error) = served {
        tracing::error!(%error, "the manager's API server failed");
    }
}

/// Reports a failure of the Raft log or the agent's store to `main`, which exits so that no further
/// write is acknowledged.
pub(crate) async fn watch_fatal(
    mut failed: watch::Receiver<Option<impl std::fmt::Display>>,
    fatal: mpsc::Sender<String>,
    cancel: CancellationToken,
) {
    tokio::select! {
        () = cancel.cancelled() => {}
        failure = failed.wait_for(Option::is_some) => {
            if let Ok(Some(failure)) = failure.as_deref() {
                let _ = fatal.try_send(failure.to_string());
            }
        }
    }
}
