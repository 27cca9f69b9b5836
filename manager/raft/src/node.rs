//! The lifecycle of a manager's Raft member: bootstrap, restart, join and shutdown.
//!
//! openraft, its timers and its connections run on a dedicated runtime with raised priority. File
//! I/O runs on the log's writer thread and on the caller's blocking threads (except with
//! [`swarm_disk::Threads::CallerRuntime`]). Background tasks watch leadership, pace heartbeats and
//! elections, and maintain this member's membership; [`RaftNode::shutdown`] waits for them.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use futures::future::BoxFuture;
use parking_lot::Mutex;
use swarm_disk::{Blocking, Disk};
use swarm_proto::bug_injection::Bug;
use swarm_proto::v1::raft_server::RaftServer;
use swarm_proto::v1::store_action::Action;
use swarm_proto::v1::{JoinRequest, Transaction};
use swarm_store::{
    Consensus, Leadership, Member, MembershipError, ProposeError, ReadError, State, Store,
};
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::config::RaftConfig;
use crate::error::{DiskError, FatalReporter, RaftFatal, StartError};
use crate::group::batches::Batches;
use crate::group::join::join_at;
use crate::group::responses::{allocation, is_permanent};
use crate::group::{Core, Group, Progress};
use crate::log::{LogStore, WriterHandle};
use crate::member_file::{self, MemberFile};
use crate::runtime::RaftRuntime;
use crate::service::RaftService;
use crate::snapshot::Snapshots;
use crate::snapshot_policy::{LogMeter, SnapshotThresholds};
use crate::state_machine::StateMachine;
use crate::timing::{
    FIND_GROUP_MAX, FIND_GROUP_RETRY, FIRST_LEAD_MAX, SYNC_MAX, UNREACHABLE_AFTER,
};
use crate::transport::{Network, Pool, RAFT_MESSAGE_MAX, leader_hint};
use crate::types::Peer;
use swarm_seal::Sealer;

/// Raft ID of the manager that creates the cluster.
const FIRST: u64 = 1;

/// A running member of the raft group. Dropping it without
/// [`RaftNode::shutdown`] is like a crash: nothing acknowledged is lost.
pub struct RaftNode {
    group: Arc<Group>,
    runtime: Handle,
    tasks: TaskTracker,
    running: Mutex<Option<(RaftRuntime, WriterHandle)>>,
    snapshots: Snapshots,
}

impl std::fmt::Debug for RaftNode {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "RaftNode({})", self.group.raft_id)
    }
}

// These methods return boxed futures to save build time. An unboxed future is compiled in the crate
// that polls it, so each calling crate would compile all of openraft again.
impl RaftNode {
    /// Creates a single-member group and commits the transaction `first`, which must create the
    /// cluster and this manager's node. Adds an action to `first` that allocates the Raft ID.
    ///
    /// # Errors
    /// Fails if the directory is in use or cannot be written, or if the transaction is rejected.
    pub fn bootstrap(
        config: RaftConfig,
        mut first: Transaction,
    ) -> BoxFuture<'static, Result<Arc<Self>, StartError>> {
        Box::pin(async move {
            let sealer = Sealer::new(&config.data_key);
            member_file::prepare(&*config.disk, &config.dir)?;
            let member = membership(&config, FIRST, Vec::new());
            let node = Self::launch(config.clone(), &member).await?;
            let me = Peer {
                node_id: member.node_id.clone(),
                addr: config.addr.clone(),
            };
            node.group
                .raft
                .initialize(BTreeMap::from([(FIRST, me)]))
                .await
                .map_err(|error| StartError::Core(error.to_string()))?;
            let mut leadership = node.group.leadership.subscribe();
            let leads = leadership.wait_for(|leadership| leadership.is_leader);
            match tokio::time::timeout(FIRST_LEAD_MAX, leads).await {
                Ok(Ok(_)) => {}
                _ => {
                    return Err(StartError::Core(
                        "the first manager did not become leader".into(),
                    ));
                }
            }
            let has_id =
                |action: &Option<Action>| matches!(action, Some(Action::AllocateRaftId(_)));
            if !first.actions.iter().any(|action| has_id(&action.action)) {
                first
                    .actions
                    .push(allocation(&member.node_id, &config.addr));
            }
            if let Err(error) = node.group.propose(first, None).await {
                node.shutdown().await;
                return Err(StartError::Bootstrap(error));
            }
            // The bootstrap is complete once the member file exists. After an earlier crash, it
            // starts over.
            member_file::save(&*config.disk, &config.dir, &sealer, &member).await?;
            node.maintain_membership(Vec::new());
            Ok(node)
        })
    }

    /// Starts the member stored in the directory. An interrupted join or an address change is
    /// completed in the background.
    ///
    /// # Errors
    /// Fails if the directory is empty, belongs to another node, or is damaged.
    pub fn start(config: RaftConfig) -> BoxFuture<'static, Result<Arc<Self>, StartError>> {
        Box::pin(async move {
            let sealer = Sealer::new(&config.data_key);
            let identity = config.identity.peer();
            let member = member_file::expect(
                &*config.disk,
                &config.dir,
                &sealer,
                &identity.cluster_id,
                &identity.node_id,
            )?;
            let node = Self::launch(config, &member).await?;
            node.maintain_membership(member.remotes);
            Ok(node)
        })
    }

    /// Joins the group of the managers at `remotes`: obtains a Raft ID, starts, and becomes a voter
    /// after catching up. Returns once started; from then on [`RaftNode::service`] must be
    /// reachable at the configured address. See also [`RaftNode::joined`].
    ///
    /// # Errors
    /// Fails if the directory is in use or cannot be written, or if no manager allocates a Raft ID.
    pub fn join(
        config: RaftConfig,
        remotes: Vec<String>,
    ) -> BoxFuture<'static, Result<Arc<Self>, StartError>> {
        Box::pin(async move {
            member_file::prepare(&*config.disk, &config.dir)?;
            if Bug::OldRaftId.enabled() {
                let (disk, sealer) = (&*config.disk, Sealer::new(&config.data_key));
                let node_id = config.identity.peer().node_id.to_string();
                if let Some(member) = member_file::before(disk, &config.dir, &sealer, &node_id) {
                    member_file::save(disk, &config.dir, &sealer, &member).await?;
                    let node = Self::launch(config, &member).await?;
                    node.maintain_membership(remotes);
                    return Ok(node);
                }
            }
            let (raft_id, known) = request_raft_id(&config, &remotes).await?;
            let mut all: BTreeSet<String> = remotes.into_iter().chain(known).collect();
            all.remove(&config.addr);
            let member = membership(&config, raft_id, all.into_iter().collect());
            // Persist the Raft ID before this member acknowledges any vote or entry with that ID.
            let sealer = Sealer::new(&config.data_key);
            member_file::save(&*config.disk, &config.dir, &sealer, &member).await?;
            let node = Self::launch(config, &member).await?;
            node.maintain_membership(member.remotes);
            Ok(node)
        })
    }

    async fn launch(config: RaftConfig, member: &MemberFile) -> Result<Arc<Self>, StartError> {
        let core_config = Arc::new(config.core()?);
        let fatal = FatalReporter::new();
        let blocking = config.threads.blocking();
        let (log, writer, machine) = open(&config, blocking, fatal.clone()).await?;
        let runtime = RaftRuntime::start(config.threads)
            .map_err(|e| DiskError::io("start raft's threads for", &config.dir, e))?;
        let pool = Pool::new(
            config.identity.clone(),
            runtime.handle().clone(),
            config.stall,
            config.isolated.clone(),
            config.timing,
        );
        let network = Network {
            pool: pool.clone(),
            from: member.raft_id,
            cluster_id: member.cluster_id.as_str().into(),
            log_end: log.end(),
            heartbeat: config.timing.heartbeat,
            repeats: config.repeats.clone(),
            entries_timeout: (config.timing.election_max * 4).max(SYNC_MAX),
        };
        let (store, applied) = (machine.store().clone(), machine.applied());
        let (meter, snapshots) = (machine.meter(), machine.snapshots());
        let proposals = machine.proposals();
        let raft_id = member.raft_id;
        let (log_end, vote_saves) = (log.end(), log.vote_saves());
        let starting = runtime
            .handle()
            .spawn(async move { Core::new(raft_id, core_config, network, log, machine).await });
        let raft = starting
            .await
            .map_err(|error| StartError::Core(error.to_string()))?
            .map_err(|error| StartError::Core(error.to_string()))?;
        let group = Arc::new(Group {
            raft,
            raft_id,
            node_id: config.identity.node_id(),
            cluster_id: config.identity.cluster_id(),
            addr: config.addr,
            boot_id: config.boot_id,
            dir: config.dir,
            timing: config.timing,
            snapshot_thresholds: SnapshotThresholds {
                entries: config.snapshot_interval,
                bytes: config.snapshot_bytes,
                changes: config.snapshot_changes,
            },
            meter,
            store,
            applied,
            pool,
            leadership: watch::Sender::default(),
            join_result: watch::Sender::default(),
            expelled: watch::Sender::default(),
            leaving: CancellationToken::new(),
            last_leader_contact: Mutex::new(Instant::now()),
            last_campaign: Mutex::new(None),
            elections_held: watch::Sender::default(),
            log_end,
            proposals,
            batches: Batches::new(runtime.handle().clone()),
            reads: Arc::default(),
            membership_lock: Semaphore::new(1),
            stop: CancellationToken::new(),
            fatal,
        });
        let tasks = TaskTracker::new();
        tasks.spawn_on(group.clone().watch(), runtime.handle());
        tasks.spawn_on(group.clone().keep_pace(), runtime.handle());
        tasks.spawn_on(group.clone().hold_elections(vote_saves), runtime.handle());
        Ok(Arc::new(Self {
            group,
            runtime: runtime.handle().clone(),
            tasks,
            running: Mutex::new(Some((runtime, writer))),
            snapshots,
        }))
    }

    fn maintain_membership(&self, remotes: Vec<String>) {
        if let Some((runtime, _)) = &*self.running.lock() {
            let maintaining = self.group.clone().maintain_membership(remotes);
            self.tasks.spawn_on(maintaining, runtime.handle());
        }
    }

    /// Returns whether the directory holds a member that [`RaftNode::start`] can start.
    #[must_use]
    pub fn exists(disk: &dyn Disk, dir: &Path) -> bool {
        disk.exists(&member_file::path(dir))
    }

    /// Removes this member from the group. A leader transfers leadership first.
    ///
    /// # Errors
    /// Fails if this is the last member, the group would lose its quorum, or no leader responds.
    pub fn leave(&self) -> BoxFuture<'_, Result<(), MembershipError>> {
        Box::pin(async move {
            self.group.leaving.cancel();
            if self.group.raft.is_leader() {
                self.group.remove_member(self.group.raft_id).await
            } else {
                self.group.request_removal().await
            }
        })
    }

    /// Waits until this member is a voter with its configured address.
    ///
    /// # Errors
    /// Fails if the group rejects the member, no leader contacts it for a minute, or it is
    /// stopping.
    pub fn joined(&self) -> BoxFuture<'_, Result<(), StartError>> {
        Box::pin(async move {
            let mut join_result = self.group.join_result.subscribe();
            let unreached = async {
                let silence = || self.group.last_leader_contact.lock().elapsed();
                while let Some(left) = UNREACHABLE_AFTER
                    .checked_sub(silence())
                    .filter(|d| !d.is_zero())
                {
                    tokio::time::sleep(left).await;
                }
            };
            let result = tokio::select! {
                () = self.group.stop.cancelled() => None,
                () = unreached => Some(Err(format!(
                    "no other manager has contacted this manager at {} within {UNREACHABLE_AFTER:?}: check that the other managers can connect to that port",
                    self.group.addr
                ))),
                result = join_result.wait_for(Option::is_some) => {
                    result.ok().and_then(|result| result.clone())
                }
            };
            result
                .unwrap_or_else(|| Err("this manager is stopping".into()))
                .map_err(StartError::Join)
        })
    }

    /// Returns a receiver that holds the reason once this member is permanently removed from the
    /// group. The node must then discard its Raft directory and rejoin with a new Raft ID. A
    /// network partition or an outage of the other managers never counts as a removal.
    #[must_use]
    pub fn expelled(&self) -> watch::Receiver<Option<String>> {
        self.group.expelled.subscribe()
    }

    /// Marks this member as permanently removed from the group; see [`RaftNode::expelled`].
    pub fn expel(&self, reason: String) {
        self.group.expelled.send_replace(Some(reason));
    }

    /// Returns the gRPC service, which must be served at the configured address.
    #[must_use]
    pub fn service(&self) -> RaftServer<RaftService> {
        RaftServer::new(RaftService::new(self.group.clone()))
            .max_decoding_message_size(RAFT_MESSAGE_MAX)
            .max_encoding_message_size(RAFT_MESSAGE_MAX)
    }

    /// Returns Raft's tokio runtime, on which incoming Raft connections should be served. The
    /// runtime shuts down when the member stops.
    #[must_use]
    pub fn runtime(&self) -> &Handle {
        &self.runtime
    }

    /// Returns this member's Raft ID.
    #[must_use]
    pub fn raft_id(&self) -> u64 {
        self.group.raft_id
    }

    /// Returns this member's vote and log positions, for monitoring and tests.
    #[must_use]
    pub fn progress(&self) -> Progress {
        self.group.progress()
    }

    /// Returns whether this member had recent contact with a leader or, as leader, with a quorum.
    /// After contact is lost, this turns false before [`Consensus::leadership`] clears the leader.
    #[must_use]
    pub fn has_leader(&self) -> bool {
        self.group.leadership.borrow().leader.is_some() && !self.group.has_lost_leader_contact()
    }

    /// Returns the term and index of the last log entry. A greater pair means a more recent log.
    #[must_use]
    pub fn last_entry(&self) -> (u64, u64) {
        self.group
            .log_end
            .get()
            .map_or((0, 0), |id| (id.leader_id.term, id.index))
    }

    /// Returns the last log index replicated to a member. Known only on the leader.
    #[must_use]
    pub fn matched(&self, raft_id: u64) -> Option<u64> {
        self.group.matched(raft_id)
    }

    /// Returns a receiver for the first fatal failure. After such a failure nothing is
    /// acknowledged, and the process must exit.
    #[must_use]
    pub fn fatal(&self) -> watch::Receiver<Option<RaftFatal>> {
        self.group.fatal.subscribe()
    }

    /// Transfers leadership if this member leads, stops, and waits until all data is on disk. The
    /// store remains readable.
    pub fn shutdown(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            if self.group.raft.is_leader()
                && let Err(error) = self.group.transfer_leadership().await
            {
                tracing::debug!(%error, "cannot transfer leadership before stopping");
            }
            self.group.stop.cancel();
            self.tasks.close();
            self.tasks.wait().await;
            let Some((runtime, writer)) = self.running.lock().take() else {
                return;
            };
            if let Err(error) = self.group.raft.shutdown().await {
                tracing::warn!(%error, "the raft core stopped abnormally");
            }
            writer.close().await;
            self.snapshots.close().await;
            drop(runtime);
        })
    }
}

impl Drop for RaftNode {
    fn drop(&mut self) {
        self.group.stop.cancel();
    }
}

pub(crate) fn membership(config: &RaftConfig, raft_id: u64, remotes: Vec<String>) -> MemberFile {
    let identity = config.identity.peer();
    MemberFile {
        cluster_id: identity.cluster_id.to_string(),
        node_id: identity.node_id.to_string(),
        raft_id,
        remotes,
    }
}

/// Opens the log and the latest snapshot on a blocking thread.
pub(crate) async fn open(
    config: &RaftConfig,
    blocking: Blocking,
    fatal: FatalReporter,
) -> Result<(LogStore, WriterHandle, StateMachine), StartError> {
    let (dir, key) = (config.dir.clone(), config.data_key.clone());
    let (disk, threads) = (config.disk.clone(), config.threads);
    let meter = LogMeter::new(config.kept_bytes);
    let later = blocking.clone();
    let opening = blocking.run(async move {
        let snapshots_path = dir.join("snapshots");
        let (snapshots, found) = Snapshots::open(disk.clone(), &snapshots_path, Sealer::new(&key))?;
        let (log, writer) =
            LogStore::open(disk, &dir, &key, threads, later.clone(), fatal.clone()).await?;
        let snapshot_dir = snapshots.dir().to_owned();
        if log.purged() > snapshots.last() {
            return Err(DiskError::damaged(
                snapshot_dir,
                "the snapshot",
                "the file is missing, and the log before it has been purged",
            ));
        }
        let machine = StateMachine::restore(snapshots, found, meter, later, fatal);
        Ok((log, writer, machine))
    });
    let opened = opening
        .await
        .map_err(|error| StartError::Core(error.to_string()))?;
    Ok(opened?)
}

/// Requests a Raft ID from each manager until one allocates it. Also returns the members'
/// addresses.
async fn request_raft_id(
    config: &RaftConfig,
    remotes: &[String],
) -> Result<(u64, Vec<String>), StartError> {
    let pool = Pool::new(
        config.identity.clone(),
        Handle::current(),
        config.stall,
        config.isolated.clone(),
        config.timing,
    );
    let deadline = Instant::now() + FIND_GROUP_MAX;
    loop {
        let mut reason = "no manager address is known".to_owned();
        let mut candidates: Vec<String> = remotes.iter().rev().cloned().collect();
        let mut tried = BTreeSet::new();
        while let Some(addr) = candidates.pop() {
            if addr == config.addr || !tried.insert(addr.clone()) {
                continue;
            }
            let request = JoinRequest {
                addr: config.addr.clone(),
                raft_id: 0,
                boot_id: config.boot_id.clone(),
            };
            match join_at(&pool, &addr, request, FIND_GROUP_MAX / 2).await {
                Ok(response) => {
                    let members = response.members.into_iter().map(|peer| peer.addr);
                    return Ok((response.raft_id, members.collect()));
                }
                Err(status) if is_permanent(&status) => {
                    return Err(StartError::Join(format!("{addr}: {}", status.message())));
                }
                Err(status) => {
                    reason = format!("{addr}: {}", status.message());
                    candidates.extend(leader_hint(&status));
                }
            }
        }
        if Instant::now() >= deadline {
            return Err(StartError::Join(reason));
        }
        tokio::time::sleep(FIND_GROUP_RETRY).await;
    }
}

#[async_trait::async_trait]
impl Consensus for RaftNode {
    fn store(&self) -> &Arc<Store> {
        &self.group.store
    }

    async fn propose(&self, transaction: Transaction) -> Result<u64, ProposeError> {
        self.group.propose(transaction, None).await
    }

    async fn propose_as_leader(
        &self,
        term: u64,
        transaction: Transaction,
    ) -> Result<u64, ProposeError> {
        self.group.propose(transaction, Some(term)).await
    }

    async fn read_as_leader(&self) -> Option<(u64, Arc<State>)> {
        self.group.read_unconfirmed().await
    }

    async fn read(&self) -> Result<Arc<State>, ReadError> {
        self.group.read().await
    }

    fn leadership(&self) -> watch::Receiver<Leadership> {
        self.group.leadership.subscribe()
    }

    fn members(&self) -> Vec<Member> {
        self.group.members()
    }

    async fn members_from_leader(&self) -> Result<Vec<Member>, ReadError> {
        self.group.members_from_leader().await
    }

    async fn add_member(&self, member: Member) -> Result<(), MembershipError> {
        self.group.add_member(member).await
    }

    async fn remove_member(&self, raft_id: u64) -> Result<(), MembershipError> {
        self.group.remove_member(raft_id).await
    }
}
