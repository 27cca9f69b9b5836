//! A manager's connections and requests to the APIs of the cluster's nodes.
//!
//! Each request spawns a task that drives its connection. The task ends when the response is
//! complete or the connection is upgraded.

use std::io;

use bytes::Bytes;
use futures::future::BoxFuture;
use http::header::{CONNECTION, HOST, HeaderValue, UPGRADE};
use http::{Request, Response, StatusCode, Uri};
use http_body_util::Empty;
use hyper::body::{Body, Incoming};
use hyper::client::conn::http1;
use hyper::server::conn::http2;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use swarm_proto::defaults::MESSAGE_MAX;
use swarm_proto::v1::node_local_client::NodeLocalClient;
use tonic::transport::{Channel, Endpoint};
use tower::ServiceExt as _;

use crate::hijack::{self, Io};
use crate::request::ApiRequest;
use crate::response::{ApiError, ApiResult};

/// Connections to the API of the cluster's nodes.
pub trait Nodes: Send + Sync + 'static {
    /// Opens a new HTTP/1.1 connection to a node's API.
    ///
    /// # Errors
    /// Fails with 404 if the node does not exist, 501 if its version is too old to be reached, and
    /// 503 if it does not respond.
    fn connect(&self, node_id: &str) -> BoxFuture<'_, Result<Box<dyn Io>, ApiError>>;
}

/// Sends one request to a node on a new connection. The URI must have no scheme or host.
///
/// Returns the node's response unchanged, including error statuses. After status 101, use
/// [`hyper::upgrade::on`] to get the connection. Dropping the response closes the connection.
///
/// # Errors
/// Fails like [`Nodes::connect`], or if the connection closes before the response arrives.
pub async fn send_request<B>(
    nodes: &dyn Nodes,
    node_id: &str,
    mut request: Request<B>,
) -> Result<Response<Incoming>, ApiError>
where
    B: Body<Data = Bytes> + Send + 'static,
    B::Error: Into<Box<dyn std::error::Error + Send + Sync>>,
{
    let lost = |error: hyper::Error| {
        let message = format!("the connection to node {node_id} has ended: {error}");
        ApiError::new(StatusCode::SERVICE_UNAVAILABLE, message)
    };
    let connection = TokioIo::new(nodes.connect(node_id).await?);
    let (mut requests, connection) = http1::handshake(connection).await.map_err(lost)?;
    tokio::spawn(async move {
        if let Err(error) = connection.with_upgrades().await {
            // Only log the error: the code that reads the response body receives it too.
            tracing::debug!(%error, "a connection to a node's API has ended");
        }
    });
    let host = HeaderValue::from_static("docker");
    request.headers_mut().entry(HOST).or_insert(host);
    requests.send_request(request).await.map_err(lost)
}

/// The path that upgrades a connection to the node's gRPC services.
pub const GRPC: &str = "/swarm/grpc";
/// HTTP/2 flow control window per stream, in bytes.
const STREAM_WINDOW: u32 = 64 << 10;
/// The largest possible connection window, so that unread streams cannot block other streams.
const CONNECTION_WINDOW: u32 = (1 << 31) - 1;
/// Maximum concurrent requests per connection. Service logs need one per task.
const STREAMS_MAX: u32 = 16 << 10;

/// Connects to a node's `NodeLocal` API. The connection closes once the client and its streams are
/// dropped.
///
/// # Errors
/// Fails like [`send_request`].
pub async fn local(nodes: &dyn Nodes, node_id: &str) -> Result<NodeLocalClient<Channel>, ApiError> {
    Ok(NodeLocalClient::new(channel(nodes, node_id).await?).max_decoding_message_size(MESSAGE_MAX))
}

/// Opens a gRPC channel to a node. [`local`] uses it for `NodeLocal`; callers can use it for the
/// node's other gRPC services.
///
/// # Errors
/// Fails like [`send_request`].
pub async fn channel(nodes: &dyn Nodes, node_id: &str) -> Result<Channel, ApiError> {
    let request = Request::post(GRPC)
        .header(CONNECTION, "Upgrade")
        .header(UPGRADE, "h2c")
        .body(Empty::<Bytes>::new())
        .map_err(|error| ApiError::internal(error.to_string()))?;
    let response = send_request(nodes, node_id, request).await?;
    if response.status() != StatusCode::SWITCHING_PROTOCOLS {
        let message = format!(
            "node {node_id} refused the gRPC upgrade: status {}",
            response.status()
        );
        return Err(ApiError::new(StatusCode::SERVICE_UNAVAILABLE, message));
    }
    let lost = |error: &dyn std::error::Error| {
        let message = format!("the connection to node {node_id} has ended: {error}");
        ApiError::new(StatusCode::SERVICE_UNAVAILABLE, message)
    };
    let upgraded = hyper::upgrade::on(response).await;
    let mut connection = Some(upgraded.map_err(|error| lost(&error))?);
    let connector = tower::service_fn(move |_: Uri| {
        let ended = || io::Error::other("the connection has ended");
        std::future::ready(connection.take().ok_or_else(ended))
    });
    // The host name is unused: the connector already has the connection.
    let endpoint = Endpoint::from_static("http://node")
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW);
    let channel = endpoint.connect_with_connector(connector).await;
    channel.map_err(|error| lost(&error))
}

/// Serves the node's side of [`local`] by upgrading the request's connection to gRPC.
pub async fn grpc(req: ApiRequest) -> ApiResult {
    if req.upgrade.is_none() {
        return Err(ApiError::bad_request(
            "this endpoint requires a connection upgrade",
        ));
    }
    let services = req.api.services.clone();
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
                .serve_connection(TokioIo::new(client), service)
                .await;
            if let Err(error) = ended {
                tracing::debug!(%error, "a manager's gRPC connection closed");
            }
        },
    ))
}
