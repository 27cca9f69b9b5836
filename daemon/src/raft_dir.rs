//! The manager's directory (Raft log, snapshots, journal), and the only code that removes it.
//!
//! [`RaftDir::retire`] deletes the directory only if a quorum or the local root user ended this
//! node's role as a manager. Otherwise it moves the directory to `kept-logs/NAME/raft`, next to a
//! copy of the key file, where it remains until the operator deletes it.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context as _, Result, bail};
use swarm_disk::Disk;
use swarm_identity::{KeyStore, KeyStoreError};
use swarm_raft::RaftNode;

const RAFT: &str = "raft";
const KEPT: &str = "kept-logs";

/// Why a node stops using its Raft directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reason {
    /// The operator ran `swarm leave`.
    Left,
    /// The `init`, `join` or `restore` that created the directory failed.
    FailedStart,
    /// The directory belongs to a `recover --from-agents` that was never finished.
    AbandonedRecovery,
    /// A quorum of the managers that share this log removed this member.
    Demoted,
    /// The cluster was recovered without this manager, and may lack changes that this log has.
    LaterEpoch,
    /// The operator is replacing the log with one from `kept-logs`.
    Replaced,
    /// The node has run on two machines, whose logs may differ.
    Copied,
    /// A membership file is missing or the log is unreadable, so the log may still be needed.
    Unexplained,
}

impl Reason {
    fn keeps_log(self) -> bool {
        match self {
            Self::Left | Self::FailedStart | Self::AbandonedRecovery | Self::Demoted => false,
            Self::LaterEpoch | Self::Replaced | Self::Copied | Self::Unexplained => true,
        }
    }
}

/// A node's Raft directory, and the former ones that are preserved under `kept-logs`.
#[derive(Clone)]
pub(crate) struct RaftDir {
    disk: Arc<dyn Disk>,
    data_dir: PathBuf,
    keys: KeyStore,
}

/// A former Raft log, preserved under `kept-logs`.
pub(crate) struct KeptLog {
    /// The former Raft directory.
    pub(crate) dir: PathBuf,
    /// A copy of the key file, made when the log was moved. It is encrypted with the unlock key if
    /// the original was.
    pub(crate) keys: KeyStore,
}

impl RaftDir {
    pub(crate) fn new(disk: Arc<dyn Disk>, data_dir: PathBuf, keys: KeyStore) -> Self {
        Self {
            disk,
            data_dir,
            keys,
        }
    }

    pub(crate) fn path(&self) -> PathBuf {
        self.data_dir.join(RAFT)
    }

    /// Returns whether the directory holds a member's log.
    pub(crate) fn has_log(&self) -> bool {
        RaftNode::exists(&*self.disk, &self.path())
    }

    /// Returns whether the directory holds a log, or part of one.
    pub(crate) fn is_used(&self) -> bool {
        self.has_data(&self.path())
    }

    /// Returns whether `dir` has any log data, even if the `member` file is missing.
    fn has_data(&self, dir: &Path) -> bool {
        RaftNode::exists(&*self.disk, dir) || self.disk.exists(&dir.join("log"))
    }

    /// Moves a log whose `member` file is missing to `kept-logs`, because joining the Raft group
    /// would otherwise erase it.
    pub(crate) async fn keep_orphan(&self) -> Result<()> {
        if !self.has_log() && self.has_data(&self.path()) {
            self.retire(Reason::Unexplained).await
        } else {
            Ok(())
        }
    }

    /// Deletes the directory or moves it to `kept-logs`, depending on `reason`. The manager must
    /// not be running.
    pub(crate) async fn retire(&self, reason: Reason) -> Result<()> {
        if !(reason.keeps_log() && self.has_data(&self.path())) {
            return remove_dir(&*self.disk, &self.path());
        }
        let dir = self.unused_dir();
        let keep = async {
            self.disk.create_dir(&dir)?;
            // Copy the key first, so that a crash never leaves a moved log without its key.
            self.keys.copy_to(&dir)?;
            self.move_dir(&self.path(), &dir.join(RAFT)).await
        };
        keep.await
            .with_context(|| format!("cannot move the Raft log to {}", dir.display()))?;
        tracing::warn!(
            ?reason,
            path = %dir.display(),
            "this node's former Raft log was archived and is kept until you delete it; `swarm recover --from-log` restores it"
        );
        Ok(())
    }

    /// Returns the names of the logs under `kept-logs`, oldest first.
    pub(crate) fn kept_names(&self) -> Vec<String> {
        let dirs = self.disk.list(&self.data_dir.join(KEPT));
        let mut names: Vec<String> = dirs
            .unwrap_or_default()
            .iter()
            .filter(|dir| self.has_data(&dir.join(RAFT)))
            .filter_map(|dir| Some(dir.file_name()?.to_str()?.to_owned()))
            .collect();
        names.sort();
        names
    }

    /// Looks up an archived Raft log by name, as listed by [`RaftDir::kept_names`].
    pub(crate) fn kept(&self, name: &str) -> Result<KeptLog> {
        let names = self.kept_names();
        if names.is_empty() {
            bail!("this node has no retained log to recover from");
        }
        if !names.iter().any(|known| known == name) {
            bail!(
                "no retained log is named {name:?}; available: {}",
                names.join(", ")
            );
        }
        let dir = self.data_dir.join(KEPT).join(name);
        Ok(KeptLog {
            dir: dir.join(RAFT),
            keys: KeyStore::new(dir),
        })
    }

    /// Moves a log from `kept-logs` back to the Raft directory, which must not exist. The node's
    /// key file must already contain the key that decrypts the log.
    pub(crate) async fn reinstate(&self, kept: &KeptLog) -> Result<()> {
        self.move_dir(&kept.dir, &self.path()).await?;
        self.remove_stray_keys()
    }

    /// Deletes key file copies under `kept-logs` whose log is missing because a move was
    /// interrupted. Otherwise they would stay on disk unencrypted, even if autolock is enabled
    /// later.
    pub(crate) fn remove_stray_keys(&self) -> Result<()> {
        for dir in self
            .disk
            .list(&self.data_dir.join(KEPT))
            .unwrap_or_default()
        {
            let key_file = KeyStore::new(&dir).path();
            if self.disk.list(&dir).is_ok_and(|files| files == [key_file]) {
                remove_dir(&*self.disk, &dir)?;
            }
        }
        Ok(())
    }

    /// Replaces the Raft encryption key if it could decrypt a log under `kept-logs`, and returns
    /// whether it did. A worker stores its key file unencrypted, so the old key would expose that
    /// log.
    pub(crate) fn rotate_data_key(&self) -> Result<bool, KeyStoreError> {
        if self.has_log() || self.kept_names().is_empty() {
            return Ok(false);
        }
        self.keys.rotate_data_key().map(|()| true)
    }

    fn unused_dir(&self) -> PathBuf {
        let time = jiff::Timestamp::now().strftime("%Y%m%d-%H%M%S").to_string();
        let mut dir = self.data_dir.join(KEPT).join(&time);
        let mut number = 1;
        while self.disk.exists(&dir) {
            number += 1;
            dir.set_file_name(format!("{time}-{number}"));
        }
        dir
    }

    async fn move_dir(&self, from: &Path, to: &Path) -> Result<()> {
        self.disk.rename(from, to)?;
        for parent in [to.parent(), from.parent()].into_iter().flatten() {
            self.disk.sync_dir(parent).await?;
        }
        Ok(())
    }
}

/// Removes a directory tree; a missing one is not an error.
fn remove_dir(disk: &dyn Disk, dir: &Path) -> Result<()> {
    match disk.remove_dir(dir) {
        Err(error) if error.kind() != ErrorKind::NotFound => {
            Err(error).with_context(|| format!("cannot remove {}", dir.display()))
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::time::Duration;

    use swarm_disk::SystemDisk;
    use swarm_identity::{DataKey, Stored, UnlockKey};
    use swarm_manager::ca::initial_transaction;
    use swarm_proto::v1::InitRequest;

    use super::*;

    fn node(data_dir: &Path, lock: Option<UnlockKey>) -> RaftDir {
        let params = crate::init::params(&InitRequest::default(), "h1", "h1:2377".into()).unwrap();
        let founding = initial_transaction(&params, Duration::from_secs(1_700_000_000)).unwrap();
        let keys = KeyStore::new(data_dir.join("certificates"));
        keys.seal_with(lock).unwrap();
        let stored = Stored {
            material: founding.material,
            data_key: DataKey::random(),
        };
        keys.save(&stored).unwrap();
        RaftDir::new(SystemDisk::shared(), data_dir.to_owned(), keys)
    }

    fn write_log(raft: &RaftDir, content: &str) {
        fs::create_dir_all(raft.path()).unwrap();
        fs::write(raft.path().join("member"), content).unwrap();
    }

    #[tokio::test]
    async fn kept_logs_survive_every_later_reason() {
        let data_dir = tempfile::tempdir().unwrap();
        let raft = node(data_dir.path(), None);
        for reason in [
            Reason::LaterEpoch,
            Reason::Demoted,
            Reason::Unexplained,
            Reason::FailedStart,
            Reason::Replaced,
            Reason::AbandonedRecovery,
            Reason::Left,
        ] {
            write_log(&raft, &format!("{reason:?}"));
            raft.retire(reason).await.unwrap();
            raft.remove_stray_keys().unwrap();
            assert!(!raft.path().exists());
        }
        let content = |name: &String| {
            fs::read_to_string(raft.kept(name).unwrap().dir.join("member")).unwrap()
        };
        let kept: Vec<String> = raft.kept_names().iter().map(content).collect();
        assert_eq!(kept, ["LaterEpoch", "Unexplained", "Replaced"]);
        assert!(raft.kept("../raft").is_err());
    }

    #[tokio::test]
    async fn a_log_without_its_member_file_is_kept() {
        let data_dir = tempfile::tempdir().unwrap();
        let raft = node(data_dir.path(), None);
        write_log(&raft, "member");
        fs::create_dir(raft.path().join("log")).unwrap();
        raft.keep_orphan().await.unwrap();
        assert!(raft.has_log());
        fs::remove_file(raft.path().join("member")).unwrap();
        raft.keep_orphan().await.unwrap();
        assert!(!raft.path().exists() && raft.kept_names().len() == 1);
    }

    #[tokio::test]
    async fn only_the_unlock_key_opens_a_log_kept_under_autolock() {
        let (data_dir, lock) = (tempfile::tempdir().unwrap(), UnlockKey::random());
        let raft = node(data_dir.path(), Some(lock.clone()));
        let data_key = |keys: &KeyStore| keys.load().unwrap().unwrap().data_key;
        let original = data_key(&raft.keys);
        write_log(&raft, "log");
        raft.rotate_data_key().unwrap();
        raft.retire(Reason::LaterEpoch).await.unwrap();
        raft.rotate_data_key().unwrap();
        assert_ne!(data_key(&raft.keys), original);

        let kept = raft.kept(&raft.kept_names()[0]).unwrap();
        assert!(matches!(kept.keys.load(), Err(KeyStoreError::Locked)));
        kept.keys.unlock(lock).unwrap();
        assert_eq!(data_key(&kept.keys), original);

        raft.reinstate(&kept).await.unwrap();
        assert!(raft.has_log() && !kept.keys.path().exists());
    }
}
