//! What the backups of the state, the volumes and the images share.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use jiff::Timestamp;
use swarm_backup::destination::Destination;
use swarm_backup::encryption::ScheduleKey;
use swarm_backup::receive;
use swarm_manager::Relay;
use swarm_manager::control::Control;
use swarm_proto::NodeId;
use swarm_proto::time::span;
use swarm_proto::v1::{BackupRecord, BackupSchedule, Node, NodeRole, RecordBackupRequest};
use swarm_s3::{Bucket, SCHEME};
use swarm_store::{Consensus, State};
use tokio::sync::Notify;

use crate::directory::Directory;
use crate::retention::Policy;
use crate::timing::BACKUP_RETRY;

/// The manager that takes backups.
pub struct Context {
    /// Its Raft group.
    pub consensus: Arc<dyn Consensus>,
    /// Its API, which records the backups.
    pub control: Control,
    /// Connects to the nodes.
    pub relay: Relay,
    /// Its node.
    pub own: NodeId,
    /// The file in which it remembers the directories that have its backups.
    pub directory_file: PathBuf,
}

/// One version of the cluster's schedule, on one manager.
pub(crate) struct Schedule<'a> {
    pub context: &'a Context,
    pub settings: &'a BackupSchedule,
    pub destination: Destination,
    pub every: Duration,
    /// Notified after each backup.
    pub written: Notify,
}

impl<'a> Schedule<'a> {
    pub async fn open(context: &'a Context, settings: &'a BackupSchedule) -> Result<Self> {
        let destination = if settings.dir.starts_with(SCHEME) {
            let address = settings.dir.parse().map_err(anyhow::Error::msg)?;
            let credentials = settings.credentials.clone().unwrap_or_default();
            Destination::S3(Bucket::new(address, credentials).await?)
        } else {
            Destination::Directory(settings.dir.clone().into())
        };
        Ok(Self {
            context,
            settings,
            destination,
            every: span(settings.every.as_ref(), BACKUP_RETRY),
            written: Notify::new(),
        })
    }

    /// Whether all managers write to the same place, where each listing may cost money.
    pub fn is_bucket(&self) -> bool {
        matches!(self.destination, Destination::S3(_))
    }

    /// Returns the key of the volumes and the images. An earlier release has none without volumes.
    pub fn key(&self) -> Option<ScheduleKey> {
        let of_volumes = self
            .settings
            .volumes
            .iter()
            .map(|it| (&it.recipient, &it.key_file));
        let of_images = self
            .settings
            .image_key
            .iter()
            .map(|it| (&it.recipient, &it.key_file));
        let (recipient, key_file) = of_volumes.chain(of_images).next()?;
        Some(ScheduleKey {
            recipient: recipient.clone(),
            key_file: key_file.to_vec(),
        })
    }

    /// Returns what tells this schedule from an earlier one in the location's marks.
    pub fn writer(&self) -> String {
        self.key().map_or_else(|| "0".to_owned(), |key| key.id())
    }

    pub fn policy(&self) -> Policy {
        Policy {
            last: self.settings.keep as usize,
            daily: self.settings.keep_daily as usize,
            weekly: self.settings.keep_weekly as usize,
        }
    }

    /// Whether a backup from this time has the schedule's passphrase.
    pub fn has_passphrase(&self, time: Timestamp) -> bool {
        self.settings
            .passphrase_since
            .is_none_or(|since| time.as_second() >= since.seconds)
    }

    /// Names the location in the errors that concern it.
    pub fn explain(&self, error: receive::Error) -> anyhow::Error {
        match error {
            receive::Error::Sink(error) => {
                anyhow::Error::new(error).context(self.settings.dir.clone())
            }
            other @ receive::Error::Source(_) => anyhow::Error::msg(other.to_string()),
        }
    }

    /// Whether this manager keeps the backups of the data on the node `holder`.
    pub fn keeps(&self, state: &State, holder: &str) -> bool {
        let manager = responsible_manager(state.nodes().map(|node| &**node), holder);
        manager.is_some_and(|node| node.id == *self.context.own)
    }

    /// Returns a file's location as the cluster records it.
    fn location(&self, path: &str) -> String {
        let location = self.destination.show(path);
        if self.is_bucket() {
            return location;
        }
        let state = self.context.consensus.store().state();
        format!("{}:{location}", state.hostname_of(&self.context.own))
    }

    /// Returns the location, unless it is a bucket.
    fn directory(&self) -> Option<Directory<'_>> {
        let Destination::Directory(path) = &self.destination else {
            return None;
        };
        Some(Directory {
            path,
            node_id: &self.context.own,
            history_file: &self.context.directory_file,
        })
    }

    /// Fails if the disk of the directory seems to be absent.
    pub fn check_directory(&self) -> Result<()> {
        self.directory()
            .map_or(Ok(()), |directory| directory.check())
    }

    /// Records a backup of a volume; of the state if `volume_id` is empty. The backup is good even if
    /// that fails.
    pub async fn record(
        &self,
        volume_id: &str,
        path: &str,
        time: Timestamp,
        details: BackupRecord,
    ) {
        if let Some(directory) = self.directory() {
            directory.remember();
        }
        let location = self.location(path);
        let request = RecordBackupRequest {
            volume_id: volume_id.to_owned(),
            backup: Some(BackupRecord {
                time: Some(swarm_proto::time::from_jiff(time)),
                location,
                ..details
            }),
        };
        if let Err(status) = self.context.control.note_backup(&request).await {
            tracing::debug!(error = status.message(), "cannot record a backup");
        }
        self.written.notify_one();
    }
}

/// Returns the first Ready manager by hostname; the node `holder` only if there is no other.
fn responsible_manager<'a>(
    nodes: impl Iterator<Item = &'a Node>,
    holder: &str,
) -> Option<&'a Node> {
    let managers = nodes.filter(|node| node.role() == NodeRole::Manager && node.is_ready());
    managers.min_by_key(|&node| (node.id == holder, node.hostname(), &node.id))
}

#[cfg(test)]
mod tests {
    use swarm_proto::v1::{NodeState, NodeStatus};

    use super::*;

    #[test]
    fn the_first_ready_manager_without_the_volume_keeps_its_backups() {
        let node = |id: &str, role: NodeRole, state: NodeState| Node {
            id: id.to_owned(),
            role: role.into(),
            status: Some(NodeStatus {
                state: state.into(),
                ..NodeStatus::default()
            }),
            ..Node::default()
        };
        let nodes = [
            node("a", NodeRole::Manager, NodeState::Down),
            node("b", NodeRole::Worker, NodeState::Ready),
            node("c", NodeRole::Manager, NodeState::Ready),
            node("d", NodeRole::Manager, NodeState::Ready),
        ];
        let kept_by = |count: usize, holder| {
            &responsible_manager(nodes[..count].iter(), holder)
                .unwrap()
                .id
        };
        assert_eq!(
            [kept_by(4, "b"), kept_by(4, "c"), kept_by(3, "c")],
            ["c", "d", "c"]
        );
    }
}
