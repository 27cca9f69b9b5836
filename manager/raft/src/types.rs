//! openraft's type configuration (command, outcome, peer) and the message codec.
//!
//! openraft's messages are sent and stored in the postcard encoding, after a format version byte.
//! Postcard identifies fields by position, so any change to openraft's types requires a new format
//! version. This module does no I/O.

use std::sync::Arc;
use std::{fmt, io};

use bytes::Bytes;
use prost::Message as _;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use swarm_proto::v1::{Rejection, Transaction};

openraft::declare_raft_types!(
    /// openraft's type configuration. Allows only one leader per term, so the term can serve as a
    /// fencing token for the leader's control loops.
    pub TypeConfig:
        D = Command,
        R = Outcome,
        NodeId = u64,
        Node = Peer,
        LeaderId = openraft::impls::leader_id_std::LeaderId<u64, u64>,
        AsyncRuntime = crate::async_runtime::LongTimeouts,
);

pub(crate) type LogId = openraft::alias::LogIdOf<TypeConfig>;
pub(crate) type Entry = openraft::alias::EntryOf<TypeConfig>;
pub(crate) type Vote = openraft::alias::VoteOf<TypeConfig>;
pub(crate) type StoredMembership = openraft::alias::StoredMembershipOf<TypeConfig>;
pub(crate) type SnapshotMeta = openraft::alias::SnapshotMetaOf<TypeConfig>;
pub(crate) type Snapshot = openraft::alias::SnapshotOf<TypeConfig, Records>;

/// A member's node ID and address.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Peer {
    /// The member's node ID.
    pub node_id: String,
    /// The host:port of the member's API.
    pub addr: String,
}

/// An encoded transaction. The proposer encodes it once; the log, the transport and the state
/// machine share the same bytes.
#[derive(Clone, PartialEq, Eq)]
pub struct Command(Bytes);

impl Command {
    /// Encodes a transaction.
    #[must_use]
    pub fn new(transaction: &Transaction) -> Self {
        Self(transaction.encode_to_vec().into())
    }

    /// Returns the encoded size in bytes.
    #[must_use]
    pub fn size(&self) -> usize {
        self.0.len()
    }

    /// Decodes the transaction.
    ///
    /// # Errors
    /// Fails if the entry is damaged or was written by a newer version of swarmd.
    pub fn transaction(&self) -> Result<Transaction, prost::DecodeError> {
        Transaction::decode(self.0.clone())
    }
}

impl fmt::Display for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "transaction of {} bytes", self.0.len())
    }
}

// Never print the content, which may hold keys and secrets.
impl fmt::Debug for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl Serialize for Command {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(&self.0)
    }
}

impl<'de> Deserialize<'de> for Command {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Ok(Self(deserializer.deserialize_byte_buf(BytesVisitor)?))
    }
}

/// The result of applying an entry. Always `Ok` for an entry without a transaction.
#[derive(Clone, Debug, PartialEq)]
pub struct Outcome(pub Result<(), Rejection>);

impl Serialize for Outcome {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let bytes = self.0.as_ref().err().map(prost::Message::encode_to_vec);
        bytes.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Outcome {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        match Option::<Vec<u8>>::deserialize(deserializer)? {
            None => Ok(Self(Ok(()))),
            Some(bytes) => Rejection::decode(bytes.as_slice())
                .map(|rejection| Self(Err(rejection)))
                .map_err(serde::de::Error::custom),
        }
    }
}

struct BytesVisitor;

impl serde::de::Visitor<'_> for BytesVisitor {
    type Value = Bytes;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("bytes")
    }

    fn visit_bytes<E: serde::de::Error>(self, bytes: &[u8]) -> Result<Bytes, E> {
        Ok(Bytes::copy_from_slice(bytes))
    }

    fn visit_byte_buf<E: serde::de::Error>(self, bytes: Vec<u8>) -> Result<Bytes, E> {
        Ok(bytes.into())
    }
}

/// Version of the encoding of openraft's types, on the wire and inside records.
const FORMAT: u8 = 1;

/// The encoded state of a snapshot, as passed through openraft.
#[derive(Clone)]
pub enum Records {
    /// Bytes received from the leader.
    InMemory(Bytes),
    /// The member's latest snapshot file, read on demand. openraft requests the snapshot at each
    /// start, but usually needs only its metadata.
    OnDisk(Arc<dyn SnapshotSource>),
}

impl std::fmt::Debug for Records {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::InMemory(bytes) => write!(f, "{} bytes", bytes.len()),
            Self::OnDisk(_) => f.write_str("in a file"),
        }
    }
}

/// The source of a member's latest snapshot.
#[async_trait::async_trait]
pub trait SnapshotSource: Send + Sync {
    /// Reads the snapshot's metadata and encoded state.
    async fn read(&self) -> io::Result<(SnapshotMeta, Bytes)>;
}

/// An error in encoding or decoding a value.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CodecError {
    #[error("format {0} is newer than this build supports; upgrade this manager")]
    Newer(u8),
    #[error("empty")]
    Empty,
    #[error("cannot decode the data: {0}")]
    Invalid(#[from] postcard::DeserializerError<postcard::UnexpectedEnd, !>),
    #[error("cannot encode the data: {0}")]
    Unsupported(#[from] postcard::SerializerError<!, !>),
}

impl From<CodecError> for io::Error {
    fn from(error: CodecError) -> Self {
        Self::new(io::ErrorKind::InvalidData, error)
    }
}

/// Encodes a value as the format version followed by postcard.
pub(crate) fn encode<T: Serialize>(value: &T) -> Result<Vec<u8>, CodecError> {
    let mut bytes = vec![FORMAT];
    postcard::to_extend(value, &mut bytes)?;
    Ok(bytes)
}

/// Decodes the output of [`encode`].
pub(crate) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, CodecError> {
    match bytes.split_first() {
        None => Err(CodecError::Empty),
        Some((&FORMAT, body)) => Ok(postcard::from_bytes(body)?),
        Some((&version, _)) => Err(CodecError::Newer(version)),
    }
}

#[cfg(test)]
mod tests;
