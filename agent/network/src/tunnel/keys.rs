//! Stores and rotates the node's WireGuard key. The key file is in the run directory, so it
//! survives a restart of `swarmd` but not a reboot.
//!
//! A device has only one key at a time, so a new key is announced to the managers before it is
//! used. The node switches to the new key once it appears in the endpoint table, which all peers
//! receive at the same time.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::PathBuf;
use std::time::SystemTime;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use super::device::{Key, public};
use crate::timing::TUNNEL_KEY_LIFETIME;

#[derive(Clone, Copy, Serialize, Deserialize)]
struct Stored {
    /// The (private, public) key in use.
    used: (Key, Key),
    newest: (Key, Key),
    made: SystemTime,
    /// The `Network.key_generation` of the last key rotation. A higher value requests a new key.
    generation: u64,
}

impl Stored {
    fn new() -> Self {
        let private = rand::random();
        let key = (private, public(private));
        Self {
            used: key,
            newest: key,
            made: SystemTime::now(),
            generation: 0,
        }
    }
}

/// The key in use, and the next one.
pub struct Keys {
    file: PathBuf,
    stored: Stored,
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
    /// Loads the keys from `file`, or generates a key and creates the file.
    pub fn open(file: PathBuf) -> io::Result<Self> {
        let stored = fs::read(&file)
            .ok()
            .and_then(|bytes| serde_json::from_slice(&bytes).ok());
        let stored = stored.unwrap_or_else(Stored::new);
        let mut keys = Self {
            file,
            stored,
            announced: watch::Sender::default(),
        };
        keys.store(stored)?;
        Ok(keys)
    }

    fn store(&mut self, stored: Stored) -> io::Result<()> {
        let new = self.file.with_extension("new");
        let mut file = File::options()
            .mode(0o600)
            .create(true)
            .write(true)
            .truncate(true)
            .open(&new)?;
        file.write_all(&serde_json::to_vec(&stored)?)?;
        fs::rename(new, &self.file)?;
        self.stored = stored;
        self.announced.send_replace(stored.newest.1.to_vec().into());
        Ok(())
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
    pub fn confirm(&mut self, known: &[u8]) -> io::Result<()> {
        let Stored { used, newest, .. } = self.stored;
        if used != newest && known == newest.1 {
            self.store(Stored {
                used: newest,
                ..self.stored
            })
        } else {
            Ok(())
        }
    }

    /// Generates a new key for the managers to distribute, if the current one has expired or if
    /// `generation`, a counter that requests rotations, has increased since the last rotation.
    pub fn rotate(&mut self, generation: u64, now: SystemTime) -> io::Result<()> {
        let old = self.stored;
        let is_old = now
            .duration_since(old.made)
            .is_ok_and(|age| age >= TUNNEL_KEY_LIFETIME);
        if old.used == old.newest && (is_old || generation > old.generation) {
            self.store(Stored {
                used: old.used,
                made: now,
                generation: generation.max(old.generation),
                ..Stored::new()
            })
        } else {
            Ok(())
        }
    }

    /// Replaces the key when the node leaves its swarm, so that the next swarm sees a different
    /// one.
    pub fn forget(&mut self) -> io::Result<()> {
        self.store(Stored::new())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_old_key_is_used_until_the_new_one_is_confirmed_even_across_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let open = || Keys::open(dir.path().join("keys")).unwrap();
        let (mut keys, now) = (open(), SystemTime::now());
        let first = keys.used();
        keys.rotate(0, now).unwrap();
        assert_eq!(keys.announced().borrow()[..], first.1);
        keys.rotate(0, now + TUNNEL_KEY_LIFETIME).unwrap();
        let next = keys.announced().borrow().clone();
        assert_ne!(next[..], first.1);
        let mut keys = open();
        keys.rotate(7, now).unwrap();
        keys.confirm(&first.1).unwrap();
        assert_eq!(keys.used(), first);
        keys.confirm(&next).unwrap();
        assert_eq!(open().used().1, next[..]);
    }
}
