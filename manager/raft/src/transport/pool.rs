//! The connections to the other managers, and what is known about each path.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use swarm_identity::Identity;
use swarm_proto::v1::raft_client::RaftClient;
use swarm_proto::v1::{MembersRequest, RaftMessage};
use tokio::runtime::Handle;
use tokio::time::Instant;
use tonic::Status;
use tonic::transport::Channel;

use super::stream::AppendStream;
use crate::paths::Paths;
use crate::timing::{RaftTiming, SYNC_MAX};

/// Maximum size of a Raft message in bytes. Fits a full append message or the largest transaction.
pub(crate) const RAFT_MESSAGE_MAX: usize = 4 << 20;
/// Maximum number of cached connections. Groups are small, so the limit is reached only when
/// connections to former members accumulate.
const CONNECTIONS_MAX: usize = 128;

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
    streams: Arc<Mutex<HashMap<(String, Lane), AppendStream>>>,
    /// Each member's address in the latest membership.
    addresses: Arc<Mutex<HashMap<u64, String>>>,
    /// Time without progress after which a transfer to a member fails.
    stall: Duration,
    /// For each member, the time by which a transfer to it must make further progress.
    progress_deadlines: Arc<Mutex<HashMap<u64, Instant>>>,
    /// Whether heartbeats and entries fail without being sent.
    pub(super) replication_paused: Arc<AtomicBool>,
    /// Whether all requests fail without being sent.
    isolated: Arc<AtomicBool>,
    paths: Arc<Mutex<Paths>>,
}

impl Pool {
    pub(crate) fn new(
        identity: Arc<Identity>,
        runtime: Handle,
        stall: Duration,
        isolated: Arc<AtomicBool>,
        timing: RaftTiming,
    ) -> Self {
        Self {
            identity,
            runtime,
            channels: Arc::default(),
            streams: Arc::default(),
            addresses: Arc::default(),
            stall,
            progress_deadlines: Arc::default(),
            replication_paused: Arc::default(),
            isolated,
            paths: Arc::new(Mutex::new(Paths::new(timing))),
        }
    }

    pub(crate) fn identity(&self) -> &Arc<Identity> {
        &self.identity
    }

    pub(crate) fn stall(&self) -> Duration {
        self.stall
    }

    /// Locks the measurements. No other lock may be taken meanwhile.
    pub(crate) fn paths(&self) -> MutexGuard<'_, Paths> {
        self.paths.lock()
    }

    /// Adapts a timeout that suits a LAN to the slowest path.
    pub(crate) fn stretch(&self, timeout: Duration) -> Duration {
        self.paths().stretch(timeout, Instant::now())
    }

    /// Opens the connections to a member ahead of their use, which saves two round trips on each.
    pub(crate) fn connect(&self, addr: &str) {
        for lane in [Lane::Control, Lane::Entries, Lane::Requests] {
            if let Ok(mut client) = self.client(addr, lane) {
                send_detached(async move { client.members(MembersRequest {}).await });
            }
        }
    }

    /// Records that a transfer to the member has made progress.
    pub(crate) fn record_progress(&self, raft_id: u64) {
        self.record_progress_with_delay(raft_id, Duration::ZERO);
    }

    /// Like `record_progress`, but gives the member `busy` extra time to process the data.
    pub(super) fn record_progress_with_delay(&self, raft_id: u64, busy: Duration) {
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

    pub(super) fn address_of(&self, raft_id: u64) -> Option<String> {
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

    /// Sends an append request, on the lane's stream if that is open.
    pub(super) async fn append(
        self,
        addr: String,
        lane: Lane,
        request: RaftMessage,
    ) -> Result<RaftMessage, Status> {
        self.check_not_isolated()?;
        let key = (addr, lane);
        let stream = self.streams.lock().get(&key).cloned();
        if let Some(stream) = stream.filter(AppendStream::is_open) {
            return stream.call(request).await;
        }
        let mut client = self.client(&key.0, lane)?;
        let response = client.append_entries(request).await?.into_inner();
        if response.accepts_stream {
            let mut streams = self.streams.lock();
            streams.retain(|_, stream| stream.is_open());
            let _guard = self.runtime.enter();
            streams
                .entry(key)
                .or_insert_with(|| AppendStream::open(client));
        }
        Ok(response)
    }

    /// Ends a lane's stream, and drops the requests that it has yet to send.
    pub(super) fn close_stream(&self, addr: String, lane: Lane) {
        if let Some(stream) = self.streams.lock().remove(&(addr, lane)) {
            stream.close();
        }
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

/// Sends a request whose response is not needed. Its task ends after [`SYNC_MAX`] at the latest.
pub(super) fn send_detached<T: Send + 'static>(request: impl Future<Output = T> + Send + 'static) {
    drop(tokio::spawn(tokio::time::timeout(SYNC_MAX, request)));
}
