//! The manager part of a node: raft member, leader loops, and the API on its port.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use anyhow::{Context as _, Result, bail};
use futures::StreamExt as _;
use futures::stream::BoxStream;
use parking_lot::Mutex;
use swarm_disk::{Disk, Threads};
use swarm_identity::identity::trust::may_be_later_epoch;
use swarm_identity::{
    AuthorizeLayer, Check, Connection, DataKey, Identity, KeyStore, Listener, grpc_server,
};
use swarm_insight::journal::Journal;
use swarm_manager::clock::system_clock;
use swarm_manager::{Hearing, Manager, ManagerConfig, Relay, ca};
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

use crate::environment::Tune;
use crate::raft_dir::{RaftDir, Reason};
use crate::survivor::{self, HandedOver};
use crate::switch::ManagerSlot;
use crate::timing::{DRAIN_MAX, LEAVE_GROUP_MAX};
use crate::{autolock, backups};

/// Urgent connections that wait to be served.
const URGENT_CONNECTIONS: usize = 64;

/// What a manager is started with.
#[derive(Clone)]
pub struct ManagerContext {
    /// This node's identity.
    pub identity: Arc<Identity>,
    /// What log and snapshots are encrypted with.
    pub(crate) data_key: Arc<Mutex<DataKey>>,
    /// Where both are kept.
    pub key_store: KeyStore,
    /// host:port of the managers that this node was last told to join.
    pub remotes: Vec<String>,
    /// Where they are.
    pub(crate) raft_dir: RaftDir,
    /// What that is on.
    pub disk: Arc<dyn Disk>,
    /// Where consensus runs and the disk is waited for.
    pub threads: Threads,
    /// What its raft member has other than its defaults.
    pub tune: Tune,
    /// host:port at which the others reach this manager.
    pub advertise_addr: SocketAddr,
    /// What its API is bound to.
    pub listen_addr: SocketAddr,
    /// Most bytes of its journal; 0 = none.
    pub journal_max: u64,
    /// What the local socket serves of it.
    pub slot: ManagerSlot,
    /// Why the process must end.
    pub fatal: mpsc::Sender<String>,
}

impl ManagerContext {
    /// What its raft member is started with.
    #[must_use]
    pub fn raft_config(&self) -> RaftConfig {
        let mut config = RaftConfig::new(
            self.raft_dir.path(),
            self.advertise_addr.to_string(),
            Arc::clone(&self.identity),
            self.data_key(),
        );
        config.disk = Arc::clone(&self.disk);
        config.threads = self.threads;
        (self.tune)(&mut config);
        config
    }

    /// What nodes have handed over to it.
    pub(crate) fn handed_over(&self) -> HandedOver {
        HandedOver::new(
            Arc::clone(&self.disk),
            self.raft_dir.path().join("holdings"),
            &self.data_key(),
        )
    }

    pub(crate) fn data_key(&self) -> DataKey {
        self.data_key.lock().clone()
    }

    /// Gives up the log of a manager that was expelled or has a worker's certificate. The manager must not be running.
    pub(crate) async fn retire_log(&self) -> Result<()> {
        self.raft_dir.retire(self.retirement_reason().await).await
    }

    /// Derives the reason from the log and the certificate, so that it is the same after a restart.
    async fn retirement_reason(&self) -> Reason {
        let (as_of, approved) = (self.identity.peer().as_of, self.identity.trust().approved());
        let is_superseded = |epoch, index| approved > epoch || may_be_later_epoch(index, as_of);
        // A cluster that was never recovered needs no look at the log.
        if !self.raft_dir.has_log() || !is_superseded(0, 0) {
            return Reason::Demoted;
        }
        match swarm_raft::salvage(&self.raft_config()).await {
            Ok(state) if state.is_gathering() => Reason::AbandonedRecovery,
            Ok(state) if state.cluster().is_none() => Reason::FailedStart,
            Ok(state) if is_superseded(state.epoch(), state.index()) => Reason::LaterEpoch,
            Ok(_) => Reason::Demoted,
            Err(error) => {
                tracing::warn!(%error, "cannot read the Raft log");
                Reason::Unexplained
            }
        }
    }

    /// Makes sure that the node's key file opens no kept log, before it is unlocked or used for a new log.
    pub(crate) fn rotate_data_key(&self) -> Result<()> {
        if self.raft_dir.rotate_data_key()?
            && let Some(stored) = self.key_store.load()?
        {
            *self.data_key.lock() = stored.data_key;
        }
        Ok(())
    }
}

/// How a manager begins.
pub enum Beginning {
    /// It makes the cluster, with this transaction.
    Bootstrap(Box<Transaction>),
    /// It enters the group that these managers (host:port) belong to.
    Join(Vec<String>),
    /// It goes on from its log.
    Resume,
    /// It is the only manager of this state, the first of an epoch.
    Epoch(Box<State>),
}

impl Beginning {
    /// From the log if there is one; otherwise (a crash cut the first start
    /// short, or the node was just promoted) it joins.
    pub(crate) fn resume(raft_dir: &RaftDir, remotes: Vec<String>) -> Self {
        if raft_dir.has_log() {
            Self::Resume
        } else {
            Self::Join(remotes)
        }
    }
}

/// A manager that runs.
pub struct RunningManager {
    raft: Arc<RaftNode>,
    manager: Manager,
    cancel: CancellationToken,
    server: JoinHandle<()>,
    /// Of the other managers' urgent connections.
    urgent_server: JoinHandle<()>,
    watching: JoinHandle<()>,
    telling: JoinHandle<()>,
    identity: Arc<Identity>,
    journal: Option<Journal>,
    recording: JoinHandle<()>,
    /// Autolock, scheduled backups, and the look for a later epoch.
    chores: JoinSet<()>,
    backup_error: watch::Receiver<String>,
}

impl RunningManager {
    /// Starts the raft member, then the API, then the loops.
    ///
    /// # Errors
    /// The port is taken, the log is damaged, no manager lets it join, or `stop` is cancelled before it has: nothing runs
    /// then.
    pub async fn start(
        context: &ManagerContext,
        beginning: Beginning,
        stop: &CancellationToken,
    ) -> Result<Self> {
        // Before anything is written: a port that is taken is the commonest mistake.
        let listener = Listener::bind(
            &context.listen_addr.to_string(),
            Arc::clone(&context.identity),
        )
        .await?;
        let config = context.raft_config();
        let joining = matches!(beginning, Beginning::Join(_));
        let member = match beginning {
            Beginning::Bootstrap(transaction) => RaftNode::bootstrap(config, *transaction),
            Beginning::Join(remotes) => RaftNode::join(config, remotes),
            Beginning::Resume => RaftNode::start(config),
            Beginning::Epoch(state) => {
                swarm_raft::found(&config, &state).await?;
                RaftNode::start(config)
            }
        };
        let raft = unless_stopped(stop, member)
            .await
            .context("starting the raft member")?;
        let replica = Arc::downgrade(&raft);
        context.identity.trust().set_replica(Some(Box::new(move || {
            let known = replica.upgrade().map(|raft| survivor::known(&raft));
            known.unwrap_or_default()
        })));
        let manager = Manager::start(ManagerConfig::new(
            raft.clone(),
            Arc::clone(&context.identity),
            context.threads,
        ));
        let cancel = CancellationToken::new();
        let health = HealthReporter::new();
        let routes = manager
            .routes()
            .add_service(raft.service())
            .add_service(survivor::service(&raft, context.handed_over()));
        let routes = crate::with_reflection(routes, health.clone())?;
        let (urgent, urgent_connections) = mpsc::channel(URGENT_CONNECTIONS);
        let serve = |routes, incoming| {
            let check = ca::admission(Arc::clone(raft.store()));
            serve(routes, incoming, check, cancel.clone())
        };
        let server = tokio::spawn(serve(
            routes.clone(),
            listener.incoming_with_urgent(urgent).boxed(),
        ));
        // Heartbeats and entries are taken in where they are worked on, and wait for no session; nor do the
        // reports of live nodes, since a manager that is busy is no reason to take nodes for dead.
        let urgent_server = raft.runtime().spawn(serve(
            Routes::new(raft.service()).add_service(manager.liveness_service()),
            ReceiverStream::new(urgent_connections)
                .map(Connection::move_here)
                .boxed(),
        ));
        let watching = tokio::spawn(watch_fatal(
            raft.fatal(),
            context.fatal.clone(),
            cancel.clone(),
        ));
        let telling = tokio::spawn(tell_standing(manager.hearing(), health, cancel.clone()));
        let journal = open_journal(context).await;
        let recording = {
            let (journal, store, cancel) =
                (journal.clone(), Arc::clone(raft.store()), cancel.clone());
            tokio::spawn(async move {
                if let Some(journal) = journal {
                    journal.keep(store, system_clock(), cancel).await;
                }
            })
        };
        let (backup_errors, backup_error) = watch::channel(String::new());
        let mut chores = JoinSet::new();
        chores.spawn(autolock::follow(raft.clone(), context.key_store.clone()));
        chores.spawn(backups::keep(
            raft.clone(),
            context.identity.node_id(),
            backup_errors,
        ));
        chores.spawn(survivor::follow_epoch(
            Arc::clone(&raft),
            Arc::clone(&context.identity),
            context.key_store.clone(),
            context.remotes.clone(),
        ));
        let running = Self {
            chores,
            backup_error,
            raft,
            manager,
            cancel,
            server,
            urgent_server,
            watching,
            telling,
            identity: Arc::clone(&context.identity),
            journal,
            recording,
        };
        if joining && let Err(error) = unless_stopped(stop, running.raft.joined()).await {
            running.stop(context).await;
            return Err(error.context("joining the raft group"));
        }
        context.slot.open(routes);
        Ok(running)
    }

    /// Its member of the raft group.
    #[must_use]
    pub fn raft(&self) -> &Arc<RaftNode> {
        &self.raft
    }

    /// Its node.
    #[must_use]
    pub fn node_id(&self) -> NodeId {
        self.identity.node_id()
    }

    /// What has happened, as far as this manager knows.
    #[must_use]
    pub fn journal(&self) -> Option<&Journal> {
        self.journal.as_ref()
    }

    /// Its CA.
    #[must_use]
    pub fn ca(&self) -> &ca::CaService {
        self.manager.ca()
    }

    /// Why its last scheduled backup was not written; empty if it was.
    #[must_use]
    pub fn backup_error(&self) -> String {
        self.backup_error.borrow().clone()
    }

    /// Connections to the API of nodes.
    #[must_use]
    pub fn relay(&self) -> &Relay {
        self.manager.relay()
    }

    /// Why the group has taken this manager out for good, once it has: it can only join again.
    #[must_use]
    pub fn expelled(&self) -> watch::Receiver<Option<String>> {
        self.raft.expelled()
    }

    /// What the oldest manager can apply.
    #[must_use]
    pub fn feature_level(&self) -> u32 {
        self.raft.store().state().feature_level()
    }

    /// How many managers vote.
    #[must_use]
    pub fn voters(&self) -> usize {
        self.raft
            .members()
            .iter()
            .filter(|member| member.voter)
            .count()
    }

    /// Nodes, and managers among them.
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

    /// Takes this manager out of the group, as far as the others can be reached.
    pub async fn leave(&self) {
        if self.voters() <= 1 {
            return;
        }
        match tokio::time::timeout(LEAVE_GROUP_MAX, self.raft.leave()).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => {
                tracing::warn!(%error, "this manager is not taken out of the raft group; demote it there");
            }
            Err(_) => tracing::warn!(
                "this manager is not taken out of the raft group within {LEAVE_GROUP_MAX:?}; demote it there"
            ),
        }
    }

    /// Hands leadership over and stops.
    pub async fn stop(mut self, context: &ManagerContext) {
        self.chores.shutdown().await;
        context.slot.close(crate::switch::PREPARING);
        self.manager.stop().await;
        self.raft.shutdown().await;
        self.identity.trust().set_replica(None);
        self.cancel.cancel();
        let drained = Instant::now() + DRAIN_MAX;
        for mut server in [self.server, self.urgent_server] {
            if tokio::time::timeout_at(drained, &mut server).await.is_err() {
                // Streams that are open as long as their client likes.
                server.abort();
                let _ = server.await;
            }
        }
        let _ = self.watching.await;
        let _ = self.telling.await;
        let _ = self.recording.await;
    }
}

/// Nothing depends on it: without one the manager only remembers nothing.
async fn open_journal(context: &ManagerContext) -> Option<Journal> {
    if context.journal_max == 0 {
        return None;
    }
    let dir = context.raft_dir.path().join("journal");
    let (disk, key) = (Arc::clone(&context.disk), &context.data_key());
    let opened = Journal::open(disk, context.threads, dir, key, context.journal_max).await;
    opened
        .inspect_err(|error| tracing::warn!(%error, "what happens is not remembered: no journal"))
        .ok()
}

async fn unless_stopped<T>(
    stop: &CancellationToken,
    step: impl Future<Output = Result<T, StartError>>,
) -> Result<T> {
    tokio::select! {
        done = step => Ok(done?),
        () = stop.cancelled() => bail!("this node is stopping"),
    }
}

/// Keeps the health of the dispatcher: it serves agents while a leader hears of them by it.
async fn tell_standing(
    mut hearing: watch::Receiver<Hearing>,
    health: HealthReporter,
    cancel: CancellationToken,
) {
    loop {
        let status = match *hearing.borrow_and_update() {
            Hearing::Heard => ServingStatus::Serving,
            Hearing::Doubtful | Hearing::Unheard => ServingStatus::NotServing,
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
        tracing::error!(%error, "the API has ended");
    }
}

/// Tells `main` when the log or the disk fails: nothing may be acknowledged any more.
async fn watch_fatal(
    mut failed: watch::Receiver<Option<swarm_raft::RaftFatal>>,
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
