//! Follows the store and hands every session its part of each change.
//!
//! One loop owns the registry of sessions. A batch of changes is worked out
//! once; only sessions that it concerns are touched. When the store has gone on
//! further than it remembers (or got a snapshot), two states are compared instead.
//!
//! A session has one update on its way at a time, and all sessions together have so many bytes (`Window`): what a
//! change means for thousands of nodes is made and sent as fast as it is taken, so that heartbeats and requests never
//! wait behind all of it. What happens meanwhile is not queued: when it is a session's turn it gets the difference
//! between the state that its node was told of and the newest one. So the more there is to do, the more
//! goes together. Nodes whose own tasks have changed go first. A session that is slow has its
//! place for a moment only, and nothing here waits for it.

mod queue;
mod window;

mod museum;

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use swarm_proto::museum::Bug;
use swarm_proto::v1::{AssignmentChange, ManagerPeer, Node, SessionInfo};
use swarm_proto::{NetworkId, NodeId, SessionId, defaults};
use swarm_store::{Change, Consensus, Event, State, Store, Watch, WatchError};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::Status;

use self::queue::{NextTurn, Queued, Turns, What};
use self::window::{Window, WindowPlace};
use super::assignments::{CommonChanges, Delta, Journal, Missed, NodeAssignments, Tables};
use super::liveness::Hearing;
use crate::timing::CHANGES_PAUSE;

/// The one update on its way to a session, and acknowledgements of reports.
const SESSION_QUEUE: usize = 32;
/// Sessions that wait to be registered.
const COMMANDS: usize = 256;
/// Sessions that are given their updates before others have their turn on this thread.
const TURN: usize = 32;
/// Events after which no more are worked out together.
const EVENTS: usize = 2048;
/// Sessions that are told while it is doubtful that a leader hears this manager.
const DOUBTFUL: usize = 50;
/// Commands that are obeyed together.
const COMMANDS_TOGETHER: usize = 64;

/// Something for a session to send.
#[derive(Debug)]
pub(super) enum Update {
    /// The node's set, or a change to it.
    Assignments {
        /// The revision that the change starts from; the whole set has none.
        applies_to: Option<u64>,
        results_in: u64,
        /// First, and then
        shared: Vec<CommonChanges>,
        own: Vec<AssignmentChange>,
    },
    /// The node itself or the managers have changed.
    Info(Box<SessionInfo>),
    /// Committed up to this sequence.
    StatusAck(u64),
}

/// A session as it is registered.
#[derive(Debug)]
pub(super) struct Registered {
    /// As of the complete set; changes follow.
    pub(super) info: Option<Box<SessionInfo>>,
    pub(super) updates: mpsc::Receiver<Update>,
    /// For what else goes to the session, in order with the rest.
    pub(super) queue: mpsc::Sender<Update>,
    /// Why the hub ends the session.
    pub(super) ended: oneshot::Receiver<Status>,
}

enum Command {
    Open {
        node_id: NodeId,
        session_id: SessionId,
        reply: oneshot::Sender<Registered>,
    },
    /// What the session was given is on its way.
    Ready {
        node_id: NodeId,
        session_id: SessionId,
    },
    /// The agent has acknowledged what the session was given last.
    Settled {
        node_id: NodeId,
        session_id: SessionId,
    },
    Close {
        node_id: NodeId,
        session_id: SessionId,
    },
}

/// Where sessions register.
#[derive(Clone, Debug)]
pub(super) struct Hub {
    commands: mpsc::Sender<Command>,
}

impl Hub {
    /// Registers a session; an older one of the same node is ended. The first
    /// update is the complete set.
    pub(super) async fn open(
        &self,
        node_id: NodeId,
        session_id: SessionId,
    ) -> Result<Registered, Status> {
        let (reply, registered) = oneshot::channel();
        let command = Command::Open {
            node_id,
            session_id,
            reply,
        };
        let stopping = || Status::unavailable("the manager is stopping");
        self.commands.send(command).await.map_err(|_| stopping())?;
        registered.await.map_err(|_| stopping())
    }

    /// The session has sent its update, which was no acknowledgement: it can have another.
    pub(super) async fn ready(&self, node_id: NodeId, session_id: SessionId) {
        let command = Command::Ready {
            node_id,
            session_id,
        };
        self.send(command).await;
    }

    /// The agent has what the session has sent.
    pub(super) async fn settled(&self, node_id: NodeId, session_id: SessionId) {
        let command = Command::Settled {
            node_id,
            session_id,
        };
        self.send(command).await;
    }

    async fn send(&self, command: Command) {
        // When the hub has ended, so have its registrations.
        let _ = self.commands.send(command).await;
    }

    /// The session is over.
    pub(super) async fn close(&self, node_id: NodeId, session_id: SessionId) {
        let command = Command::Close {
            node_id,
            session_id,
        };
        self.send(command).await;
    }
}

/// The registry and its loop.
pub(super) fn hub(
    consensus: Arc<dyn Consensus>,
    hearing: watch::Receiver<Hearing>,
    cancel: CancellationToken,
) -> (Hub, impl Future<Output = ()> + Send) {
    let (commands, received) = mpsc::channel(COMMANDS);
    let (state, watch) = consensus.store().watch();
    let registry = Registry {
        managers: managers_of(&state),
        hearing: *hearing.borrow(),
        state,
        sessions: HashMap::new(),
        holders: HashMap::new(),
        tables: Tables::default(),
        journal: Journal::default(),
        window: Window::default(),
        due: Turns::default(),
    };
    (
        Hub { commands },
        run(consensus, registry, watch, received, hearing, cancel),
    )
}

async fn run(
    consensus: Arc<dyn Consensus>,
    mut registry: Registry,
    mut watch: Watch,
    mut commands: mpsc::Receiver<Command>,
    mut hearing: watch::Receiver<Hearing>,
    cancel: CancellationToken,
) {
    // No change is looked at before, while sessions wait for their turn.
    let mut rested = Instant::now();
    loop {
        let waiting = registry.serve(Instant::now());
        let pause = match waiting {
            NextTurn::Nobody => None,
            _ => Some(rested),
        };
        tokio::select! {
            () = cancel.cancelled() => return,
            command = commands.recv() => match command {
                Some(command) => {
                    registry.obey(command);
                    // Those that are ready together often miss the same.
                    for _ in 1..COMMANDS_TOGETHER {
                        match commands.try_recv() {
                            Ok(command) => registry.obey(command),
                            Err(_) => break,
                        }
                    }
                }
                None => return,
            },
            Ok(()) = hearing.changed() => {
                let hearing = *hearing.borrow_and_update();
                registry.stand(hearing);
            }
            change = next_after(pause, &mut watch) => {
                let changes = change.and_then(|first| watch.drain(first, EVENTS));
                match changes {
                    Ok(changes) => registry.follow(&changes),
                    Err(WatchError::Lagged { .. }) => watch = registry.catch_up(consensus.store()),
                    Err(WatchError::Closed) => return,
                }
                rested = Instant::now() + CHANGES_PAUSE;
            }
            () = turn(waiting) => {}
        }
        // Sessions and requests have the same threads, and are to have their turn.
        tokio::task::yield_now().await;
    }
}

/// Returns when sessions that wait can have their turn.
async fn turn(waiting: NextTurn) {
    match waiting {
        NextTurn::Nobody => std::future::pending().await,
        NextTurn::Next => {}
        NextTurn::Until(time) => tokio::time::sleep_until(time).await,
    }
}

async fn next_after(time: Option<Instant>, watch: &mut Watch) -> Result<Change, WatchError> {
    if let Some(time) = time.filter(|time| *time > Instant::now()) {
        tokio::time::sleep_until(time).await;
    }
    watch.next().await
}

struct Registry {
    /// What all sets are true of.
    state: Arc<State>,
    /// All managers in that state.
    managers: Vec<ManagerPeer>,
    /// Whether a leader hears this manager.
    hearing: Hearing,
    sessions: HashMap<NodeId, Subscriber>,
    /// Nodes with a session that hold each network.
    holders: HashMap<NetworkId, BTreeSet<NodeId>>,
    /// As they are in that state.
    tables: Tables,
    /// What has led to that state.
    journal: Journal,
    window: Window,
    due: Turns,
}

struct Subscriber {
    session_id: SessionId,
    set: NodeAssignments,
    /// Revision that was sent last.
    revision: u64,
    /// It has an update that it has not sent yet.
    sending: bool,
    /// What has happened since the state that the set is true of, if that is not the newest.
    behind: Option<Missed>,
    /// Its place in the window.
    place: Option<WindowPlace>,
    queued: Queued,
    /// It is to be told of its node and the managers,
    uninformed: bool,
    /// among that, that no leader hears this one.
    leaderless: bool,
    queue: mpsc::Sender<Update>,
    end: oneshot::Sender<Status>,
}

impl Registry {
    fn obey(&mut self, command: Command) {
        match command {
            Command::Open {
                node_id,
                session_id,
                reply,
            } => self.open(node_id, session_id, reply),
            Command::Ready {
                node_id,
                session_id,
            } => self.ready(&node_id, &session_id),
            Command::Settled {
                node_id,
                session_id,
            } => {
                let entry = self.sessions.get_mut(&node_id);
                if let Some(entry) = entry.filter(|entry| entry.session_id == session_id) {
                    self.window.take_back(&mut entry.place);
                }
            }
            Command::Close {
                node_id,
                session_id,
            } => {
                let current = self.sessions.get(&node_id);
                if current.is_some_and(|entry| entry.session_id == session_id) {
                    let lost = self.forget(&node_id);
                    if Bug::SessionLostEndpoints.is_back() {
                        self.delete_endpoints(&node_id, lost);
                    }
                }
            }
        }
    }

    fn open(&mut self, node_id: NodeId, session_id: SessionId, reply: oneshot::Sender<Registered>) {
        self.end(
            &node_id,
            Status::aborted(
                "a newer session of this node has begun; if that goes on, another machine has a copy of this one's /var/lib/swarm: there, stop swarmd and empty that directory",
            ),
        );
        let (queue, updates) = mpsc::channel(SESSION_QUEUE);
        let (end, ended) = oneshot::channel();
        let set = NodeAssignments::of(&self.state, &node_id);
        for network in set.networks() {
            self.holders
                .entry(network.clone())
                .or_default()
                .insert(node_id.clone());
        }
        let complete = set.complete(&self.state, &mut self.tables);
        let mut entry = Subscriber {
            session_id,
            set,
            revision: self.state.index(),
            sending: true,
            behind: None,
            place: None,
            queued: Queued::default(),
            uninformed: false,
            leaderless: self.sessions.len() < told(self.hearing),
            queue: queue.clone(),
            end,
        };
        let bytes = complete.encoded_len();
        // The queue is empty: it fits.
        let _ = queue.try_send(Update::Assignments {
            applies_to: None,
            results_in: entry.revision,
            shared: complete.shared,
            own: complete.own,
        });
        let registered = Registered {
            info: Some(Box::new(self.info(&node_id, entry.leaderless))),
            updates,
            queue,
            ended,
        };
        if reply.send(registered).is_ok() {
            self.window
                .give(&node_id, &mut entry.place, bytes, Instant::now());
            self.sessions.insert(node_id, entry);
        } else {
            // Nobody waits for it any more.
            for network in entry.set.networks() {
                release(&mut self.holders, network, &node_id);
            }
        }
    }

    /// Takes a session out of the registry.
    fn forget(&mut self, node_id: &NodeId) -> Option<Subscriber> {
        let mut entry = self.sessions.remove(node_id)?;
        self.window.take_back(&mut entry.place);
        for network in entry.set.networks() {
            release(&mut self.holders, network, node_id);
        }
        Some(entry)
    }

    fn end(&mut self, node_id: &NodeId, why: Status) {
        if let Some(entry) = self.forget(node_id) {
            // It may have ended by itself meanwhile.
            let _ = entry.end.send(why);
        }
    }

    /// Takes in what has changed. Those that it concerns get a turn.
    fn follow(&mut self, changes: &[Change]) {
        let prior = self.state.clone();
        let Some(delta) = Delta::new(&prior, changes) else {
            return;
        };
        self.state = delta.state().clone();
        self.journal.push(&prior, &delta);
        self.tables.forget(&delta);
        for node_id in delta.nodes() {
            self.miss(node_id, &prior, &delta, What::Own);
        }
        for network in delta.networks() {
            let Some(holders) = self.holders.remove(network) else {
                continue;
            };
            for node_id in &holders {
                self.miss(node_id, &prior, &delta, What::Tables);
            }
            self.holders.insert(network.clone(), holders);
        }
        self.inform(&prior, changes);
    }

    /// Has a session told of a delta that concerns it when it is its turn.
    fn miss(&mut self, node_id: &NodeId, prior: &Arc<State>, delta: &Delta, what: What) {
        let Some(entry) = self.sessions.get_mut(node_id) else {
            return;
        };
        let behind = &mut entry.behind;
        let missed = behind.get_or_insert_with(|| Missed::since(prior.clone()));
        if what == What::Own {
            missed.add(delta, node_id);
        }
        if !entry.sending {
            self.due.push(node_id, &mut entry.queued, what);
        }
    }

    /// The session can have another update.
    fn ready(&mut self, node_id: &NodeId, session_id: &SessionId) {
        let Some(entry) = self.sessions.get_mut(node_id) else {
            return;
        };
        if entry.session_id != *session_id {
            return;
        }
        entry.sending = false;
        if std::mem::take(&mut entry.uninformed) {
            self.tell(node_id);
        } else if let Some(missed) = &entry.behind {
            let what = match missed.own_tasks() {
                true => What::Own,
                false => What::Tables,
            };
            self.due.push(node_id, &mut entry.queued, what);
        }
    }

    /// Gives sessions that wait their turn, as many as have one now.
    fn serve(&mut self, now: Instant) -> NextTurn {
        while let Some((node_id, number)) = self.window.overdue(now) {
            let place = self
                .sessions
                .get_mut(&node_id)
                .map(|entry| &mut entry.place);
            let overdue = |place: &&mut Option<WindowPlace>| {
                place.as_ref().is_some_and(|p| p.number == number)
            };
            if let Some(place) = place.filter(overdue) {
                self.window.take_back(place);
            }
        }
        let mut served = 0;
        while served < TURN && !self.window.is_full() {
            let Some((node_id, what)) = self.due.pop() else {
                return NextTurn::Nobody;
            };
            let Some(entry) = self.sessions.get_mut(&node_id) else {
                continue;
            };
            entry.queued.popped(what);
            // It says when it is ready.
            if entry.sending {
                continue;
            }
            if let Some(missed) = entry.behind.take() {
                let delta = self.journal.catch_up(&entry.set, missed, &self.state);
                self.advance(node_id, &delta);
                served += 1;
            }
        }
        if self.due.is_empty() {
            return NextTurn::Nobody;
        }
        match self.window.next() {
            Some(next) if self.window.is_full() => NextTurn::Until(next),
            _ => NextTurn::Next,
        }
    }

    /// Gives a session that is ready what a delta, which begins where its set is, means for it.
    fn advance(&mut self, node_id: NodeId, delta: &Delta) {
        let Some(entry) = self.sessions.get_mut(&node_id) else {
            return;
        };
        let advance = entry.set.advance(delta, &mut self.tables);
        let bytes = advance.encoded_len();
        for network in advance.gained {
            self.holders
                .entry(network)
                .or_default()
                .insert(node_id.clone());
        }
        for network in &advance.lost {
            release(&mut self.holders, network, &node_id);
        }
        if advance.shared.is_empty() && advance.own.is_empty() {
            return;
        }
        self.window
            .give(&node_id, &mut entry.place, bytes, Instant::now());
        let results_in = delta.state().index();
        let update = Update::Assignments {
            applies_to: Some(std::mem::replace(&mut entry.revision, results_in)),
            results_in,
            shared: advance.shared,
            own: advance.own,
        };
        self.send(&node_id, update);
    }

    fn send(&mut self, node_id: &NodeId, update: Update) {
        let Some(entry) = self.sessions.get_mut(node_id) else {
            return;
        };
        match entry.queue.try_send(update) {
            Ok(()) => entry.sending = true,
            Err(mpsc::error::TrySendError::Full(_)) => {
                tracing::warn!(node = %node_id, "the agent does not keep up; ending its session");
                self.end(
                    node_id,
                    Status::resource_exhausted("the agent does not keep up"),
                );
            }
            Err(mpsc::error::TrySendError::Closed(_)) => {
                self.forget(node_id);
            }
        }
    }

    /// Tells sessions what they must know of nodes and managers.
    fn inform(&mut self, prior: &State, changes: &[Change]) {
        let mut nodes = BTreeSet::new();
        let mut everyone = false;
        for event in changes.iter().flat_map(|change| change.events.iter()) {
            match event {
                Event::Node { old, new } => {
                    nodes.insert(NodeId::from(event.id()));
                    let manager = |node: &Option<Arc<Node>>| {
                        let status = node.as_ref()?.manager_status.as_ref()?;
                        Some(status.addr.clone())
                    };
                    everyone |= manager(old) != manager(new);
                }
                Event::Cluster { .. } => {
                    everyone |= cluster_info(prior) != cluster_info(&self.state)
                }
                _ => {}
            }
        }
        for node_id in &nodes {
            if Bug::RemovedNodeServed.is_back() {
                continue;
            }
            if self.state.node(node_id).is_none() {
                self.end(node_id, swarm_identity::removed(removed(node_id)));
            }
        }
        if everyone {
            self.managers = managers_of(&self.state);
            nodes = self.sessions.keys().cloned().collect();
        }
        for node_id in nodes
            .iter()
            .filter(|id| self.sessions.contains_key(*id))
            .cloned()
            .collect::<Vec<_>>()
        {
            // The agent keeps its node for a recovery, which makes rows from the description and the ingress place.
            let own = |state: &State| {
                let node = state.node(&node_id)?;
                Some((
                    node.spec.clone(),
                    node.role,
                    node.description.clone(),
                    node.ingress.clone(),
                ))
            };
            if everyone || own(prior) != own(&self.state) {
                self.tell(&node_id);
            }
        }
    }

    /// Tells sessions whether a leader hears this manager: few of them while it is doubtful that one does.
    fn stand(&mut self, hearing: Hearing) {
        self.hearing = hearing;
        let told = told(hearing);
        let mut concerned = Vec::new();
        for (place, (node_id, entry)) in self.sessions.iter_mut().enumerate() {
            let leaderless = place < told;
            if std::mem::replace(&mut entry.leaderless, leaderless) != leaderless {
                concerned.push(node_id.clone());
            }
        }
        for node_id in concerned {
            self.tell(&node_id);
        }
    }

    /// Has the session told of its node and the managers, as soon as it is ready.
    fn tell(&mut self, node_id: &NodeId) {
        let Some(entry) = self.sessions.get_mut(node_id) else {
            return;
        };
        if entry.sending {
            entry.uninformed = true;
        } else {
            let leaderless = entry.leaderless;
            let info = self.info(node_id, leaderless);
            self.send(node_id, Update::Info(Box::new(info)));
        }
    }

    /// What a session must know beside its assignments.
    fn info(&self, node_id: &NodeId, leaderless: bool) -> SessionInfo {
        SessionInfo {
            node: self.state.node(node_id).map(|node| Node {
                restricted_volumes: Default::default(),
                ..Node::clone(node)
            }),
            managers: self.managers.clone(),
            leaderless,
            ..cluster_info(&self.state)
        }
    }

    /// Changes were lost: what they come to is seen from the states before and after them.
    fn catch_up(&mut self, store: &Store) -> Watch {
        let (state, watch) = store.watch();
        let change = Change::between(&self.state, state);
        tracing::info!(
            objects = change.events.len(),
            behind = change.index.saturating_sub(self.state.index()),
            "the dispatcher was behind; going on from the newest state"
        );
        self.follow(&[change]);
        watch
    }
}

/// How many sessions are told that no leader hears this manager.
fn told(hearing: Hearing) -> usize {
    match hearing {
        Hearing::Heard => 0,
        Hearing::Doubtful => DOUBTFUL,
        Hearing::Unheard => usize::MAX,
    }
}

fn release(holders: &mut HashMap<NetworkId, BTreeSet<NodeId>>, network: &NetworkId, node: &NodeId) {
    if let Some(nodes) = holders.get_mut(network) {
        nodes.remove(node);
        if nodes.is_empty() {
            holders.remove(network);
        }
    }
}

/// What an agent is told whose node is no longer there.
pub(super) fn removed(node_id: &NodeId) -> String {
    format!("node {node_id} has been removed from the cluster")
}

/// What all sessions are told of the cluster.
fn cluster_info(state: &State) -> SessionInfo {
    let mut info = SessionInfo {
        data_path_port: defaults::DATA_PATH_PORT.into(),
        epoch: state.epoch(),
        ..SessionInfo::default()
    };
    let Some(cluster) = state.cluster() else {
        return info;
    };
    if cluster.data_path_port != 0 {
        info.data_path_port = cluster.data_path_port;
    }
    if let Some(root) = &cluster.root_ca {
        info.root_ca_pem = root.cert_pem.clone();
        info.next_root_digest = root
            .next
            .as_ref()
            .map(|next| next.digest.clone())
            .unwrap_or_default();
    }
    for known in &cluster.client_certificates {
        match known.rights {
            None => info.docker_clients.push(known.fingerprint.clone()),
            Some(_) => info.restricted_clients.push(known.clone()),
        }
    }
    info
}

fn managers_of(state: &State) -> Vec<ManagerPeer> {
    let managers = state.nodes().filter_map(|node| {
        let status = node.manager_status.as_ref()?;
        Some(ManagerPeer {
            node_id: node.id.clone(),
            addr: status.addr.clone(),
        })
    });
    managers.collect()
}

#[cfg(test)]
mod tests;
