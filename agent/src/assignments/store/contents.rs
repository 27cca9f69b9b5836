//! The contents of the store, decoded from its values. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use prost::Message;
use swarm_network::NetworkView;
use swarm_proto::v1::{
    EndpointEntry, KeptVolume, Network, Reason, ServiceEntry, SessionInfo, Task, TaskStatus,
};
use swarm_proto::{NetworkId, ServiceId, TaskId};

use crate::assignments::state::AssignmentState;
use crate::tasks::image_volumes::Seed;

/// A task's persisted progress.
#[derive(Clone, PartialEq, Message)]
pub struct TaskRecord {
    /// The newest status.
    #[prost(message, optional, tag = "1")]
    pub status: Option<TaskStatus>,
    /// Whether the container may have been started. If true, it must never be created again.
    #[prost(bool, tag = "2")]
    pub started: bool,
    /// Warnings about the task's named volumes.
    #[prost(message, repeated, tag = "3")]
    pub warnings: Vec<Reason>,
    /// The `VOLUME` paths of its image at which the task has anonymous volumes.
    #[prost(string, repeated, tag = "4")]
    pub image_volumes: Vec<String>,
    /// The volumes of its slot that the task has for further `VOLUME`s.
    #[prost(message, repeated, tag = "5")]
    pub kept_volumes: Vec<KeptVolume>,
    /// The copies that precede the task's first start.
    #[prost(message, repeated, tag = "6")]
    pub seeds: Vec<Seed>,
}

/// A task found in the store.
#[derive(Clone, Debug, PartialEq)]
pub struct StoredTask {
    /// The task as last assigned.
    pub task: Arc<Task>,
    /// Its persisted progress.
    pub record: TaskRecord,
    /// Whether the task is no longer assigned and must be stopped and removed.
    pub removed: bool,
}

/// The contents of the store when it was opened.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct LocalState {
    /// The assignments.
    pub held: AssignmentState,
    /// All tasks, including those being removed.
    pub tasks: BTreeMap<TaskId, StoredTask>,
    /// The last session information received from a manager.
    pub session: Option<SessionInfo>,
    /// Number of previous starts of the agent.
    pub starts: u64,
}

/// The key of an invalid value, and what is wrong with it.
pub(super) type Invalid = (String, String);

pub(super) fn build_state(values: &BTreeMap<String, Vec<u8>>) -> Result<LocalState, Invalid> {
    let mut records = Records::default();
    for (key, value) in values {
        records.add(key, value)?;
    }
    records.into_state()
}

/// The decoded records of the database, before they are checked against each other.
#[derive(Default)]
struct Records {
    /// Has no tasks or networks yet.
    state: LocalState,
    networks: BTreeMap<NetworkId, NetworkView>,
    tasks: BTreeMap<TaskId, Task>,
    progress: BTreeMap<TaskId, TaskRecord>,
    removed: BTreeSet<TaskId>,
}

impl Records {
    /// Decodes one record. Table rows (such as "e/" keys) may come before their network's "n/" key.
    fn add(&mut self, key: &str, value: &[u8]) -> Result<(), Invalid> {
        let strange = || {
            (
                key.to_owned(),
                "the database key has an unknown format".to_owned(),
            )
        };
        let (kind, rest) = key.split_once('/').ok_or_else(strange)?;
        match (kind, rest.split_once('/')) {
            ("m", None) if rest == "revision" => self.state.held.revision = number(key, value)?,
            ("m", None) if rest == "starts" => self.state.starts = number(key, value)?,
            ("m", None) if rest == "session" => self.state.session = Some(read(key, value)?),
            ("t", None) => {
                self.tasks.insert(TaskId::from(rest), read(key, value)?);
            }
            ("r", None) => {
                self.progress.insert(TaskId::from(rest), read(key, value)?);
            }
            ("x", None) => {
                self.removed.insert(TaskId::from(rest));
            }
            ("n", None) => {
                let network: Network = read(key, value)?;
                self.networks
                    .entry(NetworkId::from(rest))
                    .or_default()
                    .network = network;
            }
            ("e", Some((network, task))) => {
                let row: EndpointEntry = read(key, value)?;
                let view = self.networks.entry(NetworkId::from(network)).or_default();
                view.endpoints.insert(TaskId::from(task), Arc::new(row));
            }
            ("s", Some((network, service))) => {
                let row: ServiceEntry = read(key, value)?;
                let view = self.networks.entry(NetworkId::from(network)).or_default();
                view.services
                    .insert(ServiceId::from(service), Arc::new(row));
            }
            _ => return Err(strange()),
        }
        Ok(())
    }

    /// Joins the records, and fails if one refers to a network or task that is missing.
    fn into_state(self) -> Result<LocalState, Invalid> {
        let Self {
            mut state,
            networks,
            tasks,
            mut progress,
            mut removed,
        } = self;
        for (id, view) in networks {
            if view.network.id != *id {
                return Err((
                    format!("n/{id}"),
                    "the network record is missing, but its endpoint or service records exist"
                        .to_owned(),
                ));
            }
            state.held.networks.insert(id, Arc::new(view));
        }
        for (id, task) in tasks {
            if task.id != id.as_str() {
                return Err((format!("t/{id}"), "the task has another ID".to_owned()));
            }
            let task = Arc::new(task);
            // A task that was assigned but not yet started has no progress record.
            let record = progress.remove(&id).unwrap_or_default();
            let removed = removed.remove(&id);
            if !removed {
                state.held.tasks.insert(id.clone(), task.clone());
            }
            let stored = StoredTask {
                task,
                record,
                removed,
            };
            state.tasks.insert(id, stored);
        }
        if let Some(id) = progress.keys().next().or(removed.first()) {
            return Err((
                format!("r/{id}"),
                "the task that this record refers to is missing".to_owned(),
            ));
        }
        Ok(state)
    }
}

fn read<M: Message + Default>(key: &str, value: &[u8]) -> Result<M, Invalid> {
    M::decode(value).map_err(|error| (key.to_owned(), error.to_string()))
}

fn number(key: &str, value: &[u8]) -> Result<u64, Invalid> {
    let bytes = value.try_into();
    let bytes = bytes.map_err(|_| {
        (
            key.to_owned(),
            "the value is not a 64-bit integer".to_owned(),
        )
    })?;
    Ok(u64::from_be_bytes(bytes))
}
