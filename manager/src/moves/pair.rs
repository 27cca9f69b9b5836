//! Connects the source and the target of a move or a standby that cannot reach each other directly.
//!
//! Each node's request stream becomes the other's response stream, so the manager buffers nothing
//! beyond HTTP/2's windows and starts no task. The bytes are a TLS session between the two nodes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::BoxStream;
use parking_lot::Mutex;
use swarm_identity::tunnel::MOVE_KEY;
use swarm_proto::v1::RelayChunk;
use swarm_store::State;
use tokio::sync::{Semaphore, oneshot};
use tonic::{Request, Response, Status, Streaming};

/// How long a node waits for its peer before it must call again.
const WAIT_MAX: Duration = Duration::from_secs(30);
/// Maximum number of connected pairs. Each can fill an HTTP/2 window of 8 MiB.
const PAIRS_MAX: usize = 16;

/// One direction of a connection.
pub(crate) type Chunks = BoxStream<'static, Result<RelayChunk, Status>>;

/// The calls that wait for their peer, at most one per move. Clones share their state.
#[derive(Clone)]
pub(crate) struct Pairing {
    waiting: Arc<Mutex<BTreeMap<String, Waiting>>>,
    pairs: Arc<Semaphore>,
}

struct Waiting {
    node_id: String,
    inbound: Chunks,
    /// Takes the peer's request stream.
    response: oneshot::Sender<Chunks>,
}

/// Drops the request stream of a call that has timed out or was cancelled.
struct Cleanup<'a>(&'a Pairing);

impl Drop for Cleanup<'_> {
    fn drop(&mut self) {
        self.0
            .waiting
            .lock()
            .retain(|_, call| !call.response.is_closed());
    }
}

impl Default for Pairing {
    fn default() -> Self {
        Self {
            waiting: Arc::default(),
            pairs: Arc::new(Semaphore::new(PAIRS_MAX)),
        }
    }
}

impl Pairing {
    /// Serves `VolumeTransfers.Pair` for the node `node_id`.
    ///
    /// # Errors
    /// Fails if the node is not the source or target of the active move that the request names, or
    /// if its peer does not call in time.
    pub(crate) async fn pair(
        &self,
        state: &State,
        node_id: &str,
        request: Request<Streaming<RelayChunk>>,
    ) -> Result<Response<Chunks>, Status> {
        let id = request.metadata().get(MOVE_KEY);
        let id = id
            .and_then(|id| id.to_str().ok())
            .unwrap_or_default()
            .to_owned();
        if !ends(state, &id).is_some_and(|ends| ends.contains(&node_id)) {
            return Err(Status::not_found(
                "this node is not the source or target of such a move",
            ));
        }
        let inbound = request.into_inner().boxed();
        let outbound = self.exchange(&id, node_id, inbound).await?;
        Ok(Response::new(outbound))
    }

    /// Hands `inbound` to the move's other node, and returns that node's stream.
    async fn exchange(
        &self,
        move_id: &str,
        node_id: &str,
        inbound: Chunks,
    ) -> Result<Chunks, Status> {
        let _cleanup = Cleanup(self);
        let paired = {
            let mut waiting = self.waiting.lock();
            // A node's new call replaces its earlier one, whose connection may be dead.
            let peer = waiting
                .remove(move_id)
                .filter(|call| call.node_id != node_id);
            if let Some(peer) = peer {
                return self.connect(peer, inbound);
            }
            let (response, paired) = oneshot::channel();
            let call = Waiting {
                node_id: node_id.to_owned(),
                inbound,
                response,
            };
            waiting.insert(move_id.to_owned(), call);
            paired
        };
        let paired = tokio::time::timeout(WAIT_MAX, paired).await;
        paired.ok().and_then(Result::ok).ok_or_else(peer_absent)
    }

    fn connect(&self, peer: Waiting, inbound: Chunks) -> Result<Chunks, Status> {
        let permit = Arc::clone(&self.pairs).try_acquire_owned().map_err(|_| {
            Status::resource_exhausted(format!("this manager already relays {PAIRS_MAX} moves"))
        })?;
        let permit = Arc::new(permit);
        let counted = |chunks: Chunks| {
            let permit = Arc::clone(&permit);
            let counted = chunks.inspect(move |_| {
                let _held = &permit;
            });
            counted.boxed()
        };
        peer.response
            .send(counted(inbound))
            .map_err(|_| peer_absent())?;
        Ok(counted(peer.inbound))
    }
}

/// Returns the source and the target of an active move, or of the standby of a group.
fn ends<'a>(state: &'a State, id: &str) -> Option<[&'a str; 2]> {
    if let Some(moving) = state.volume_move(id).filter(|moving| moving.is_active()) {
        return Some([&moving.source, &moving.target]);
    }
    let volume = state.volume(id)?;
    Some([&volume.node_id, &volume.standby.as_ref()?.node_id])
}

fn peer_absent() -> Status {
    Status::unavailable("the move's other node has not connected to this manager")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Calls as `node`, sending the node's name, and returns what the call receives.
    async fn call(pairing: &Pairing, move_id: &str, node: &'static str) -> Option<bytes::Bytes> {
        let chunk = RelayChunk {
            data: node.into(),
            ..RelayChunk::default()
        };
        let inbound = futures::stream::iter([Ok(chunk)]).boxed();
        let mut outbound = pairing.exchange(move_id, node, inbound).await.ok()?;
        Some(outbound.next().await?.ok()?.data)
    }

    #[tokio::test(start_paused = true)]
    async fn a_call_is_paired_only_with_the_latest_call_of_the_moves_other_node() {
        let pairing = Pairing::default();
        let received = tokio::join!(
            call(&pairing, "m1", "a"),
            call(&pairing, "m1", "a"),
            call(&pairing, "m2", "c"),
            call(&pairing, "m1", "b"),
        );
        assert_eq!(received, (None, Some("b".into()), None, Some("a".into())));
        assert!(pairing.waiting.lock().is_empty());
        assert_eq!(pairing.pairs.available_permits(), PAIRS_MAX);
    }
}
