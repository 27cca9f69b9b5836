//! What runs while this node is part of a swarm: the agent, the renewal of its
//! certificate, and the manager while its certificate says so.
//!
//! Starts six loops: the roots of the certificate are told to the managers;
//! what the session says is told to whoever renews; the
//! certificate is renewed; what Docker's API on TCP needs is kept; the manager follows the
//! certificate's role; a failure of the agent's store ends the process.

use std::sync::Arc;

use anyhow::Result;
use swarm_agent::agent::{Agent, AgentConfig};
use swarm_agent::assignments::store::LocalError;
use swarm_agent::attachments::Attachments;
use swarm_agent::description::{DescriptionConfig, HostDescription};
use swarm_agent::network::Dataplane;
use swarm_agent::relay::Relay;
use swarm_agent::runtime::Runtime;
use swarm_agent::session::SessionState;
use swarm_agent::volumes::TaskVolumes;
use swarm_disk::{Disk, Threads};
use swarm_identity::{Granted, Identity, RootDigest, keep_renewed};
use swarm_proto::v1::{GenericResource, NodeDescription, NodeRole};
use tokio::sync::{Mutex, mpsc, watch};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::environment::Host;
use crate::manager::{Beginning, ManagerContext, RunningManager};
use crate::remote::Remote;
use crate::settings::{Location, Settings};
use crate::switch::{PREPARING, WORKER};
use crate::timing::{LEAVE_MAX, START_RETRY, START_RETRY_MAX};

/// What a member is started with.
pub struct MemberConfig {
    /// For the manager.
    pub context: ManagerContext,
    /// What was decided when it became a member.
    pub known: Settings,
    /// Where the node is now.
    pub place: Location,
    /// Where the agent keeps what survives it.
    pub data_dir: std::path::PathBuf,
    /// Its name.
    pub hostname: String,
    /// Labels of whoever runs it.
    pub engine_labels: Vec<(String, String)>,
    /// What the node has for one task at a time.
    pub generic_resources: Vec<GenericResource>,
    /// The machine.
    pub host: Arc<dyn Host>,
    /// Containers.
    pub runtime: Arc<dyn Runtime>,
    /// Named volumes.
    pub volumes: Arc<dyn TaskVolumes>,
    /// Networks.
    pub dataplane: Arc<dyn Dataplane>,
    /// Persons' own containers on the cluster's networks.
    pub attachments: Attachments,
    /// Docker's API on TCP.
    pub remote: Remote,
    /// Where connections to this node's API go that managers ask for.
    pub relay: Relay,
}

/// A node in a swarm.
pub struct Membership {
    /// Who it is.
    pub identity: Arc<Identity>,
    /// What was decided when it became a member.
    pub known: Settings,
    /// Where it is now.
    pub place: Location,
    /// Its agent.
    pub agent: Agent,
    managers: watch::Receiver<Vec<String>>,
    description: HostDescription,
    manager: Arc<Mutex<Option<RunningManager>>>,
    pub(crate) context: ManagerContext,
    cancel: CancellationToken,
    loops: JoinSet<()>,
}

impl Membership {
    /// Starts the manager (if it has a `beginning`) and the agent.
    ///
    /// # Errors
    /// One of them cannot be started: nothing runs then.
    pub async fn start(config: MemberConfig, beginning: Option<Beginning>) -> Result<Self> {
        let context = config.context;
        let identity = Arc::clone(&context.identity);
        context.slot.close(WORKER);
        let mut manager = None;
        if let Some(beginning) = beginning {
            context.slot.close(PREPARING);
            manager =
                Some(RunningManager::start(&context, beginning, &CancellationToken::new()).await?);
        }
        let settings = &config.place.settings;
        let mut remotes = settings.remotes.clone();
        if manager.is_some() {
            // Its own manager first: it needs no network.
            remotes.insert(0, config.place.own_manager.to_string());
        }
        let (host, hostname) = (Arc::clone(&config.host), config.hostname.clone());
        let cancel = CancellationToken::new();
        let mut loops = JoinSet::new();
        let agent = start_agent(
            &mut loops,
            &cancel,
            AgentParts {
                description: DescriptionConfig {
                    hostname: config.hostname,
                    data_path_addr: settings.data_path_addr.to_string(),
                    engine_version: env!("CARGO_PKG_VERSION").to_owned(),
                    engine_labels: config.engine_labels,
                    generic_resources: config.generic_resources,
                    feature_level: None,
                    trouble: config.place.trouble.clone().unwrap_or_default(),
                },
                host: config.host,
                disk: Arc::clone(&context.disk),
                threads: context.threads,
                identity: Arc::clone(&identity),
                remotes: remotes.clone(),
                data_dir: config.data_dir,
                data_path_addr: settings.data_path_addr,
                runtime: config.runtime,
                volumes: config.volumes,
                dataplane: config.dataplane,
                attachments: config.attachments,
                relay: config.relay,
            },
        )
        .await;
        let (agent, description) = match agent {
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
        let (role_sender, role) = watch::channel(Granted {
            role: identity.role(),
            ..Granted::default()
        });
        let (managers_sender, managers) = watch::channel(remotes);
        loops.spawn(tell_session(
            agent.session(),
            role_sender,
            managers_sender,
            cancel.clone(),
        ));
        loops.spawn(keep_renewed(
            Arc::clone(&identity),
            context.key_store.clone(),
            managers.clone(),
            role,
            cancel.clone(),
        ));
        loops.spawn(config.remote.keep(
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
            known: config.known,
            place: config.place,
            agent,
            managers,
            description,
            manager,
            context,
            cancel,
            loops,
        })
    }

    /// host:port of the managers, as last heard.
    #[must_use]
    pub fn managers(&self) -> Vec<String> {
        self.managers.borrow().clone()
    }

    /// Asks the manager something, while there is one that is not just starting or stopping.
    pub fn with_manager<T>(&self, look: impl FnOnce(&RunningManager) -> T) -> Option<T> {
        self.manager.try_lock().ok()?.as_ref().map(look)
    }

    /// The same, once nobody starts or stops it.
    pub async fn ask_manager<T>(&self, look: impl FnOnce(&RunningManager) -> T) -> Option<T> {
        self.manager.lock().await.as_ref().map(look)
    }

    /// Ends the tasks, tells the managers, and takes this manager out of the raft group, as far as the others let it.
    pub async fn leave(&mut self) {
        match tokio::time::timeout(LEAVE_MAX, self.agent.leave()).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => tracing::warn!(%error, "leaving"),
            Err(_) => tracing::warn!(
                "not every task has ended within {LEAVE_MAX:?}; what is left is removed at the next start"
            ),
        }
        // One that is only starting is no member of the group yet, or is given up by the others.
        if let Ok(manager) = self.manager.try_lock()
            && let Some(manager) = &*manager
        {
            manager.leave().await;
        }
    }

    /// Stops everything; containers and their networks go on.
    pub async fn stop(mut self) {
        self.cancel.cancel();
        while self.loops.join_next().await.is_some() {}
        // The manager first: it hands its leadership over.
        if let Some(manager) = self.manager.lock().await.take() {
            manager.stop(&self.context).await;
        }
        self.agent.stop().await;
        self.description.stop().await;
    }
}

struct AgentParts {
    description: DescriptionConfig,
    host: Arc<dyn Host>,
    disk: Arc<dyn Disk>,
    threads: Threads,
    identity: Arc<Identity>,
    remotes: Vec<String>,
    data_dir: std::path::PathBuf,
    data_path_addr: std::net::IpAddr,
    runtime: Arc<dyn Runtime>,
    volumes: Arc<dyn TaskVolumes>,
    dataplane: Arc<dyn Dataplane>,
    attachments: Attachments,
    relay: Relay,
}

async fn start_agent(
    loops: &mut JoinSet<()>,
    cancel: &CancellationToken,
    parts: AgentParts,
) -> Result<(Agent, HostDescription)> {
    let dataplane = Arc::clone(&parts.dataplane);
    let description = parts.host.describe(parts.description, dataplane).await?;
    let (told, described) =
        watch::channel(with_roots(&description.watch().borrow(), &parts.identity));
    loops.spawn(tell_roots(
        description.watch(),
        Arc::clone(&parts.identity),
        told,
        cancel.clone(),
    ));
    let started = Agent::start(AgentConfig {
        data_dir: parts.data_dir,
        node_id: parts.identity.node_id(),
        remotes: parts.remotes,
        data_path_addr: parts.data_path_addr,
        description: described,
        connector: Arc::new(parts.identity),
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
        Ok(agent) => Ok((agent, description)),
        Err(error) => {
            description.stop().await;
            Err(error.into())
        }
    }
}

/// What the host says of itself, and whose certificate the node has.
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

/// Keeps [`with_roots`] true: a rotation of the root goes by it.
async fn tell_roots(
    mut host: watch::Receiver<NodeDescription>,
    identity: Arc<Identity>,
    told: watch::Sender<NodeDescription>,
    cancel: CancellationToken,
) {
    let mut renewed = identity.changed();
    loop {
        let now = with_roots(&host.borrow_and_update(), &identity);
        if *told.borrow() != now {
            told.send_replace(now);
        }
        tokio::select! {
            () = cancel.cancelled() => return,
            Ok(()) = host.changed() => {}
            Ok(()) = renewed.changed() => {}
        }
    }
}

/// Tells `main` when the agent's store fails: nothing is taken in any more, while tasks go on.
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

/// Tells what the session says of this node's role and of the managers.
async fn tell_session(
    mut session: watch::Receiver<SessionState>,
    role: watch::Sender<Granted>,
    managers: watch::Sender<Vec<String>>,
    cancel: CancellationToken,
) {
    loop {
        let state = session.borrow_and_update().clone();
        if let Some(info) = state.info {
            if let Some(node) = &info.node {
                // What an earlier session has said may be older than the certificate.
                let trusted = RootDigest::of_pem(&info.root_ca_pem)
                    .ok()
                    .filter(|_| state.manager.is_some());
                let granted = Granted {
                    roots: trusted.map(|root| match info.next_root_digest.as_str() {
                        "" => [root.to_string(), root.to_string()],
                        next => [next.to_owned(), root.to_string()],
                    }),
                    role: node.role(),
                    since: node.role_since,
                };
                role.send_if_modified(|role| std::mem::replace(role, granted.clone()) != granted);
            }
            let addrs: Vec<String> = info.managers.into_iter().map(|peer| peer.addr).collect();
            if !addrs.is_empty() {
                managers.send_if_modified(|known| {
                    let news = *known != addrs;
                    *known = addrs;
                    news
                });
            }
        }
        tokio::select! {
            () = cancel.cancelled() => return,
            changed = session.changed() => if changed.is_err() {
                // The agent has left; renewal goes on with what is known until the end.
                cancel.cancelled().await;
                return;
            }
        }
    }
}

/// Starts the manager when the certificate becomes a manager's, stops it when it becomes a worker's,
/// and has it join anew when the raft group has taken it out without the certificate changing.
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
            // An error means that the manager is gone; then something else has happened.
            let told = match &mut expelled {
                Some(expelled) => expelled.wait_for(Option::is_some).await.is_ok(),
                None => false,
            };
            if !told {
                std::future::pending::<()>().await;
            }
        };
        let again = async {
            match &failed {
                Some(error) => {
                    tracing::warn!(
                        error = format!("{error:#}"),
                        "the manager is not started, will try again"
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
        // Of no use under a raft ID that the group has given up.
        context.retire_log().await?;
    }
    match (context.identity.role(), manager.is_some()) {
        (NodeRole::Manager, false) => {
            context.slot.close(PREPARING);
            context.raft_dir.keep_orphan().await?;
            context.rotate_data_key()?;
            let beginning = Beginning::resume(&context.raft_dir, remotes);
            *manager = Some(RunningManager::start(context, beginning, stop).await?);
            tracing::info!("this node is a manager now");
        }
        (NodeRole::Worker, running) => {
            if running && let Some(running) = manager.take() {
                running.stop(context).await;
                tracing::info!("this node is a worker now");
            }
            context.slot.close(WORKER);
            // It was taken out of the group; as a manager again it will be a new member.
            context.retire_log().await?;
            context.rotate_data_key()?;
            // Only managers are locked.
            context.key_store.seal_with(None)?;
        }
        (NodeRole::Manager, true) => {}
    }
    Ok(())
}
