//! In-process requests to this node's gRPC services.

use std::sync::Arc;

use swarm_identity::{ConnectionInfo, Principal};
use tower::ServiceExt as _;
use tower::util::BoxCloneSyncService;

/// In-process access to the gRPC services on the node's local socket.
pub type Services =
    BoxCloneSyncService<http::Request<tonic::body::Body>, http::Response<tonic::body::Body>, !>;

/// Wraps `services` so that each request runs as `principal`, unless the request already carries a
/// caller identity.
#[must_use]
pub fn on_behalf_of(principal: Arc<Principal>, services: Services) -> Services {
    BoxCloneSyncService::new(services.map_request(
        move |mut request: http::Request<tonic::body::Body>| {
            request
                .extensions_mut()
                .get_or_insert_with(|| ConnectionInfo::local(Arc::clone(&principal)));
            request
        },
    ))
}
