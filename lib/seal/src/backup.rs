//! The backup file format: a fixed header line, a salt, and the cluster state. The state is
//! encrypted with a key derived from a passphrase and the salt.

use argon2::{Algorithm, Argon2, Params, Version};
use swarm_proto::defaults::BACKUP_MAGIC;

use crate::{DataKey, Sealer};

const SALT: usize = 16;
/// Argon2id parameters recommended by RFC 9106 for constrained memory: 64 MiB, 3 passes, 4 lanes.
const COSTS: Params = match Params::new(64 << 10, 3, 4, None) {
    Ok(params) => params,
    Err(_) => panic!("the Argon2 parameters are valid"),
};
/// Allowed passphrase length in bytes.
const PASSPHRASE: std::ops::RangeInclusive<usize> = 1..=1024;

/// An error in creating or opening a backup.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum BackupError {
    /// The passphrase is empty or too long.
    #[error("the passphrase must be 1 to 1024 bytes long")]
    Passphrase,
    /// The memory for deriving a key cannot be allocated.
    #[error(
        "not enough memory to derive the key from the passphrase: free some memory, and try again"
    )]
    Memory,
    /// The file does not start with the header line of a backup.
    #[error("the file is not a backup of a swarm, or was written by a newer version of swarmd")]
    Foreign,
    /// Decryption failed. A wrong passphrase cannot be distinguished from a damaged file.
    #[error(
        "cannot decrypt the backup: the passphrase is wrong, or the file is damaged or truncated"
    )]
    Sealed,
}

/// The key that encrypts backups, with the salt it was derived from.
#[derive(Clone, Debug)]
pub struct BackupKey {
    salt: [u8; SALT],
    key: DataKey,
}

impl BackupKey {
    /// Derives a key with a random salt. Takes a few tenths of a second.
    ///
    /// # Errors
    /// Fails if the passphrase is empty or too long, or if memory is short.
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
            // The costs and the lengths are valid, so only the allocation can fail.
            .map_err(|_| BackupError::Memory)?;
        Ok(Self {
            salt,
            key: DataKey::from_bytes(key),
        })
    }

    /// Whether this key was derived from `passphrase`. Takes a few tenths of a second.
    ///
    /// # Errors
    /// Fails as [`Self::new`] does.
    pub fn is_from(&self, passphrase: &str) -> Result<bool, BackupError> {
        let derived = Self::derive(passphrase, self.salt)?;
        Ok(derived.open(&self.seal(&[])).is_ok())
    }

    /// Derives the key that `file` has if it was written with `passphrase`.
    ///
    /// # Errors
    /// Fails if the file is not a backup, or as [`Self::new`] does.
    pub fn of_file(file: &[u8], passphrase: &str) -> Result<Self, BackupError> {
        Self::derive(passphrase, *split(file)?.0)
    }

    /// Whether `file` has this key's salt, as all backups of one schedule do.
    #[must_use]
    pub fn has_salt_of(&self, file: &[u8]) -> bool {
        split(file).is_ok_and(|(salt, _)| *salt == self.salt)
    }

    /// Decrypts a backup file and returns the encoded state.
    ///
    /// # Errors
    /// Fails if the file is not a backup, is damaged, or has another key.
    pub fn open(&self, file: &[u8]) -> Result<Vec<u8>, BackupError> {
        let opened = Sealer::new(&self.key).open(BACKUP_MAGIC, split(file)?.1);
        opened.map_err(|_| BackupError::Sealed)
    }

    /// Encodes the salt and key for storage in a backup schedule. The result is secret.
    #[must_use]
    pub fn to_bytes(&self) -> Vec<u8> {
        [&self.salt[..], self.key.as_bytes()].concat()
    }

    /// Decodes the output of [`BackupKey::to_bytes`].
    #[must_use]
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let (salt, key) = bytes.split_first_chunk()?;
        Some(Self {
            salt: *salt,
            key: DataKey::from_bytes(key.try_into().ok()?),
        })
    }

    /// Encrypts `state` and returns the complete backup file.
    #[must_use]
    pub fn seal(&self, state: &[u8]) -> Vec<u8> {
        let mut file = [BACKUP_MAGIC, &self.salt].concat();
        Sealer::new(&self.key).seal_to(BACKUP_MAGIC, state, &mut file);
        file
    }
}

/// Decrypts a backup file and returns the encoded state. Takes a few tenths of a second.
///
/// # Errors
/// Fails if the file is not a backup or is damaged, or if the passphrase is wrong.
pub fn open(file: &[u8], passphrase: &str) -> Result<Vec<u8>, BackupError> {
    BackupKey::of_file(file, passphrase)?.open(file)
}

/// Returns the salt and the encrypted state.
fn split(file: &[u8]) -> Result<(&[u8; SALT], &[u8]), BackupError> {
    let rest = file
        .strip_prefix(BACKUP_MAGIC)
        .ok_or(BackupError::Foreign)?;
    rest.split_first_chunk().ok_or(BackupError::Sealed)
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
