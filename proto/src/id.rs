//! IDs: random version 4 UUIDs, written as 25 base-36 characters as in Docker Swarm.
//!
//! IDs are not ordered by time, because users type unique prefixes of them. The only IDs that share
//! a prefix by design are those of a large batch: see [`Siblings`].

use std::borrow::Borrow;
use std::cmp::Ordering;
use std::fmt;
use std::hash::{Hash, Hasher};
use std::sync::Arc;

use sha2::{Digest as _, Sha256};

/// Length of an ID in characters.
pub const ID_LEN: usize = 25;

/// A random UUID as 25 lower-case base-36 characters, zero-padded on the left.
#[must_use]
pub fn random_id() -> String {
    encode(random())
}

/// Generates a UUID with `rand`, which is seeded by the OS and needs no system call per ID.
fn random() -> u128 {
    uuid::Builder::from_random_bytes(rand::random())
        .into_uuid()
        .as_u128()
}

/// A generator for the IDs of a batch of objects.
///
/// The first sixteen IDs are independent. Later ones share their first 16 bits (about three
/// characters) and have 106 random bits each. This makes large batches cheaper: objects are stored
/// in copy-on-write trees ordered by ID, so adjacent IDs mean that fewer leaves are copied.
#[derive(Debug)]
pub struct Siblings {
    independent: u32,
    family: u128,
}

/// Mask of the bits that differ between the IDs of one batch: all but the first 16.
const OWN_BITS: u128 = (1 << 112) - 1;

impl Siblings {
    /// Starts a new batch.
    #[must_use]
    pub fn new() -> Self {
        Self {
            independent: 16,
            family: random() & !OWN_BITS,
        }
    }

    /// Returns the next ID.
    pub fn next_id(&mut self) -> String {
        if let Some(left) = self.independent.checked_sub(1) {
            self.independent = left;
            return random_id();
        }
        encode(self.family | (random() & OWN_BITS))
    }
}

impl Default for Siblings {
    fn default() -> Self {
        Self::new()
    }
}

/// Writes a number as 25 lower-case base-36 characters.
#[must_use]
pub fn encode(mut number: u128) -> String {
    const DIGITS: &[u8; 36] = b"0123456789abcdefghijklmnopqrstuvwxyz";
    // Convert twelve digits at a time in a `u64`, because 128-bit division is slow.
    const TWELVE: u128 = 36_u128.pow(12);
    let mut text = [b'0'; ID_LEN];
    for places in text.rchunks_mut(12) {
        #[allow(clippy::cast_possible_truncation)] // below 36^12, which is below 2^63
        let mut low = (number % TWELVE) as u64;
        number /= TWELVE;
        for place in places.iter_mut().rev() {
            *place = DIGITS[(low % 36) as usize];
            low /= 36;
        }
    }
    text.iter().map(|&byte| byte as char).collect()
}

/// Whether `text` has the form of an identifier.
#[must_use]
pub fn is_id(text: &str) -> bool {
    text.len() == ID_LEN
        && text
            .bytes()
            .all(|b| b.is_ascii_digit() || b.is_ascii_lowercase())
}

/// Derives the 64-hex-digit Docker ID from a task or container ID, so that it need not be stored.
/// Its first 12 digits are a standalone container's default hostname.
#[must_use]
pub fn docker_id(id: &str) -> String {
    hex::encode(Sha256::digest(format!("container {id}")))
}

/// Maximum length in bytes of an ID that is stored inline.
const SHORT: usize = 30;

/// The text of an ID. Generated IDs are stored inline: the state's maps hold millions of them, and
/// comparing or copying one should not follow a pointer.
#[derive(Clone)]
enum Text {
    /// Length and zero-padded bytes.
    Short(u8, [u8; SHORT]),
    /// A longer ID from external input.
    Long(Arc<str>),
}

impl Text {
    #[inline]
    fn as_str(&self) -> &str {
        match self {
            // SAFETY: `from` has copied the bytes of a whole `str` of this length.
            Self::Short(length, bytes) => unsafe {
                std::str::from_utf8_unchecked(&bytes[..usize::from(*length)])
            },
            Self::Long(text) => text,
        }
    }
}

impl From<&str> for Text {
    fn from(text: &str) -> Self {
        let mut bytes = [0; SHORT];
        match (bytes.get_mut(..text.len()), u8::try_from(text.len())) {
            (Some(place), Ok(length)) => {
                place.copy_from_slice(text.as_bytes());
                Self::Short(length, bytes)
            }
            _ => Self::Long(text.into()),
        }
    }
}

// `Eq`, `Ord` and `Hash` must agree with those of `str`, because maps are searched by `&str`.

impl PartialEq for Text {
    #[inline]
    fn eq(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Short(length, bytes), Self::Short(other_length, other)) => {
                length == other_length && bytes == other
            }
            _ => self.as_str() == other.as_str(),
        }
    }
}

impl Eq for Text {}

impl PartialOrd for Text {
    #[inline]
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Text {
    #[inline]
    fn cmp(&self, other: &Self) -> Ordering {
        match (self, other) {
            // Padding is zero, so the arrays sort like the strings. Length breaks ties (NUL bytes).
            (Self::Short(length, bytes), Self::Short(other_length, other)) => {
                bytes.cmp(other).then_with(|| length.cmp(other_length))
            }
            _ => self.as_str().cmp(other.as_str()),
        }
    }
}

impl Hash for Text {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.as_str().hash(state);
    }
}

macro_rules! id_type {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(Text);

        impl $name {
            /// Generates a random ID. Never call this while applying a Raft entry, which must be
            /// deterministic; the proposer generates the IDs.
            #[must_use]
            pub fn random() -> Self {
                Self(random_id().as_str().into())
            }

            /// The identifier as text.
            #[must_use]
            #[inline]
            pub fn as_str(&self) -> &str {
                self.0.as_str()
            }
        }

        impl From<&str> for $name {
            fn from(text: &str) -> Self {
                Self(text.into())
            }
        }

        impl From<&String> for $name {
            fn from(text: &String) -> Self {
                Self(text.as_str().into())
            }
        }

        impl From<String> for $name {
            fn from(text: String) -> Self {
                Self(text.as_str().into())
            }
        }

        impl From<$name> for String {
            fn from(id: $name) -> Self {
                id.as_str().to_owned()
            }
        }

        impl Borrow<str> for $name {
            #[inline]
            fn borrow(&self) -> &str {
                self.as_str()
            }
        }

        impl AsRef<str> for $name {
            fn as_ref(&self) -> &str {
                self.as_str()
            }
        }

        impl std::ops::Deref for $name {
            type Target = str;
            #[inline]
            fn deref(&self) -> &str {
                self.as_str()
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(self.as_str())
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(self.as_str())
            }
        }
    };
}

id_type!(
    /// The ID of a cluster.
    ClusterId
);
id_type!(
    /// The ID of a node. The CA assigns it and never reuses it.
    NodeId
);
id_type!(
    /// The ID of a service.
    ServiceId
);
id_type!(
    /// The ID of a task, which is one attempt to run a replica of a service.
    TaskId
);
id_type!(
    /// The ID of a standalone container.
    ContainerId
);
id_type!(
    /// The ID of a standalone container created through the cluster-wide Docker API.
    ClusterContainerId
);
id_type!(
    /// The ID of an overlay network.
    NetworkId
);
id_type!(
    /// The ID of a secret.
    SecretId
);
id_type!(
    /// The ID of a config.
    ConfigId
);
id_type!(
    /// The ID of a stack revision: the saved state of a stack before one of its deployments.
    StackRevisionId
);
id_type!(
    /// The ID of one part of a transaction that is too large for a single Raft entry.
    StagedPartId
);
id_type!(
    /// The ID of a volume, derived from its secret identity.
    VolumeId
);
id_type!(
    /// The ID of a move of volumes between two nodes.
    VolumeMoveId
);
id_type!(
    /// The ID of a standby or a superseded copy on one node.
    DataCopyId
);
id_type!(
    /// The ID of a restore or a promotion of volumes.
    VolumeRestoreId
);
id_type!(
    /// The ID of a host name's certificate.
    CertificateId
);
id_type!(
    /// The ID of the record of an image that was pushed to the cluster.
    ClusterImageId
);
id_type!(
    /// The ID of a session: one registered connection from an agent to a manager.
    SessionId
);

#[cfg(test)]
mod tests {
    use super::*;

    fn decode(id: &str) -> uuid::Uuid {
        let digit = |byte: u8| u128::from((byte as char).to_digit(36).unwrap());
        uuid::Uuid::from_u128(id.bytes().fold(0, |number, byte| number * 36 + digit(byte)))
    }

    #[test]
    fn ids_have_the_form_of_swarms() {
        assert_eq!(encode(0), "0".repeat(25));
        assert_eq!(encode(u128::MAX), "f5lxx1zz5pnorynqglhzmsp33");
        for _ in 0..100 {
            let id = random_id();
            assert!(is_id(&id));
            assert_eq!(
                decode(&id).get_version(),
                Some(uuid::Version::Random),
                "{id}"
            );
        }
        assert!(!is_id("web"));
    }

    #[test]
    fn siblings_are_distinct_and_share_a_prefix_after_the_first_sixteen() {
        let mut siblings = Siblings::new();
        let ids: Vec<String> = (0..1000).map(|_| siblings.next_id()).collect();
        assert!(
            ids.iter()
                .all(|id| is_id(id) && decode(id).get_version_num() == 4)
        );
        let distinct: std::collections::BTreeSet<&String> = ids.iter().collect();
        assert_eq!(distinct.len(), ids.len());
        let beginnings = |ids: &[String]| -> std::collections::BTreeSet<String> {
            ids.iter().map(|id| id[..2].to_owned()).collect()
        };
        // There are 555 two-character prefixes, so neither assertion holds by chance.
        assert!(beginnings(&ids[..16]).len() > 2);
        assert!(beginnings(&ids[16..]).len() <= 2);
    }

    proptest::proptest! {
        #[test]
        fn identifiers_compare_and_hash_as_their_texts(
            left in "[ab\\x00é]{0,34}", right in "[ab\\x00é]{0,34}",
        ) {
            let (a, b) = (TaskId::from(&left), TaskId::from(&right));
            proptest::prop_assert_eq!(a.as_str(), &left);
            proptest::prop_assert_eq!(a.cmp(&b), left.cmp(&right));
            proptest::prop_assert_eq!(a == b, left == right);
            let map = std::collections::HashMap::from([(a, 1)]);
            proptest::prop_assert_eq!(map.get(left.as_str()), Some(&1));
        }
    }
}
