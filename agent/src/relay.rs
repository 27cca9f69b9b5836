//! Reverse connections through which managers reach this node's Docker API. The agent opens them on
//! request, because nodes listen on no port.
//!
//! Each relay connection is a gRPC stream on its own TCP connection. It is opened during a session
//! with a manager, but survives the end of that session and is closed when the agent stops.

use std::sync::Arc;

use swarm_identity::Tunnel;
use swarm_identity::tunnel::CHUNKS;
use swarm_proto::v1::RelayChunk;
use swarm_proto::v1::relay_client::RelayClient;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::transport::Channel;

use crate::timing::RELAY_TIMEOUT;

/// Maximum number of concurrent relay connections.
pub const CONNECTIONS_MAX: usize = 256;
/// Maximum message size: a 64 KiB chunk plus framing.
const MESSAGE: usize = 80 << 10;

/// Hands relay connections to the API server. Clones share state. `Relay::default()` rejects every
/// connection.
#[derive(Clone)]
pub struct Relay {
    served: mpsc::Sender<Tunnel>,
    permits: Arc<Semaphore>,
}

/// Why the node does not take a connection from a manager.
#[derive(Debug, thiserror::Error)]
enum RelayError {
    #[error(
        "the node has too many relay connections from managers; retry after other Docker API requests finish"
    )]
    Busy,
    #[error("the node does not serve Docker's API")]
    NotServed,
}

impl Default for Relay {
    fn default() -> Self {
        Self::new().0
    }
}

impl Relay {
    /// Returns the relay and the receiver from which the API server accepts connections.
    #[must_use]
    pub fn new() -> (Self, mpsc::Receiver<Tunnel>) {
        let (served, connections) = mpsc::channel(CONNECTIONS_MAX);
        let permits = Arc::new(Semaphore::new(CONNECTIONS_MAX));
        (Self { served, permits }, connections)
    }

    /// Opens the connection that the manager on `channel` has requested. Returns once it is handed
    /// to the API server or has failed. If this node rejects it, the manager is sent the reason.
    pub(crate) async fn open(self, channel: Channel, connection: u64, end: CancellationToken) {
        let opening = async {
            let (served, refusal) = match self.reserve() {
                Ok(permit) => (Some(permit), String::new()),
                Err(refusal) => (None, refusal.to_string()),
            };
            let (outbound, sent) = mpsc::channel(CHUNKS);
            let first = RelayChunk {
                connection,
                refusal,
                ..RelayChunk::default()
            };
            outbound.send(first).await.ok()?;
            let mut client = RelayClient::new(channel).max_decoding_message_size(MESSAGE);
            let inbound = match client.open(ReceiverStream::new(sent)).await {
                Ok(inbound) => inbound.into_inner(),
                Err(status) => {
                    tracing::debug!(%status, "the manager rejected the relay connection that it requested");
                    return None;
                }
            };
            let (served, permit) = served?;
            served.send(Tunnel::new(inbound, outbound, end).with_permit(permit));
            Some(())
        };
        if tokio::time::timeout(RELAY_TIMEOUT, opening).await.is_err() {
            tracing::debug!("a relay connection was not established within {RELAY_TIMEOUT:?}");
        }
    }

    fn reserve(&self) -> Result<(mpsc::OwnedPermit<Tunnel>, OwnedSemaphorePermit), RelayError> {
        let permit = Arc::clone(&self.permits).try_acquire_owned();
        let permit = permit.map_err(|_| RelayError::Busy)?;
        let served = self.served.clone().try_reserve_owned();
        let served = served.map_err(|_| RelayError::NotServed)?;
        Ok((served, permit))
    }
}
