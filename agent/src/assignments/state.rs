//! The node's current assignments, and how an assignment set from a manager changes them.
//!
//! Pure: computes the next state and the tasks to start, update and remove. Touches neither disk
//! nor kernel; [`crate::tasks::supervisor`] carries out the result.
//!
//! A revision is the cluster store index that a set reflects. A complete set replaces everything:
//! tasks absent from it are stopped and removed. An incremental set applies only to the exact
//! current revision. A set older than the current revision is rejected, so that a lagging manager
//! never stops a newer task.

use std::collections::BTreeSet;
use std::sync::Arc;

use imbl::OrdMap;
use imbl::ordmap::DiffItem;
use prost::Message as _;
use swarm_network::NetworkView;
use swarm_proto::bug_injection::Bug;
use swarm_proto::level::LEVEL;
use swarm_proto::v1::assignment_change::Change;
use swarm_proto::v1::{AssignmentChange, Assignments, AssignmentsType, Task};
use swarm_proto::{ChangesError, NetworkId, NodeId, ServiceId, TaskId};

/// Maximum encoded size, in bytes, of one update of the node's assignments (an [`AssignmentSet`]).
pub const SET_MAX: usize = 512 << 20;
/// Maximum length of an ID. IDs are used in store keys, file names and link names.
const ID_MAX: usize = 64;

/// Encoded size, in bytes, of the largest assignments message that this process has received.
#[cfg(feature = "testing")]
pub static LARGEST_MESSAGE: std::sync::atomic::AtomicUsize = std::sync::atomic::AtomicUsize::new(0);

/// Everything that the managers have assigned to this node.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct AssignmentState {
    /// Cluster store index that these assignments reflect; 0 if nothing was ever assigned.
    pub revision: u64,
    /// The node's tasks.
    pub tasks: OrdMap<TaskId, Arc<Task>>,
    /// The tasks' networks, with their endpoint and service tables.
    pub networks: OrdMap<NetworkId, Arc<NetworkView>>,
}

/// Why an [`AssignmentSet`] from a manager was rejected. A rejection ends the session, and in the
/// next session the manager sends all assignments again.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SetError {
    /// An incremental update is based on a different revision than the one that this node has.
    #[error(
        "cannot apply incremental task assignments: they start at revision {applies_to}, but this node is at revision {held}"
    )]
    Gap {
        /// The revision of the node's current assignments.
        held: u64,
        /// The revision that the incremental update is based on.
        applies_to: u64,
    },
    /// The received assignments are older than the node's current ones.
    #[error(
        "the manager sent stale assignments of revision {offered}; this node is already at revision {held}"
    )]
    Stale {
        /// The revision of the node's current assignments.
        held: u64,
        /// The revision of the received assignments.
        offered: u64,
    },
    /// The received assignments are malformed.
    #[error("invalid assignments: {0}")]
    Invalid(String),
    /// The received assignments need a newer swarmd; the value is the required feature level.
    #[error(
        "the task assignments need feature level {0}, but this swarmd supports only level {LEVEL}: upgrade swarmd on this node"
    )]
    LevelTooHigh(u32),
    /// The received assignments exceed [`SET_MAX`] bytes.
    #[error("the task assignments exceed the size limit of {SET_MAX} bytes")]
    TooLarge,
}

impl From<ChangesError> for SetError {
    fn from(error: ChangesError) -> Self {
        match error {
            ChangesError::TooLarge => Self::TooLarge,
            error => Self::Invalid(error.to_string()),
        }
    }
}

/// One update of the node's assignments, complete or incremental, assembled from its messages.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct AssignmentSet {
    /// True if this replaces all current assignments; false if it is incremental.
    pub complete: bool,
    /// For an incremental update, the revision that the node's assignments must be at.
    pub applies_to: u64,
    /// The revision of the node's assignments after this update.
    pub results_in: u64,
    /// The messages, in order. Network table rows, which the manager encodes once for many nodes,
    /// are decoded later by the worker loop, so that decoding thousands of rows does not delay
    /// heartbeats.
    pub messages: Vec<Assignments>,
}

impl AssignmentSet {
    /// Decodes all changes, in order.
    ///
    /// # Errors
    /// Fails if the pre-encoded changes cannot be decoded, or all changes exceed [`SET_MAX`] bytes.
    pub fn changes(&self) -> Result<Vec<AssignmentChange>, SetError> {
        let mut changes = Vec::new();
        let mut room = SET_MAX;
        for message in &self.messages {
            changes.extend(message.clone().into_changes(&mut room)?);
        }
        Ok(changes)
    }
}

/// Reassembles an assignment set from its messages.
#[derive(Debug, Default)]
pub struct Assembler {
    partial: Option<AssignmentSet>,
    bytes: usize,
}

impl Assembler {
    /// Adds the next message. Returns the assembled [`AssignmentSet`] if this was its last message.
    ///
    /// # Errors
    /// Fails if the message belongs to another assignment set or needs a newer swarmd, or if the
    /// messages together exceed [`SET_MAX`] bytes.
    pub fn push(&mut self, message: Assignments) -> Result<Option<AssignmentSet>, SetError> {
        let length = message.encoded_len();
        #[cfg(feature = "testing")]
        LARGEST_MESSAGE.fetch_max(length, std::sync::atomic::Ordering::Relaxed);
        self.bytes = self.bytes.saturating_add(length);
        if self.bytes > SET_MAX {
            return Err(SetError::TooLarge);
        }
        if message.level > LEVEL {
            return Err(SetError::LevelTooHigh(message.level));
        }
        let complete = match AssignmentsType::try_from(message.r#type) {
            Ok(kind) => kind == AssignmentsType::Complete,
            Err(_) => {
                return Err(SetError::Invalid(format!(
                    "unknown assignment message type {}",
                    message.r#type
                )));
            }
        };
        let set = self.partial.get_or_insert_with(|| AssignmentSet {
            complete,
            applies_to: message.applies_to,
            results_in: message.results_in,
            messages: Vec::new(),
        });
        if (set.complete, set.applies_to, set.results_in)
            != (complete, message.applies_to, message.results_in)
        {
            return Err(SetError::Invalid(
                "messages of different assignment sets are interleaved".to_owned(),
            ));
        }
        let more = message.more;
        set.messages.push(message);
        if more {
            return Ok(None);
        }
        self.bytes = 0;
        Ok(self.partial.take())
    }
}

/// The task changes between two assignment states. Networks are not listed: they are compared
/// with the tables last programmed into the kernel.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Plan {
    /// Newly assigned tasks.
    pub start: Vec<Arc<Task>>,
    /// Tasks whose assignment has changed.
    pub update: Vec<Arc<Task>>,
    /// Tasks that are no longer assigned, to be stopped and removed.
    pub remove: Vec<TaskId>,
}

impl Plan {
    /// Computes the difference between two states. Skips subtrees that they share in memory.
    #[must_use]
    pub fn between(old: &AssignmentState, new: &AssignmentState) -> Self {
        let mut plan = Self::default();
        for item in old.tasks.diff(&new.tasks) {
            match item {
                DiffItem::Add(_, task) => plan.start.push(task.clone()),
                DiffItem::Update { new: (_, task), .. } => plan.update.push(task.clone()),
                DiffItem::Remove(id, _) => plan.remove.push(id.clone()),
            }
        }
        plan
    }
}

/// Returns the result of applying `set` to the current assignments, `held`.
///
/// # Errors
/// Fails if `set` is stale, is based on another revision, is malformed, or has a task of a node
/// other than `node`. The caller must then keep its current assignments.
pub fn apply(
    held: &AssignmentState,
    set: &AssignmentSet,
    node: &NodeId,
) -> Result<AssignmentState, SetError> {
    let checked = !Bug::StaleAssignments.enabled();
    if checked && set.results_in < held.revision {
        return Err(SetError::Stale {
            held: held.revision,
            offered: set.results_in,
        });
    }
    if checked && !set.complete && set.applies_to != held.revision {
        return Err(SetError::Gap {
            held: held.revision,
            applies_to: set.applies_to,
        });
    }
    let mut next = if set.complete {
        AssignmentState::default()
    } else {
        held.clone()
    };
    next.revision = set.results_in;
    // An endpoint or service row may arrive before its network; defer such rows to a second pass.
    let mut early = Vec::new();
    let changes = set.changes()?;
    for change in &changes {
        let Some(change) = &change.change else {
            return Err(SetError::Invalid(
                "unknown type of assignment change".to_owned(),
            ));
        };
        if !apply_change(&mut next, change, node)? {
            early.push(change);
        }
    }
    for change in early {
        if !apply_change(&mut next, change, node)? {
            return Err(SetError::Invalid(format!(
                "an endpoint or service entry refers to a network that is not assigned to this node: {change:?}"
            )));
        }
    }
    if set.complete {
        keep_equal(held, &mut next);
    }
    Ok(next)
}

/// Reuses the old `Arc` of each unchanged task and network, so that later diffs and kernel updates
/// can skip it by pointer comparison.
fn keep_equal(held: &AssignmentState, next: &mut AssignmentState) {
    for (id, old) in &held.networks {
        if let Some(new) = next.networks.get_mut(id)
            && **new == **old
        {
            *new = old.clone();
        }
    }
    for (id, old) in &held.tasks {
        if let Some(new) = next.tasks.get_mut(id)
            && **new == **old
        {
            *new = old.clone();
        }
    }
}

/// Applies one change. Returns false for a table row whose network is not assigned (yet).
fn apply_change(
    next: &mut AssignmentState,
    change: &Change,
    node: &NodeId,
) -> Result<bool, SetError> {
    match change {
        Change::Task(task) => {
            check_id("task", &task.id)?;
            if task.node_id != **node {
                return Err(SetError::Invalid(format!(
                    "task {} belongs to node {}, not to this node",
                    task.id, task.node_id
                )));
            }
            for network in &task.networks {
                check_id("network", &network.network_id)?;
            }
            next.tasks
                .insert(TaskId::from(&task.id), Arc::new(task.clone()));
        }
        Change::RemoveTask(id) => {
            next.tasks.remove(id.as_str());
        }
        Change::Network(network) => {
            check_id("network", &network.id)?;
            let id = NetworkId::from(&network.id);
            view_mut(next, &id, true).network = network.clone();
        }
        Change::RemoveNetwork(_) if Bug::NetworkKept.enabled() => {}
        Change::RemoveNetwork(id) => {
            next.networks.remove(id.as_str());
        }
        Change::Endpoint(row) => {
            check_id("task", &row.task_id)?;
            let network = NetworkId::from(&row.network_id);
            if !next.networks.contains_key(&network) {
                return Ok(false);
            }
            view_mut(next, &network, false)
                .endpoints
                .insert(TaskId::from(&row.task_id), Arc::new(row.clone()));
        }
        Change::RemoveEndpoint(key) => {
            let network = NetworkId::from(&key.network_id);
            if next.networks.contains_key(&network) {
                view_mut(next, &network, false)
                    .endpoints
                    .remove(key.task_id.as_str());
            }
        }
        Change::Service(row) => {
            check_id("service", &row.service_id)?;
            let network = NetworkId::from(&row.network_id);
            if !next.networks.contains_key(&network) {
                return Ok(false);
            }
            view_mut(next, &network, false)
                .services
                .insert(ServiceId::from(&row.service_id), Arc::new(row.clone()));
        }
        Change::RemoveService(key) => {
            let network = NetworkId::from(&key.network_id);
            if next.networks.contains_key(&network) {
                view_mut(next, &network, false)
                    .services
                    .remove(key.service_id.as_str());
            }
        }
    }
    Ok(true)
}

fn view_mut<'a>(
    next: &'a mut AssignmentState,
    id: &NetworkId,
    create: bool,
) -> &'a mut NetworkView {
    if create && !next.networks.contains_key(id) {
        next.networks.insert(id.clone(), Arc::default());
    }
    let view = next
        .networks
        .get_mut(id)
        .expect("callers check or create the network first");
    Arc::make_mut(view)
}

fn check_id(kind: &str, id: &str) -> Result<(), SetError> {
    let fits = !id.is_empty()
        && id.len() <= ID_MAX
        && id
            .bytes()
            .all(|b| b.is_ascii_alphanumeric() || b == b'-' || b == b'_');
    if fits {
        Ok(())
    } else {
        Err(SetError::Invalid(format!("invalid {kind} ID {id:?}")))
    }
}

/// Returns the networks that a task is attached to.
#[must_use]
pub fn networks_of(task: &Task) -> BTreeSet<NetworkId> {
    task.networks
        .iter()
        .map(|attachment| NetworkId::from(&attachment.network_id))
        .collect()
}

#[cfg(test)]
mod tests;
