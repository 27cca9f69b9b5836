//! The node's key file: its private key, certificate, root CAs, and the Raft log's encryption key.
//!
//! Everything is in one file, so a crash leaves either the old set or the new one, never a key
//! without its certificate. With autolock, the whole file is encrypted with the unlock key.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use parking_lot::Mutex;
use sha2::{Digest as _, Sha256};
use swarm_seal::{DataKey, Sealer};
use zeroize::{Zeroize as _, Zeroizing};

use crate::cert::CertError;
use crate::identity::{IdentityError, KeyMaterial};
use crate::{cert, identity};

const FILE: &str = "swarm-node.pem";
/// Maximum bytes read from the key file, which normally has about 3 KiB.
const FILE_MAX: u64 = 256 << 10;
const TAG_DATA_KEY: &str = "SWARM DATA KEY";
const TAG_ROOT: &str = "SWARM ROOT CERTIFICATE";
const TAG_CERTIFICATE: &str = "CERTIFICATE";
const TAG_KEY: &str = "PRIVATE KEY";
/// PEM tag of the file's last block, which holds the SHA-256 of all preceding bytes. Without this
/// checksum, a flipped bit in the Raft log's encryption key would look like a corrupt log.
const TAG_CHECKSUM: &str = "SWARM CHECKSUM";

/// PEM tag of the only block in a file that is encrypted with the unlock key.
const TAG_LOCKED: &str = "SWARM LOCKED KEYS";
const UNLOCK_KEY_PREFIX: &str = "SWMKEY-1-";

/// The autolock key, which encrypts the managers' key files and is kept by the operator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnlockKey(DataKey);

impl UnlockKey {
    /// Generates a random key.
    #[must_use]
    pub fn random() -> Self {
        Self(DataKey::random())
    }

    /// Parses the output of [`UnlockKey::text`]. Returns `None` for any other input.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let bytes = STANDARD_NO_PAD
            .decode(text.trim().strip_prefix(UNLOCK_KEY_PREFIX)?)
            .ok()?;
        Some(Self(DataKey::from_bytes(bytes.try_into().ok()?)))
    }

    /// Formats the key as "SWMKEY-1-…", like Docker. The result is secret.
    #[must_use]
    pub fn text(&self) -> String {
        format!(
            "{UNLOCK_KEY_PREFIX}{}",
            STANDARD_NO_PAD.encode(self.0.as_bytes())
        )
    }
}

/// The contents of the key file.
#[derive(Clone, Debug)]
pub struct Stored {
    /// The node's private key, certificate chain and trusted root CAs.
    pub material: KeyMaterial,
    /// The key that encrypts the Raft log. Created at join and kept across certificate renewals.
    pub data_key: DataKey,
}

/// A key file that cannot be read or written.
#[derive(Debug, thiserror::Error)]
pub enum KeyStoreError {
    /// The file is encrypted, and the unlock key is missing or wrong.
    #[error("the key file is encrypted (autolock), and the unlock key is missing or wrong")]
    Locked,
    /// The file was removed while the node was running.
    #[error("the key file {} no longer exists", .0.display())]
    Gone(PathBuf),
    /// An I/O error.
    #[error("cannot {what} {}", path.display())]
    Io {
        /// The operation: "read", "write" or "remove".
        what: &'static str,
        /// The path of the key file.
        path: PathBuf,
        /// The cause.
        #[source]
        source: io::Error,
    },
    /// The file is corrupt.
    #[error("{} is damaged: {reason}; restore it, or leave the cluster with --force and join again", path.display())]
    Damaged {
        /// The path of the key file.
        path: PathBuf,
        /// A description of the damage.
        reason: String,
    },
}

/// Access to the key file in a directory, normally `/var/lib/swarm/certificates`.
#[derive(Clone, Debug)]
pub struct KeyStore {
    directory: PathBuf,
    /// The unlock key, shared by clones. The mutex is held while the file is read or written.
    lock: Arc<Mutex<Option<UnlockKey>>>,
}

impl KeyStore {
    /// Creates a key store in `directory`. The directory is created on the first save.
    #[must_use]
    pub fn new(directory: impl Into<PathBuf>) -> Self {
        Self {
            directory: directory.into(),
            lock: Arc::default(),
        }
    }

    /// Returns the path of the key file.
    #[must_use]
    pub fn path(&self) -> PathBuf {
        self.directory.join(FILE)
    }

    /// Reads the key file. Returns `None` if the node is not in a cluster.
    ///
    /// # Errors
    /// Fails if the file is unreadable or damaged, or if it is encrypted and has not been unlocked.
    pub fn load(&self) -> Result<Option<Stored>, KeyStoreError> {
        self.read(self.lock.lock().as_ref())
    }

    /// Checks that `key` decrypts the key file, and keeps `key` for later reads and writes.
    ///
    /// # Errors
    /// Fails with [`KeyStoreError::Locked`], and changes nothing, if the key is wrong.
    pub fn unlock(&self, key: UnlockKey) -> Result<(), KeyStoreError> {
        let mut lock = self.lock.lock();
        self.read(Some(&key))?;
        *lock = Some(key);
        Ok(())
    }

    /// Returns the key that the file is encrypted with, if any.
    #[must_use]
    pub fn unlock_key(&self) -> Option<UnlockKey> {
        self.lock.lock().clone()
    }

    /// Re-encrypts the file with `key`, or stores it unencrypted for `None`. If the file does not
    /// exist yet, the key applies when it is saved.
    ///
    /// # Errors
    /// Fails, leaving the file unchanged, if it cannot be read or written.
    pub fn seal_with(&self, key: Option<UnlockKey>) -> Result<(), KeyStoreError> {
        let mut lock = self.lock.lock();
        if *lock != key
            && let Some(stored) = self.read(lock.as_ref())?
        {
            self.write(&stored, key.as_ref())?;
        }
        *lock = key;
        Ok(())
    }

    /// Replaces the private key, certificate and root CA in the file. Keeps the Raft log's key.
    ///
    /// # Errors
    /// Fails, leaving the file unchanged, if it cannot be read or written.
    pub fn renew(&self, material: KeyMaterial) -> Result<(), KeyStoreError> {
        let lock = self.lock.lock();
        let old = self
            .read(lock.as_ref())?
            .ok_or_else(|| KeyStoreError::Gone(self.path()))?;
        self.write(&Stored { material, ..old }, lock.as_ref())
    }

    /// Replaces the key that encrypts the Raft log with a new random one. The old key is discarded,
    /// so data encrypted with it can no longer be read with this file.
    ///
    /// # Errors
    /// Fails, leaving the file unchanged, if it cannot be read or written.
    pub fn rotate_data_key(&self) -> Result<(), KeyStoreError> {
        let lock = self.lock.lock();
        let Some(mut stored) = self.read(lock.as_ref())? else {
            return Ok(());
        };
        stored.data_key = DataKey::random();
        self.write(&stored, lock.as_ref())
    }

    /// Copies the key file to `directory`, encrypted with the same unlock key, if any. Does nothing
    /// if there is no key file.
    ///
    /// # Errors
    /// Fails if the file cannot be read or the copy cannot be written.
    pub fn copy_to(&self, directory: &Path) -> Result<(), KeyStoreError> {
        let lock = self.lock.lock();
        match self.read(lock.as_ref())? {
            Some(stored) => Self::new(directory).write(&stored, lock.as_ref()),
            None => Ok(()),
        }
    }

    fn read(&self, key: Option<&UnlockKey>) -> Result<Option<Stored>, KeyStoreError> {
        let path = self.path();
        let failed = |source| KeyStoreError::Io {
            what: "read",
            path: path.clone(),
            source,
        };
        let file = match File::open(&path) {
            Ok(file) => file,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(failed(error)),
        };
        let mut text = Zeroizing::new(Vec::new());
        file.take(FILE_MAX).read_to_end(&mut text).map_err(failed)?;
        if let Ok(block) = pem::parse(&*text)
            && block.tag() == TAG_LOCKED
        {
            let opened = key.and_then(|key| {
                Sealer::new(&key.0)
                    .open(FILE.as_bytes(), block.contents())
                    .ok()
            });
            text = opened.ok_or(KeyStoreError::Locked)?.into();
        }
        decode(&text)
            .map(Some)
            .map_err(|error| KeyStoreError::Damaged {
                path,
                reason: error.to_string(),
            })
    }

    /// Replaces the key file atomically and durably, with mode 0600.
    ///
    /// # Errors
    /// Fails on an I/O error; the previous file is then kept.
    pub fn save(&self, stored: &Stored) -> Result<(), KeyStoreError> {
        self.write(stored, self.lock.lock().as_ref())
    }

    fn write(&self, stored: &Stored, key: Option<&UnlockKey>) -> Result<(), KeyStoreError> {
        let path = self.path();
        let failed = |source| KeyStoreError::Io {
            what: "write",
            path: path.clone(),
            source,
        };
        let mut text = encode(stored).map_err(|error| KeyStoreError::Damaged {
            path: path.clone(),
            reason: error.to_string(),
        })?;
        if let Some(key) = key {
            let sealed = Sealer::new(&key.0).seal(FILE.as_bytes(), &text);
            text = cert::to_pem(TAG_LOCKED, &sealed).into_bytes().into();
        }
        fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&self.directory)
            .map_err(failed)?;
        // Sync the parent and the grandparent: the key directory and its parent may both be new.
        let above = self.directory.ancestors().skip(1).take(2);
        for directory in above.filter(|above| !above.as_os_str().is_empty()) {
            sync_directory(directory).map_err(failed)?;
        }
        swarm_space::spare::retry(|| replace(&path, &text)).map_err(failed)
    }

    /// Deletes the key file and drops the unlock key, after the node has left its cluster.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn wipe(&self) -> Result<(), KeyStoreError> {
        *self.lock.lock() = None;
        let path = self.path();
        match fs::remove_file(&path).and_then(|()| sync_directory(&self.directory)) {
            Err(source) if source.kind() != io::ErrorKind::NotFound => Err(KeyStoreError::Io {
                what: "remove",
                path,
                source,
            }),
            _ => Ok(()),
        }
    }
}

fn replace(path: &Path, content: &[u8]) -> io::Result<()> {
    let temporary = path.with_extension("new");
    match fs::remove_file(&temporary) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let mut file = OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(&temporary)?;
    file.write_all(content)?;
    file.sync_all()?;
    fs::rename(&temporary, path)?;
    sync_directory(path.parent().unwrap_or(Path::new(".")))
}

fn sync_directory(directory: &Path) -> io::Result<()> {
    File::open(directory)?.sync_all()
}

pub(crate) fn encode(stored: &Stored) -> Result<Zeroizing<Vec<u8>>, CertError> {
    let material = &stored.material;
    let mut text = Zeroizing::new(Vec::new());
    let mut put = |tag: &str, mut der: Vec<u8>| {
        let block = Zeroizing::new(cert::to_pem(tag, &der));
        text.extend_from_slice(block.as_bytes());
        der.zeroize();
    };
    put(
        TAG_KEY,
        cert::key_from_pem(material.key_pem.as_bytes())?
            .secret_der()
            .to_vec(),
    );
    put(TAG_DATA_KEY, stored.data_key.as_bytes().to_vec());
    for der in cert::chain_from_pem(material.chain_pem.as_bytes())? {
        put(TAG_CERTIFICATE, der.to_vec());
    }
    for der in cert::chain_from_pem(material.root_pem.as_bytes())? {
        put(TAG_ROOT, der.to_vec());
    }
    let sum = cert::to_pem(TAG_CHECKSUM, &Sha256::digest(&*text));
    text.extend_from_slice(sum.as_bytes());
    Ok(text)
}

pub(crate) fn decode(text: &[u8]) -> Result<Stored, IdentityError> {
    let damaged = |reason: &str| CertError::Malformed {
        what: "key file",
        reason: reason.to_owned(),
    };
    let begin = format!("-----BEGIN {TAG_CHECKSUM}-----");
    let end = text
        .windows(begin.len())
        .rposition(|here| here == begin.as_bytes())
        .ok_or_else(|| damaged("the trailing checksum is missing"))?;
    let (text, sum) = text.split_at(end);
    // The parser's messages quote the file.
    let sum = pem::parse(sum).map_err(|_| damaged("the checksum is not valid PEM"))?;
    if sum.contents() != Sha256::digest(text).as_slice() {
        return Err(damaged("checksum mismatch").into());
    }
    let blocks = pem::parse_many(text).map_err(|_| damaged("a block is not valid PEM"))?;
    let joined = |tag: &str, as_tag: &str| {
        blocks
            .iter()
            .filter(|block| block.tag() == tag)
            .map(|block| cert::to_pem(as_tag, block.contents()))
            .collect::<String>()
    };
    let data_key = blocks
        .iter()
        .find(|block| block.tag() == TAG_DATA_KEY)
        .and_then(|block| <[u8; 32]>::try_from(block.contents()).ok())
        .ok_or_else(|| damaged("the data encryption key is missing"))?;
    let stored = Stored {
        material: KeyMaterial {
            chain_pem: joined(TAG_CERTIFICATE, TAG_CERTIFICATE),
            key_pem: Zeroizing::new(joined(TAG_KEY, TAG_KEY)),
            root_pem: joined(TAG_ROOT, TAG_CERTIFICATE),
        },
        data_key: DataKey::from_bytes(data_key),
    };
    identity::check(&stored.material)?;
    Ok(stored)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;
    use std::time::SystemTime;

    use proptest::prelude::*;

    use super::*;
    use crate::testing;

    fn stored() -> Stored {
        let root = crate::RootCa::create(SystemTime::now()).unwrap();
        Stored {
            material: testing::material(&root, "n1", swarm_proto::v1::NodeRole::Worker),
            data_key: DataKey::random(),
        }
    }

    #[test]
    fn what_is_saved_is_loaded_and_only_root_can_read_it() {
        let directory = tempfile::tempdir().unwrap();
        let store = KeyStore::new(directory.path().join("certificates"));
        assert!(store.load().unwrap().is_none());
        let (first, second) = (stored(), stored());
        for set in [first, second] {
            store.save(&set).unwrap();
            let loaded = store.load().unwrap().unwrap();
            assert_eq!(loaded.data_key, set.data_key);
            assert_eq!(loaded.material.chain_pem, set.material.chain_pem);
            assert_eq!(loaded.material.root_pem, set.material.root_pem);
            identity::Identity::new(loaded.material).unwrap();
        }
        let mode = fs::metadata(store.path()).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
        store.wipe().unwrap();
        store.wipe().unwrap();
        assert!(store.load().unwrap().is_none());
    }

    #[test]
    fn a_damaged_file_is_named() {
        let directory = tempfile::tempdir().unwrap();
        let store = KeyStore::new(directory.path());
        store.save(&stored()).unwrap();
        let whole = fs::read(store.path()).unwrap();
        for length in [0, 10, whole.len() / 2, whole.len() - 40] {
            fs::write(store.path(), &whole[..length]).unwrap();
            let error = store.load().unwrap_err().to_string();
            assert!(error.contains("swarm-node.pem is damaged"), "{error}");
        }
    }

    #[test]
    fn any_flipped_bit_is_detected_or_harmless() {
        let directory = tempfile::tempdir().unwrap();
        let store = KeyStore::new(directory.path());
        let before = stored();
        store.save(&before).unwrap();
        let whole = fs::read(store.path()).unwrap();
        let mut found = 0;
        for offset in 0..whole.len() {
            let mut damaged = whole.clone();
            damaged[offset] ^= 1 << (offset % 8);
            match decode(&damaged) {
                Err(_) => found += 1,
                // The flipped bit was in the whitespace around the checksum.
                Ok(after) => {
                    assert_eq!(after.data_key, before.data_key);
                    assert_eq!(after.material.chain_pem, before.material.chain_pem);
                    assert_eq!(*after.material.key_pem, *before.material.key_pem);
                    assert_eq!(after.material.root_pem, before.material.root_pem);
                }
            }
        }
        assert!(found > whole.len() - 20, "{found} of {}", whole.len());
    }

    #[test]
    fn a_key_that_does_not_match_the_certificate_is_detected() {
        let directory = tempfile::tempdir().unwrap();
        let store = KeyStore::new(directory.path());
        let mut mixed = stored();
        mixed.material.key_pem = stored().material.key_pem;
        store.save(&mixed).unwrap();
        let error = store.load().unwrap_err().to_string();
        assert!(error.contains("do not match"), "{error}");
    }

    proptest! {
        #[test]
        fn reading_never_panics(text in proptest::collection::vec(any::<u8>(), 0..300)) {
            let _ = decode(&text);
        }
    }
}
