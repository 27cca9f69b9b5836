//! The form of a backup: a first line, a salt, and the state, sealed with a key that a passphrase gives.

use argon2::{Algorithm, Argon2, Params, Version};
use swarm_proto::defaults::BACKUP_MAGIC;

use crate::seal::{DataKey, Sealer};

const SALT: usize = 16;
/// Argon2id as RFC 9106 recommends it where memory is short: 64 MiB, three passes, four lanes.
const COSTS: Params = match Params::new(64 << 10, 3, 4, None) {
    Ok(params) => params,
    Err(_) => panic!("these are valid"),
};
/// In bytes.
const PASSPHRASE: std::ops::RangeInclusive<usize> = 1..=1024;

/// Why a backup is not made, or not opened.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum BackupError {
    /// It is empty, or far too long.
    #[error("the passphrase must have 1 to 1024 bytes")]
    Passphrase,
    /// Some other file.
    #[error("this is not a backup of a swarm, or one of a newer version")]
    Foreign,
    /// Nobody can tell these apart.
    #[error("the backup does not open: the passphrase is wrong, or the file is damaged or cut off")]
    Sealed,
}

/// What backups are sealed with.
#[derive(Clone, Debug)]
pub struct BackupKey {
    salt: [u8; SALT],
    key: DataKey,
}

impl BackupKey {
    /// With a new salt. Takes some tenths of a second.
    ///
    /// # Errors
    /// [`BackupError::Passphrase`]
    pub fn new(passphrase: &str) -> Result<Self, BackupError> {
        Self::derive(passphrase, rand::random())
    }

    fn derive(passphrase: &str, salt: [u8; SALT]) -> Result<Self, BackupError> {
        if !PASSPHRASE.contains(&passphrase.len()) {
            return Err(BackupError::Passphrase);
        }
        let mut key = [0; 32];
        Argon2::new(Algorithm::Argon2id, Version::V0x13, COSTS)
            .hash_password_into(passphrase.as_bytes(), &salt, &mut key)
            .map_err(|_| BackupError::Passphrase)?;
        Ok(Self {
            salt,
            key: DataKey::from_bytes(key),
        })
    }

    /// As a schedule keeps it: a secret.
    #[must_use]
    pub fn to_bytes(&self) -> Vec<u8> {
        [&self.salt[..], self.key.as_bytes()].concat()
    }

    /// Reads what [`BackupKey::to_bytes`] gives.
    #[must_use]
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let (salt, key) = bytes.split_first_chunk()?;
        Some(Self {
            salt: *salt,
            key: DataKey::from_bytes(key.try_into().ok()?),
        })
    }

    /// The whole file.
    #[must_use]
    pub fn seal(&self, state: &[u8]) -> Vec<u8> {
        let mut file = [BACKUP_MAGIC, &self.salt].concat();
        Sealer::new(&self.key).seal_to(BACKUP_MAGIC, state, &mut file);
        file
    }
}

/// What is in a backup. Takes some tenths of a second.
///
/// # Errors
/// See [`BackupError`].
pub fn open(file: &[u8], passphrase: &str) -> Result<Vec<u8>, BackupError> {
    let rest = file
        .strip_prefix(BACKUP_MAGIC)
        .ok_or(BackupError::Foreign)?;
    let (salt, sealed) = rest.split_first_chunk().ok_or(BackupError::Sealed)?;
    let key = BackupKey::derive(passphrase, *salt)?.key;
    Sealer::new(&key)
        .open(BACKUP_MAGIC, sealed)
        .map_err(|_| BackupError::Sealed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_backup_opens_only_whole_and_with_its_passphrase() {
        let kept = BackupKey::new("right").unwrap().to_bytes();
        let file = BackupKey::from_bytes(&kept).unwrap().seal(b"state");
        assert_eq!(open(&file, "right").unwrap(), b"state");
        assert_eq!(open(&file, "wrong"), Err(BackupError::Sealed));
        assert_eq!(
            open(&file[..file.len() - 1], "right"),
            Err(BackupError::Sealed)
        );
        assert_eq!(open(&file[1..], "right"), Err(BackupError::Foreign));
        assert_eq!(open(&file, ""), Err(BackupError::Passphrase));
    }
}
