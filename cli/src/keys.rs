//! Opens every kind of backup with one passphrase.

use std::io::{self, Read};
use std::sync::{Mutex, PoisonError};

use swarm_backup::encryption::Keyring;
use swarm_seal::backup::{BackupError, BackupKey};

/// Maximum size of a backup of the state, in bytes. The daemon refuses a larger one.
const STATE_MAX: u64 = 2 << 30;

/// The forms of a passphrase, and the keys that have been derived from them.
pub struct Keys {
    forms: Vec<String>,
    /// For volumes and images.
    pub archives: Keyring,
    /// For states, each with its form. All states of a schedule have one key.
    states: Mutex<Vec<(String, BackupKey)>>,
}

/// An encrypted backup of the state, and what opens it.
pub struct Unlocked {
    pub file: Vec<u8>,
    pub passphrase: String,
    pub key: BackupKey,
}

impl Keys {
    pub fn new(forms: Vec<String>) -> Self {
        Self {
            archives: Keyring::new(&forms),
            forms,
            states: Mutex::default(),
        }
    }

    /// Reads and authenticates a backup of the state. Blocks.
    pub fn unlock(&self, source: impl Read) -> io::Result<Unlocked> {
        let mut file = Vec::new();
        if source.take(STATE_MAX + 1).read_to_end(&mut file)? as u64 > STATE_MAX {
            return Err(io::Error::other("the backup exceeds the limit of 2 GiB"));
        }
        let mut known = self.states.lock().unwrap_or_else(PoisonError::into_inner);
        for form in &self.forms {
            let is_known = |(it, key): &&(String, BackupKey)| it == form && key.has_salt_of(&file);
            let key = if let Some((_, key)) = known.iter().find(is_known) {
                key.clone()
            } else {
                let key = BackupKey::of_file(&file, form).map_err(io::Error::other)?;
                known.push((form.clone(), key.clone()));
                key
            };
            if key.open(&file).is_ok() {
                let passphrase = form.clone();
                return Ok(Unlocked {
                    file,
                    passphrase,
                    key,
                });
            }
        }
        Err(io::Error::other(BackupError::Sealed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_state_opens_with_any_form_and_its_key_is_derived_once() {
        let key = BackupKey::new("\u{feff}a").unwrap();
        let keys = Keys::new(vec!["a".to_owned(), "\u{feff}a".to_owned()]);
        for state in [b"1", b"2"] {
            assert_eq!(
                keys.unlock(&key.seal(state)[..]).unwrap().passphrase,
                "\u{feff}a"
            );
        }
        assert_eq!(keys.states.lock().unwrap().len(), 2);
    }
}
