//! The keyed hash for blocks, digests and the index.
//!
//! XXH3-128 is several times faster than a cryptographic hash, and a final pass spends most of its
//! time hashing. The random key keeps a container from preparing collisions. Even with one, it
//! could only make its own file keep content that the file had before.

use serde::{Deserialize, Serialize};
use twox_hash::XxHash3_128;

/// A secret of XXH3's default length, 192 bytes.
#[derive(Clone, Serialize, Deserialize)]
pub struct Key([[u8; 32]; 6]);

impl Key {
    pub fn random() -> Self {
        Self(rand::random())
    }

    pub fn hash_bytes(&self, bytes: &[u8]) -> u128 {
        XxHash3_128::oneshot_with_secret(self.0.as_flattened(), bytes)
            .expect("the key is longer than the minimum")
    }

    pub fn hash(&self, value: &impl Serialize) -> u128 {
        let mut bytes = Vec::with_capacity(128);
        postcard::to_extend(value, &mut bytes).expect("plain data can be serialised");
        self.hash_bytes(&bytes)
    }
}
