//! The record of an ended task's container, which Docker's clients see while the task is in the
//! history.

use std::path::Path;
use std::{fs, io};

use prost::Message;
use swarm_proto::v1::Task;

/// Name of the file beside the retained log.
const FILE: &str = "container";

/// All that is left of a task's container, besides its log.
#[derive(Clone, PartialEq, Message)]
pub struct EndedContainer {
    /// The task with its last status, and without secrets, addresses and mounts.
    #[prost(message, required, tag = "1")]
    pub task: Task,
    /// The ID of the container's image.
    #[prost(string, tag = "2")]
    pub image_id: String,
}

impl EndedContainer {
    /// Returns `None` if there is no record, or a power cut has damaged it.
    pub(super) fn read(dir: &Path, task: &str) -> Option<Self> {
        let found = Self::decode(fs::read(dir.join(FILE)).ok()?.as_slice());
        found.ok().filter(|it| it.task.id == task)
    }

    pub(super) fn write(&self, dir: &Path) -> io::Result<()> {
        fs::write(dir.join(FILE), self.encode_to_vec())
    }

    pub(super) fn delete(dir: &Path) -> io::Result<()> {
        swarm_sys::tree::remove_tree(&dir.join(FILE))
    }
}
