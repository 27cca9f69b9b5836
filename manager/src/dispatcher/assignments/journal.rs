//! Lets a node that missed several assignment deltas catch up with one combined delta.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::sync::Arc;

use swarm_proto::{NetworkId, NodeId, TaskId};
use swarm_store::State;

use super::delta::{Delta, table_changes};
use super::encode::CommonChanges;
use super::node::NodeAssignments;
use super::rows::{nodes_on, tables_of_node};
use super::touched::{Row, Rows, TaskChange, TaskChanges, merge};

/// Maximum number of row keys in a [`Journal`]. Each takes about 100 bytes.
const JOURNAL_ROWS: usize = 50_000;

/// The keys of recently changed network table rows. They let a node that missed several deltas
/// catch up in one update, at a cost that depends only on its own tasks and networks.
#[derive(Debug)]
pub struct Journal {
    /// The changed rows of each delta, by the index of its resulting state, in ascending order.
    entries: VecDeque<(u64, Rows)>,
    /// The number of rows in `entries`.
    rows: usize,
    rows_max: usize,
    /// `entries` contains every change after this state index.
    since: u64,
    /// Cached table changes up to the newest state, by starting index and network.
    made: HashMap<(u64, NetworkId), Option<CommonChanges>>,
}

impl Default for Journal {
    fn default() -> Self {
        Self::with_capacity(JOURNAL_ROWS)
    }
}

impl Journal {
    /// Creates a journal that keeps at most `rows` row keys.
    #[must_use]
    pub fn with_capacity(rows: usize) -> Self {
        Self {
            entries: VecDeque::new(),
            rows: 0,
            rows_max: rows,
            since: 0,
            made: HashMap::new(),
        }
    }

    /// Records a delta that starts from `prior`. Every delta must be pushed, in order.
    pub fn push(&mut self, prior: &State, delta: &Delta) {
        self.made.clear();
        for (network, table) in &delta.tables {
            let key = (prior.index(), network.clone());
            self.made.insert(key, Some(table.clone()));
        }
        if delta.rows.is_empty() {
            return;
        }
        self.rows += rows_in(&delta.rows);
        self.entries
            .push_back((delta.next.index(), delta.rows.clone()));
        while self.rows > self.rows_max
            && let Some((index, rows)) = self.entries.pop_front()
        {
            self.rows -= rows_in(&rows);
            self.since = index;
        }
    }

    /// Drops the rows up to the state `index`, which no node needs any more.
    pub fn forget(&mut self, index: u64) {
        while let Some((index, rows)) = self.entries.pop_front_if(|(of, _)| *of <= index) {
            self.rows -= rows_in(&rows);
            self.since = index;
        }
    }

    /// Returns the number of deltas whose rows are kept.
    #[must_use]
    pub fn deltas(&self) -> usize {
        self.entries.len()
    }

    /// Builds the delta that brings a node's assignments up to date with `next`, which must be the
    /// newest state passed to [`Self::push`].
    pub fn catch_up(&mut self, set: &NodeAssignments, missed: Missed, next: &Arc<State>) -> Delta {
        let before = &missed.since;
        let mut tasks = BTreeMap::new();
        let own: Vec<TaskChange> = missed.own.into_values().filter(differs).collect();
        if !own.is_empty() {
            tasks.insert(set.node_id.clone(), own);
        }
        let node = &set.node_id;
        let place = (tables_of_node(before, node), tables_of_node(next, node));
        let node_tables = (place.0 != place.1).then(|| (node.clone(), place));
        let mut tables = BTreeMap::new();
        for network in set.networks() {
            let key = (before.index(), network.clone());
            let rows = || self.rows_since(before, next, network);
            let make = || {
                let changes = table_changes(before, next, network, &rows());
                (!changes.is_empty()).then(|| CommonChanges::new(&changes))
            };
            let table = match self.made.get(&key) {
                Some(made) => made.clone(),
                None => {
                    let made = make();
                    self.made.insert(key, made.clone());
                    made
                }
            };
            if let Some(table) = table {
                tables.insert(network.clone(), table);
            }
        }
        Delta {
            next: next.clone(),
            tasks,
            node_tables: node_tables.into_iter().collect(),
            forgotten: missed
                .forgotten
                .into_iter()
                .map(|id| (node.clone(), vec![id]))
                .collect(),
            tables,
            // No row keys are needed: this delta is for one node and is never added to the journal.
            rows: Rows::new(),
        }
    }

    /// Returns all rows of a network that may have changed since `before`.
    fn rows_since(&self, before: &State, next: &State, network: &NetworkId) -> BTreeSet<Row> {
        if before.index() < self.since {
            let both = [before, next].into_iter();
            return both.flat_map(|state| all_rows(state, network)).collect();
        }
        let missed = self.entries.iter().rev();
        let missed = missed.take_while(|(index, _)| *index > before.index());
        let missed = missed.filter_map(|(_, rows)| rows.get(network));
        missed.flatten().cloned().collect()
    }
}

fn rows_in(rows: &Rows) -> usize {
    rows.values().map(BTreeSet::len).sum()
}

fn all_rows(state: &State, network: &NetworkId) -> impl Iterator<Item = Row> {
    let services = state.services_on_network(network);
    let endpoints = state.tasks_on_network(network);
    let nodes = nodes_on(state, network);
    std::iter::once(Row::Network)
        .chain(services.map(|service| Row::Service((&service.id).into())))
        .chain(endpoints.map(|task| Row::Endpoint((&task.id).into())))
        .chain(nodes.map(|node| Row::Endpoint((&node.id).into())))
}

fn differs(change: &TaskChange) -> bool {
    match change {
        (Some(old), Some(new)) => !Arc::ptr_eq(old, new),
        (None, None) => false,
        _ => true,
    }
}

/// The changes to a node's tasks since the state that it last received. Stores only changed tasks,
/// because a node may have thousands.
#[derive(Debug)]
pub struct Missed {
    since: Arc<State>,
    own: TaskChanges,
    /// The last task that has left the history. One is enough to make the node ask about all.
    forgotten: Option<TaskId>,
}

impl Missed {
    /// Creates an empty record for a node whose assignments are up to date with `state`.
    #[must_use]
    pub fn since(state: Arc<State>) -> Self {
        Self {
            since: state,
            own: TaskChanges::new(),
            forgotten: None,
        }
    }

    /// Returns the index of the state that the node has.
    #[must_use]
    pub fn index(&self) -> u64 {
        self.since.index()
    }

    /// Whether any of the node's own tasks changed.
    #[must_use]
    pub fn own_tasks(&self) -> bool {
        !self.own.is_empty() || self.forgotten.is_some()
    }

    /// Records a delta. Every delta that affects the node's tasks must be added, in order.
    pub fn add(&mut self, delta: &Delta, node: &NodeId) {
        if let Some(ids) = delta.forgotten.get(node) {
            self.forgotten = ids.last().cloned();
        }
        for (old, new) in delta.tasks.get(node).into_iter().flatten() {
            if let Some(task) = new.as_ref().or(old.as_ref()) {
                merge(&mut self.own, TaskId::from(&task.id), old, new);
            }
        }
    }
}
