//! The components that run while this node is in a swarm: the agent, certificate renewal, and the
//! manager if the certificate has the manager role.
//!
//! Starts seven loops, which:
//!
//! - report to the managers which root CA this node trusts and which issued its certificate;
//! - pass the role and the manager addresses from the session to certificate renewal;
//! - renew the node certificate;
//! - maintain the certificate and client list of the Docker API over TLS;
//! - follow the certificates of routes and the images that this node must keep;
//! - start or stop the manager to match the certificate's role;
//! - end the process if the agent's store fails.

mod departure;
mod session_facts;

use std::sync::Arc;

use anyhow::Result;
use swarm_agent::agent::{Agent, AgentConfig};
use swarm_agent::assignments::store::LocalError;
use swarm_agent::description::{DescriptionConfig, HostDescription};
use swarm_agent::relay::Relay;
use swarm_agent::volumes::MoveConfig;
use swarm_disk::{Disk, Threads};
use swarm_engine::attachments::Attachments;
use swarm_engine::tasks::volumes::TaskVolumes;
use swarm_identity::{Granted, Identity, keep_renewed};
use swarm_manager::dispatcher::PUBLIC_ADDR_LABEL;
use swarm_network::Dataplane;
use swarm_proto::v1::{GenericResource, NodeDescription, NodeRole};
use swarm_runtime::Runtime;
use tokio::sync::{Mutex, mpsc, watch};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use self::session_facts::publish_session;
use crate::assets::{self, SessionLink};
use crate::docker_tls::DockerTls;
use crate::host::Host;
use crate::local_connector::LocalConnector;
use crate::manager::{ManagerContext, RunningManager, StartMode};
use crate::router::{PREPARING, WORKER};
use crate::settings::{Location, Nat, Settings};
use crate::timing::{LEAVE_TIMEOUT, START_RETRY, START_RETRY_MAX};

/// The dependencies and configuration needed to start a [`Membership`].
pub struct MemberConfig {
    /// Context for the manager, if this node is or becomes one.
    pub context: ManagerContext,
    /// The settings stored in `node.json`.
    pub stored: Settings,
    /// The settings resolved against the host's current addresses.
    pub location: Location,
    /// The manager address that the operator has just given, if any. The agent tries it first.
    pub given: Option<String>,
    /// Directory for the agent's persistent state.
    pub data_dir: std::path::PathBuf,
    /// The node's hostname.
    pub hostname: String,
    /// Labels set by the operator.
    pub engine_labels: Vec<(String, String)>,
    /// Resources that tasks reserve exclusively.
    pub generic_resources: Vec<GenericResource>,
    /// Source of the host's addresses and node description.
    pub host: Arc<dyn Host>,
    /// The container runtime.
    pub runtime: Arc<dyn Runtime>,
    /// Named volumes.
    pub volumes: Arc<dyn TaskVolumes>,
    /// How volumes move to and from other nodes.
    pub moves: MoveConfig,
    /// The network data plane.
    pub dataplane: Arc<dyn Dataplane>,
    /// Attachments of standalone containers to cluster networks.
    pub attachments: Attachments,
    /// The Docker API over TLS.
    pub docker_tls: DockerTls,
    /// Receives the tunnels that managers open to this node's Docker API.
    pub relay: Relay,
}

/// The running components of a node that is in a swarm.
pub struct Membership {
    /// The node's certificate and key.
    pub identity: Arc<Identity>,
    /// The settings stored in `node.json`.
    pub stored: Settings,
    /// The settings resolved against the host's addresses when the components started.
    pub location: Location,
    /// The node's agent.
    pub agent: Agent,
    managers: watch::Receiver<Vec<String>>,
    description: HostDescription,
    /// The description that the agent sends to the managers.
    published: watch::Sender<NodeDescription>,
    runtime: Arc<dyn Runtime>,
    manager: Arc<Mutex<Option<RunningManager>>>,
    pub(crate) context: ManagerContext,
    cancel: CancellationToken,
    loops: JoinSet<()>,
}

impl Membership {
    /// Starts the agent and, if `start_mode` is given, the manager.
    ///
    /// # Errors
    /// Fails if either cannot start. Nothing is left running.
    pub async fn start(config: MemberConfig, start_mode: Option<StartMode>) -> Result<Self> {
        let context = config.context;
        let identity = Arc::clone(&context.identity);
        context.slot.close(WORKER);
        let mut manager = None;
        if let Some(start_mode) = start_mode {
            context.slot.close(PREPARING);
            manager =
                Some(RunningManager::start(&context, start_mode, &CancellationToken::new()).await?);
        }
        let settings = &config.location.settings;
        let mut remotes = settings.remotes.clone();
        if manager.is_some() {
            // Prefer the local manager, which is reachable without the network.
            remotes.insert(0, config.location.local_manager.to_string());
        }
        let connector = LocalConnector::new(Arc::clone(&identity), &config.location);
        let (data_path_addr, engine_labels) = reported_data_path(settings, config.engine_labels);
        let (host, hostname) = (Arc::clone(&config.host), config.hostname.clone());
        let (runtime, dataplane) = (Arc::clone(&config.runtime), Arc::clone(&config.dataplane));
        let cancel = CancellationToken::new();
        let mut loops = JoinSet::new();
        let agent = start_agent(
            &mut loops,
            &cancel,
            AgentParts {
                description: DescriptionConfig {
                    foreign_docker_socket: false,
                    hostname: config.hostname,
                    machine: context.claim.as_ref().map(|claim| claim.machine.clone()),
                    data_path_addr,
                    engine_version: env!("CARGO_PKG_VERSION").to_owned(),
                    engine_labels,
                    generic_resources: config.generic_resources,
                    feature_level: None,
                    problems: config.location.address_error.iter().cloned().collect(),
                },
                host: config.host,
                disk: Arc::clone(&context.disk),
                threads: context.threads,
                identity: Arc::clone(&identity),
                connector: connector.clone(),
                remotes: remotes.clone(),
                given: config.given,
                data_dir: config.data_dir,
                data_path_addr: settings.data_path_addr,
                runtime: config.runtime,
                volumes: config.volumes,
                moves: config.moves,
                dataplane: config.dataplane,
                attachments: config.attachments,
                relay: config.relay,
            },
        )
        .await;
        let (agent, description, published) = match agent {
            Ok(parts) => parts,
            Err(error) => {
                if let Some(manager) = manager {
                    manager.stop(&context).await;
                }
                return Err(error);
            }
        };
        loops.spawn(watch_store(
            agent.broken(),
            context.fatal.clone(),
            cancel.clone(),
        ));
        let link = SessionLink::new(connector.clone(), agent.session());
        loops.spawn(assets::follow(
            link,
            Arc::clone(&runtime),
            dataplane,
            cancel.clone(),
        ));
        let (role_sender, role) = watch::channel(Granted {
            role: identity.role(),
            ..Granted::default()
        });
        let (managers_sender, managers) = watch::channel(remotes);
        loops.spawn(publish_session(
            agent.session(),
            role_sender,
            managers_sender,
            connector,
            cancel.clone(),
        ));
        loops.spawn(keep_renewed(
            Arc::clone(&identity),
            context.key_store.clone(),
            managers.clone(),
            role,
            cancel.clone(),
        ));
        loops.spawn(config.docker_tls.maintain(
            Arc::clone(&identity),
            host,
            hostname,
            managers.clone(),
            agent.session(),
            cancel.clone(),
        ));
        let manager = Arc::new(Mutex::new(manager));
        loops.spawn(follow_role(
            context.clone(),
            Arc::clone(&manager),
            managers.clone(),
            cancel.clone(),
        ));
        Ok(Self {
            identity,
            stored: config.stored,
            location: config.location,
            agent,
            managers,
            description,
            published,
            runtime,
            manager,
            context,
            cancel,
            loops,
        })
    }

    /// Returns the last known manager addresses (host:port), as the managers advertise them.
    #[must_use]
    pub fn managers(&self) -> Vec<String> {
        let info = self.agent.session().borrow().info.clone();
        let advertised = info.into_iter().flat_map(|info| info.managers);
        let advertised: Vec<String> = advertised.map(|peer| peer.addr).collect();
        match advertised.is_empty() {
            true => self.managers.borrow().clone(),
            false => advertised,
        }
    }

    /// Calls `f` on the manager. Returns `None` if there is none, or it is starting or stopping.
    pub fn with_manager<T>(&self, f: impl FnOnce(&RunningManager) -> T) -> Option<T> {
        self.manager.try_lock().ok()?.as_ref().map(f)
    }

    /// Like [`Self::with_manager`], but waits while the manager is starting or stopping.
    pub async fn query_manager<T>(&self, f: impl FnOnce(&RunningManager) -> T) -> Option<T> {
        self.manager.lock().await.as_ref().map(f)
    }

    /// Stops the tasks, notifies the managers and leaves the Raft group. Failures are only logged.
    pub async fn leave(&mut self) {
        match tokio::time::timeout(LEAVE_TIMEOUT, self.agent.leave()).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => tracing::warn!(%error, "the agent failed to leave the swarm cleanly"),
            Err(_) => tracing::warn!(
                "some tasks did not stop within {LEAVE_TIMEOUT:?}; they will be removed at the \
                 next start of swarmd"
            ),
        }
        assets::release(&*self.runtime).await;
        // Skip a manager that is still starting: either it has not joined the Raft group yet, or
        // the other managers will remove it.
        if let Ok(manager) = self.manager.try_lock()
            && let Some(manager) = &*manager
        {
            manager.leave().await;
        }
    }

    /// Stops all components. Containers and their networks keep running.
    pub async fn stop(mut self) {
        self.cancel.cancel();
        while self.loops.join_next().await.is_some() {}
        // Stop the manager first, so that it can transfer leadership.
        if let Some(manager) = self.manager.lock().await.take() {
            manager.stop(&self.context).await;
        }
        self.agent.stop().await;
        self.description.stop().await;
    }
}

/// Returns the data path address and the engine labels for the node's description.
fn reported_data_path(
    settings: &Settings,
    mut labels: Vec<(String, String)>,
) -> (String, Vec<(String, String)>) {
    if settings.nat == Some(Nat::OutsideSubnet) {
        let public = settings.advertise_addr.ip().to_string();
        labels.push((PUBLIC_ADDR_LABEL.to_owned(), public));
    }
    (settings.reported_data_path().to_string(), labels)
}

struct AgentParts {
    description: DescriptionConfig,
    host: Arc<dyn Host>,
    disk: Arc<dyn Disk>,
    threads: Threads,
    identity: Arc<Identity>,
    connector: LocalConnector,
    remotes: Vec<String>,
    given: Option<String>,
    data_dir: std::path::PathBuf,
    data_path_addr: std::net::IpAddr,
    runtime: Arc<dyn Runtime>,
    volumes: Arc<dyn TaskVolumes>,
    moves: MoveConfig,
    dataplane: Arc<dyn Dataplane>,
    attachments: Attachments,
    relay: Relay,
}

async fn start_agent(
    loops: &mut JoinSet<()>,
    cancel: &CancellationToken,
    parts: AgentParts,
) -> Result<(Agent, HostDescription, watch::Sender<NodeDescription>)> {
    let dataplane = Arc::clone(&parts.dataplane);
    let description = parts.host.describe(parts.description, dataplane).await?;
    let (publisher, described) =
        watch::channel(with_roots(&description.watch().borrow(), &parts.identity));
    loops.spawn(publish_description(
        description.watch(),
        Arc::clone(&parts.identity),
        publisher.clone(),
        cancel.clone(),
    ));
    let started = Agent::start(AgentConfig {
        data_dir: parts.data_dir,
        node_id: parts.identity.node_id(),
        remotes: parts.remotes,
        given: parts.given,
        data_path_addr: parts.data_path_addr,
        description: described,
        moves: Some((parts.identity, parts.moves)),
        connector: Arc::new(parts.connector),
        runtime: parts.runtime,
        volumes: parts.volumes,
        dataplane: parts.dataplane,
        attachments: parts.attachments,
        relay: parts.relay,
        disk: parts.disk,
        threads: parts.threads,
    })
    .await;
    match started {
        Ok(agent) => Ok((agent, description, publisher)),
        Err(error) => {
            description.stop().await;
            Err(error.into())
        }
    }
}

/// Returns the host's description with two digests added: that of the trusted root CA, and that of
/// the root CA that issued the node's certificate.
fn with_roots(host: &NodeDescription, identity: &Identity) -> NodeDescription {
    let (issuer, trusted) = (identity.issuer_digest(), identity.root_digest());
    NodeDescription {
        trust_root_digest: trusted.to_string(),
        issuer_digest: if issuer == trusted {
            String::new()
        } else {
            issuer.to_string()
        },
        ..host.clone()
    }
}

/// Republishes the node description when the host or the certificate changes. Managers use the root
/// CA digests in the description to track the progress of a CA rotation.
async fn publish_description(
    mut host: watch::Receiver<NodeDescription>,
    identity: Arc<Identity>,
    publisher: watch::Sender<NodeDescription>,
    cancel: CancellationToken,
) {
    let mut renewed = identity.changed();
    loop {
        let mut now = with_roots(&host.borrow_and_update(), &identity);
        publisher.send_if_modified(|known| {
            now.departure = known.departure;
            std::mem::replace(known, now) != *known
        });
        tokio::select! {
            () = cancel.cancelled() => return,
            Ok(()) = host.changed() => {}
            Ok(()) = renewed.changed() => {}
        }
    }
}

/// Reports a failure of the agent's store to `main`. The agent then accepts no more assignments,
/// but running tasks continue.
async fn watch_store(
    mut broken: watch::Receiver<Option<LocalError>>,
    fatal: mpsc::Sender<String>,
    cancel: CancellationToken,
) {
    tokio::select! {
        () = cancel.cancelled() => {}
        failure = broken.wait_for(Option::is_some) => {
            if let Ok(Some(failure)) = failure.as_deref() {
                let _ = fatal.try_send(failure.to_string());
            }
        }
    }
}

/// Starts or stops the manager when the certificate's role changes. Rejoins if the Raft group
/// expels the manager while the certificate stays the same.
async fn follow_role(
    context: ManagerContext,
    manager: Arc<Mutex<Option<RunningManager>>>,
    managers: watch::Receiver<Vec<String>>,
    cancel: CancellationToken,
) {
    let mut changed = context.identity.changed();
    let mut retry = START_RETRY;
    loop {
        changed.borrow_and_update();
        let remotes = managers.borrow().clone();
        let failed = match_role(&context, &manager, remotes, &cancel).await.err();
        let mut expelled = manager.lock().await.as_ref().map(RunningManager::expelled);
        let expelled = async {
            // An error means that the manager stopped without being expelled.
            let is_expelled = match &mut expelled {
                Some(expelled) => expelled.wait_for(Option::is_some).await.is_ok(),
                None => false,
            };
            if !is_expelled {
                std::future::pending::<()>().await;
            }
        };
        let again = async {
            match &failed {
                Some(error) => {
                    tracing::warn!(
                        error = format!("{error:#}"),
                        "cannot start the manager; retrying"
                    );
                    tokio::time::sleep(retry).await;
                }
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            () = cancel.cancelled() => return,
            () = again => retry = (retry * 2).min(START_RETRY_MAX),
            () = expelled => retry = START_RETRY,
            result = changed.changed() => {
                retry = START_RETRY;
                if result.is_err() {
                    return;
                }
            }
        }
    }
}

async fn match_role(
    context: &ManagerContext,
    manager: &Mutex<Option<RunningManager>>,
    remotes: Vec<String>,
    stop: &CancellationToken,
) -> Result<()> {
    let mut manager = manager.lock().await;
    let expelled = |manager: &mut RunningManager| manager.expelled().borrow().is_some();
    if let Some(former) = manager.take_if(expelled) {
        former.stop(context).await;
        // The log cannot be reused, because the group never readmits a removed Raft ID.
        context.retire_log().await?;
    }
    match (context.identity.role(), manager.is_some()) {
        (NodeRole::Manager, false) => {
            context.slot.close(PREPARING);
            context.raft_dir.keep_orphan().await?;
            context.rotate_data_key()?;
            let start_mode = StartMode::resume(&context.raft_dir, remotes);
            *manager = Some(RunningManager::start(context, start_mode, stop).await?);
            tracing::info!("this node is now a manager");
        }
        (NodeRole::Worker, running) => {
            if running && let Some(running) = manager.take() {
                running.stop(context).await;
                tracing::info!("this node is now a worker");
            }
            context.slot.close(WORKER);
            // The node has left the Raft group. If promoted again, it joins as a new member.
            context.retire_log().await?;
            context.rotate_data_key()?;
            // Autolock applies only to managers.
            context.key_store.seal_with(None)?;
        }
        (NodeRole::Manager, true) => {}
    }
    Ok(())
}
