//! Encryption at rest: authenticated encryption ("sealing") of Raft log records and snapshots.
//!
//! Uses XChaCha20-Poly1305 with a random nonce. The associated data names the record's location
//! (file and key), so a damaged or moved record fails to decrypt. Pure except for the random nonce.

pub mod backup;

use std::fmt;

use chacha20::{R20, hchacha};
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, Nonce, UnboundKey};
use zeroize::Zeroizing;

/// Format version. A sealed record is this byte, the nonce, and the ciphertext with its tag.
const VERSION: u8 = 1;
const NONCE: usize = 24;
const TAG: usize = 16;

/// Bytes that sealing adds to the plaintext.
pub const OVERHEAD: usize = 1 + NONCE + TAG;

/// The key that the raft log and its snapshots are encrypted with on disk.
#[derive(Clone, PartialEq, Eq)]
pub struct DataKey(Zeroizing<[u8; 32]>);

impl DataKey {
    /// Generates a random key.
    #[must_use]
    pub fn random() -> Self {
        Self(Zeroizing::new(rand::random()))
    }

    /// Creates a key from its bytes.
    #[must_use]
    pub fn from_bytes(bytes: [u8; 32]) -> Self {
        Self(Zeroizing::new(bytes))
    }

    /// Returns the secret key bytes.
    #[must_use]
    pub fn as_bytes(&self) -> &[u8; 32] {
        &self.0
    }
}

impl fmt::Debug for DataKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("DataKey")
    }
}

/// An error in decrypting a sealed record.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum OpenError {
    /// The record has a format version, given here, that only a newer swarmd can read.
    #[error("record format {0} is newer than this build supports; upgrade this manager")]
    Newer(u8),
    /// Authentication failed: the record is damaged, was moved, or was encrypted with another key.
    #[error("the record is damaged, or was encrypted with another data key")]
    Damaged,
}

/// Encrypts and decrypts records with one key.
///
/// The `ring` crate has no XChaCha, so the subkey and nonce are derived here as XChaCha specifies
/// and passed to its ChaCha20-Poly1305. We use `ring` because in a debug build it is many times
/// faster than an unoptimised pure-Rust cipher.
#[derive(Clone, Debug)]
pub struct Sealer(DataKey);

impl Sealer {
    /// Creates a sealer for `key`.
    #[must_use]
    pub fn new(key: &DataKey) -> Self {
        Self(key.clone())
    }

    fn cipher(&self, nonce: &[u8; NONCE]) -> (LessSafeKey, Nonce) {
        let start: &[u8; 16] = nonce.first_chunk().expect("the nonce has 24 bytes");
        let derived = hchacha::<R20>(self.0.as_bytes().into(), start.into());
        let key = UnboundKey::new(&CHACHA20_POLY1305, &derived).expect("the key has 32 bytes");
        let mut short = [0; 12];
        short[4..].copy_from_slice(&nonce[16..]);
        (LessSafeKey::new(key), Nonce::assume_unique_for_key(short))
    }

    /// Encrypts `plain`. The record can be opened only with the same associated data `aad`.
    #[must_use]
    pub fn seal(&self, aad: &[u8], plain: &[u8]) -> Vec<u8> {
        let mut record = Vec::with_capacity(OVERHEAD + plain.len());
        self.seal_to(aad, plain, &mut record);
        record
    }

    /// Like [`Sealer::seal`], but appends the result to `record`.
    pub fn seal_to(&self, aad: &[u8], plain: &[u8], record: &mut Vec<u8>) {
        let nonce: [u8; NONCE] = rand::random();
        let (key, short) = self.cipher(&nonce);
        record.push(VERSION);
        record.extend_from_slice(&nonce);
        let begin = record.len();
        record.extend_from_slice(plain);
        let tag = key
            .seal_in_place_separate_tag(short, Aad::from(aad), &mut record[begin..])
            .expect("fails only above 256 GiB, and nothing here is that large");
        record.extend_from_slice(tag.as_ref());
    }

    /// Decrypts a record.
    ///
    /// # Errors
    /// Fails if the record is damaged, was sealed with another key or `aad`, or has a newer format.
    pub fn open(&self, aad: &[u8], record: &[u8]) -> Result<Vec<u8>, OpenError> {
        match record.first() {
            None => return Err(OpenError::Damaged),
            Some(&VERSION) => {}
            Some(&version) => return Err(OpenError::Newer(version)),
        }
        let (nonce, sealed) = record
            .get(1..)
            .and_then(|rest| rest.split_first_chunk::<NONCE>())
            .ok_or(OpenError::Damaged)?;
        let (key, short) = self.cipher(nonce);
        let mut plain = sealed.to_vec();
        let length = key
            .open_in_place(short, Aad::from(aad), &mut plain)
            .map_err(|_| OpenError::Damaged)?
            .len();
        plain.truncate(length);
        Ok(plain)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use chacha20poly1305::aead::{Aead, KeyInit, Payload};
    use chacha20poly1305::{XChaCha20Poly1305, XNonce};

    #[test]
    fn the_cipher_is_xchacha20_poly1305() {
        let key = DataKey::random();
        let record = Sealer::new(&key).seal(b"here", b"text");
        let payload = Payload {
            msg: &record[1 + NONCE..],
            aad: b"here",
        };
        let opened = XChaCha20Poly1305::new(key.as_bytes().into())
            .decrypt(&XNonce::try_from(&record[1..=NONCE]).unwrap(), payload);
        assert_eq!(opened.unwrap(), b"text");
    }

    #[test]
    fn a_record_opens_only_unmodified_and_with_its_key_and_associated_data() {
        let sealer = Sealer::new(&DataKey::random());
        let record = sealer.seal(b"here", b"text");
        assert_eq!(record.len(), OVERHEAD + 4);
        assert_eq!(sealer.open(b"here", &record).unwrap(), b"text");
        assert_eq!(sealer.open(b"there", &record), Err(OpenError::Damaged));
        let other = Sealer::new(&DataKey::random());
        assert_eq!(other.open(b"here", &record), Err(OpenError::Damaged));
        for offset in 1..record.len() {
            let mut damaged = record.clone();
            damaged[offset] ^= 1;
            assert_eq!(sealer.open(b"here", &damaged), Err(OpenError::Damaged));
        }
        for length in 0..record.len() {
            assert!(sealer.open(b"here", &record[..length]).is_err());
        }
    }
}
