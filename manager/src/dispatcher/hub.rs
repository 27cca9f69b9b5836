//! Watches the store and sends each agent session the changes that affect its node.
//!
//! One loop owns the session registry. It computes a batch of changes once and touches only the
//! affected sessions. If the loop falls behind the store's change history, or the store installs a
//! snapshot, it compares the two states instead.
//!
//! A session has at most one update in flight, and all sessions share a limit on the bytes in
//! flight (`Window`). A change that affects thousands of nodes is thus encoded and sent only as
//! fast as agents read it, so heartbeats and requests never wait for the whole fan-out. Later
//! changes are not queued: a session's next update is the difference between the state it last
//! received and the newest state, so batches grow with the load. Nodes whose own tasks changed are
//! updated first. An update that stays unacknowledged eventually stops counting against the byte
//! limit, so a slow session cannot block the hub.

mod info;
mod queue;
mod window;

mod injected_bug;

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use swarm_proto::bug_injection::Bug;
use swarm_proto::v1::{AssignmentChange, ManagerPeer, SessionInfo};
use swarm_proto::{NetworkId, NodeId, SessionId};
use swarm_store::{Change, Consensus, State, Store, Watch, WatchError};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::Status;

use self::info::{leaderless_sessions, managers_of};
use self::queue::{ChangeKind, NextPass, Queued, UpdateQueue};
use self::window::{Reservation, Window};
use super::assignments::{CommonChanges, Delta, Journal, Missed, NodeAssignments, Tables};
use super::liveness::LeaderContact;
use crate::timing::CHANGES_PAUSE;

/// Capacity of a session's queue: its one update in flight, plus acknowledgements of reports.
const SESSION_QUEUE: usize = 32;
/// Capacity of the queue of commands from sessions.
const COMMANDS: usize = 256;
/// Number of sessions that are served before the loop yields.
const SESSIONS_PER_PASS: usize = 32;
/// Maximum number of events collected into one batch of changes.
const EVENTS: usize = 2048;
/// Maximum number of commands handled in one batch.
const COMMAND_BATCH: usize = 64;

/// An item for a session to send to its agent.
#[derive(Debug)]
pub(super) enum Update {
    /// The node's complete assignments, or a change to them.
    Assignments {
        /// The state revision that the change applies to; `None` for the complete assignments.
        applies_to: Option<u64>,
        results_in: u64,
        /// Changes to network tables. The agent applies them before the node's `own` changes.
        shared: Vec<CommonChanges>,
        own: Vec<AssignmentChange>,
    },
    /// New information about the node, the managers or the cluster.
    Info(Box<SessionInfo>),
    /// Status reports are committed up to this sequence number.
    StatusAck(u64),
}

/// The channels of a registered session.
#[derive(Debug)]
pub(super) struct Registered {
    /// The session information at the time of the initial assignment set. Later changes arrive as
    /// updates.
    pub(super) info: Option<Box<SessionInfo>>,
    pub(super) updates: mpsc::Receiver<Update>,
    /// The sender for `updates`. Acknowledgements use it to stay in order with the other updates.
    pub(super) queue: mpsc::Sender<Update>,
    /// Receives the reason when the hub ends the session.
    pub(super) ended: oneshot::Receiver<Status>,
}

enum Command {
    Open {
        node_id: NodeId,
        session_id: SessionId,
        reply: oneshot::Sender<Registered>,
    },
    /// The session has sent its update.
    Ready {
        node_id: NodeId,
        session_id: SessionId,
    },
    /// The agent has acknowledged the session's last update.
    Settled {
        node_id: NodeId,
        session_id: SessionId,
    },
    Close {
        node_id: NodeId,
        session_id: SessionId,
    },
}

/// The handle through which sessions send commands to the hub's loop.
#[derive(Clone, Debug)]
pub(super) struct Hub {
    commands: mpsc::Sender<Command>,
}

impl Hub {
    /// Registers a session and ends any older session of the same node. The first update is the
    /// node's complete assignment set.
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

    /// Reports that the session has sent its update and can take another. Sending a status
    /// acknowledgement does not count as an update.
    pub(super) async fn ready(&self, node_id: NodeId, session_id: SessionId) {
        let command = Command::Ready {
            node_id,
            session_id,
        };
        self.send(command).await;
    }

    /// Reports that the agent has acknowledged the session's last update.
    pub(super) async fn settled(&self, node_id: NodeId, session_id: SessionId) {
        let command = Command::Settled {
            node_id,
            session_id,
        };
        self.send(command).await;
    }

    async fn send(&self, command: Command) {
        // Ignore errors: if the hub has stopped, no session is registered any more.
        let _ = self.commands.send(command).await;
    }

    /// Unregisters the session.
    pub(super) async fn close(&self, node_id: NodeId, session_id: SessionId) {
        let command = Command::Close {
            node_id,
            session_id,
        };
        self.send(command).await;
    }
}

/// Creates the hub. Returns its handle and its loop.
pub(super) fn hub(
    consensus: Arc<dyn Consensus>,
    leader_contact: watch::Receiver<LeaderContact>,
    cancel: CancellationToken,
) -> (Hub, impl Future<Output = ()> + Send) {
    let (commands, received) = mpsc::channel(COMMANDS);
    let (state, watch) = consensus.store().watch();
    let registry = Registry {
        managers: managers_of(&state),
        leader_contact: *leader_contact.borrow(),
        state,
        sessions: HashMap::new(),
        holders: HashMap::new(),
        tables: Tables::default(),
        journal: Journal::default(),
        window: Window::default(),
        due: UpdateQueue::default(),
    };
    (
        Hub { commands },
        run(consensus, registry, watch, received, leader_contact, cancel),
    )
}

async fn run(
    consensus: Arc<dyn Consensus>,
    mut registry: Registry,
    mut watch: Watch,
    mut commands: mpsc::Receiver<Command>,
    mut leader_contact: watch::Receiver<LeaderContact>,
    cancel: CancellationToken,
) {
    // While sessions wait for updates, the loop reads no new store changes until this time.
    let mut paused_until = Instant::now();
    loop {
        let waiting = registry.serve(Instant::now());
        let pause = match waiting {
            NextPass::Idle => None,
            _ => Some(paused_until),
        };
        tokio::select! {
            () = cancel.cancelled() => return,
            command = commands.recv() => match command {
                Some(command) => {
                    registry.handle(command);
                    // Handle pending commands in one batch, so that sessions that need the same
                    // delta can share its computation.
                    for _ in 1..COMMAND_BATCH {
                        match commands.try_recv() {
                            Ok(command) => registry.handle(command),
                            Err(_) => break,
                        }
                    }
                }
                None => return,
            },
            Ok(()) = leader_contact.changed() => {
                let leader_contact = *leader_contact.borrow_and_update();
                registry.set_leader_contact(leader_contact);
            }
            change = next_after(pause, &mut watch) => {
                let changes = change.and_then(|first| watch.drain(first, EVENTS));
                match changes {
                    Ok(changes) => registry.follow(&changes),
                    Err(WatchError::Lagged { .. }) => watch = registry.catch_up(consensus.store()),
                    Err(WatchError::Closed) => return,
                }
                paused_until = Instant::now() + CHANGES_PAUSE;
            }
            () = next_pass(waiting) => {}
        }
        // Yield to the sessions and requests that share this thread.
        tokio::task::yield_now().await;
    }
}

/// Waits until queued sessions can be served.
async fn next_pass(waiting: NextPass) {
    match waiting {
        NextPass::Idle => std::future::pending().await,
        NextPass::Now => {}
        NextPass::Until(time) => tokio::time::sleep_until(time).await,
    }
}

async fn next_after(time: Option<Instant>, watch: &mut Watch) -> Result<Change, WatchError> {
    if let Some(time) = time.filter(|time| *time > Instant::now()) {
        tokio::time::sleep_until(time).await;
    }
    watch.next().await
}

struct Registry {
    /// The newest state that the hub has processed.
    state: Arc<State>,
    /// All managers in `state`.
    managers: Vec<ManagerPeer>,
    /// This manager's contact with the leader.
    leader_contact: LeaderContact,
    sessions: HashMap<NodeId, Subscriber>,
    /// For each network, the nodes that use the network and have a session with this manager.
    holders: HashMap<NetworkId, BTreeSet<NodeId>>,
    /// Cached network tables as of `state`.
    tables: Tables,
    /// The recent changes that led to `state`.
    journal: Journal,
    window: Window,
    due: UpdateQueue,
}

struct Subscriber {
    session_id: SessionId,
    set: NodeAssignments,
    /// The state revision of the last update sent to the agent.
    revision: u64,
    /// Whether the session has an update that it has not sent yet.
    sending: bool,
    /// The changes that the session has missed; `None` if it is up to date.
    behind: Option<Missed>,
    /// The bytes reserved for this session in the flow-control window.
    reservation: Option<Reservation>,
    queued: Queued,
    /// Whether a [`SessionInfo`] update is pending.
    info_pending: bool,
    /// Whether the agent is told that this manager has no contact with the leader.
    leaderless: bool,
    queue: mpsc::Sender<Update>,
    end: oneshot::Sender<Status>,
}

impl Registry {
    fn handle(&mut self, command: Command) {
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
                    self.window.release_reservation(&mut entry.reservation);
                }
            }
            Command::Close {
                node_id,
                session_id,
            } => {
                let current = self.sessions.get(&node_id);
                if current.is_some_and(|entry| entry.session_id == session_id) {
                    let lost = self.forget(&node_id);
                    if Bug::SessionLostEndpoints.enabled() {
                        self.delete_endpoints(&node_id, lost);
                    }
                }
            }
        }
    }

    fn open(&mut self, node_id: NodeId, session_id: SessionId, reply: oneshot::Sender<Registered>) {
        self.end(
            &node_id,
            Status::aborted("a newer session of this node has begun"),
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
            reservation: None,
            queued: Queued::default(),
            info_pending: false,
            leaderless: self.sessions.len() < leaderless_sessions(self.leader_contact),
            queue: queue.clone(),
            end,
        };
        let bytes = complete.encoded_len();
        // Cannot fail: the queue is empty.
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
                .reserve(&node_id, &mut entry.reservation, bytes, Instant::now());
            self.sessions.insert(node_id, entry);
        } else {
            // The session was cancelled during registration, so remove its node from the networks'
            // subscriber lists.
            for network in entry.set.networks() {
                release(&mut self.holders, network, &node_id);
            }
        }
    }

    /// Removes a session from the registry.
    fn forget(&mut self, node_id: &NodeId) -> Option<Subscriber> {
        let mut entry = self.sessions.remove(node_id)?;
        self.window.release_reservation(&mut entry.reservation);
        for network in entry.set.networks() {
            release(&mut self.holders, network, node_id);
        }
        Some(entry)
    }

    fn end(&mut self, node_id: &NodeId, why: Status) {
        if let Some(entry) = self.forget(node_id) {
            // The session may already have ended.
            let _ = entry.end.send(why);
        }
    }

    /// Processes store changes and queues the affected sessions.
    fn follow(&mut self, changes: &[Change]) {
        let prior = self.state.clone();
        let Some(delta) = Delta::new(&prior, changes) else {
            return;
        };
        self.state = delta.state().clone();
        // Finding the oldest state in use visits all sessions, so a large cluster does it rarely.
        if self.journal.deltas() > self.sessions.len() {
            let behind = self.sessions.values().filter_map(|it| it.behind.as_ref());
            self.journal
                .forget(behind.map(Missed::index).fold(prior.index(), u64::min));
        }
        self.journal.push(&prior, &delta);
        self.tables.forget(&delta);
        for node_id in delta.nodes() {
            self.miss(node_id, &prior, &delta, ChangeKind::Own);
        }
        for network in delta.networks() {
            let Some(holders) = self.holders.remove(network) else {
                continue;
            };
            for node_id in &holders {
                self.miss(node_id, &prior, &delta, ChangeKind::Tables);
            }
            self.holders.insert(network.clone(), holders);
        }
        self.inform(&prior, changes);
    }

    /// Records that a delta affects the node, and queues its session.
    fn miss(&mut self, node_id: &NodeId, prior: &Arc<State>, delta: &Delta, kind: ChangeKind) {
        let Some(entry) = self.sessions.get_mut(node_id) else {
            return;
        };
        let behind = &mut entry.behind;
        let missed = behind.get_or_insert_with(|| Missed::since(prior.clone()));
        if kind == ChangeKind::Own {
            missed.add(delta, node_id);
        }
        if !entry.sending {
            self.due.push(node_id, &mut entry.queued, kind);
        }
    }

    /// Marks the session as ready for another update.
    fn ready(&mut self, node_id: &NodeId, session_id: &SessionId) {
        let Some(entry) = self.sessions.get_mut(node_id) else {
            return;
        };
        if entry.session_id != *session_id {
            return;
        }
        entry.sending = false;
        if std::mem::take(&mut entry.info_pending) {
            self.send_info(node_id);
        } else if let Some(missed) = &entry.behind {
            let kind = if missed.own_tasks() {
                ChangeKind::Own
            } else {
                ChangeKind::Tables
            };
            self.due.push(node_id, &mut entry.queued, kind);
        }
    }

    /// Sends updates to queued sessions until the flow-control window is full or
    /// `SESSIONS_PER_PASS` sessions are served.
    fn serve(&mut self, now: Instant) -> NextPass {
        while let Some((node_id, number)) = self.window.overdue(now) {
            let reservation = self
                .sessions
                .get_mut(&node_id)
                .map(|entry| &mut entry.reservation);
            let overdue = |reservation: &&mut Option<Reservation>| {
                reservation.as_ref().is_some_and(|p| p.number == number)
            };
            if let Some(reservation) = reservation.filter(overdue) {
                self.window.release_reservation(reservation);
            }
        }
        let mut served = 0;
        while served < SESSIONS_PER_PASS && !self.window.is_full() {
            let Some((node_id, kind)) = self.due.pop() else {
                return NextPass::Idle;
            };
            let Some(entry) = self.sessions.get_mut(&node_id) else {
                continue;
            };
            entry.queued.popped(kind);
            // The session is queued again when it reports that it is ready.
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
            return NextPass::Idle;
        }
        match self.window.next() {
            Some(next) if self.window.is_full() => NextPass::Until(next),
            _ => NextPass::Now,
        }
    }

    /// Sends an idle session the changes in `delta` that affect its node. The delta must start at
    /// the state that the session's assignment set reflects.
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
            .reserve(&node_id, &mut entry.reservation, bytes, Instant::now());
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
                tracing::warn!(node = %node_id, "the agent reads its assignments too slowly; closing its session");
                self.end(
                    node_id,
                    Status::resource_exhausted("the agent reads its assignments too slowly"),
                );
            }
            Err(mpsc::error::TrySendError::Closed(_)) => {
                self.forget(node_id);
            }
        }
    }

    /// Recovers from missed changes by comparing the last known state with the newest one.
    fn catch_up(&mut self, store: &Store) -> Watch {
        let (state, watch) = store.watch();
        let change = Change::between(&self.state, state);
        tracing::info!(
            objects = change.events.len(),
            behind = change.index.saturating_sub(self.state.index()),
            "the dispatcher fell behind; resuming from the newest state"
        );
        self.follow(&[change]);
        watch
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

/// Returns the error message for an agent whose node was removed.
pub(super) fn removed(node_id: &NodeId) -> String {
    format!("node {node_id} has been removed from the cluster")
}

#[cfg(test)]
mod tests;
