//! The Raft transport: openraft's network traits over gRPC with mutual TLS.
//!
//! Each peer has one connection per traffic class ([`Lane`]), so that heartbeats and votes never
//! queue behind entries, and entries never queue behind a snapshot. Connections are opened on first
//! use and run on Raft's runtime.

use std::collections::HashMap;
use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::RPCOption;
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::{OptionalSend, RaftNetworkFactory, RaftNetworkV2};
use parking_lot::Mutex;
use serde::Serialize;
use serde::de::DeserializeOwned;
use swarm_identity::Identity;
use swarm_proto::v1::raft_client::RaftClient;
use swarm_proto::v1::{RaftMessage, SnapshotChunk};
use tokio::runtime::Handle;
use tokio::time::Instant;
use tonic::transport::Channel;
use tonic::{Code, Response, Status};

use crate::log_database::entry_size;
use crate::snapshot;
use crate::timing::{MIB_INSTALLED_MAX, MIB_SENT_MAX, SYNC_MAX};
use crate::types::{Peer, Records, Snapshot, SnapshotMeta, TypeConfig, Vote, decode, encode};

/// Maximum size of a Raft message in bytes. Fits a full append message or the largest transaction.
pub(crate) const RAFT_MESSAGE_MAX: usize = 4 << 20;
/// Size of a snapshot chunk in bytes.
const SNAPSHOT_PIECE: usize = 1 << 20;
/// Maximum number of cached connections. Groups are small, so the limit is reached only when
/// connections to former members accumulate.
const CONNECTIONS_MAX: usize = 128;
/// Metadata key that marks an error response as not executed: the member is not the leader, or was
/// otherwise unable to start the request.
pub(crate) const REFUSED: &str = "swarm-raft-refused";
/// Metadata key for the leader's address, if known, in an error response marked with [`REFUSED`].
pub(crate) const LEADER: &str = "swarm-raft-leader";
/// Metadata key of an error response: a quorum has committed the caller's removal from the group.
pub(crate) const EXPELLED: &str = "swarm-raft-expelled";

/// The traffic class of a connection. The receiver serves `Control` and `Entries` connections on
/// Raft's high-priority runtime.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Lane {
    /// Heartbeats, votes, leadership transfer.
    Control,
    /// Replication of log entries.
    Entries,
    /// Snapshot transfers.
    Snapshots,
    /// Joining, forwarded proposals and reads.
    Requests,
}

/// The connection pool to other managers.
#[derive(Clone)]
pub(crate) struct Pool {
    identity: Arc<Identity>,
    runtime: Handle,
    channels: Arc<Mutex<HashMap<(String, Lane), Channel>>>,
    /// Each member's address in the latest membership.
    addresses: Arc<Mutex<HashMap<u64, String>>>,
    /// Time without progress after which a transfer to a member fails.
    stall: Duration,
    /// For each member, the time by which a transfer to it must make further progress.
    progress_deadlines: Arc<Mutex<HashMap<u64, Instant>>>,
    /// Whether heartbeats and entries fail without being sent.
    replication_paused: Arc<AtomicBool>,
    /// Whether all requests fail without being sent.
    isolated: Arc<AtomicBool>,
}

impl Pool {
    pub(crate) fn new(
        identity: Arc<Identity>,
        runtime: Handle,
        stall: Duration,
        isolated: Arc<AtomicBool>,
    ) -> Self {
        Self {
            identity,
            runtime,
            channels: Arc::default(),
            addresses: Arc::default(),
            stall,
            progress_deadlines: Arc::default(),
            replication_paused: Arc::default(),
            isolated,
        }
    }

    pub(crate) fn identity(&self) -> &Arc<Identity> {
        &self.identity
    }

    pub(crate) fn stall(&self) -> Duration {
        self.stall
    }

    /// Records that a transfer to the member has made progress.
    pub(crate) fn record_progress(&self, raft_id: u64) {
        self.record_progress_with_delay(raft_id, Duration::ZERO);
    }

    /// Like `record_progress`, but gives the member `busy` extra time to process the data.
    fn record_progress_with_delay(&self, raft_id: u64, busy: Duration) {
        let until = Instant::now() + self.stall + busy;
        let mut progress_deadlines = self.progress_deadlines.lock();
        let known = progress_deadlines.entry(raft_id).or_insert(until);
        *known = until.max(*known);
    }

    /// Waits until a transfer to the member has stalled, that is, made no progress for too long.
    pub(crate) async fn stalled(&self, raft_id: u64) {
        loop {
            let until = self.progress_deadlines.lock().get(&raft_id).copied();
            match until {
                Some(until) if until > Instant::now() => tokio::time::sleep_until(until).await,
                _ => return,
            }
        }
    }

    /// Pauses or resumes the sending of heartbeats and entries.
    pub(crate) fn pause_replication(&self, paused: bool) {
        self.replication_paused.store(paused, Ordering::Relaxed);
    }

    /// Records a member's current address.
    pub(crate) fn set_address(&self, raft_id: u64, addr: &str) {
        let mut addresses = self.addresses.lock();
        if addresses.get(&raft_id).is_none_or(|known| known != addr) {
            addresses.insert(raft_id, addr.to_owned());
        }
    }

    fn address_of(&self, raft_id: u64) -> Option<String> {
        self.addresses.lock().get(&raft_id).cloned()
    }

    /// Fails while this member may be a copy of another.
    pub(crate) fn check_not_isolated(&self) -> Result<(), Status> {
        if self.isolated.load(Ordering::Relaxed) {
            return Err(Status::unavailable(
                "no other manager has confirmed that this manager is not a copy",
            ));
        }
        Ok(())
    }

    pub(crate) fn client(&self, addr: &str, lane: Lane) -> Result<RaftClient<Channel>, Status> {
        self.check_not_isolated()?;
        let mut channels = self.channels.lock();
        let key = (addr.to_owned(), lane);
        let channel = match channels.get(&key) {
            Some(channel) => channel.clone(),
            None => {
                // The guard makes the channel spawn its background task on Raft's runtime.
                let _guard = self.runtime.enter();
                let channel = match lane {
                    Lane::Control | Lane::Entries => self.identity.urgent_channel(addr),
                    Lane::Snapshots | Lane::Requests => self.identity.channel(addr),
                };
                let channel =
                    channel.map_err(|error| Status::invalid_argument(error.to_string()))?;
                if channels.len() >= CONNECTIONS_MAX {
                    channels.clear();
                }
                channels.insert(key, channel.clone());
                channel
            }
        };
        Ok(RaftClient::new(channel)
            .max_decoding_message_size(RAFT_MESSAGE_MAX)
            .max_encoding_message_size(RAFT_MESSAGE_MAX))
    }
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
    pub(crate) repeats: Option<Repeats>,
}

/// The Raft core's client for one member.
pub(crate) struct Remote {
    network: Network,
    to: u64,
    /// The member's last known address.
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
    /// Returns a client for the member's current address. The address is looked up on each call,
    /// because openraft does not create a new `Remote` when a member's address changes.
    fn client(&mut self, lane: Lane) -> Result<RaftClient<Channel>, Status> {
        let pool = &self.network.pool;
        if let Some(addr) = pool.address_of(self.to) {
            self.addr = addr;
        }
        pool.client(&self.addr, lane)
    }

    fn message(&self, body: Vec<u8>) -> RaftMessage {
        RaftMessage {
            to: self.to,
            from: self.network.from,
            cluster_id: self.network.cluster_id.to_string(),
            body: body.into(),
        }
    }

    /// Sends one request and decodes the response, with a timeout.
    async fn call<Q, A, F>(
        &mut self,
        lane: Lane,
        within: Duration,
        request: &Q,
        send: impl Fn(RaftClient<Channel>, RaftMessage) -> F,
    ) -> Result<A, RPCError<TypeConfig>>
    where
        Q: Serialize,
        A: DeserializeOwned,
        F: Future<Output = Result<Response<RaftMessage>, Status>> + Send + 'static,
    {
        let body = encode(request).map_err(|error| NetworkError::new(&error))?;
        let client = self.client(lane).map_err(rpc_error)?;
        let message = self.message(body);
        if let Some(later) = self
            .network
            .repeats
            .as_ref()
            .and_then(|repeats| (repeats.0)())
        {
            let again = send(client.clone(), message.clone());
            // The task can be detached, because it ends when its request completes or times out.
            drop(tokio::spawn(async move {
                tokio::time::sleep(later).await;
                drop(tokio::time::timeout(within, again).await);
            }));
        }
        let response = tokio::time::timeout(within, send(client, message))
            .await
            .map_err(|_| {
                NetworkError::from_string(format!("{} did not answer within {within:?}", self.addr))
            })?
            .map_err(rpc_error)?
            .into_inner();
        Ok(decode(&response.body).map_err(|error| NetworkError::new(&error))?)
    }

    /// Sends a request on the connection for heartbeats and votes.
    async fn control<Q, A, F>(
        &mut self,
        request: &Q,
        option: &RPCOption,
        send: impl Fn(RaftClient<Channel>, RaftMessage) -> F,
    ) -> Result<A, RPCError<TypeConfig>>
    where
        Q: Serialize,
        A: DeserializeOwned,
        F: Future<Output = Result<Response<RaftMessage>, Status>> + Send + 'static,
    {
        self.call(Lane::Control, option.hard_ttl(), request, send)
            .await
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

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<AppendEntriesResponse<TypeConfig>, RPCError<TypeConfig>> {
        if self.network.pool.replication_paused.load(Ordering::Relaxed) {
            return Err(rpc_error(Status::unavailable(
                "replication is paused because this leader has no quorum",
            )));
        }
        // openraft's timeout is one heartbeat interval. Messages with entries get a longer one,
        // because the receiver's disk sync alone can take more time.
        let within = match self.lane {
            Lane::Control => option.hard_ttl(),
            _ => {
                let bytes: usize = rpc.entries.iter().map(entry_size).sum();
                self.network.entries_timeout + MIB_SENT_MAX.mul_f64(bytes as f64 / (1 << 20) as f64)
            }
        };
        self.call(self.lane, within, &rpc, |mut client, message| async move {
            client.append_entries(message).await
        })
        .await
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        _: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.call(
            Lane::Control,
            SYNC_MAX,
            &rpc,
            |mut client, message| async move { client.vote(message).await },
        )
        .await
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.control(&rpc, &option, |mut client, message| async move {
            client.pre_vote(message).await
        })
        .await
    }

    async fn transfer_leader(
        &mut self,
        rpc: TransferLeaderRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.control(&rpc, &option, |mut client, message| async move {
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
            match rest.is_empty() {
                true => pool.record_progress_with_delay(to, installing),
                false => pool.record_progress(to),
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
                let reason = format!("the snapshot transfer to {} has stalled", self.addr);
                return Err(NetworkError::from_string(reason).into());
            }
        };
        Ok(decode(&response.body).map_err(|error| NetworkError::new(&error))?)
    }
}
