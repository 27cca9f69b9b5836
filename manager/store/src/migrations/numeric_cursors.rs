//! Reads address cursors (the next address to try in each subnet) in snapshot formats 1
//! and 2, which store them as 32-bit IPv4 addresses. Format 3 stores text in the same field.

use std::net::Ipv4Addr;

use prost::Message;
use swarm_proto::v1::SnapshotCursors;

/// The last snapshot format with such cursors. Format 1 differs from it only in that every task
/// stores its own copy of its spec.
pub(crate) const LAST_FORMAT: u32 = 2;

/// A `SnapshotRecord` reduced to the only field whose encoding differs in format 3.
#[derive(Clone, PartialEq, Message)]
struct Record {
    #[prost(message, optional, tag = "3")]
    cursors: Option<Cursors>,
}

#[derive(Clone, PartialEq, Message)]
struct Cursors {
    #[prost(string, tag = "1")]
    network_id: String,
    #[prost(fixed32, repeated, tag = "2")]
    next: Vec<u32>,
}

/// Decodes a record's cursors; `None` for a record of another kind.
pub(crate) fn decode(record: &[u8]) -> Result<Option<SnapshotCursors>, prost::DecodeError> {
    Ok(Record::decode(record)?.cursors.map(|cursors| {
        let next = cursors.next.into_iter().map(Ipv4Addr::from);
        SnapshotCursors {
            network_id: cursors.network_id,
            next: next.map(|address| address.to_string()).collect(),
        }
    }))
}
