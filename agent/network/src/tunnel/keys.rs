//! Stores and rotates the node's WireGuard key.
//!
//! Peers learn a key only from the managers. So the key survives a reboot, and changes only on
//! request: a node must reach its peers while no manager runs. WireGuard itself replaces the session
//! keys every two minutes, and the node's key cannot decrypt recorded traffic.
//!
//! A device has only one key at a time, so a new key is announced to the managers before it is
//! used. The node switches to the new key once it appears in the endpoint table, which all peers
//! receive at the same time.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use swarm_proto::NodeId;
use tokio::sync::watch;

use super::device::{Key, public};

#[derive(Clone, Serialize, Deserialize)]
struct Stored {
    /// The (private, public) key in use.
    used: (Key, Key),
    newest: (Key, Key),
    /// The ID of the node that owns the keys. Without an owner they are not written, so that
    /// machines from one disk image do not share them.
    node: Option<String>,
}

impl Stored {
    fn new() -> Self {
        let private = rand::random();
        let key = (private, public(private));
        Self {
            used: key,
            newest: key,
            node: None,
        }
    }

    /// Returns `None` if the file is missing or damaged. The managers then distribute a new key.
    fn read(file: &Path) -> Option<Self> {
        serde_json::from_slice(&fs::read(file).ok()?).ok()
    }

    fn write(&self, path: &Path) -> io::Result<()> {
        let new = path.with_extension("new");
        let mut file = File::options()
            .mode(0o600)
            .create(true)
            .write(true)
            .truncate(true)
            .open(&new)?;
        file.write_all(&serde_json::to_vec(self)?)?;
        file.sync_all()?;
        fs::rename(new, path)?;
        File::open(path.parent().unwrap_or(path))?.sync_all()
    }
}

/// The key in use, and the next one.
pub struct Keys {
    file: PathBuf,
    /// The previous release's file. It stays until the key changes, so that a
    /// failed upgrade returns to the same key.
    former_file: PathBuf,
    stored: Stored,
    /// Whether the last write has failed.
    is_unsaved: bool,
    announced: watch::Sender<Bytes>,
}

impl std::fmt::Debug for Keys {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Keys")
            .field("file", &self.file)
            .finish_non_exhaustive()
    }
}

impl Keys {
    /// Loads the keys from `former_file` or else from `file`, or generates a key.
    pub fn open(file: PathBuf, former_file: PathBuf) -> Self {
        let stored = Stored::read(&former_file).or_else(|| Stored::read(&file));
        let stored = stored.unwrap_or_else(Stored::new);
        Self {
            file,
            former_file,
            announced: watch::Sender::new(stored.newest.1.to_vec().into()),
            stored,
            is_unsaved: false,
        }
    }

    fn store(&mut self, stored: Stored) {
        let is_new = stored.newest != self.stored.newest;
        self.stored = stored;
        self.save();
        if is_new {
            let _ = fs::remove_file(&self.former_file);
            let public = self.stored.newest.1;
            self.announced.send_replace(public.to_vec().into());
        }
    }

    /// A write error is only logged, because the networks must work on a full disk.
    fn save(&mut self) {
        let written = match self.stored.node {
            Some(_) => self.stored.write(&self.file),
            None if self.file.exists() => fs::remove_file(&self.file),
            None => Ok(()),
        };
        if let Err(error) = &written
            && !self.is_unsaved
        {
            tracing::warn!(%error, file = %self.file.display(), "cannot store the WireGuard key");
        }
        self.is_unsaved = written.is_err();
    }

    /// Repeats the last write, if it has failed.
    pub fn retry_save(&mut self) {
        if self.is_unsaved {
            self.save();
        }
    }

    /// Stores the keys as those of `node`. Replaces them if another node owns them.
    pub fn assign(&mut self, node: &NodeId) {
        let keys = match &self.stored.node {
            Some(owner) if owner == node.as_str() => return,
            Some(_) => Stored::new(),
            None => self.stored.clone(),
        };
        self.store(Stored {
            node: Some(node.to_string()),
            ..keys
        });
    }

    /// Subscribes to the newest public key.
    pub fn announced(&self) -> watch::Receiver<Bytes> {
        self.announced.subscribe()
    }

    /// Returns the (private, public) key in use.
    pub fn used(&self) -> (Key, Key) {
        self.stored.used
    }

    /// Switches to the newest key once the managers have distributed it. `known` is this node's
    /// public key in a network's endpoint table.
    pub fn confirm(&mut self, known: &[u8]) {
        let Stored { used, newest, .. } = self.stored;
        if used != newest && known == newest.1 {
            self.store(Stored {
                used: newest,
                ..self.stored.clone()
            });
        }
    }

    /// Generates a new key for the managers to distribute, unless they are distributing one.
    pub fn rotate(&mut self) {
        if self.stored.used == self.stored.newest {
            self.store(Stored {
                newest: Stored::new().newest,
                ..self.stored.clone()
            });
        }
    }

    /// Replaces the keys with one that no peer knows, and deletes the stored ones.
    pub fn forget(&mut self) {
        self.store(Stored::new());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn open(dir: &Path) -> Keys {
        Keys::open(dir.join("key.json"), dir.join("former"))
    }

    #[test]
    fn the_old_key_is_used_until_the_new_one_is_confirmed_even_across_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let mut keys = open(dir.path());
        keys.assign(&"a".into());
        let first = keys.used();
        assert_eq!(keys.announced().borrow()[..], first.1);
        keys.rotate();
        let next = keys.announced().borrow().clone();
        assert_ne!(next[..], first.1);
        let mut keys = open(dir.path());
        keys.rotate();
        keys.confirm(&first.1);
        assert_eq!(keys.used(), first);
        keys.confirm(&next);
        assert_eq!(open(dir.path()).used().1, next[..]);
    }

    #[test]
    fn a_key_is_kept_only_for_the_node_that_owns_it() {
        let dir = tempfile::tempdir().unwrap();
        let mut keys = open(dir.path());
        assert_ne!(open(dir.path()).used(), keys.used());
        keys.assign(&"a".into());
        let mut copy = open(dir.path());
        copy.assign(&"a".into());
        assert_eq!(copy.used(), keys.used());
        copy.assign(&"b".into());
        assert_ne!(copy.used(), keys.used());
        assert_eq!(copy.announced().borrow()[..], copy.used().1);
        copy.forget();
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
    }

    #[test]
    fn an_upgraded_node_keeps_its_key_until_the_next_rotation() {
        let dir = tempfile::tempdir().unwrap();
        let key = Stored::new().used;
        let former = serde_json::json!({
            "used": key,
            "newest": key,
            "made": {"secs_since_epoch": 1, "nanos_since_epoch": 0},
            "generation": 0,
        });
        fs::write(dir.path().join("former"), former.to_string()).unwrap();
        let mut keys = open(dir.path());
        keys.assign(&"a".into());
        assert_eq!(Stored::read(&keys.file).unwrap().used, key);
        assert!(keys.former_file.exists());
        keys.rotate();
        let next = keys.announced().borrow().clone();
        assert_eq!(*open(dir.path()).announced().borrow(), next);
    }

    #[test]
    fn a_rotation_completes_although_the_key_cannot_be_stored_until_later() {
        let dir = tempfile::tempdir().unwrap();
        let mut keys = open(&dir.path().join("missing"));
        keys.assign(&"a".into());
        let first = keys.used();
        keys.rotate();
        let next = keys.announced().borrow().clone();
        keys.confirm(&next);
        assert_ne!(keys.used(), first);
        fs::create_dir(dir.path().join("missing")).unwrap();
        keys.retry_save();
        assert_eq!(open(&dir.path().join("missing")).used(), keys.used());
    }
}
