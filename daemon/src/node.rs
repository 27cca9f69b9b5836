//! The life of this node: in no swarm, or a member of one, and the ways between.
//!
//! One owner of what runs: [`Node`]. `init`, `join`, `leave` and the shutdown take one
//! lock, so that only one of them happens at a time. What is half-made when a
//! step fails is removed again.

mod kept_log;
mod questions;
mod recovery;

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock, Weak};

use anyhow::Context as _;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use swarm_agent::network::Dataplane;
use swarm_agent::owner::Owner;
use swarm_agent::runtime::RuntimeError;
use swarm_agent::session::SessionState;
use swarm_dashboard::Dashboard;
use swarm_identity::{
    DataKey, Identity, JoinError, JoinToken, KeyStore, KeyStoreError, Stored, UnlockKey,
    fetch_root, request_certificate,
};
use swarm_manager::ca::initial_transaction;
use swarm_manager::clock::system_clock;
use swarm_proto::defaults::DASHBOARD_PORT;
use swarm_proto::errors::chain;
use swarm_proto::v1::{
    InitRequest, InitResponse, JoinClusterRequest, JoinClusterResponse, LeaveClusterResponse,
    NodeRole, OpenDashboardResponse,
};
use tokio::sync::{OwnedRwLockWriteGuard, RwLock, mpsc};
use tonic::Status;

use crate::address;
use crate::environment::Environment;
use crate::init;
use crate::manager::{Beginning, ManagerContext, RunningManager};
use crate::member::{MemberConfig, Membership};
use crate::raft_dir::{RaftDir, Reason};
use crate::settings::Settings;
use crate::switch::{LOCKED, ManagerSlot, NOT_IN_A_SWARM};
use crate::timing::{BUSY_MAX, CLEAN_MAX};

const ALREADY: &str = "This node is already part of a swarm. Use \"swarm leave\" to leave this \
                       swarm and join another one.";
const OUTSIDE: &str = "This node is not part of a swarm";
const LEAVING_LAST: &str = "You are attempting to leave the swarm on a node that is participating \
                            as a manager. Removing the last manager erases all current state of \
                            the swarm. Use `--force` to ignore this message.";
const LEAVING_LOCKED: &str = "Swarm is encrypted and locked. Please unlock it first or use \
                              `--force` to ignore this message.";
const LEAVING_MANAGER: &str = "You are attempting to leave the swarm on a node that is \
                               participating as a manager. Demote it first with \"swarm node \
                               demote\" on another manager. Use `--force` to leave all the same.";

/// The node's state, held by whoever changes it.
pub struct HeldNode(OwnedRwLockWriteGuard<Option<Membership>>);

/// What this process is.
pub struct Node {
    on: Environment,
    keys: KeyStore,
    raft_dir: RaftDir,
    /// The findings of `recover --from-agents` that root was shown last.
    reviewed: Mutex<BTreeSet<String>>,
    slot: ManagerSlot,
    /// Why the process must end: said to `main`.
    fatal: mpsc::Sender<String>,
    /// Of this node, if it has one: `main` owns it.
    dashboard: OnceLock<Weak<Dashboard>>,
    member: Arc<RwLock<Option<Membership>>>,
}

impl Node {
    /// A node that is in no swarm yet, as far as it knows.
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
            reviewed: Mutex::default(),
            keys,
            on: environment,
            slot,
            fatal,
            dashboard: OnceLock::new(),
            member: Arc::default(),
        })
    }

    /// Keeps everybody from being told that the node is in no swarm, before [`Node::resume`] knows.
    pub async fn hold(&self) -> HeldNode {
        HeldNode(Arc::clone(&self.member).write_owned().await)
    }

    /// Goes on where an earlier process has stopped.
    ///
    /// # Errors
    /// What is on disk cannot be used; the error names the file.
    pub async fn resume(&self, held: HeldNode) -> anyhow::Result<()> {
        let HeldNode(mut member) = held;
        let resumed = self.resume_in(&mut member).await;
        if resumed.is_err() {
            // The process ends. Until it has, nobody may be told that this node is in no swarm,
            // nor make another one here: the lock is never given back.
            std::mem::forget(member);
        }
        resumed
    }

    async fn resume_in(&self, member: &mut Option<Membership>) -> anyhow::Result<()> {
        self.raft_dir.remove_stray_keys()?;
        let stored = match self.keys.load() {
            Err(KeyStoreError::Locked) => {
                tracing::warn!("{LOCKED}");
                self.slot.close(LOCKED);
                let (on, slot) = (&self.on, self.slot.clone());
                let is_locked = move || slot.refusal() == LOCKED;
                tokio::spawn(
                    swarm_agent::locked::stop_unheard(
                        Arc::clone(&on.disk),
                        on.threads,
                        on.data_dir.clone(),
                        Arc::clone(&on.runtime),
                        is_locked,
                    )
                    .await?,
                );
                return Ok(());
            }
            stored => stored?,
        };
        let settings = Settings::load(&self.on.data_dir)?;
        let (Some(stored), Some(settings)) = (stored, settings) else {
            // A crash between the two steps of a join leaves one of them: it was not acknowledged.
            let reason = match Settings::to_clean(&self.on.data_dir) {
                true => Reason::Left,
                false => Reason::Unexplained,
            };
            self.forget(reason).await?;
            if let Some(warning) = self.clean().await {
                tracing::warn!("{warning}");
            }
            return Ok(());
        };
        let identity = Identity::on(stored.material, Arc::clone(&self.on.net))?;
        // A manager that has to join first (a crash cut that short, or the group has taken it out)
        // does so while the node runs: it may be that it is to be a worker.
        let goes_on = identity.role() == NodeRole::Manager && self.raft_dir.has_log();
        let beginning = goes_on.then_some(Beginning::Resume);
        *member = Some(
            self.start(identity, stored.data_key, settings, beginning)
                .await?,
        );
        Ok(())
    }

    /// Makes a new swarm with this node as its manager.
    ///
    /// # Errors
    /// It is in one already, or a value is no good: nothing is changed.
    pub async fn init(&self, request: InitRequest) -> Result<InitResponse, Status> {
        self.make_cluster(request, false).await
    }

    /// One that is `gathering` waits for what the nodes of a lost one hold.
    async fn make_cluster(
        &self,
        request: InitRequest,
        gathering: bool,
    ) -> Result<InitResponse, Status> {
        let mut member = self.member.write().await;
        self.check_outside(member.as_ref())?;
        let settings = self.settings(
            &request.advertise_addr,
            &request.listen_addr,
            &request.data_path_addr,
            Vec::new(),
            None,
        )?;
        let mut params = init::params(
            &request,
            &self.on.hostname,
            settings.advertise_addr.to_string(),
        )
        .map_err(Status::invalid_argument)?;
        params.gathering = gathering;
        let new = initial_transaction(&params, system_clock()()).map_err(failed)?;
        let data_key = DataKey::random();
        let identity =
            Identity::on(new.material.clone(), Arc::clone(&self.on.net)).map_err(failed)?;
        let answer = InitResponse {
            node_id: identity.node_id().to_string(),
            tokens: Some(new.tokens),
            advertise_addr: settings.advertise_addr.to_string(),
        };
        let stored = Stored {
            material: new.material,
            data_key: data_key.clone(),
        };
        self.keys.seal_with(params.unlock_key).map_err(failed)?;
        let begin = Beginning::Bootstrap(Box::new(new.transaction));
        *member = Some(
            self.enter(identity, stored, settings, Some(begin))
                .await
                .map_err(failed)?,
        );
        Ok(answer)
    }

    /// Makes this node part of a swarm.
    ///
    /// # Errors
    /// It is in one already, a value is no good, or the swarm refuses: nothing is changed.
    pub async fn join(&self, request: JoinClusterRequest) -> Result<JoinClusterResponse, Status> {
        let HeldNode(mut member) = self.hold().await;
        let token: JoinToken = request
            .token
            .parse()
            .map_err(|error| Status::invalid_argument(format!("{error}")))?;
        let remotes: Vec<String> = request.remotes.iter().map(|r| with_port(r)).collect();
        let lost = match member
            .as_ref()
            .filter(|member| token.matches_root(&member.identity.root_digest()))
        {
            Some(member) if is_cut_off(&member.agent.session().borrow()) => true,
            Some(member) => recovery::is_left_behind(member, &remotes).await,
            None => false,
        };
        if !lost {
            self.check_outside(member.as_ref())?;
        }
        if request.remotes.is_empty() {
            return Err(Status::invalid_argument(
                "at least one manager (host:port) to join is needed",
            ));
        }
        let net = &self.on.net;
        if member.is_some() {
            first_answer(&remotes, |remote| fetch_root(net, remote, &token).boxed()).await?;
        }
        // A node whose managers are all gone from where they were is told where they are now, and stays who it is.
        if let Some(known) = &*member {
            let mut answer = JoinClusterResponse {
                node_id: known.identity.node_id().to_string(),
                role: known.identity.role().into(),
            };
            let mut settings = known.known.clone();
            let is_expired = (known.identity.validity()).expired(std::time::SystemTime::now());
            match recovery::epoch_at(known, &remotes).await {
                Ok(epoch) => settings.approved_epoch = epoch,
                // It cannot ask before it has renewed its certificate there.
                Err(_) if is_expired => {}
                Err(status) => return Err(status),
            }
            // A later epoch has no manager of an earlier one.
            let own_epoch = (known.agent.session().borrow().info.as_ref()).map(|info| info.epoch);
            if own_epoch.is_some_and(|own| own < settings.approved_epoch) {
                answer.set_role(NodeRole::Worker);
            }
            settings.remotes = remotes;
            settings.save(&self.on.data_dir).map_err(failed)?;
            return self.restart(HeldNode(member)).await.map(|()| answer);
        }
        // As with Docker: of several addresses, the one that leads to the manager.
        let source = match request.advertise_addr.is_empty() {
            true => self.on.host.source_for(&remotes[0]).await,
            false => None,
        };
        let mut settings = self.settings(
            &request.advertise_addr,
            &request.listen_addr,
            &request.data_path_addr,
            remotes.clone(),
            source,
        )?;
        let hostname = &self.on.hostname;
        let availability = request.availability();
        let certificate = |remote| {
            let token = &token;
            async move {
                let root = fetch_root(net, remote, token).await?;
                request_certificate(net, remote, &root, token, availability, hostname).await
            }
            .boxed()
        };
        let material = first_answer(&remotes, certificate).await?;
        let identity = Identity::on(material.clone(), Arc::clone(&self.on.net)).map_err(failed)?;
        settings.remotes = remotes.clone();
        let role = identity.role();
        let stored = Stored {
            material,
            data_key: DataKey::random(),
        };
        let begin = (role == NodeRole::Manager).then_some(Beginning::Join(remotes));
        let node_id = identity.node_id().to_string();
        *member = Some(
            self.enter(identity, stored, settings, begin)
                .await
                .map_err(failed)?,
        );
        Ok(JoinClusterResponse {
            node_id,
            role: role.into(),
        })
    }

    /// Stops what runs, and goes on from what is on disk. If that fails, the process ends.
    async fn restart(&self, mut held: HeldNode) -> Result<(), Status> {
        if let Some(member) = held.0.take() {
            member.stop().await;
        }
        self.resume(held).await.map_err(|error| {
            let _ = self.fatal.try_send(format!("{error:#}"));
            failed(error)
        })
    }

    /// Lets a manager go on that waits for the unlock key.
    ///
    /// # Errors
    /// It does not wait, or this is not its key.
    pub async fn unlock(&self, key: &str) -> Result<(), Status> {
        let held = self.hold().await;
        if !self.is_locked() {
            return Err(Status::failed_precondition("swarm is not locked"));
        }
        let key =
            UnlockKey::parse(key).ok_or_else(|| Status::invalid_argument("invalid key string"))?;
        self.keys.unlock(key).map_err(|error| match error {
            KeyStoreError::Locked => Status::permission_denied(
                "swarm could not be unlocked: invalid key provided (a manager that was off when \
                 the key was rotated needs the one before)",
            ),
            other => failed(other),
        })?;
        self.restart(held).await
    }

    /// Saves who this node is, then starts what it does; undoes both when it cannot.
    async fn enter(
        &self,
        identity: Arc<Identity>,
        stored: Stored,
        settings: Settings,
        beginning: Option<Beginning>,
    ) -> anyhow::Result<Membership> {
        let made = async {
            std::fs::create_dir_all(&self.on.data_dir)
                .with_context(|| format!("making {}", self.on.data_dir.display()))?;
            self.keys.save(&stored)?;
            settings.save(&self.on.data_dir)?;
            self.start(identity, stored.data_key.clone(), settings, beginning)
                .await
        };
        match made.await {
            Ok(member) => Ok(member),
            Err(error) => {
                self.slot.close(NOT_IN_A_SWARM);
                self.forget(Reason::FailedStart)
                    .await
                    .with_context(|| format!("undoing after: {error:#}"))?;
                Err(error)
            }
        }
    }

    async fn start(
        &self,
        identity: Arc<Identity>,
        data_key: DataKey,
        settings: Settings,
        beginning: Option<Beginning>,
    ) -> anyhow::Result<Membership> {
        let local = self
            .on
            .host
            .addresses()
            .context("listing the addresses of this machine")?;
        let place = settings.place(&local);
        let listens = place.settings.listen_addr.ip();
        let listens = listens.is_unspecified()
            || listens.is_loopback()
            || local.iter().any(|address| address.addr == listens);
        // Without the address that it listens on, the manager begins when that is there; the agent does not wait.
        let beginning = beginning.filter(|how| listens || !matches!(how, Beginning::Resume));
        if let Some(trouble) = &place.trouble {
            tracing::warn!("{trouble}");
        }
        identity.trust().approve(settings.approved_epoch);
        let context = ManagerContext {
            identity,
            data_key: Arc::new(Mutex::new(data_key)),
            key_store: self.keys.clone(),
            remotes: settings.remotes.clone(),
            raft_dir: self.raft_dir.clone(),
            disk: Arc::clone(&self.on.disk),
            threads: self.on.threads,
            tune: Arc::clone(&self.on.tune),
            advertise_addr: place.settings.advertise_addr,
            listen_addr: place.settings.listen_addr,
            journal_max: self.on.journal_max,
            slot: self.slot.clone(),
            fatal: self.fatal.clone(),
        };
        let config = MemberConfig {
            context,
            known: settings,
            place,
            data_dir: self.on.data_dir.clone(),
            hostname: self.on.hostname.clone(),
            engine_labels: self.on.engine_labels.clone(),
            generic_resources: self.on.generic_resources.clone(),
            host: Arc::clone(&self.on.host),
            runtime: Arc::clone(&self.on.runtime),
            dataplane: Arc::clone(&self.on.dataplane),
            attachments: self.on.attachments.clone(),
            volumes: self.on.volumes.clone(),
            remote: self.on.remote.clone(),
            relay: self.on.relay.clone(),
        };
        Membership::start(config, beginning).await
    }

    /// Takes this node out of its swarm: its tasks end, its networks and identity are removed.
    ///
    /// # Errors
    /// It is in none, or is a manager and `force` is not given.
    pub async fn leave(&self, force: bool) -> Result<LeaveClusterResponse, Status> {
        let mut slot = self.member.write().await;
        match (slot.is_some(), self.is_locked()) {
            (false, false) => return Err(outside()),
            (false, true) if !force => return Err(Status::failed_precondition(LEAVING_LOCKED)),
            _ => {}
        }
        if !force
            && let Some(member) = &*slot
            && member.identity.role() == NodeRole::Manager
        {
            // One that does not run may be the last as well.
            let others = member.with_manager(|manager| manager.voters() > 1);
            return Err(Status::failed_precondition(match others {
                Some(true) => LEAVING_MANAGER,
                Some(false) | None => LEAVING_LAST,
            }));
        }
        // First of all, so that nothing that fails from here on makes the node a member again.
        Settings::leave(&self.on.data_dir).map_err(failed)?;
        if let Some(mut member) = slot.take() {
            member.leave().await;
            member.stop().await;
        }
        self.slot.close(NOT_IN_A_SWARM);
        // Whoever was logged in has no business in the next one.
        let served = match self.dashboard() {
            Ok(dashboard) => dashboard.close().await.err(),
            Err(_) => None,
        };
        let forgotten = self
            .forget(Reason::Left)
            .await
            .err()
            .map(|error| format!("{error:#}"));
        let uncleaned = self.clean().await;
        let warning = served.into_iter().chain(forgotten).chain(uncleaned);
        let warning: Vec<String> = warning.collect();
        let warning = warning.join("; ");
        if !warning.is_empty() {
            tracing::warn!("{warning}");
        }
        Ok(LeaveClusterResponse { warning })
    }

    /// Removes the containers and networks of a swarm that this node has left; persons' own stay. What resists is said, and
    /// tried again at the next start.
    async fn clean(&self) -> Option<String> {
        if !Settings::to_clean(&self.on.data_dir) {
            return None;
        }
        let mut left = Vec::new();
        if let Some(own) = &self.on.containers {
            match tokio::time::timeout(CLEAN_MAX, own.leave_swarm()).await {
                Ok(Ok(())) => {}
                Ok(Err(error)) => left.push(error.to_string()),
                Err(_) => left.push(format!(
                    "a container stays on its network for {CLEAN_MAX:?}"
                )),
            }
        }
        let containers = async {
            for container in self.on.runtime.list().await? {
                if !matches!(container.owner, Owner::Container(_)) {
                    self.on.runtime.remove(&container.owner).await?;
                    if let Some(own) = &self.on.containers {
                        own.release_volumes(&container.owner).await;
                    }
                }
            }
            Ok::<_, RuntimeError>(())
        };
        match tokio::time::timeout(CLEAN_MAX, containers).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => left.push(error.to_string()),
            Err(_) => left.push(format!("a container resists for {CLEAN_MAX:?}")),
        }
        match tokio::time::timeout(CLEAN_MAX, self.on.dataplane.teardown()).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => left.push(error.to_string()),
            Err(_) => left.push(format!("networks are not removed within {CLEAN_MAX:?}")),
        }
        if left.is_empty()
            && let Err(error) = Settings::cleaned(&self.on.data_dir)
        {
            left.push(error.to_string());
        }
        (!left.is_empty()).then(|| {
            format!(
                "containers or networks of the swarm are still on this node, and are removed when \
                 swarmd starts again: {}",
                left.join("; ")
            )
        })
    }

    /// Has the node start again, in this process, if this machine's addresses have changed and that makes
    /// a difference to it. Containers, connections and names go on.
    ///
    /// # Errors
    /// It cannot go on from what is on disk: the process has to end.
    pub async fn follow_addresses(&self) -> anyhow::Result<()> {
        let local = match self.on.host.addresses() {
            Ok(local) => local,
            Err(error) => {
                // The next change is another occasion.
                tracing::warn!(%error, "cannot list the addresses of this machine");
                return Ok(());
            }
        };
        let leads = |member: &Option<Membership>| match member {
            Some(member) => {
                let now = member.known.place(&local);
                member.place.leads_to(&now).then_some(now)
            }
            None => None,
        };
        if leads(&*self.member.read().await).is_none() {
            return Ok(());
        }
        let HeldNode(mut member) = self.hold().await;
        let Some(now) = leads(&member) else {
            return Ok(());
        };
        tracing::info!(
            advertise_addr = %now.settings.advertise_addr,
            data_path_addr = %now.settings.data_path_addr,
            "this machine's addresses have changed"
        );
        if let Some(member) = member.take() {
            member.stop().await;
        }
        self.resume(HeldNode(member)).await
    }

    /// Stops; containers, connections and names go on.
    pub async fn stop(&self) {
        if let Some(member) = self.member.write().await.take() {
            member.stop().await;
        }
    }

    /// Looks at what this node is as a member of its swarm, unless it is in none, or is just
    /// entering or leaving one.
    pub fn look<T>(&self, look: impl FnOnce(&Membership) -> T) -> Option<T> {
        self.member.try_read().ok()?.as_ref().map(look)
    }

    /// Whoever asks this node for a web page gets this one.
    pub fn show_dashboard(&self, dashboard: &Arc<Dashboard>) {
        // Set once, by `main`.
        let _ = self.dashboard.set(Arc::downgrade(dashboard));
    }

    fn dashboard(&self) -> Result<Arc<Dashboard>, Status> {
        let dashboard = self.dashboard.get().and_then(Weak::upgrade);
        dashboard.ok_or_else(|| Status::unavailable("this node serves no web page"))
    }

    /// Serves the web page, and lets one person in.
    ///
    /// # Errors
    /// This node is no manager, or cannot serve it: a sentence.
    pub async fn open_dashboard(&self, listen: &str) -> Result<OpenDashboardResponse, Status> {
        if !self.slot.is_open() {
            return Err(Status::unavailable(self.slot.refusal()));
        }
        let listen = match listen {
            "" => (self.dashboard()?.address().await)
                .unwrap_or_else(|| SocketAddr::from(([0, 0, 0, 0], DASHBOARD_PORT))),
            text => text.parse().map_err(|_| {
                Status::invalid_argument(format!(
                    "{text:?} is not an address with a port, as 0.0.0.0:{DASHBOARD_PORT}"
                ))
            })?,
        };
        let host = match listen.ip() {
            ip if ip.is_unspecified() => {
                let member = self.member.read().await;
                let member = member
                    .as_ref()
                    .ok_or_else(|| Status::unavailable(OUTSIDE))?;
                member.place.settings.advertise_addr.ip().to_string()
            }
            ip => ip.to_string(),
        };
        let link = self.dashboard()?.open(listen, &host).await;
        let link = link.map_err(Status::failed_precondition)?;
        Ok(OpenDashboardResponse {
            url: link.url,
            fingerprint: link.fingerprint,
        })
    }

    /// Serves it no longer.
    ///
    /// # Errors
    /// It would be served again after a restart: a sentence.
    pub async fn close_dashboard(&self) -> Result<(), Status> {
        let closed = self.dashboard()?.close().await;
        closed.map_err(Status::internal)
    }

    /// Asks this node's manager something; `None` if there is none, or the node is entering or leaving a swarm. Changes of
    /// this machine's addresses are waited for: each container that starts is one.
    pub async fn ask_manager<T>(&self, look: impl FnOnce(&RunningManager) -> T) -> Option<T> {
        let asked = async { self.member.read().await.as_ref()?.ask_manager(look).await };
        tokio::time::timeout(BUSY_MAX, asked).await.ok()?
    }

    /// Its networks in the kernel.
    pub fn dataplane(&self) -> Arc<dyn Dataplane> {
        Arc::clone(&self.on.dataplane)
    }

    /// Its key file.
    pub fn keys(&self) -> &KeyStore {
        &self.keys
    }

    fn is_locked(&self) -> bool {
        self.slot.refusal() == LOCKED
    }

    /// Refuses a node that is in a swarm.
    fn check_outside(&self, member: Option<&Membership>) -> Result<(), Status> {
        match member.is_some() || self.is_locked() {
            true => Err(Status::failed_precondition(ALREADY)),
            false => Ok(()),
        }
    }

    /// The addresses of this node, from what the user wrote. `source` is advertised if it is one of them.
    fn settings(
        &self,
        advertise: &str,
        listen: &str,
        data_path: &str,
        remotes: Vec<String>,
        source: Option<std::net::IpAddr>,
    ) -> Result<Settings, Status> {
        let local = self.on.host.addresses().map_err(|error| {
            Status::internal(format!("listing the addresses of this machine: {error}"))
        })?;
        let invalid = |error: address::AddressError| Status::invalid_argument(error.to_string());
        let advertise_text = advertise;
        let chosen = local.iter().find(|address| {
            Some(address.addr) == source && !address::is_for_containers(&address.interface)
        });
        let advertise =
            address::advertise(advertise, chosen.map_or(&local[..], std::slice::from_ref))
                .map_err(invalid)?;
        let mut listen = address::listen(listen, &local).map_err(invalid)?;
        // Docker's clients say 0.0.0.0 for all addresses of both families.
        if advertise.is_ipv6() && listen.ip().is_unspecified() {
            listen.set_ip(std::net::Ipv6Addr::UNSPECIFIED.into());
        }
        let (data_path_text, data_path) = if data_path.is_empty() {
            (advertise_text, advertise.ip())
        } else {
            let chosen = address::advertise(data_path, &local).map_err(invalid)?;
            (data_path, chosen.ip())
        };
        if !local.iter().any(|address| address.addr == data_path) && !data_path.is_loopback() {
            return Err(Status::invalid_argument(format!(
                "the data path address must be one of this machine's, and {data_path} is not - \
                 specify one with --data-path-addr"
            )));
        }
        let mut settings = Settings::new(advertise, listen, data_path, remotes);
        settings.advertise_from = address::origin(advertise_text, advertise.ip(), &local);
        settings.data_path_from = address::origin(data_path_text, data_path, &local);
        Ok(settings)
    }

    /// Removes everything that makes this node part of a swarm. Images and kept logs stay.
    async fn forget(&self, reason: Reason) -> anyhow::Result<()> {
        // The settings first: without them nothing is resumed.
        Settings::remove(&self.on.data_dir)?;
        // Before the keys: a log that is kept needs a copy of them.
        self.raft_dir.retire(reason).await?;
        self.keys.wipe()?;
        let agent_dir = self.on.data_dir.join("agent");
        if self.on.disk.exists(&agent_dir) {
            (self.on.disk.remove_dir(&agent_dir))
                .with_context(|| format!("removing {}", agent_dir.display()))?;
        }
        Ok(())
    }
}

/// What the first of these managers says that can be reached.
async fn first_answer<'a, T>(
    remotes: &'a [String],
    ask: impl Fn(&'a str) -> BoxFuture<'a, Result<T, JoinError>>,
) -> Result<T, Status> {
    let mut last = None;
    for remote in remotes {
        match ask(remote).await {
            Ok(answer) => return Ok(answer),
            Err(error) if error.retryable() => last = Some(unreached(remote, &error)),
            Err(error) => return Err(Status::failed_precondition(chain(&error))),
        }
    }
    Err(Status::unavailable(
        last.unwrap_or_else(|| "no manager to join".to_owned()),
    ))
}

/// "host" gets the port of the managers' API.
fn with_port(remote: &str) -> String {
    if remote.parse::<std::net::SocketAddr>().is_ok() {
        return remote.to_owned();
    }
    match remote.parse::<std::net::IpAddr>() {
        Ok(addr) => std::net::SocketAddr::new(addr, swarm_proto::defaults::API_PORT).to_string(),
        Err(_) if remote.contains(':') => remote.to_owned(),
        Err(_) => format!("{remote}:{}", swarm_proto::defaults::API_PORT),
    }
}

/// A runtime's error as gRPC says it.
pub fn runtime_status(error: &RuntimeError) -> Status {
    let text = error.to_string();
    match error {
        RuntimeError::NoSuchImage { .. }
        | RuntimeError::NotFound(_)
        | RuntimeError::NoSuchPath(_) => Status::not_found(text),
        RuntimeError::Conflict(_) => Status::failed_precondition(text),
        RuntimeError::InvalidConfig(_) => Status::invalid_argument(text),
        RuntimeError::Pull { .. } => Status::unavailable(text),
        RuntimeError::Failed { .. } => Status::internal(text),
    }
}

fn outside() -> Status {
    Status::failed_precondition(OUTSIDE)
}

/// What should not have happened, with its causes.
pub(crate) fn failed(error: impl Into<anyhow::Error>) -> Status {
    Status::internal(format!("{:#}", error.into()))
}

/// Whether the node has tried to find a manager, in vain.
fn is_unheard(session: &SessionState) -> bool {
    session.manager.is_none() && session.last_error.is_some()
}

/// The same, or the one that it has found has no leader.
fn is_cut_off(session: &SessionState) -> bool {
    is_unheard(session) || (session.manager.is_some() && !session.is_heard())
}

/// Why a manager that somebody wants to join did not answer, and what to look at.
fn unreached(remote: &str, error: &JoinError) -> String {
    let port = remote.rsplit_once(':').map_or(remote, |(_, port)| port);
    format!(
        "{}; is that a manager of the swarm, and does its firewall let this node in on TCP port \
         {port}?",
        chain(error)
    )
}

#[cfg(test)]
mod tests;
