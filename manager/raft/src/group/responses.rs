//! Responses between managers: conversion of members to and from protobuf, and error statuses.

use std::time::Duration;

use swarm_proto::v1::store_action::Action;
use swarm_proto::v1::{AllocateRaftId, RaftMember, RaftPeer, StoreAction};
use swarm_store::Member;
use tonic::metadata::MetadataValue;
use tonic::{Code, Status};

use crate::transport::{EXPELLED, LEADER, REFUSED, micros, was_not_executed};

/// Converts a member to its protobuf form.
pub(crate) fn member_to_proto(member: Member) -> RaftMember {
    RaftMember {
        voter: member.voter,
        reachable: member.reachable,
        round_trip_micros: member.round_trip.map(micros),
        peer: Some(peer_of(member)),
    }
}

pub(crate) fn member_from_proto(member: RaftMember) -> Member {
    let peer = member.peer.unwrap_or_default();
    Member {
        raft_id: peer.raft_id,
        node_id: peer.node_id.into(),
        addr: peer.addr,
        voter: member.voter,
        reachable: member.reachable,
        round_trip: member.round_trip_micros.map(Duration::from_micros),
    }
}

/// Returns whether a retry would fail with the same error.
pub(crate) fn is_permanent(status: &Status) -> bool {
    !was_not_executed(status)
        && matches!(
            status.code(),
            Code::PermissionDenied
                | Code::FailedPrecondition
                | Code::InvalidArgument
                | Code::Unauthenticated
        )
}

/// Builds an error that marks the request as not executed, with the leader's address if known.
pub(crate) fn refused(reason: &str, leader: Option<String>) -> Status {
    let mut status = Status::unavailable(reason);
    let metadata = status.metadata_mut();
    metadata.insert(REFUSED, MetadataValue::from_static("1"));
    if let Some(leader) = leader.and_then(|leader| leader.parse().ok()) {
        metadata.insert(LEADER, leader);
    }
    status
}

/// The failure of a leader-only operation on this member.
#[derive(Clone)]
pub(crate) enum LocalError<E> {
    /// This member is not the leader, so nothing was done. Holds the leader's address if known.
    NotLeader(Option<String>),
    /// The operation failed with an error that must not be retried.
    Failed(E),
}

/// The failure of a request forwarded to another manager.
pub(crate) enum RemoteError<E> {
    /// Nothing was done, so a retry is safe. Holds the reason, and the leader's address if known.
    Retry(String, Option<String>),
    /// Nothing was done: the remote manager does not consider this node a manager.
    Denied(String),
    Failed(E),
}

impl<E> From<LocalError<E>> for RemoteError<E> {
    fn from(error: LocalError<E>) -> Self {
        match error {
            LocalError::NotLeader(leader) => Self::Retry("none is known".to_owned(), leader),
            LocalError::Failed(error) => Self::Failed(error),
        }
    }
}

pub(crate) fn peer_of(member: Member) -> RaftPeer {
    RaftPeer {
        raft_id: member.raft_id,
        node_id: member.node_id.to_string(),
        addr: member.addr,
    }
}

/// Builds the error for a member that was permanently removed from the group.
pub(crate) fn expelled(reason: String) -> Status {
    let mut status = Status::failed_precondition(reason);
    let metadata = status.metadata_mut();
    metadata.insert(EXPELLED, MetadataValue::from_static("1"));
    status
}

/// Builds the action that allocates a Raft ID for a node.
pub(crate) fn allocation(node_id: &str, addr: &str) -> StoreAction {
    StoreAction::from(Action::AllocateRaftId(AllocateRaftId {
        node_id: node_id.to_owned(),
        addr: addr.to_owned(),
    }))
}
