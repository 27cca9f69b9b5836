//! Encodes changes as the keys and values to write. Pure.

use std::borrow::Cow;

use imbl::ordmap::DiffItem;
use prost::Message;
use swarm_network::NetworkView;
use swarm_proto::v1::{RegistryAuth, SessionInfo, Task};
use swarm_proto::{NetworkId, TaskId};

use super::contents::TaskRecord;
use crate::assignments::state::AssignmentState;

/// Changes that are written atomically.
#[derive(Clone, Debug, Default)]
pub struct WriteBatch {
    pub(super) writes: Vec<(String, Option<Vec<u8>>)>,
}

impl WriteBatch {
    /// Whether there is nothing to write.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.writes.is_empty()
    }

    /// Stores a task, without its registry logins.
    pub fn task(&mut self, task: &Task) {
        self.put(format!("t/{}", task.id), &*stored_form(task));
    }

    /// Stores a task's progress.
    pub fn record(&mut self, task: &TaskId, record: &TaskRecord) {
        self.put(format!("r/{task}"), record);
    }

    /// Deletes all records of a task.
    pub fn remove_task(&mut self, task: &TaskId) {
        self.delete(format!("t/{task}"));
        self.delete(format!("r/{task}"));
        self.delete(format!("x/{task}"));
    }

    /// Stores the session information from a manager.
    pub fn session(&mut self, info: &SessionInfo) {
        self.put("m/session".to_owned(), info);
    }

    /// Stores the number of agent starts.
    pub fn starts(&mut self, starts: u64) {
        self.number("m/starts", starts);
    }

    /// Stores the difference between two assignment states. An unassigned task still has to be
    /// stopped, so it is marked as removed and kept until [`Self::remove_task`].
    pub fn assignments(&mut self, old: &AssignmentState, new: &AssignmentState) {
        if old.revision != new.revision {
            self.number("m/revision", new.revision);
        }
        for item in old.tasks.diff(&new.tasks) {
            match item {
                DiffItem::Add(id, task) => {
                    self.task(task);
                    self.delete(format!("x/{id}"));
                }
                DiffItem::Update { new: (_, task), .. } => self.task(task),
                DiffItem::Remove(id, _) => self.writes.push((format!("x/{id}"), Some(Vec::new()))),
            }
        }
        let empty = NetworkView::default();
        for item in old.networks.diff(&new.networks) {
            match item {
                DiffItem::Add(id, view) => self.network(id, &empty, view),
                DiffItem::Update {
                    old: (_, before),
                    new: (id, view),
                } => self.network(id, before, view),
                DiffItem::Remove(id, before) => {
                    self.delete(format!("n/{id}"));
                    self.rows(id, before, &empty);
                }
            }
        }
    }

    fn network(&mut self, id: &NetworkId, old: &NetworkView, new: &NetworkView) {
        if old.network != new.network {
            self.put(format!("n/{id}"), &new.network);
        }
        self.rows(id, old, new);
    }

    fn rows(&mut self, id: &NetworkId, old: &NetworkView, new: &NetworkView) {
        for item in old.endpoints.diff(&new.endpoints) {
            match item {
                DiffItem::Add(task, row)
                | DiffItem::Update {
                    new: (task, row), ..
                } => self.put(format!("e/{id}/{task}"), row.as_ref()),
                DiffItem::Remove(task, _) => self.delete(format!("e/{id}/{task}")),
            }
        }
        for item in old.services.diff(&new.services) {
            match item {
                DiffItem::Add(service, row)
                | DiffItem::Update {
                    new: (service, row),
                    ..
                } => self.put(format!("s/{id}/{service}"), row.as_ref()),
                DiffItem::Remove(service, _) => self.delete(format!("s/{id}/{service}")),
            }
        }
    }

    fn number(&mut self, key: &str, number: u64) {
        let bytes = number.to_be_bytes().to_vec();
        self.writes.push((key.to_owned(), Some(bytes)));
    }

    fn put(&mut self, key: String, value: &impl Message) {
        self.writes.push((key, Some(value.encode_to_vec())));
    }

    fn delete(&mut self, key: String) {
        self.writes.push((key, None));
    }
}

/// Returns the task as the disk may hold it. The next session brings its logins again.
fn stored_form(task: &Task) -> Cow<'_, Task> {
    let mut task = Cow::Borrowed(task);
    if task.logins().next().is_some()
        && let Some(spec) = &mut task.to_mut().spec
    {
        spec.map_logins(|_| Some(RegistryAuth::hidden()));
    }
    task
}
