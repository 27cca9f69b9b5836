//! A manager's connections and requests to the APIs of the cluster's nodes.
//!
//! Each request spawns a task that drives its connection. The task ends when the response is
//! complete or the connection is upgraded.

pub mod half_closed;
pub mod retained_logs;
pub mod user_header;

use std::io;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use http::header::{CONNECTION, HOST, HeaderValue, UPGRADE};
use http::{Request, Response, StatusCode, Uri};
use http_body_util::Empty;
use hyper::body::{Body, Incoming};
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use swarm_proto::defaults::MESSAGE_MAX;
use swarm_proto::v1::Author;
use swarm_proto::v1::node_local_client::NodeLocalClient;
use swarm_proto::windows;
use tokio::io::{AsyncRead, AsyncWrite};
use tonic::Status;
use tonic::transport::{Channel, Endpoint};

/// A bidirectional byte stream.
pub trait Io: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Io for T {}

/// Connections to the API of the cluster's nodes.
pub trait Nodes: Send + Sync + 'static {
    /// Opens a new HTTP/1.1 connection to a node's API.
    ///
    /// # Errors
    /// Fails with `NotFound` if the node does not exist, and `Unavailable` if it does not respond.
    fn connect(&self, node_id: &str) -> BoxFuture<'_, Result<Box<dyn Io>, Status>>;

    /// Returns the cluster's largest allowance for distance; see [`swarm_proto::liveness`].
    fn allowance(&self) -> Duration;

    /// Extends the timeout of a request to a node for the cluster's distances. An allowance has
    /// twelve round trips; a request through another manager takes about 14, and more with losses.
    fn timeout(&self, on_a_lan: Duration) -> Duration {
        on_a_lan + self.allowance() * 2
    }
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
) -> Result<Response<Incoming>, Status>
where
    B: Body<Data = Bytes> + Send + 'static,
    B::Error: Into<Box<dyn std::error::Error + Send + Sync>>,
{
    let lost = |error: hyper::Error| connection_lost(node_id, &error);
    let connection = TokioIo::new(nodes.connect(node_id).await?);
    let (mut requests, connection) = http1::handshake(connection).await.map_err(lost)?;
    tokio::spawn(async move {
        if let Err(error) = connection.with_upgrades().await {
            // Logging is enough: the code that reads the response body gets the same error.
            tracing::debug!(%error, "connection to a node's API closed with an error");
        }
    });
    let host = HeaderValue::from_static("docker");
    request.headers_mut().entry(HOST).or_insert(host);
    requests.send_request(request).await.map_err(lost)
}

/// The path that upgrades a connection to the node's gRPC services.
pub const GRPC: &str = "/swarm/grpc";

/// Connects to a node's `NodeLocal` API. The connection closes once the client and its streams are
/// dropped.
///
/// # Errors
/// Fails like [`send_request`].
pub async fn local(nodes: &dyn Nodes, node_id: &str) -> Result<NodeLocalClient<Channel>, Status> {
    let channel = channel_with_window(nodes, node_id, None, windows::NARROW).await?;
    Ok(NodeLocalClient::new(channel).max_decoding_message_size(MESSAGE_MAX))
}

/// Like [`local`], for requests that the node records under the name of `user`.
///
/// # Errors
/// Fails like [`send_request`].
pub async fn local_for(
    nodes: &dyn Nodes,
    node_id: &str,
    user: &Author,
) -> Result<NodeLocalClient<Channel>, Status> {
    let channel = channel_with_window(nodes, node_id, Some(user), windows::NARROW).await?;
    Ok(NodeLocalClient::new(channel).max_decoding_message_size(MESSAGE_MAX))
}

/// Opens a gRPC channel to a node, for a few streams that may carry bulk data.
///
/// # Errors
/// Fails like [`send_request`].
pub async fn channel(nodes: &dyn Nodes, node_id: &str) -> Result<Channel, Status> {
    channel_with_window(nodes, node_id, None, windows::BULK).await
}

/// Like [`channel`], with a flow control window of `window` bytes per stream.
async fn channel_with_window(
    nodes: &dyn Nodes,
    node_id: &str,
    user: Option<&Author>,
    window: u32,
) -> Result<Channel, Status> {
    let mut request = Request::post(GRPC)
        .header(CONNECTION, "Upgrade")
        .header(UPGRADE, "h2c")
        .body(Empty::<Bytes>::new())
        .map_err(|error| Status::internal(error.to_string()))?;
    user_header::set(request.headers_mut(), user);
    let response = send_request(nodes, node_id, request).await?;
    if response.status() != StatusCode::SWITCHING_PROTOCOLS {
        let message = format!(
            "node {node_id} refused the gRPC upgrade: status {}",
            response.status()
        );
        return Err(Status::unavailable(message));
    }
    let upgraded = hyper::upgrade::on(response).await;
    let mut connection = Some(upgraded.map_err(|error| connection_lost(node_id, &error))?);
    let connector = tower::service_fn(move |_: Uri| {
        let ended = || io::Error::other("the connection to the node is closed");
        std::future::ready(connection.take().ok_or_else(ended))
    });
    // The host name is unused: the connector already has the connection.
    let endpoint = Endpoint::from_static("http://node")
        .initial_stream_window_size(window)
        .initial_connection_window_size(windows::CONNECTION);
    let channel = endpoint.connect_with_connector(connector).await;
    channel.map_err(|error| connection_lost(node_id, &error))
}

fn connection_lost(node_id: &str, error: &dyn std::error::Error) -> Status {
    Status::unavailable(format!(
        "the connection to node {node_id} was lost: {error}"
    ))
}
