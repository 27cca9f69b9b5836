//! Reads and writes address cursors (the next address to try in each subnet) in snapshot formats 1
//! and 2, which store them as 32-bit IPv4 addresses. Format 3 stores text in the same field.

use std::net::Ipv4Addr;

use prost::Message;
use swarm_proto::v1::SnapshotCursors;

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
pub(super) fn decode(record: &[u8]) -> Result<Option<SnapshotCursors>, prost::DecodeError> {
    Ok(Record::decode(record)?.cursors.map(|cursors| {
        let next = cursors.next.into_iter().map(Ipv4Addr::from);
        SnapshotCursors {
            network_id: cursors.network_id,
            next: next.map(|address| address.to_string()).collect(),
        }
    }))
}

/// Encodes a length-prefixed record. All cursors are IPv4, because a cluster that supports IPv6
/// always uses format 3.
pub(super) fn encode(cursors: SnapshotCursors) -> Vec<u8> {
    let next = cursors.next.iter();
    let next = next.map(|address| address.parse::<Ipv4Addr>().map_or(0, u32::from));
    let cursors = Some(Cursors {
        next: next.collect(),
        network_id: cursors.network_id,
    });
    Record { cursors }.encode_length_delimited_to_vec()
}
