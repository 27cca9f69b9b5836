//! The node's lifecycle: starting, resuming and stopping its swarm membership.
//!
//! [`Node`] owns all running components; the child modules add its operations. `init`, `join`,
//! `leave`, recovery and shutdown take the same lock, so they never overlap. An operation that
//! fails rolls back its partial changes.

mod addresses;
mod adoption;
mod connection;
mod copies;
mod dashboard;
mod data_dir;
mod departure;
mod join;
mod kept_log;
mod leave;
mod measurements;
mod queries;
mod recovery;
mod restore;

use std::collections::BTreeSet;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock, Weak};

use anyhow::Context as _;
use parking_lot::Mutex;
use swarm_agent::backups::Interruptible;
use swarm_agent::calls::CallReader;
use swarm_agent::disk_consumers::DiskConsumers;
use swarm_agent::meter::history::UsageHistory;
use swarm_agent::session::SessionState;
use swarm_dashboard::Dashboard;
use swarm_identity::{DataKey, Identity, KeyStore, KeyStoreError, UnlockKey};
use swarm_insight::QueryContext;
use swarm_network::Dataplane;
use swarm_node_client::Nodes;
use swarm_proto::v1::NodeRole;
use tokio::sync::{OwnedRwLockWriteGuard, RwLock, mpsc, watch};
use tonic::Status;

use crate::environment::Environment;
use crate::identity_claim::IdentityClaim;
use crate::manager::{ManagerContext, RunningManager, StartMode};
use crate::member::{MemberConfig, Membership};
use crate::pinned::Pinned;
use crate::query_context::{NodeQueryContext, Source};
use crate::raft_dir::{RaftDir, Reason};
use crate::router::{COPY, LOCKED, ManagerSlot, NOT_IN_A_SWARM};
use crate::settings::Settings;
use crate::timing::LOCK_TIMEOUT;

const ALREADY_A_MEMBER: &str = "This node is already part of a swarm. Use \"swarm leave\" to leave this \
                       swarm and join another one.";
const NOT_A_MEMBER: &str = "This node is not part of a swarm";

/// An exclusive lock on the node's membership.
pub struct NodeGuard(OwnedRwLockWriteGuard<Option<Membership>>);

impl NodeGuard {
    /// Stops the node's agent and manager, if they are running.
    async fn stop_member(&mut self) {
        if let Some(member) = self.0.take() {
            member.stop().await;
        }
    }
}

/// The node that this process runs, in or outside a swarm.
pub struct Node {
    env: Environment,
    keys: KeyStore,
    raft_dir: RaftDir,
    /// The data directory that the node was started on.
    data_dir: Option<Pinned>,
    /// The database that the running agent has open.
    agent_store: Mutex<Option<Pinned>>,
    /// This machine's claim to the node's identity, while it is a member or a copy of one.
    claim: watch::Sender<Option<Arc<IdentityClaim>>>,
    /// The warnings about privileged services and conflicting state that `recover --from-agents`
    /// has already shown to the operator.
    reviewed: Mutex<BTreeSet<String>>,
    slot: ManagerSlot,
    /// The backups of volumes in progress.
    pub(crate) backups: Interruptible,
    /// Whether the containers were stopped because the host shuts down.
    has_shut_down: AtomicBool,
    /// Reports a fatal error to `main`, which then exits.
    fatal: mpsc::Sender<String>,
    /// The dashboard, if this node has one. Owned by `main`.
    dashboard: OnceLock<Weak<Dashboard>>,
    member: Arc<RwLock<Option<Membership>>>,
    usage_history: Mutex<UsageHistory>,
    disk_consumers: DiskConsumers,
    call_reader: Arc<tokio::sync::Mutex<CallReader>>,
}

impl Node {
    /// Creates a node that is not in a swarm. [`Node::resume`] restores a membership stored on
    /// disk.
    #[must_use]
    pub fn new(
        environment: Environment,
        slot: ManagerSlot,
        fatal: mpsc::Sender<String>,
    ) -> Arc<Self> {
        slot.close(NOT_IN_A_SWARM);
        let keys = KeyStore::new(environment.data_dir.join("certificates"));
        let (disk, data_dir) = (Arc::clone(&environment.disk), environment.data_dir.clone());
        Arc::new(Self {
            raft_dir: RaftDir::new(disk, data_dir, keys.clone()),
            data_dir: Pinned::new(&environment.data_dir),
            agent_store: Mutex::default(),
            claim: watch::Sender::default(),
            backups: environment.moves.backups.clone(),
            has_shut_down: AtomicBool::default(),
            reviewed: Mutex::default(),
            keys,
            env: environment,
            slot,
            fatal,
            dashboard: OnceLock::new(),
            member: Arc::default(),
            usage_history: Mutex::default(),
            disk_consumers: DiskConsumers::default(),
            call_reader: Arc::default(),
        })
    }

    /// Locks the membership. Take the lock before serving requests and pass it to
    /// [`Node::resume`], so that no client sees the node as outside a swarm during startup.
    pub async fn lock(&self) -> NodeGuard {
        NodeGuard(Arc::clone(&self.member).write_owned().await)
    }

    /// Restores the membership from disk, if there is one.
    ///
    /// # Errors
    /// Fails if the stored state is unusable; the error names the file.
    pub async fn resume(&self, guard: NodeGuard) -> anyhow::Result<()> {
        self.resume_at(guard, None).await
    }

    /// Like [`Self::resume`]. The agent tries the manager address `given` first.
    async fn resume_at(&self, guard: NodeGuard, given: Option<String>) -> anyhow::Result<()> {
        let NodeGuard(mut member) = guard;
        let resumed = self.resume_in(&mut member, given).await;
        if resumed.is_err() {
            // The process is about to exit. Leak the lock, so that until then no client sees the
            // node as outside a swarm or initializes a new one.
            std::mem::forget(member);
        }
        resumed
    }

    async fn resume_in(
        &self,
        member: &mut Option<Membership>,
        given: Option<String>,
    ) -> anyhow::Result<()> {
        self.check_same_dir()?;
        self.raft_dir.remove_stray_keys()?;
        let stored = match self.keys.load() {
            Err(KeyStoreError::Locked) => {
                tracing::warn!("{LOCKED}");
                self.slot.close(LOCKED);
                let (env, slot) = (&self.env, self.slot.clone());
                let is_locked = move || slot.unavailable_reason() == LOCKED;
                tokio::spawn(
                    swarm_agent::locked::stop_tasks_without_manager(
                        Arc::clone(&env.disk),
                        env.threads,
                        env.data_dir.clone(),
                        Arc::clone(&env.runtime),
                        is_locked,
                    )
                    .await?,
                );
                return Ok(());
            }
            stored => stored?,
        };
        let settings = Settings::load(&self.env.data_dir)?;
        let (Some(stored), Some(settings)) = (stored, settings) else {
            // A crash during a join can leave the key file without `node.json`, or the reverse.
            // That join was never acknowledged, so discard it.
            let reason = if Settings::needs_cleanup(&self.env.data_dir) {
                Reason::Left
            } else {
                Reason::Unexplained
            };
            self.forget(reason).await?;
            if let Some(warning) = self.clean().await {
                tracing::warn!("{warning}");
            }
            return Ok(());
        };
        let identity = Identity::on(stored.material, Arc::clone(&self.env.net))?;
        let claim = self.new_claim(&identity, &settings)?;
        if let Some(claim) = &claim
            && self.stands_down(claim, &settings).await
        {
            return Ok(());
        }
        // Start the manager here only if it has a Raft log. Without one (its join was interrupted,
        // or the group removed it), the node may have been demoted meanwhile; a background loop
        // joins later.
        let resumes = identity.role() == NodeRole::Manager && self.raft_dir.has_log();
        let start_mode = resumes.then_some(StartMode::Resume);
        *member = Some(
            self.start(
                identity,
                claim,
                stored.data_key,
                settings,
                start_mode,
                given,
            )
            .await?,
        );
        Ok(())
    }

    /// Stops all components and resumes from disk. A failure is fatal to the process.
    async fn restart(&self, guard: NodeGuard) -> Result<(), Status> {
        self.restart_at(guard, None).await
    }

    /// Like [`Self::restart`]. The agent tries the manager address `given` first.
    async fn restart_at(&self, mut guard: NodeGuard, given: Option<String>) -> Result<(), Status> {
        guard.stop_member().await;
        self.resume_at(guard, given).await.map_err(|error| {
            let _ = self.fatal.try_send(format!("{error:#}"));
            failed(error)
        })
    }

    /// Unlocks a manager that is waiting for its unlock key, and starts it.
    ///
    /// # Errors
    /// Fails if the node is not locked or the key is wrong.
    pub async fn unlock(&self, key: &str) -> Result<(), Status> {
        let guard = self.lock_checked().await?;
        if !self.is_locked() {
            return Err(Status::failed_precondition("swarm is not locked"));
        }
        let key =
            UnlockKey::parse(key).ok_or_else(|| Status::invalid_argument("invalid key string"))?;
        self.keys.unlock(key).map_err(|error| match error {
            KeyStoreError::Locked => Status::permission_denied(
                "swarm could not be unlocked: invalid key provided (a manager that was offline \
                 during a key rotation needs the previous key)",
            ),
            other => failed(other),
        })?;
        self.restart(guard).await
    }

    async fn start(
        &self,
        identity: Arc<Identity>,
        claim: Option<Arc<IdentityClaim>>,
        data_key: DataKey,
        settings: Settings,
        start_mode: Option<StartMode>,
        given: Option<String>,
    ) -> anyhow::Result<Membership> {
        let local = self
            .env
            .host
            .addresses()
            .context("cannot list this host's IP addresses")?;
        let location = settings.locate(&local);
        let listens = location.settings.listen_addr.ip();
        let listens = listens.is_unspecified()
            || listens.is_loopback()
            || local.iter().any(|address| address.addr == listens);
        // If the host currently lacks the listen address, start only the agent. The manager starts
        // when the address is back.
        let start_mode = start_mode.filter(|how| listens || !matches!(how, StartMode::Resume));
        if let Some(error) = &location.address_error {
            tracing::warn!("{error}");
        }
        identity.trust().approve(settings.approved_epoch);
        let context = ManagerContext {
            identity,
            claim: claim.clone(),
            data_key: Arc::new(Mutex::new(data_key)),
            key_store: self.keys.clone(),
            remotes: settings.remotes.clone(),
            raft_dir: self.raft_dir.clone(),
            env: self.env.clone(),
            advertise_addr: location.settings.advertise_addr,
            listen_addr: location.settings.listen_addr,
            slot: self.slot.clone(),
            fatal: self.fatal.clone(),
        };
        let config = MemberConfig {
            context,
            stored: settings,
            location,
            given,
        };
        let member = Membership::start(config, start_mode).await?;
        *self.agent_store.lock() = Pinned::new(&self.agent_dir().join("db"));
        self.claim.send_replace(claim);
        Ok(member)
    }

    /// Stops the node's components. Containers, connections and DNS keep working.
    pub async fn stop(&self) {
        self.lock().await.stop_member().await;
    }

    /// Calls `f` on the membership. Returns `None` if the node is not in a swarm, or is joining
    /// or leaving one.
    pub fn with_membership<T>(&self, f: impl FnOnce(&Membership) -> T) -> Option<T> {
        self.member.try_read().ok()?.as_ref().map(f)
    }

    /// Calls `f` on this node's manager. Returns `None` if there is none, or the node is joining or
    /// leaving. Waits briefly for the membership lock, because handling a host address change takes
    /// that lock, and every container start causes such a change.
    pub async fn query_manager<T>(&self, f: impl FnOnce(&RunningManager) -> T) -> Option<T> {
        let query = async { self.member.read().await.as_ref()?.query_manager(f).await };
        tokio::time::timeout(LOCK_TIMEOUT, query).await.ok()?
    }

    /// Returns the context of diagnostic queries, which read whichever manager the node runs at the
    /// time.
    pub fn query_context(
        self: &Arc<Self>,
        slot: ManagerSlot,
        nodes: Arc<dyn Nodes>,
    ) -> NodeQueryContext {
        let node = Arc::downgrade(self);
        let source: Source = Arc::new(move || {
            let (node, slot) = (node.upgrade(), slot.clone());
            Box::pin(async move {
                let refused = || Status::unavailable(slot.unavailable_reason());
                let node = node.ok_or_else(refused)?;
                let context = node.query_manager(|manager| QueryContext {
                    consensus: manager.raft().clone(),
                    journal: manager.journal().cloned(),
                });
                context.await.ok_or_else(refused)
            })
        });
        NodeQueryContext::new(source, nodes)
    }

    /// Returns the container runtime.
    pub fn runtime(&self) -> Arc<dyn swarm_runtime::Runtime> {
        Arc::clone(&self.env.runtime)
    }

    /// Returns the network data plane.
    #[must_use]
    pub fn dataplane(&self) -> Arc<dyn Dataplane> {
        Arc::clone(&self.env.dataplane)
    }

    /// Returns the node's key store.
    pub fn keys(&self) -> &KeyStore {
        &self.keys
    }

    fn is_copy(&self) -> bool {
        self.slot.unavailable_reason() == COPY
    }

    fn agent_dir(&self) -> std::path::PathBuf {
        self.env.data_dir.join("agent")
    }

    fn is_locked(&self) -> bool {
        self.slot.unavailable_reason() == LOCKED
    }

    /// Fails if the node is already in a swarm, in memory or on disk.
    fn check_not_in_swarm(&self, member: Option<&Membership>) -> Result<(), Status> {
        self.check_data_dir(member)?;
        if self.is_copy() {
            return Err(Status::failed_precondition(COPY));
        }
        if member.is_some() || self.is_locked() {
            Err(Status::failed_precondition(ALREADY_A_MEMBER))
        } else {
            Ok(())
        }
    }
}

fn not_in_swarm() -> Status {
    Status::failed_precondition(NOT_A_MEMBER)
}

/// Converts an unexpected error, with its causes, to an `INTERNAL` status.
pub(crate) fn failed(error: impl Into<anyhow::Error>) -> Status {
    Status::internal(format!("{:#}", error.into()))
}

/// Returns whether the agent has tried and failed to connect to a manager.
fn is_disconnected(session: &SessionState) -> bool {
    session.manager.is_none() && session.last_error.is_some()
}
