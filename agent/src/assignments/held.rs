//! What the node must hold, and what follows from a change of it.
//!
//! Pure: from the held set and a new one (or a change to it) to the next held
//! set and the list of tasks to start, change and remove. Touches neither
//! disk nor kernel; [`crate::tasks::supervisor`] performs what is decided here.
//!
//! A complete set replaces everything: whatever is absent is stopped and
//! removed. A change applies to exactly the revision that is held; a set from
//! a manager that lags behind what the node already holds is refused, so that
//! an old view never stops a newer task.

use std::collections::BTreeSet;
use std::sync::Arc;

use imbl::OrdMap;
use imbl::ordmap::DiffItem;
use prost::Message as _;
use swarm_proto::level::LEVEL;
use swarm_proto::museum::Bug;
use swarm_proto::v1::assignment_change::Change;
use swarm_proto::v1::{AssignmentChange, Assignments, AssignmentsType, Task};
use swarm_proto::{ChangesError, NetworkId, NodeId, ServiceId, TaskId};

use crate::network::NetworkView;

/// No set is larger than this many encoded bytes, whatever a manager sends.
pub const SET_MAX: usize = 512 << 20;
/// No identifier is longer: they become keys, file names and links.
const ID_MAX: usize = 64;

/// Encoded bytes of the largest message with assignments that this process has received.
#[cfg(feature = "testing")]
pub static LARGEST_MESSAGE: std::sync::atomic::AtomicUsize = std::sync::atomic::AtomicUsize::new(0);

/// Everything the managers want this node to hold.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Held {
    /// Store index it stands for; 0 = never assigned anything.
    pub revision: u64,
    /// The node's tasks.
    pub tasks: OrdMap<TaskId, Arc<Task>>,
    /// The networks they are on, with their tables.
    pub networks: OrdMap<NetworkId, Arc<NetworkView>>,
}

/// Why a set was not taken. The session ends and asks for a complete one.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SetError {
    /// The change starts from a revision that is not held.
    #[error("change of assignments applies to revision {applies_to}, this node holds {held}")]
    Gap {
        /// What the node holds.
        held: u64,
        /// What the change starts from.
        applies_to: u64,
    },
    /// The manager is behind what the node already holds.
    #[error("manager offers assignments of revision {offered}, this node already holds {held}")]
    Stale {
        /// What the node holds.
        held: u64,
        /// What it was offered.
        offered: u64,
    },
    /// It makes no sense.
    #[error("invalid assignments: {0}")]
    Invalid(String),
    /// A newer manager wants what this build does not know.
    #[error(
        "these assignments need feature level {0}, and this build has {LEVEL}: upgrade swarmd on this node"
    )]
    Beyond(u32),
    /// Larger than any set may be.
    #[error("assignments are larger than {SET_MAX} bytes")]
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

/// A whole set or change, all its messages put together.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct AssignmentSet {
    /// Replaces everything that is held.
    pub complete: bool,
    /// Revision that a change starts from.
    pub applies_to: u64,
    /// Revision that is held afterwards.
    pub results_in: u64,
    /// In the order in which they were sent. What many nodes get is still encoded: tables of thousands of rows are
    /// decoded by whoever takes them in, and hold up no heartbeat.
    pub messages: Vec<Assignments>,
}

impl AssignmentSet {
    /// All changes, in order.
    ///
    /// # Errors
    /// When a part of them cannot be decoded.
    pub fn changes(&self) -> Result<Vec<AssignmentChange>, SetError> {
        let mut changes = Vec::new();
        let mut room = SET_MAX;
        for message in &self.messages {
            changes.extend(message.clone().into_changes(&mut room)?);
        }
        Ok(changes)
    }
}

/// Puts the messages of one set together.
#[derive(Debug, Default)]
pub struct Assembler {
    partial: Option<AssignmentSet>,
    bytes: usize,
}

impl Assembler {
    /// Takes the next message. Returns the set once its last message is there.
    ///
    /// # Errors
    /// When the message does not belong to the set that was begun, or the set is too large.
    pub fn push(&mut self, message: Assignments) -> Result<Option<AssignmentSet>, SetError> {
        let length = message.encoded_len();
        #[cfg(feature = "testing")]
        LARGEST_MESSAGE.fetch_max(length, std::sync::atomic::Ordering::Relaxed);
        self.bytes = self.bytes.saturating_add(length);
        if self.bytes > SET_MAX {
            return Err(SetError::TooLarge);
        }
        if message.level > LEVEL {
            return Err(SetError::Beyond(message.level));
        }
        let complete = match AssignmentsType::try_from(message.r#type) {
            Ok(kind) => kind == AssignmentsType::Complete,
            Err(_) => {
                return Err(SetError::Invalid(format!(
                    "unknown type {} of assignments",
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
                "messages of different sets are mixed".to_owned(),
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

/// What a new held set means for the node's tasks. The networks need no list:
/// they are compared with what the kernel was told.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Plan {
    /// New here.
    pub start: Vec<Arc<Task>>,
    /// Held before, wanted differently now.
    pub update: Vec<Arc<Task>>,
    /// No longer wanted: stop, then remove every trace.
    pub remove: Vec<TaskId>,
}

impl Plan {
    /// The difference between two held sets. Cheap where they share memory.
    #[must_use]
    pub fn between(old: &Held, new: &Held) -> Self {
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

/// The held set after `set`. `node` is this node: tasks of others are refused.
///
/// # Errors
/// [`SetError`]; then nothing is to be changed.
pub fn apply(held: &Held, set: &AssignmentSet, node: &NodeId) -> Result<Held, SetError> {
    let checked = !Bug::StaleAssignments.is_back();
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
        Held::default()
    } else {
        held.clone()
    };
    next.revision = set.results_in;
    // A row may be sent before its network: rows of networks that are not there yet wait.
    let mut early = Vec::new();
    let changes = set.changes()?;
    for change in &changes {
        let Some(change) = &change.change else {
            return Err(SetError::Invalid(
                "a change of a kind this version does not know".to_owned(),
            ));
        };
        if !apply_change(&mut next, change, node)? {
            early.push(change);
        }
    }
    for change in early {
        if !apply_change(&mut next, change, node)? {
            return Err(SetError::Invalid(format!(
                "a row of a network that is not assigned: {change:?}"
            )));
        }
    }
    if set.complete {
        keep_equal(held, &mut next);
    }
    Ok(next)
}

/// Keeps what did not change in the memory it was in, so that later comparisons
/// (and the kernel) are spared.
fn keep_equal(held: &Held, next: &mut Held) {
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

/// False if the change is a row of a network that is not there (yet).
fn apply_change(next: &mut Held, change: &Change, node: &NodeId) -> Result<bool, SetError> {
    match change {
        Change::Task(task) => {
            check_id("task", &task.id)?;
            if task.node_id != **node {
                return Err(SetError::Invalid(format!(
                    "task {} belongs to node {}",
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
        Change::RemoveNetwork(_) if Bug::NetworkKept.is_back() => {}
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

fn view_mut<'a>(next: &'a mut Held, id: &NetworkId, create: bool) -> &'a mut NetworkView {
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
        Err(SetError::Invalid(format!("{kind} with the ID {id:?}")))
    }
}

/// The networks that a task is on.
#[must_use]
pub fn networks_of(task: &Task) -> BTreeSet<NetworkId> {
    task.networks
        .iter()
        .map(|attachment| NetworkId::from(&attachment.network_id))
        .collect()
}

#[cfg(test)]
mod tests;
