//! The `Raft` gRPC service, which other managers call.
//!
//! Serves only managers of this cluster. Consensus messages must also name this member's Raft ID,
//! because another member may have used the same address before.

use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use futures::StreamExt as _;
use futures::stream::BoxStream;
use openraft::raft::{AppendEntriesRequest, AppendError, TransferLeaderRequest, VoteRequest};
use serde::Serialize;
use serde::de::DeserializeOwned;
use swarm_identity::{Caller, PeerIdentity, Recheck};
use swarm_proto::NodeId;
use swarm_proto::bug_injection::Bug;
use swarm_proto::defaults::TRANSACTION_MAX;
use swarm_proto::v1::{
    JoinRequest, JoinResponse, LeaveRequest, LeaveResponse, MembersRequest, MembersResponse,
    NodeRole, ProposeRequest, ProposeResponse, RaftMessage, ReadIndexRequest, ReadIndexResponse,
    SnapshotChunk, raft_server,
};
use swarm_store::ProposeError;
use tokio::time::Instant;
use tonic::{Request, Response, Status, Streaming};

use crate::group::Group;
use crate::group::join::level_of;
use crate::group::responses::{LocalError, member_to_proto, refused};
use crate::messages::{AppendResponse, Candidacy};
use crate::timing::SYNC_MAX;
use crate::transport::{IN_FLIGHT_MAX, micros};
use crate::types::{Command, Records, Snapshot, SnapshotMeta, TypeConfig, Vote, decode, encode};

/// Maximum size of a received snapshot in bytes, to bound memory use.
const SNAPSHOT_MAX: usize = 2 << 30;
/// Maximum length of a host:port in bytes.
const ADDR_MAX: usize = 255 + 6;

/// The gRPC service of one member.
#[derive(Clone)]
pub struct RaftService {
    group: Arc<Group>,
}

impl RaftService {
    pub(crate) fn new(group: Arc<Group>) -> Self {
        Self { group }
    }

    fn manager<T>(&self, request: &Request<T>) -> Result<PeerIdentity, Status> {
        match Caller::of(request).peer() {
            Some(peer)
                if peer.role == NodeRole::Manager && peer.cluster_id == self.group.cluster_id =>
            {
                self.group.pool.check_not_isolated()?;
                Ok(peer.clone())
            }
            Some(peer) => Err(Status::permission_denied(format!(
                "{peer} is not a manager of this cluster"
            ))),
            None => Err(Status::unauthenticated(
                "raft requests require a manager's certificate",
            )),
        }
    }

    fn for_me(&self, message: &RaftMessage) -> Result<(), Status> {
        let group = &self.group;
        // Reject members of the group that the last disaster recovery replaced. Their Raft IDs are
        // below the recovery's log index (`epoch`). Node IDs and terms cannot identify them: the
        // node may be a manager again, and its old term can be higher or lower than the new one.
        if message.from < group.store.state().epoch() && !group.is_voter(message.from) {
            return Err(Status::failed_precondition(format!(
                "message rejected: raft member {} belongs to a group that was replaced by a recovery or restore",
                message.from
            )));
        }
        if message.to == group.raft_id && message.cluster_id == *group.cluster_id {
            return Ok(());
        }
        Err(Status::failed_precondition(format!(
            "message sent to the wrong manager: this is member {} of cluster {}, not member {} of cluster {}",
            group.raft_id, group.cluster_id, message.to, message.cluster_id
        )))
    }

    fn body<T: DeserializeOwned>(&self, request: Request<RaftMessage>) -> Result<T, Status> {
        self.manager(&request)?;
        self.decoded(request.get_ref())
    }

    fn decoded<T: DeserializeOwned>(&self, message: &RaftMessage) -> Result<T, Status> {
        self.for_me(message)?;
        decode(&message.body).map_err(|error| Status::invalid_argument(error.to_string()))
    }

    fn vote_request(
        &self,
        request: Request<RaftMessage>,
    ) -> Result<VoteRequest<TypeConfig>, Status> {
        let candidacy: Candidacy = self.body(request)?;
        Ok(candidacy.into_request(self.group.current_vote()))
    }

    fn response<T: Serialize>(
        &self,
        received: Instant,
        response: Result<T, impl ToString>,
    ) -> Result<Response<RaftMessage>, Status> {
        let response = response.map_err(|error| Status::unavailable(error.to_string()))?;
        let body = encode(&response).map_err(|error| Status::internal(error.to_string()))?;
        Ok(Response::new(RaftMessage {
            to: 0,
            from: self.group.raft_id,
            cluster_id: self.group.cluster_id.to_string(),
            body: body.into(),
            handling_micros: micros(received.elapsed()),
            ..RaftMessage::default()
        }))
    }

    /// Appends the entries of an authorized request, or takes it as a heartbeat.
    async fn append(&self, message: RaftMessage) -> Result<Response<RaftMessage>, Status> {
        let received = Instant::now();
        let (from, is_pipelined) = (message.from, message.pipelined);
        let round_trip = Duration::from_micros(message.round_trip_micros);
        let lease = Duration::from_micros(message.lease_micros);
        let rpc: AppendEntriesRequest<TypeConfig> = self.decoded(&message)?;
        if Bug::AnsweredUntaken.enabled() && !rpc.entries.is_empty() && rand::random_ratio(1, 8) {
            return self.response(received, Ok::<_, Status>(AppendResponse::Success));
        }
        // The lease is renewed on arrival, because the response waits for this member's disk.
        if rpc.vote >= self.group.current_vote() {
            self.group
                .pool
                .paths()
                .adopt(from, round_trip, lease, received);
            self.group.record_leader_contact();
        }
        if is_pipelined {
            // Concurrent requests can overtake each other. After the timeout, the leader resends.
            let previous = rpc.prev_log_id;
            let in_order = self.group.log_end.wait_for(move |last| last >= previous);
            let _ = tokio::time::timeout(SYNC_MAX, in_order).await;
        }
        let last = rpc.last_log_id();
        let result = self.group.raft.append_entries(rpc).await;
        if let Ok(Ok(_) | Err(AppendError::Conflict { .. })) = result {
            self.group.record_leader_contact();
        }
        let response = result.map(|result| AppendResponse::new(result, last));
        self.response(received, response)
    }

    async fn receive(
        &self,
        mut pieces: Streaming<SnapshotChunk>,
    ) -> Result<(Vote, Snapshot), Status> {
        let first = pieces.message().await?;
        let header = first
            .and_then(|piece| piece.header)
            .ok_or_else(|| Status::invalid_argument("the snapshot's header is missing"))?;
        self.for_me(&header)?;
        let (vote, meta): (Vote, SnapshotMeta) =
            decode(&header.body).map_err(|error| Status::invalid_argument(error.to_string()))?;
        let mut data = BytesMut::new();
        while let Some(piece) = pieces.message().await? {
            if data.len() + piece.data.len() > SNAPSHOT_MAX {
                return Err(Status::resource_exhausted(format!(
                    "the snapshot exceeds the limit of {SNAPSHOT_MAX} bytes"
                )));
            }
            data.extend_from_slice(&piece.data);
        }
        let snapshot = Records::InMemory(data.freeze());
        Ok((vote, Snapshot { meta, snapshot }))
    }
}

impl raft_server::Raft for RaftService {
    type AppendStreamStream = BoxStream<'static, Result<RaftMessage, Status>>;

    async fn append_entries(
        &self,
        request: Request<RaftMessage>,
    ) -> Result<Response<RaftMessage>, Status> {
        self.manager(&request)?;
        let mut response = self.append(request.into_inner()).await?;
        response.get_mut().accepts_stream = true;
        Ok(response)
    }

    async fn append_stream(
        &self,
        request: Request<Streaming<RaftMessage>>,
    ) -> Result<Response<Self::AppendStreamStream>, Status> {
        let peer = self.manager(&request)?;
        let recheck = request.extensions().get::<Recheck>().cloned();
        let service = self.clone();
        let responses = request.into_inner().map(move |message| {
            let service = service.clone();
            let is_manager = recheck.as_ref().is_none_or(|it| it.is_manager(&peer));
            async move {
                if !is_manager {
                    return Err(Status::permission_denied(
                        "the sender is no longer a manager",
                    ));
                }
                service.group.pool.check_not_isolated()?;
                let message = message?;
                let number = message.number;
                let response = service.append(message).await?.into_inner();
                Ok(RaftMessage { number, ..response })
            }
        });
        // A heartbeat renews the lease on arrival, also while earlier ones wait for the disk.
        let responses = responses.buffer_unordered(IN_FLIGHT_MAX);
        let stopped = self.group.stop.clone().cancelled_owned();
        Ok(Response::new(Box::pin(responses.take_until(stopped))))
    }

    async fn vote(&self, request: Request<RaftMessage>) -> Result<Response<RaftMessage>, Status> {
        let received = Instant::now();
        let rpc = self.vote_request(request)?;
        self.response(received, self.group.vote(rpc).await)
    }

    async fn pre_vote(
        &self,
        request: Request<RaftMessage>,
    ) -> Result<Response<RaftMessage>, Status> {
        let received = Instant::now();
        let from = request.get_ref().from;
        let rpc = self.vote_request(request)?;
        self.response(received, self.group.pre_vote(from, rpc).await)
    }

    async fn transfer_leader(
        &self,
        request: Request<RaftMessage>,
    ) -> Result<Response<RaftMessage>, Status> {
        let received = Instant::now();
        let rpc: TransferLeaderRequest<TypeConfig> = self.body(request)?;
        self.response(received, self.group.raft.handle_transfer_leader(rpc).await)
    }

    async fn install_snapshot(
        &self,
        request: Request<Streaming<SnapshotChunk>>,
    ) -> Result<Response<RaftMessage>, Status> {
        self.manager(&request)?;
        let (vote, snapshot) = self.receive(request.into_inner()).await?;
        let received = Instant::now();
        let response = self.group.raft.install_full_snapshot(vote, snapshot).await;
        if response.is_ok() {
            self.group.record_leader_contact();
        }
        self.response(received, response)
    }

    async fn join(&self, request: Request<JoinRequest>) -> Result<Response<JoinResponse>, Status> {
        let caller = self.manager(&request)?;
        let level = level_of(&request);
        let request = request.into_inner();
        let addr = &request.addr;
        let port = addr.rsplit_once(':').map(|(_, port)| port.parse::<u16>());
        if addr.len() > ADDR_MAX || !matches!(port, Some(Ok(1..))) {
            return Err(Status::invalid_argument(
                "invalid manager address: expected host:port",
            ));
        }
        if !self.group.raft.is_leader() {
            return Err(refused(
                "this manager is not the leader",
                self.group.leader_addr(),
            ));
        }
        let admitted = self.group.admit(&caller, level, request).await;
        admitted.map(Response::new)
    }

    async fn leave(
        &self,
        request: Request<LeaveRequest>,
    ) -> Result<Response<LeaveResponse>, Status> {
        self.manager(&request)?;
        let node_id = NodeId::from(request.into_inner().node_id);
        if !self.group.raft.is_leader() {
            return Err(refused(
                "this manager is not the leader",
                self.group.leader_addr(),
            ));
        }
        let of_node = |member: &swarm_store::Member| member.node_id == node_id;
        for member in self.group.members().into_iter().filter(of_node) {
            self.group
                .remove_member(member.raft_id)
                .await
                .map_err(|error| self.group.membership_status(&error))?;
        }
        Ok(Response::new(LeaveResponse {}))
    }

    async fn propose(
        &self,
        request: Request<ProposeRequest>,
    ) -> Result<Response<ProposeResponse>, Status> {
        self.manager(&request)?;
        let request = request.into_inner();
        let term = Some(request.leader_term).filter(|&term| term > 0);
        let transaction = request
            .transaction
            .ok_or_else(|| Status::invalid_argument("the request contains no transaction"))?;
        let command = Command::new(&transaction);
        if command.size() > TRANSACTION_MAX {
            return Err(Status::invalid_argument(format!(
                "the transaction has {} bytes, more than the limit of {TRANSACTION_MAX}",
                command.size()
            )));
        }
        match self.group.propose_here(command, term).await {
            Ok(index) => Ok(Response::new(ProposeResponse {
                index,
                rejection: None,
            })),
            Err(LocalError::Failed(ProposeError::Rejected(rejection))) => {
                Ok(Response::new(ProposeResponse {
                    index: 0,
                    rejection: Some(rejection),
                }))
            }
            Err(LocalError::NotLeader(leader)) => {
                Err(refused("this manager is not the leader", leader))
            }
            Err(LocalError::Failed(error)) => Err(Status::aborted(error.to_string())),
        }
    }

    async fn members(
        &self,
        request: Request<MembersRequest>,
    ) -> Result<Response<MembersResponse>, Status> {
        self.manager(&request)?;
        match self.group.members_here() {
            Ok(members) => Ok(Response::new(MembersResponse {
                members: members.into_iter().map(member_to_proto).collect(),
            })),
            Err(LocalError::NotLeader(leader)) => {
                Err(refused("this manager is not the leader", leader))
            }
            Err(LocalError::Failed(error)) => Err(refused(&error.to_string(), None)),
        }
    }

    async fn read_index(
        &self,
        request: Request<ReadIndexRequest>,
    ) -> Result<Response<ReadIndexResponse>, Status> {
        self.manager(&request)?;
        match self.group.read_index_here().await {
            Ok(index) => Ok(Response::new(ReadIndexResponse { index })),
            Err(LocalError::NotLeader(leader)) => {
                Err(refused("this manager is not the leader", leader))
            }
            Err(LocalError::Failed(error)) => Err(refused(&error.to_string(), None)),
        }
    }
}
