//! Gets the blobs of other nodes through a manager.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;

use futures::{StreamExt as _, TryStreamExt as _, stream};
use parking_lot::Mutex;
use swarm_image::{BlobError, BlobSource, BlobStream};
use swarm_proto::v1::GetBlobRequest;
use swarm_proto::v1::blob_relay_client::BlobRelayClient;
use tonic::Status;
use tonic::transport::Channel;

use crate::manager_link::{ManagerLink, Session};

/// Gets blobs one at a time on each connection. A manager's node asks its own manager, so that the
/// blob crosses no third node's link. Other nodes ask the session's manager.
pub(super) struct Blobs {
    link: ManagerLink,
    /// Connections whose blob is complete. A new one costs two handshakes and TCP's slow start.
    idle: Arc<Mutex<Vec<(Route, Channel)>>>,
    /// Set once this node's own manager has failed, so that a pull waits for it only once.
    has_own_failed: AtomicBool,
}

/// The manager that is asked, during one session.
#[derive(PartialEq)]
struct Route {
    session: Session,
    addr: String,
}

impl Blobs {
    pub(super) fn through(link: &ManagerLink) -> Arc<dyn BlobSource> {
        Arc::new(Self {
            link: link.clone(),
            idle: Arc::default(),
            has_own_failed: AtomicBool::new(false),
        })
    }

    /// Returns the route to this node's own manager, if that is worth trying before the session's.
    fn own_route(&self, session: &Session) -> Option<Route> {
        let state = self.link.state.borrow();
        let addr = state.manager_addr(&state.node()?.id)?;
        if addr == session.advertised || self.has_own_failed.load(Ordering::Relaxed) {
            return None;
        }
        let session = session.clone();
        Some(Route { session, addr })
    }

    async fn get(&self, route: Route, request: GetBlobRequest) -> Result<BlobStream, Status> {
        let reused = self.idle.lock().pop();
        let channel = match reused {
            Some((of, channel)) if of == route => channel,
            _ => self.link.connect(&route.addr)?,
        };
        let mut client = BlobRelayClient::new(channel.clone());
        let chunks = client.get_blob(request).await?.into_inner();
        let (idle, mut used) = (Arc::clone(&self.idle), Some((route, channel)));
        let give_back = stream::poll_fn(move |_| {
            idle.lock().extend(used.take());
            Poll::Ready(None)
        });
        let chunks = chunks.map_ok(|chunk| chunk.data).map_err(BlobError::from);
        Ok(Box::pin(chunks.chain(give_back)))
    }
}

#[async_trait::async_trait]
impl BlobSource for Blobs {
    fn for_pull(&self) -> Option<Arc<dyn BlobSource>> {
        Some(Self::through(&self.link))
    }

    async fn open(&self, image: &str, digest: &str, offset: u64) -> Result<BlobStream, BlobError> {
        let request = GetBlobRequest {
            image: image.to_owned(),
            digest: digest.to_owned(),
            offset,
        };
        // A pull turns to the registry instead of waiting for a session.
        let session = self.link.current().ok_or(BlobError::NoSession)?;
        if let Some(route) = self.own_route(&session) {
            match self.get(route, request.clone()).await {
                Ok(chunks) => return Ok(chunks),
                // The manager may be stopped, behind the others, or cut off from the sender.
                Err(status) => {
                    tracing::debug!(%status, "this node's own manager does not relay a blob");
                    self.has_own_failed.store(true, Ordering::Relaxed);
                }
            }
        }
        let addr = session.addr.clone();
        Ok(self.get(Route { session, addr }, request).await?)
    }
}
