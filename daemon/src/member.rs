//! The components that run while this node is in a swarm: the agent, certificate renewal, and the
//! manager if the certificate has the manager role.
//!
//! Starts six loops, which:
//!
//! - report to the managers which root CA this node trusts and which issued its certificate;
//! - pass the role and the manager addresses from the session to certificate renewal;
//! - renew the node certificate;
//! - maintain the certificate and client list of the Docker API over TLS;
//! - start or stop the manager to match the certificate's role;
//! - end the process if the agent's store fails.

mod departure;
mod role;
mod session_facts;

use std::sync::Arc;

use anyhow::Result;
use futures::StreamExt as _;
use swarm_agent::agent::{Agent, AgentConfig};
use swarm_agent::description::{DescriptionConfig, HostDescription};
use swarm_identity::{Granted, Identity, keep_renewed};
use swarm_manager::reachability::PUBLIC_ADDR_LABEL;
use swarm_proto::v1::NodeDescription;
use tokio::sync::{Mutex, watch};
use tokio::task::JoinSet;
use tokio_stream::wrappers::WatchStream;
use tokio_util::sync::CancellationToken;

use self::role::follow_role;
use self::session_facts::publish_session;
use crate::address::is_container_bridge;
use crate::host::Host;
use crate::local_connector::LocalConnector;
use crate::manager::{ManagerContext, RunningManager, StartMode, watch_fatal};
use crate::router::{PREPARING, WORKER};
use crate::settings::{Location, Nat, Settings};
use crate::timing::LEAVE_TIMEOUT;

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
        let env = context.env.clone();
        let (data_path_addr, engine_labels) = reported_data_path(settings, env.engine_labels);
        let cancel = CancellationToken::new();
        let mut loops = JoinSet::new();
        let known = DescriptionConfig {
            foreign_docker_socket: false,
            hostname: env.hostname.clone(),
            machine: context.claim.as_ref().map(|claim| claim.machine.clone()),
            data_path_addr,
            engine_version: env!("CARGO_PKG_VERSION").to_owned(),
            engine_labels,
            generic_resources: env.generic_resources,
            feature_level: None,
            problems: config.location.address_error.iter().cloned().collect(),
        };
        let agent = |description| AgentConfig {
            data_dir: env.data_dir,
            node_id: identity.node_id(),
            remotes: remotes.clone(),
            given: config.given,
            data_path_addr: settings.data_path_addr,
            description,
            moves: Some((Arc::clone(&identity), env.moves)),
            connector: Arc::new(connector.clone()),
            runtime: Arc::clone(&env.runtime),
            volumes: env.volumes,
            dataplane: Arc::clone(&env.dataplane),
            attachments: env.attachments,
            relay: env.relay,
            disk: env.disk,
            threads: env.threads,
        };
        let started = match env.host.describe(known, Arc::clone(&env.dataplane)).await {
            Ok(host) => start_agent(&mut loops, &cancel, host, &identity, agent).await,
            Err(error) => Err(error.into()),
        };
        let (agent, description, published) = match started {
            Ok(parts) => parts,
            Err(error) => {
                if let Some(manager) = manager {
                    manager.stop(&context).await;
                }
                return Err(error);
            }
        };
        // If its store fails, the agent accepts no more assignments, but running tasks continue.
        loops.spawn(watch_fatal(
            agent.broken(),
            context.fatal.clone(),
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
        loops.spawn(env.docker_tls.maintain(
            Arc::clone(&identity),
            move || client_facing(&*env.host),
            env.hostname,
            managers.clone(),
            WatchStream::new(agent.session()).map(|session| session.info),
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
        if advertised.is_empty() {
            self.managers.borrow().clone()
        } else {
            advertised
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

/// Returns the host's addresses except those of container bridges, which change often and through
/// which clients do not connect.
fn client_facing(host: &dyn Host) -> Vec<std::net::IpAddr> {
    let addresses = host.addresses().unwrap_or_default().into_iter();
    let addresses = addresses.filter(|address| !is_container_bridge(&address.interface));
    addresses.map(|address| address.addr).collect()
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

/// Starts to publish the node's description, and then the agent that `config` builds from it.
async fn start_agent(
    loops: &mut JoinSet<()>,
    cancel: &CancellationToken,
    host: HostDescription,
    identity: &Arc<Identity>,
    config: impl FnOnce(watch::Receiver<NodeDescription>) -> AgentConfig,
) -> Result<(Agent, HostDescription, watch::Sender<NodeDescription>)> {
    let (publisher, described) = watch::channel(with_roots(&host.watch().borrow(), identity));
    loops.spawn(publish_description(
        host.watch(),
        Arc::clone(identity),
        publisher.clone(),
        cancel.clone(),
    ));
    match Agent::start(config(described)).await {
        Ok(agent) => Ok((agent, host, publisher)),
        Err(error) => {
            host.stop().await;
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
