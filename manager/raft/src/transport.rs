//! The Raft transport: openraft's network traits over gRPC with mutual TLS.
//!
//! Each peer has one connection per traffic class ([`Lane`]), so that heartbeats and votes never
//! queue behind entries, and entries never queue behind a snapshot. Connections are opened on first
//! use and run on Raft's runtime.

mod pool;
mod stream;

use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{Stream, TryFutureExt as _};
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::RPCOption;
use openraft::raft::{
    SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::{OptionalSend, RaftNetworkFactory, RaftNetworkV2};
use serde::Serialize;
use serde::de::DeserializeOwned;
use swarm_proto::v1::raft_client::RaftClient;
use swarm_proto::v1::{RaftMessage, SnapshotChunk};
use tokio::time::Instant;
use tonic::transport::Channel;
use tonic::{Code, Response, Status};

use self::pool::send_detached;
pub(crate) use self::pool::{Lane, Pool, RAFT_MESSAGE_MAX};
pub(crate) use self::stream::IN_FLIGHT_MAX;
use crate::log::LogEnd;
use crate::log_database::entry_size;
use crate::messages::{AppendResponse, Candidacy};
use crate::pipeline::{self, Append, Appended, Follower};
use crate::snapshot;
use crate::timing::{CONTROL_MAX, MIB_INSTALLED_MAX, MIB_SENT_MAX};
use crate::types::{
    LogId, Peer, Records, Snapshot, SnapshotMeta, TypeConfig, Vote, decode, encode,
};

/// Size of a snapshot chunk in bytes.
const SNAPSHOT_PIECE: usize = 1 << 20;
/// Metadata key that marks an error response as not executed: the member is not the leader, or was
/// otherwise unable to start the request.
pub(crate) const REFUSED: &str = "swarm-raft-refused";
/// Metadata key for the leader's address, if known, in an error response marked with [`REFUSED`].
pub(crate) const LEADER: &str = "swarm-raft-leader";
/// Metadata key of an error response: a quorum has committed the caller's removal from the group.
pub(crate) const EXPELLED: &str = "swarm-raft-expelled";

/// Converts a duration to the unit of Raft's messages.
pub(crate) fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}

/// Returns whether the request was certainly not executed.
pub(crate) fn was_not_executed(status: &Status) -> bool {
    if status.metadata().contains_key(REFUSED) {
        return true;
    }
    let mut source = std::error::Error::source(status);
    while let Some(error) = source {
        if error.is::<tonic::ConnectError>() {
            return true;
        }
        source = error.source();
    }
    false
}

/// Returns the leader's address from an error response, if it has one.
pub(crate) fn leader_hint(status: &Status) -> Option<String> {
    let value = status.metadata().get(LEADER)?.to_str().ok()?;
    Some(value.to_owned())
}

/// A simulation hook that tests Raft's tolerance of duplicate messages. It is called for each
/// outgoing message, and returns the delay of the duplicate or `None` for no duplicate.
#[derive(Clone)]
pub struct Repeats(Arc<dyn Fn() -> Option<Duration> + Send + Sync>);

impl Repeats {
    /// Wraps the hook.
    pub fn new(hook: impl Fn() -> Option<Duration> + Send + Sync + 'static) -> Self {
        Self(Arc::new(hook))
    }
}

impl std::fmt::Debug for Repeats {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Repeats")
    }
}

/// openraft's factory of per-member clients.
#[derive(Clone)]
pub(crate) struct Network {
    pub(crate) pool: Pool,
    pub(crate) from: u64,
    pub(crate) cluster_id: Arc<str>,
    /// Base timeout of a message that carries entries. It includes the receiver's disk sync.
    pub(crate) entries_timeout: Duration,
    /// Interval between heartbeats.
    pub(crate) heartbeat: Duration,
    pub(crate) log_end: LogEnd,
    pub(crate) repeats: Option<Repeats>,
}

/// The Raft core's client for one member.
#[derive(Clone)]
pub(crate) struct Remote {
    network: Network,
    to: u64,
    /// The member's address when this client was created.
    addr: String,
    lane: Lane,
}

impl Network {
    fn remote(&self, to: u64, peer: &Peer, lane: Lane) -> Remote {
        Remote {
            network: self.clone(),
            to,
            addr: peer.addr.clone(),
            lane,
        }
    }
}

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = Remote;

    async fn new_client(&mut self, target: u64, node: &Peer) -> Remote {
        self.remote(target, node, Lane::Entries)
    }

    async fn new_heartbeat_client(&mut self, target: u64, node: &Peer) -> Remote {
        self.remote(target, node, Lane::Control)
    }

    async fn new_snapshot_client(&mut self, target: u64, node: &Peer) -> Remote {
        self.remote(target, node, Lane::Snapshots)
    }
}

impl Remote {
    /// Returns the member's current address. It is looked up on each call, because openraft does
    /// not create a new `Remote` when a member's address changes.
    fn addr(&self) -> String {
        let current = self.network.pool.address_of(self.to);
        current.unwrap_or_else(|| self.addr.clone())
    }

    fn client(&self, lane: Lane) -> Result<RaftClient<Channel>, Status> {
        self.network.pool.client(&self.addr(), lane)
    }

    fn message(&self, body: Vec<u8>) -> RaftMessage {
        let (paths, now) = (self.network.pool.paths(), Instant::now());
        RaftMessage {
            to: self.to,
            from: self.network.from,
            cluster_id: self.network.cluster_id.to_string(),
            body: body.into(),
            round_trip_micros: paths.round_trip(self.to, now).map_or(0, micros),
            lease_micros: micros(paths.lease_of(self.to, now)),
            ..RaftMessage::default()
        }
    }

    /// Sends one request and decodes the response, with a timeout.
    async fn call<Q, A, F>(
        &self,
        lane: Lane,
        within: Duration,
        request: &Q,
        send: impl Fn(RaftMessage) -> F,
    ) -> Result<A, RPCError<TypeConfig>>
    where
        Q: Serialize,
        A: DeserializeOwned,
        F: Future<Output = Result<RaftMessage, Status>> + Send + 'static,
    {
        let body = encode(request).map_err(|error| NetworkError::new(&error))?;
        let message = self.message(body);
        if let Some(later) = self
            .network
            .repeats
            .as_ref()
            .and_then(|repeats| (repeats.0)())
        {
            let again = send(message.clone());
            // The task can be detached, because it ends when its request completes or times out.
            drop(tokio::spawn(async move {
                tokio::time::sleep(later).await;
                drop(tokio::time::timeout(within, again).await);
            }));
        }
        let sent = Instant::now();
        let response = tokio::time::timeout(within, send(message))
            .await
            .map_err(|_| {
                self.network.pool.close_stream(self.addr(), lane);
                NetworkError::from_string(format!(
                    "{} did not answer within {within:?}",
                    self.addr()
                ))
            })?
            .map_err(rpc_error)?;
        if lane == Lane::Control {
            let handling = Duration::from_micros(response.handling_micros);
            let mut paths = self.network.pool.paths();
            paths.record(self.to, sent, handling, Instant::now());
        }
        Ok(decode(&response.body).map_err(|error| NetworkError::new(&error))?)
    }

    /// Sends a request on the connection for heartbeats and votes.
    async fn control<Q, A, F>(
        &self,
        request: &Q,
        send: impl Fn(RaftClient<Channel>, RaftMessage) -> F,
    ) -> Result<A, RPCError<TypeConfig>>
    where
        Q: Serialize,
        A: DeserializeOwned,
        F: Future<Output = Result<Response<RaftMessage>, Status>> + Send + 'static,
    {
        let client = self.client(Lane::Control).map_err(rpc_error)?;
        let send = |message| send(client.clone(), message).map_ok(Response::into_inner);
        self.call(Lane::Control, CONTROL_MAX, request, send).await
    }

    /// Sends entries or a heartbeat. `bytes` is the size of all entries in flight.
    async fn send_append(self, rpc: Append, bytes: usize, pipelined: bool) -> Appended {
        let pool = &self.network.pool;
        if pool.replication_paused.load(Ordering::Relaxed) {
            return Err(rpc_error(Status::unavailable(
                "replication is paused because this leader has no quorum",
            )));
        }
        let within = pool.stretch(self.network.entries_timeout)
            + MIB_SENT_MAX.mul_f64(bytes as f64 / (1 << 20) as f64);
        let call = self.call(self.lane, within, &rpc, |mut message| {
            message.pipelined = pipelined;
            pool.clone().append(self.addr(), self.lane, message)
        });
        let call = async {
            let response: AppendResponse = call.await?;
            let result = response.into_result(rpc.prev_log_id, rpc.last_log_id());
            result.ok_or_else(|| rpc_error(Status::internal("a conflict at the start of the log")))
        };
        if self.lane != Lane::Control {
            return call.await;
        }
        // openraft waits for each heartbeat's response. Copies keep up the interval meanwhile, so
        // that a sudden delay is no silence and TCP detects a lost segment before its timeout.
        let mut call = std::pin::pin!(call);
        loop {
            if let Ok(response) = tokio::time::timeout(self.network.heartbeat, &mut call).await {
                return response;
            }
            self.repeat_heartbeat(&rpc);
        }
    }

    fn repeat_heartbeat(&self, rpc: &Append) {
        if !self.network.pool.replication_paused.load(Ordering::Relaxed)
            && let Ok(body) = encode(rpc)
        {
            let pool = self.network.pool.clone();
            send_detached(pool.append(self.addr(), Lane::Control, self.message(body)));
        }
    }
}

impl Follower for Remote {
    fn append(
        &self,
        request: Append,
        bytes: usize,
        is_pipelined: bool,
    ) -> BoxFuture<'static, Appended> {
        Box::pin(self.clone().send_append(request, bytes, is_pipelined))
    }

    fn needs_more(&self, sent: Option<LogId>) -> BoxFuture<'static, ()> {
        if !self
            .network
            .pool
            .paths()
            .is_distant(self.to, Instant::now())
        {
            return Box::pin(std::future::pending::<()>());
        }
        let log_end = self.network.log_end.clone();
        Box::pin(async move { log_end.wait_for(move |last| last > sent).await })
    }
}

fn rpc_error(status: Status) -> RPCError<TypeConfig> {
    match status.code() {
        // The member is down, or its address now belongs to another member: back off and retry.
        Code::Unavailable | Code::FailedPrecondition | Code::PermissionDenied => {
            RPCError::Unreachable(Unreachable::new(&status))
        }
        _ => RPCError::Network(NetworkError::new(&status)),
    }
}

impl RaftNetworkV2<TypeConfig> for Remote {
    type SnapshotData = Records;

    async fn append_entries(&mut self, rpc: Append, _: RPCOption) -> Appended {
        let bytes = rpc.entries.iter().map(entry_size).sum();
        self.append(rpc, bytes, false).await
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        _: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, Appended>, RPCError<TypeConfig>>>
    where
        S: Stream<Item = Append> + OptionalSend + Unpin + 'static,
    {
        let acknowledgements: BoxStream<'s, Appended> =
            pipeline::replicate(self.clone(), Box::pin(input));
        Box::pin(std::future::ready(Ok(acknowledgements)))
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        _: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.control(&Candidacy::from(rpc), |mut client, message| async move {
            client.vote(message).await
        })
        .await
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        _: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.control(&Candidacy::from(rpc), |mut client, message| async move {
            client.pre_vote(message).await
        })
        .await
    }

    async fn transfer_leader(
        &mut self,
        rpc: TransferLeaderRequest<TypeConfig>,
        _: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.control(&rpc, |mut client, message| async move {
            client.transfer_leader(message).await
        })
        .await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let read = snapshot::read(snapshot).await;
        let (meta, mut rest) = read.map_err(|error| NetworkError::new(&error))?;
        let header: (&Vote, &SnapshotMeta) = (&vote, &meta);
        let header = encode(&header).map_err(|error| NetworkError::new(&error))?;
        let first = SnapshotChunk {
            header: Some(self.message(header)),
            data: Bytes::new(),
        };
        let (pool, to) = (self.network.pool.clone(), self.to);
        let installing = MIB_INSTALLED_MAX.mul_f64(rest.len() as f64 / (1 << 20) as f64);
        pool.record_progress(to);
        // gRPC pulls the next chunk only when flow control allows, so each pull counts as progress.
        let pieces = std::iter::once(first).chain(std::iter::from_fn(move || {
            let piece = rest.split_to(rest.len().min(SNAPSHOT_PIECE));
            if rest.is_empty() {
                pool.record_progress_with_delay(to, installing)
            } else {
                pool.record_progress(to)
            }
            (!piece.is_empty()).then_some(SnapshotChunk {
                header: None,
                data: piece,
            })
        }));
        let mut client = self.client(Lane::Snapshots).map_err(rpc_error)?;
        let sending = client.install_snapshot(futures::stream::iter(pieces));
        let response = tokio::select! {
            response = sending => response.map_err(rpc_error)?.into_inner(),
            closed = cancel => return Err(closed.into()),
            () = self.network.pool.stalled(self.to) => {
                let reason = format!("the snapshot transfer to {} has stalled", self.addr());
                return Err(NetworkError::from_string(reason).into());
            }
        };
        Ok(decode(&response.body).map_err(|error| NetworkError::new(&error))?)
    }
}
