//! Safety invariants, checked after every step of a host.
//!
//! The checker follows each manager's store through a watch, so it compares exactly what was
//! applied. The first replica to apply an entry adds it to the reference log; all other replicas
//! must produce the same events for it.

mod state;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use prost::Message as _;
use swarm_identity::KeyMaterial;
use swarm_proto::v1::{NodeRole, NodeState, Object, ObjectKind, UpdateOrder, WatchAction};
use swarm_proto::{NodeId, TaskId};
use swarm_raft::{Progress, RaftNode};
use swarm_store::{
    AnyObject, Change, Consensus as _, Event, Leadership, State, Store, Watch, WatchError,
};
use tokio::sync::watch;

use self::state::{check_event, check_failover, check_state};
use crate::sim::Sim;
use crate::units::HostId;
use crate::volumes::ledger;
use crate::world::{self, digest};
use crate::{nodes, updates};

/// Number of recent states that the reference log retains for comparison with snapshots.
const STATES: usize = 4096;

/// One manager's replica.
struct Replica {
    store: Arc<Store>,
    watch: Watch,
    leadership: watch::Receiver<Leadership>,
    seen: u64,
    progress: Progress,
    /// The term and the set of voters, as last seen while this replica was the leader.
    voters: Option<(u64, BTreeSet<u64>)>,
}

struct Entry {
    digest: u64,
    events: usize,
    /// The expected watch events: action, object ID and version.
    expected_watch: Vec<(i32, String, u64)>,
    state: Option<Arc<State>>,
    by: HostId,
}

/// The history of the cluster as observed from outside.
#[derive(Default)]
pub struct Checker {
    replicas: BTreeMap<HostId, Replica>,
    reference_log: BTreeMap<u64, Entry>,
    /// Index of the first replica when the checker began to follow it. The reference log has no
    /// entries up to this index.
    origin: Option<u64>,
    /// The cluster's ID and epoch. A recovery changes one of them, and begins another log.
    history: Option<(String, u64)>,
    /// Whether there has been such a recovery.
    has_forked: bool,
    leaders: BTreeMap<u64, HostId>,
    materials: BTreeMap<HostId, (NodeId, KeyMaterial)>,
    initialized: bool,
    started: BTreeMap<TaskId, HostId>,
    /// Services that have had a start-first update order.
    start_first: BTreeSet<String>,
    /// By Raft ID: the latest term for which the member reported a durable vote.
    votes: BTreeMap<u64, u64>,
    /// By Raft ID: the commit index when the member became a learner.
    learners: BTreeMap<u64, u64>,
    /// The latest assignment revision that each node has held.
    revisions: BTreeMap<NodeId, u64>,
    /// Nodes that were removed from the cluster.
    removed: BTreeSet<String>,
    /// If set, only these nodes may be marked down.
    allowed_down: Option<BTreeSet<String>>,
    ended: Vec<(u64, HostId, String)>,
    violation: Option<String>,
    /// Statistics of the checks.
    pub counts: Counts,
}

/// Statistics of the checks.
#[derive(Clone, Copy, Debug, Default)]
pub struct Counts {
    /// Entries with events in the reference log.
    pub entries: u64,
    /// Entries compared with the reference log.
    pub compared: u64,
    /// Whole states compared.
    pub states: u64,
    /// Terms with a leader.
    pub terms: u64,
}

thread_local! {
    static CHECKER: RefCell<Checker> = RefCell::default();
}

/// Calls `f` on the checker.
pub fn with<T>(f: impl FnOnce(&mut Checker) -> T) -> T {
    CHECKER.with(|checker| f(&mut checker.borrow_mut()))
}

/// Records an invariant violation. Only the first one is reported.
pub fn report_violation(reason: String) {
    with(|checker| {
        checker.violation.get_or_insert(reason);
    });
}

/// Records that the cluster has been initialized.
pub fn mark_initialized() {
    with(|checker| checker.initialized = true);
}

/// Returns whether the cluster has been initialized.
pub fn initialized() -> bool {
    with(|checker| checker.initialized)
}

/// Returns the current join token for managers or workers.
pub fn token(manager: bool) -> Option<String> {
    let state = newest()?;
    let tokens = state.cluster()?.root_ca.as_ref()?.join_tokens.as_ref()?;
    let token = if manager {
        &tokens.manager
    } else {
        &tokens.worker
    };
    Some(token.clone())
}

/// Records a container start, and checks that the task was never started before.
pub fn started(host: HostId, task: &TaskId) {
    let before = with(|checker| checker.started.insert(task.clone(), host));
    if let Some(before) = before {
        report_violation(format!(
            "task {task} was started on h{host} after it had been started on h{before}"
        ));
    }
}

/// Allows one more start of a task whose node restarts its container.
pub fn restarting(task: &TaskId) {
    with(|checker| checker.started.remove(task));
}

/// Returns whether the node was removed from the cluster.
pub fn removed(node: &str) -> bool {
    with(|checker| checker.removed.contains(node))
}

/// From now on, treats marking any node down as a violation. Only clock faults may remain.
pub fn forbid_down_nodes() {
    with(|checker| checker.allowed_down = Some(BTreeSet::new()));
}

/// Exempts a node from [`forbid_down_nodes`].
pub fn may_be_down(node: &str) {
    with(|checker| {
        if let Some(allowed) = &mut checker.allowed_down {
            allowed.insert(node.to_owned());
        }
    });
}

/// Records that a process exited on its own.
pub fn ended(host: HostId, why: String) {
    with(|checker| checker.ended.push((world::now(), host, why)));
}

/// Returns the hosts whose manager is running.
pub fn serving() -> Vec<HostId> {
    with(|checker| checker.replicas.keys().copied().collect())
}

/// Forgets the log of the only manager, which is lost.
pub fn lose_state() {
    with(Checker::fork);
}

/// Stops following a host whose process has ended.
pub fn gone(host: HostId) {
    with(|checker| {
        checker.replicas.remove(&host);
        checker.materials.remove(&host);
    });
}

/// Returns the key and certificate of one of `managers`, for use by clients.
pub fn material(managers: &[HostId]) -> Option<KeyMaterial> {
    with(|checker| {
        let known = checker.materials.iter();
        let mut known = known.filter(|(host, _)| managers.contains(host));
        known.next().map(|(_, (_, material))| material.clone())
    })
}

/// Returns the most recent state among all replicas.
pub fn newest() -> Option<Arc<State>> {
    with(|checker| {
        let replicas = checker.replicas.values();
        replicas
            .map(|replica| replica.store.state())
            .max_by_key(|state| state.index())
    })
}

/// Returns the host that claims leadership in the highest term.
pub fn leader() -> Option<HostId> {
    with(|checker| {
        let leads = |replica: &Replica| {
            let leadership = replica.leadership.borrow();
            leadership.is_leader.then_some(leadership.term)
        };
        let replicas = checker.replicas.iter();
        replicas
            .filter_map(|(host, replica)| Some((leads(replica)?, *host)))
            .max()
            .map(|(_, host)| host)
    })
}

/// Returns the states of all running replicas, for the final comparison.
pub fn states() -> Vec<(HostId, Arc<State>)> {
    with(|checker| {
        let replicas = checker.replicas.iter();
        replicas
            .map(|(host, replica)| (*host, replica.store.state()))
            .collect()
    })
}

/// What a host did in one step.
pub struct Step {
    /// Whether it voted in a new term.
    pub voted: bool,
    /// Whether it was the first to apply an entry.
    pub committed: bool,
}

/// Checks the invariants after a step of `host`.
pub fn after_step(sim: &mut Sim, host: HostId) -> Step {
    let found = nodes::node(host).and_then(|node| {
        node.with_membership(|member| {
            let raft = member.with_manager(|manager| Arc::clone(manager.raft()));
            // A host that has rejoined has a new node ID.
            let node_id = member.identity.node_id();
            let is_known = |checker: &mut Checker| {
                let known = checker.materials.get(&host);
                known.is_some_and(|(id, _)| *id == node_id)
            };
            let held = (node_id.clone(), member.agent.revision());
            let material = (!with(is_known)).then(|| (node_id, member.identity.material()));
            (raft, material, member.identity.role(), held)
        })
    });
    let raft = found.as_ref().and_then(|(raft, ..)| raft.clone());
    let (violation, voted, committed) = with(|checker| {
        let entries = checker.counts.entries;
        if let Some((.., (node_id, revision))) = &found {
            checker.check_revision(host, node_id, *revision);
        }
        match found {
            // The node is in transition; keep following its current replica, if any.
            None | Some((None, _, NodeRole::Manager, _)) => {}
            Some((None, _, NodeRole::Worker, _)) => {
                checker.replicas.remove(&host);
                checker.materials.remove(&host);
            }
            Some((Some(raft), material, ..)) => {
                if let Some(material) = material {
                    checker.materials.insert(host, material);
                }
                let followed = checker.replicas.get(&host);
                if followed.is_none_or(|replica| !Arc::ptr_eq(&replica.store, raft.store())) {
                    checker.begin(host, &raft);
                }
            }
        }
        checker.follow(host);
        let voted = raft.is_some_and(|raft| checker.follow_raft(host, &raft));
        let committed = checker.counts.entries > entries;
        (checker.violation.take(), voted, committed)
    });
    if let Some(violation) = violation.or_else(|| ledger::check_step(host).err()) {
        sim.fail(violation);
    }
    Step { voted, committed }
}

/// Returns the watch event expected for `event`, or `None` for manager-internal objects.
fn expected_watch(event: &Event) -> Option<(i32, String, u64)> {
    let (old, new) = (event.before(), event.after());
    let action = match (&old, &new) {
        (None, _) => WatchAction::Create,
        (Some(_), None) => WatchAction::Remove,
        (Some(_), Some(_)) => WatchAction::Update,
    };
    let object = new.or(old)?;
    let is_hidden = matches!(
        object.kind(),
        ObjectKind::StackRevision | ObjectKind::StagedPart
    );
    (!is_hidden).then(|| (action as i32, event.id().to_owned(), object.version()))
}

/// Returns the index of the last entry that the checker has seen.
pub fn last_entry() -> u64 {
    with(|checker| checker.reference_log.last_key_value().map_or(0, |it| *it.0))
}

/// Checks that a watch at index `from` received the next entry, `index`, and all of its events.
/// Returns `None` if `index` is not an entry with visible events.
pub fn watched(from: u64, index: u64, events: &[(i32, Object)]) -> Option<Result<(), String>> {
    with(|checker| {
        let entry = checker.reference_log.get(&index);
        let entry = entry.filter(|entry| !entry.expected_watch.is_empty())?;
        let mut between = checker.reference_log.range(from + 1..index);
        if let Some((skipped, _)) = between.find(|(_, entry)| !entry.expected_watch.is_empty()) {
            return Some(Err(format!("a watch skipped entry {skipped}")));
        }
        if index <= from {
            return Some(Err(format!(
                "a watch at index {from} received old entry {index}"
            )));
        }
        let received = events
            .iter()
            .map(|(action, object)| (*action, object.id().to_owned(), object.version()));
        let received: Vec<_> = received.collect();
        if received == entry.expected_watch {
            Some(Ok(()))
        } else {
            Some(Err(format!(
                "a watch received {received:?} for entry {index}, expected {:?}",
                entry.expected_watch
            )))
        }
    })
}

fn object_digest(object: Option<AnyObject>) -> u64 {
    object.map_or(1, |object| digest(&Object::from(&object).encode_to_vec()))
}

fn events_digest(events: &[Event]) -> u64 {
    events.iter().fold(0, |hash, event| {
        let both = object_digest(event.before())
            .rotate_left(17)
            .wrapping_add(object_digest(event.after()));
        (hash ^ both).wrapping_mul(0x9e37_79b9_7f4a_7c15)
    })
}

impl Checker {
    fn report_violation(&mut self, reason: String) {
        self.violation.get_or_insert(reason);
    }

    /// Forgets the log of the managers that are lost.
    fn fork(&mut self) {
        *self = Self {
            has_forked: true,
            initialized: true,
            start_first: std::mem::take(&mut self.start_first),
            violation: self.violation.take(),
            counts: self.counts,
            ..Self::default()
        };
    }

    fn begin(&mut self, host: HostId, raft: &Arc<RaftNode>) {
        let store = Arc::clone(raft.store());
        let (state, watch) = store.watch();
        let history = state.cluster().map(|it| (it.id.clone(), it.epoch));
        if history.is_some() && self.history.is_some() && history != self.history {
            self.fork();
        }
        self.history = history.or(self.history.take());
        self.origin.get_or_insert(state.index());
        self.compare_whole(host, &state);
        let replica = Replica {
            seen: state.index(),
            watch,
            leadership: raft.leadership(),
            store,
            progress: Progress::default(),
            voters: None,
        };
        self.replicas.insert(host, replica);
    }

    fn follow(&mut self, host: HostId) {
        let Some(mut replica) = self.replicas.remove(&host) else {
            return;
        };
        if replica.leadership.has_changed().unwrap_or(false) {
            let leadership = replica.leadership.borrow_and_update().clone();
            if leadership.is_leader {
                let first = *self.leaders.entry(leadership.term).or_insert(host);
                if first != host {
                    self.report_violation(format!(
                        "term {} has two leaders: h{first} and h{host}",
                        leadership.term
                    ));
                }
                self.counts.terms = self.leaders.len() as u64;
            }
        }
        loop {
            match replica.watch.try_next() {
                Ok(None) => break,
                Ok(Some(change)) => {
                    self.change(host, replica.seen, &change);
                    replica.seen = change.index;
                }
                Err(WatchError::Lagged { .. } | WatchError::Closed) => {
                    let (state, watch) = replica.store.watch();
                    if state.index() < replica.seen {
                        self.report_violation(format!(
                            "h{host} went back from {} to {}",
                            replica.seen,
                            state.index()
                        ));
                    }
                    self.compare_whole(host, &state);
                    replica.seen = state.index();
                    replica.watch = watch;
                }
            }
        }
        self.replicas.insert(host, replica);
    }

    /// Checks that an agent's assignment revision never decreases.
    fn check_revision(&mut self, host: HostId, node_id: &NodeId, revision: u64) {
        // The agent has no assignments yet, or may have those of another log.
        if revision == 0 || self.has_forked {
            return;
        }
        match self.revisions.get_mut(node_id) {
            Some(known) if *known > revision => {
                let known = *known;
                self.report_violation(format!(
                    "the assignments of h{host} went back from revision {known} to {revision}"
                ));
            }
            Some(known) => *known = revision,
            None => {
                self.revisions.insert(node_id.clone(), revision);
            }
        }
    }

    /// Checks the Raft member's votes and membership. Returns whether it voted in a new term.
    fn follow_raft(&mut self, host: HostId, raft: &RaftNode) -> bool {
        let now = raft.progress();
        let Some(replica) = self.replicas.get_mut(&host) else {
            return false;
        };
        let before = std::mem::replace(&mut replica.progress, now);
        if now == before {
            return false;
        }
        if now.membership != before.membership {
            self.follow_members(host, raft, now);
        }
        // A member that has just started reports term 0.
        if now.voted_term == before.voted_term || now.voted_term == 0 {
            return false;
        }
        let known = self.votes.insert(raft.raft_id(), now.voted_term);
        if let Some(known) = known.filter(|known| *known > now.voted_term) {
            self.report_violation(format!(
                "the durable vote of h{host} went back from term {known} to {}",
                now.voted_term
            ));
        }
        before.voted_term != 0
    }

    /// Checks that a new voter has all entries that were committed when it became a learner.
    fn follow_members(&mut self, host: HostId, raft: &RaftNode, now: Progress) {
        let Some(replica) = self.replicas.get_mut(&host) else {
            return;
        };
        let leadership = replica.leadership.borrow().clone();
        if !leadership.is_leader {
            replica.voters = None;
            return;
        }
        let members = raft.members();
        let is_voter = |voter| {
            let chosen = members.iter().filter(move |member| member.voter == voter);
            chosen.map(|member| member.raft_id)
        };
        let voters: BTreeSet<u64> = is_voter(true).collect();
        let before = replica.voters.replace((leadership.term, voters.clone()));
        for learner in is_voter(false) {
            self.learners.entry(learner).or_insert(now.committed);
        }
        let Some((_, before)) = before.filter(|(term, _)| *term == leadership.term) else {
            return;
        };
        for voter in voters.difference(&before) {
            let has = raft.matched(*voter).unwrap_or(0);
            if let Some(must) = self.learners.get(voter).filter(|must| has < **must) {
                self.report_violation(format!(
                    "h{host} promoted Raft member {voter} to voter at index {has}, but {must} was \
                     committed when it joined"
                ));
                return;
            }
        }
    }

    fn change(&mut self, host: HostId, seen: u64, change: &Change) {
        let index = change.index;
        let found = events_digest(&change.events);
        world::trace(6, index, found);
        if let Some((skipped, _)) = self.reference_log.range(seen + 1..index).next() {
            let skipped = *skipped;
            self.report_violation(format!(
                "h{host} skipped entry {skipped}, which h{} applied",
                self.reference_log[&skipped].by
            ));
        }
        if let Some(entry) = self.reference_log.get(&index) {
            self.counts.compared += 1;
            if entry.digest != found || entry.events != change.events.len() {
                let by = entry.by;
                self.report_violation(format!(
                    "entry {index} had different effects on h{by} and h{host}: {:#?}",
                    change.events
                ));
            }
            return;
        }
        if self.origin.is_some_and(|origin| index <= origin) {
            return;
        }
        if let Some((newest, _)) = self.reference_log.last_key_value()
            && *newest > index
        {
            let newest = *newest;
            self.report_violation(format!(
                "entry {index} had effects on h{host}, but none on replicas that are at {newest}: \
                 {:#?}",
                change.events
            ));
            return;
        }
        self.counts.entries += 1;
        if self.history.is_none() {
            self.history = change.state.cluster().map(|it| (it.id.clone(), it.epoch));
        }
        for event in change.events.iter() {
            if let Err(reason) = check_event(event, index).and(check_failover(&change.state, event))
            {
                self.report_violation(format!("at {index}: {reason}"));
            }
        }
        for event in change.events.iter() {
            self.node_event(event, index);
            if let Event::Service { new: Some(new), .. } = event
                && let Some(spec) = &new.spec
                && spec.update.as_ref().map(|update| update.order())
                    == Some(UpdateOrder::StartFirst)
            {
                self.start_first.insert(new.id.clone());
            }
        }
        if let Err(reason) = check_state(&change.state, &self.start_first) {
            self.report_violation(format!("after {index}: {reason}"));
        }
        if let Err(reason) = ledger::follow(change).and(updates::ledger::follow(&change.state)) {
            self.report_violation(format!("after {index}: {reason}"));
        }
        let entry = Entry {
            digest: found,
            events: change.events.len(),
            expected_watch: change.events.iter().filter_map(expected_watch).collect(),
            state: Some(Arc::clone(&change.state)),
            by: host,
        };
        self.reference_log.insert(index, entry);
        if self.reference_log.len() > STATES
            && let Some((_, old)) = self.reference_log.iter_mut().rev().nth(STATES)
        {
            old.state = None;
        }
    }

    fn node_event(&mut self, event: &Event, index: u64) {
        let down = |node: &swarm_proto::v1::Node| {
            let status = node.status.as_ref();
            status.is_some_and(|status| status.state() == NodeState::Down)
        };
        match event {
            Event::Node {
                old: Some(old),
                new: None,
            } => {
                self.removed.insert(old.id.clone());
            }
            Event::Node {
                old: Some(old),
                new: Some(new),
            } if !down(old) && down(new) => {
                let allowed = self.allowed_down.as_ref();
                if allowed.is_some_and(|allowed| !allowed.contains(&new.id)) {
                    self.report_violation(format!(
                        "at {index}: reachable node {} was marked down",
                        new.id
                    ));
                }
            }
            _ => {}
        }
    }

    /// Compares a state restored from a snapshot or the on-disk log with the reference log.
    fn compare_whole(&mut self, host: HostId, state: &Arc<State>) {
        let Some((index, entry)) = self.reference_log.range(..=state.index()).next_back() else {
            return;
        };
        let Some(known) = &entry.state else { return };
        self.counts.states += 1;
        if !same_objects(known, state) {
            let (index, by) = (*index, entry.by);
            self.report_violation(format!(
                "the state of h{host} at {} differs from that of h{by} at {index}",
                state.index()
            ));
        }
    }
}

/// Returns whether two states contain the same objects.
pub fn same_objects(one: &State, other: &State) -> bool {
    one.objects().eq(other.objects())
}
