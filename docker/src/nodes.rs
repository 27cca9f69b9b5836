//! Serves this node's gRPC services to managers, on an upgraded connection to the Docker API.

use http::Request;
use hyper::body::Incoming;
use hyper::server::conn::http2;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
pub use swarm_node_client::{GRPC, local, send_request};
use swarm_proto::windows;
use tower::ServiceExt as _;

use crate::hijack;
use crate::request::ApiRequest;
use crate::response::{ApiError, ApiResult};

/// Maximum concurrent requests per connection. Service logs need one per task.
const STREAMS_MAX: u32 = 16 << 10;

/// Upgrades the request's connection and serves gRPC on it. [`local`] is the client side.
pub async fn grpc(req: ApiRequest) -> ApiResult {
    if req.upgrade.is_none() {
        return Err(ApiError::bad_request(
            "this endpoint requires a connection upgrade",
        ));
    }
    let services = req.api.grpc_services();
    Ok(hijack::stream(
        req,
        "application/grpc",
        async move |client| {
            let service = service_fn(move |request: Request<Incoming>| {
                let services = services.clone();
                services.oneshot(request.map(tonic::body::Body::new))
            });
            let ended = http2::Builder::new(TokioExecutor::new())
                .max_concurrent_streams(STREAMS_MAX)
                .initial_stream_window_size(windows::BULK)
                .initial_connection_window_size(windows::CONNECTION)
                .serve_connection(TokioIo::new(client), service)
                .await;
            if let Err(error) = ended {
                tracing::debug!(%error, "a manager's gRPC connection closed");
            }
        },
    ))
}
