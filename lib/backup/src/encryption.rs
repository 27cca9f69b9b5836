//! Encrypts and decrypts backups in the age format (<https://age-encryption.org/v1>).
//!
//! The CLI encrypts with the passphrase. A schedule must not store the passphrase, so it encrypts to
//! a public key. The private key is encrypted with the passphrase, and each backup carries that key
//! file in its header, so the file and the passphrase always suffice.
//!
//! Deriving a key from a passphrase takes 256 MiB, so only the CLI does it, never swarmd.

#![expect(
    deprecated,
    reason = "stored schedules have X25519 keys, and older nodes and `age` know no others"
)]

use std::collections::{HashMap, HashSet};
use std::io::{self, BufReader, Read, Write};

use age::secrecy::ExposeSecret as _;
pub use age::stream::StreamWriter;
use age::{DecryptError, Decryptor, EncryptError, Encryptor, Identity, Recipient, scrypt, x25519};
use age_core::format::{FILE_KEY_BYTES, FileKey, Stanza};
use parking_lot::Mutex;
use sha2::{Digest as _, Sha256};

/// The first bytes of every age file.
pub const MAGIC: &[u8] = b"age-encryption.org/v1\n";
/// Type of the header stanza that holds the key file. age skips stanzas of unknown types.
const KEY_STANZA: &str = "swarm-key";
/// Base-2 logarithm of the scrypt cost: age's own default.
const WORK_FACTOR: u8 = 18;
/// The highest cost that a file may demand: 1 GiB.
const WORK_FACTOR_MAX: u8 = 20;
/// Maximum size of a header, in bytes.
const HEADER_MAX: u64 = 16 << 10;

/// The reason why a backup cannot be decrypted.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// The file is not in the age format.
    #[error("the file is not the backup of a volume")]
    Foreign,
    /// A wrong passphrase cannot be distinguished from a damaged key in the header.
    #[error("cannot decrypt the backup: the passphrase is wrong, or the file is damaged")]
    Passphrase,
    /// The file fails authentication or ends early.
    #[error("cannot decrypt the backup: the file is damaged or truncated")]
    Damaged,
    /// The file cannot be read.
    #[error("{0}")]
    Io(io::Error),
}

impl From<io::Error> for OpenError {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof => Self::Damaged,
            _ => Self::Io(error),
        }
    }
}

impl From<DecryptError> for OpenError {
    fn from(error: DecryptError) -> Self {
        match error {
            DecryptError::Io(error) => error.into(),
            DecryptError::DecryptionFailed | DecryptError::NoMatchingKeys => Self::Passphrase,
            _ => Self::Damaged,
        }
    }
}

/// The key that encrypts new backups.
pub struct Encryption(Box<dyn Recipient + Send + Sync>);

impl Encryption {
    /// Encrypts with a passphrase. Each file then takes about a second to start.
    #[must_use]
    pub fn passphrase(passphrase: &str) -> Self {
        let mut recipient = scrypt::Recipient::new(passphrase.to_owned().into());
        recipient.set_work_factor(WORK_FACTOR);
        Self(Box::new(recipient))
    }

    /// Writes the header to `out`. The file is valid once the returned writer is finished.
    ///
    /// # Errors
    /// Fails if `out` cannot be written.
    pub fn wrap<W: Write>(&self, out: W) -> io::Result<StreamWriter<W>> {
        let recipient: &dyn Recipient = &*self.0;
        let encryptor = Encryptor::with_recipients([recipient].into_iter());
        encryptor.map_err(io::Error::other)?.wrap_output(out)
    }
}

/// The key pair of a schedule, in the form that the cluster stores.
#[derive(Clone)]
pub struct ScheduleKey {
    /// The public key, "age1…".
    pub recipient: String,
    /// The private key as an age identity file, encrypted with the passphrase.
    pub key_file: Vec<u8>,
}

impl ScheduleKey {
    /// Generates a key pair.
    ///
    /// # Errors
    /// Fails if the private key cannot be encrypted.
    pub fn generate(passphrase: &str) -> io::Result<Self> {
        let identity = x25519::Identity::generate();
        let mut file = Encryption::passphrase(passphrase).wrap(Vec::new())?;
        writeln!(file, "{}", identity.to_string().expose_secret())?;
        Ok(Self {
            recipient: identity.to_public().to_string(),
            key_file: file.finish()?,
        })
    }

    /// Returns the short digest by which file names refer to this key.
    #[must_use]
    pub fn id(&self) -> String {
        hex::encode(&Sha256::digest(&self.recipient)[..4])
    }

    /// Returns the encryption to this key.
    ///
    /// # Errors
    /// Fails if the public key is invalid.
    pub fn encryption(&self) -> io::Result<Encryption> {
        let invalid = |reason| io::Error::other(format!("invalid key for backups: {reason}"));
        Ok(Encryption(Box::new(WithKeyFile {
            public: self.recipient.parse().map_err(invalid)?,
            key_file: self.key_file.clone(),
        })))
    }
}

/// Encrypts to a public key, and adds its key file to the header.
struct WithKeyFile {
    public: x25519::Recipient,
    key_file: Vec<u8>,
}

impl Recipient for WithKeyFile {
    fn wrap_file_key(&self, key: &FileKey) -> Result<(Vec<Stanza>, HashSet<String>), EncryptError> {
        let (mut stanzas, labels) = self.public.wrap_file_key(key)?;
        stanzas.push(Stanza {
            tag: KEY_STANZA.to_owned(),
            args: Vec::new(),
            body: self.key_file.clone(),
        });
        Ok((stanzas, labels))
    }
}

/// Opens both kinds of backup with a passphrase. Remembers the keys that it has derived, because
/// each takes about a second.
pub struct Keyring {
    passphrases: Vec<scrypt::Identity>,
    /// By the body of the header's stanza; `None` if the passphrase does not open it.
    known: Mutex<HashMap<Vec<u8>, Option<Known>>>,
}

#[derive(Clone)]
enum Known {
    Schedule(x25519::Identity),
    File([u8; FILE_KEY_BYTES]),
}

impl Keyring {
    /// Derives nothing yet. The forms of the passphrase are tried in their order.
    #[must_use]
    pub fn new(forms: &[String]) -> Self {
        let identity = |form: &String| {
            let mut identity = scrypt::Identity::new(form.clone().into());
            identity.set_max_work_factor(WORK_FACTOR_MAX);
            identity
        };
        Self {
            passphrases: forms.iter().map(identity).collect(),
            known: Mutex::default(),
        }
    }

    /// Returns how many keys have been derived.
    #[must_use]
    pub fn derivations(&self) -> usize {
        self.known.lock().len()
    }

    /// Decrypts a backup. The file is known to be whole only when the returned reader reports its
    /// end. Convert the reader's errors to [`OpenError`] for their messages.
    ///
    /// # Errors
    /// Fails if the file is not a backup, its header is damaged, or the passphrase is wrong.
    pub fn open<R: Read>(&self, mut file: R) -> Result<impl Read + use<R>, OpenError> {
        let mut head = Vec::new();
        (&mut file).take(HEADER_MAX).read_to_end(&mut head)?;
        if !head.iter().zip(MAGIC).all(|(byte, magic)| byte == magic) {
            return Err(OpenError::Foreign);
        }
        // age would buffer a header of any size, so check that its last line is near.
        if !head.windows(5).any(|bytes| bytes == b"\n--- ") {
            return Err(OpenError::Damaged);
        }
        let identity: &dyn Identity = self;
        let file = BufReader::new(io::Cursor::new(head).chain(file));
        Ok(Decryptor::new_buffered(file)?.decrypt([identity].into_iter())?)
    }

    fn derive(passphrase: &scrypt::Identity, stanza: &Stanza) -> Option<Known> {
        if stanza.tag != KEY_STANZA {
            let key = passphrase.unwrap_stanza(stanza)?.ok()?;
            return Some(Known::File(*key.expose_secret()));
        }
        let (identity, mut text): (&dyn Identity, _) = (passphrase, String::new());
        let key_file = Decryptor::new_buffered(&stanza.body[..]).ok()?;
        let mut key_file = key_file.decrypt([identity].into_iter()).ok()?;
        key_file.read_to_string(&mut text).ok()?;
        text.trim().parse().ok().map(Known::Schedule)
    }
}

impl Identity for Keyring {
    fn unwrap_stanza(&self, stanza: &Stanza) -> Option<Result<FileKey, DecryptError>> {
        self.unwrap_stanzas(std::slice::from_ref(stanza))
    }

    fn unwrap_stanzas(&self, stanzas: &[Stanza]) -> Option<Result<FileKey, DecryptError>> {
        let key_file = stanzas.iter().find(|stanza| stanza.tag == KEY_STANZA);
        let stanza = key_file.or(stanzas.first())?;
        let mut known = self.known.lock();
        let key = known.entry(stanza.body.clone());
        let derive = || {
            self.passphrases
                .iter()
                .find_map(|it| Self::derive(it, stanza))
        };
        match key.or_insert_with(derive).clone()? {
            Known::Schedule(identity) => identity.unwrap_stanzas(stanzas),
            Known::File(key) => Some(Ok(FileKey::new(Box::new(key)))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(file: &[u8], passphrase: &str) -> Result<Vec<u8>, OpenError> {
        let mut data = Vec::new();
        Keyring::new(&[passphrase.to_owned()])
            .open(file)?
            .read_to_end(&mut data)?;
        Ok(data)
    }

    #[test]
    fn a_backup_opens_only_whole_and_with_its_passphrase() {
        let scheduled = ScheduleKey::generate("right").unwrap().encryption();
        for encryption in [Encryption::passphrase("right"), scheduled.unwrap()] {
            let mut file = encryption.wrap(Vec::new()).unwrap();
            file.write_all(b"data").unwrap();
            let file = file.finish().unwrap();
            assert_eq!(read(&file, "right").unwrap(), b"data");
            assert!(matches!(read(&file, "wrong"), Err(OpenError::Passphrase)));
            for length in [0, 40, file.len() - 1] {
                let truncated = read(&file[..length], "right");
                assert!(matches!(truncated, Err(OpenError::Damaged)), "{length}");
            }
            assert!(matches!(read(&file[1..], "right"), Err(OpenError::Foreign)));
        }
    }
}
