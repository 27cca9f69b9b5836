//! The requests to managers that moves need.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use swarm_identity::Tunnel;
use swarm_identity::net::BoxStream;
use swarm_identity::tunnel::{CHUNKS, MOVE_KEY};
use swarm_proto::defaults::MESSAGE_MAX;
use swarm_proto::v1::node_volumes_client::NodeVolumesClient;
use swarm_proto::v1::volume_transfers_client::VolumeTransfersClient;
use swarm_proto::v1::{MoveUpdate, VolumeAssignments, VolumeMove, WatchVolumesRequest};
use tokio::sync::{mpsc, watch};
use tokio::time::{sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};

use crate::manager_link::volumes::is_unsupported;
use crate::session::{Connector, SessionState};

/// Timeout of one `UpdateMove`, which includes a Raft write.
const UPDATE_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout of `Pair`; longer than the manager waits for the other node.
const PAIR_TIMEOUT: Duration = Duration::from_secs(35);
/// Delay before asking again whether the managers are new enough to record volumes.
const UNSUPPORTED_RETRY: Duration = Duration::from_secs(15);
/// Maximum size of the assignments, which list every local volume of the node.
const ASSIGNMENTS_MAX: usize = 4 * MESSAGE_MAX;

/// Delays between retries. They start short, because tasks may be waiting for the move.
#[derive(Default)]
pub(super) struct Backoff(Duration);

impl Backoff {
    const FIRST: Duration = Duration::from_millis(100);
    const MAX: Duration = Duration::from_secs(3);

    pub async fn wait(&mut self) {
        self.0 = (self.0 * 2).clamp(Self::FIRST, Self::MAX);
        sleep(self.0).await;
    }
}

/// This node's volume assignments, and the epoch of the manager that sent them.
#[derive(Debug, Default)]
pub(super) struct Assigned {
    pub epoch: u64,
    pub assignments: VolumeAssignments,
}

/// A client of the manager that holds this node's session.
pub(super) struct Managers {
    connector: Arc<dyn Connector>,
    session: watch::Receiver<SessionState>,
    /// The last manager's address and channel.
    cached: Mutex<Option<(String, Channel)>>,
}

/// The manager that holds the session.
#[derive(Clone, PartialEq)]
pub(super) struct Current {
    /// The address through which this node reaches it.
    pub addr: String,
    /// The address through which other nodes reach it.
    pub advertised: String,
    epoch: u64,
}

impl Current {
    fn of(session: &SessionState) -> Option<Self> {
        let (addr, info) = (session.manager.as_ref()?, session.info.as_ref()?);
        // The agent of a manager may use a loopback address for that manager.
        let own_id = info.node.as_ref().map(|node| &node.id);
        let listed = (info.managers.iter().find(|peer| peer.addr == *addr))
            .or_else(|| (info.managers.iter()).find(|peer| Some(&peer.node_id) == own_id));
        Some(Self {
            addr: addr.clone(),
            advertised: listed.map_or(addr, |peer| &peer.addr).clone(),
            epoch: info.epoch,
        })
    }
}

impl Managers {
    pub fn new(connector: Arc<dyn Connector>, session: watch::Receiver<SessionState>) -> Self {
        Self {
            connector,
            session,
            cached: Mutex::default(),
        }
    }

    /// Waits for a session.
    pub async fn current(&self) -> Current {
        self.wait_for(Current::of).await
    }

    /// Waits until `manager` no longer holds the session.
    pub async fn lost(&self, manager: &Current) {
        self.wait_for(|session| (Current::of(session).as_ref() != Some(manager)).then_some(()))
            .await;
    }

    async fn wait_for<T>(&self, find: impl Fn(&SessionState) -> Option<T>) -> T {
        let mut session = self.session.clone();
        loop {
            if let Some(found) = find(&session.borrow_and_update()) {
                return found;
            }
            if session.changed().await.is_err() {
                // The agent is stopping, and will drop this future.
                return std::future::pending().await;
            }
        }
    }

    fn channel(&self, manager: &Current) -> Result<Channel, Status> {
        let mut cached = self.cached.lock();
        if let Some((_, channel)) = cached.as_ref().filter(|(addr, _)| *addr == manager.addr) {
            return Ok(channel.clone());
        }
        let channel = (self.connector.channel(&manager.addr)).map_err(Status::internal)?;
        *cached = Some((manager.addr.clone(), channel.clone()));
        Ok(channel)
    }

    /// Publishes this node's assignments, which never go back in time. `staged` holds the IDs of
    /// further volumes whose records they must include.
    pub async fn watch(
        &self,
        mut staged: watch::Receiver<BTreeSet<String>>,
        latest: watch::Sender<Option<Arc<Assigned>>>,
    ) -> Infallible {
        let mut backoff = Backoff::default();
        loop {
            let manager = self.current().await;
            let ids = staged.borrow_and_update().clone();
            let watching = async {
                match self.watch_once(&manager, &ids, &latest, &mut backoff).await {
                    Err(status) if is_unsupported(&status) => {
                        sleep(UNSUPPORTED_RETRY).await;
                    }
                    Err(status) => tracing::debug!(%status, "cannot watch this node's volumes"),
                    Ok(()) => {}
                }
                backoff.wait().await;
            };
            let more_staged = async { staged.wait_for(|now| !now.is_subset(&ids)).await.is_ok() };
            tokio::select! {
                biased;
                () = self.lost(&manager) => {}
                true = more_staged => {}
                () = watching => {}
            }
        }
    }

    async fn watch_once(
        &self,
        manager: &Current,
        staged: &BTreeSet<String>,
        latest: &watch::Sender<Option<Arc<Assigned>>>,
        backoff: &mut Backoff,
    ) -> Result<(), Status> {
        let mut client = NodeVolumesClient::new(self.channel(manager)?)
            .max_decoding_message_size(ASSIGNMENTS_MAX);
        let staged_ids = staged.iter().cloned().collect();
        let response = client.watch_volumes(WatchVolumesRequest { staged_ids });
        let mut stream = response.await?.into_inner();
        while let Some(assignments) = stream.message().await? {
            *backoff = Backoff::default();
            let epoch = manager.epoch;
            let is_outdated = latest.borrow().as_ref().is_some_and(|known| {
                (epoch, assignments.revision) < (known.epoch, known.assignments.revision)
            });
            if !is_outdated {
                latest.send_replace(Some(Arc::new(Assigned { epoch, assignments })));
            }
        }
        Ok(())
    }

    /// Sends `update` until a manager has answered it. Returns the updated move, or `None` if that
    /// attempt of the move is over.
    pub async fn update(&self, update: MoveUpdate) -> Option<VolumeMove> {
        let mut backoff = Backoff::default();
        loop {
            let manager = self.current().await;
            let request = async {
                let mut client = VolumeTransfersClient::new(self.channel(&manager)?);
                client.update_move(update.clone()).await
            };
            let response = tokio::select! {
                response = timeout(UPDATE_TIMEOUT, request) => response,
                () = self.lost(&manager) => continue,
            };
            match response.unwrap_or_else(|_| Err(Status::deadline_exceeded("no response"))) {
                Ok(moving) => return Some(moving.into_inner()),
                Err(status) if matches!(status.code(), Code::Aborted | Code::NotFound) => {
                    return None;
                }
                Err(status) => tracing::warn!(%status, "cannot update the move; retrying"),
            }
            backoff.wait().await;
        }
    }

    /// Returns a stream to the move's other node, once that has called the manager at `addr` too.
    pub async fn pair(&self, addr: &str, move_id: &str) -> io::Result<BoxStream> {
        // A connection of its own, so that the data delays no other request.
        let channel = self.connector.channel(addr).map_err(io::Error::other)?;
        let (outbound, sent) = mpsc::channel(CHUNKS);
        let mut request = Request::new(ReceiverStream::new(sent));
        let move_id = move_id.parse().map_err(io::Error::other)?;
        request.metadata_mut().insert(MOVE_KEY, move_id);
        let mut client = VolumeTransfersClient::new(channel);
        let response = timeout(PAIR_TIMEOUT, client.pair(request)).await?;
        let response = response.map_err(|status| io::Error::other(status.message().to_owned()))?;
        let tunnel = Tunnel::new(response.into_inner(), outbound, CancellationToken::new());
        Ok(Box::new(tunnel))
    }
}
