//! The API of the cluster's nodes, as a manager reaches it: connections, and requests on them.
//!
//! Starts a loop for each request, which ends with its answer, or with the connection that the answer has become.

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
use tokio::io::{AsyncRead, AsyncWrite};
use tonic::transport::{Channel, Endpoint};
use tower::ServiceExt as _;

use crate::answer::{Refusal, Reply};
use crate::call::Call;
use crate::hijack;

/// Both directions of a stream.
pub trait Io: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Io for T {}

/// Connections to the API of the cluster's nodes.
pub trait Nodes: Send + Sync + 'static {
    /// A new connection to the API of this node, which speaks HTTP/1.1 on it.
    ///
    /// # Errors
    /// 404: there is no such node. 501: it runs an older version, which cannot be reached. 503: it does not answer.
    fn connect(&self, node_id: &str) -> BoxFuture<'_, Result<Box<dyn Io>, Refusal>>;
}

/// Sends one request to a node, on a connection of its own. The request's URI begins with its path.
///
/// The answer is as the node has it, refusals too. After status 101 the connection is had with [`hyper::upgrade::on`].
/// Whoever drops the answer ends the connection.
///
/// # Errors
/// As for [`Nodes::connect`]; or the connection ends before there is an answer.
pub async fn ask<B>(
    nodes: &dyn Nodes,
    node_id: &str,
    mut request: Request<B>,
) -> Result<Response<Incoming>, Refusal>
where
    B: Body<Data = Bytes> + Send + 'static,
    B::Error: Into<Box<dyn std::error::Error + Send + Sync>>,
{
    let lost = |error: hyper::Error| {
        let message = format!("the connection to node {node_id} has ended: {error}");
        Refusal::new(StatusCode::SERVICE_UNAVAILABLE, message)
    };
    let connection = TokioIo::new(nodes.connect(node_id).await?);
    let (mut requests, connection) = http1::handshake(connection).await.map_err(lost)?;
    tokio::spawn(async move {
        if let Err(error) = connection.with_upgrades().await {
            // Whoever reads the answer is told.
            tracing::debug!(%error, "a connection to a node's API has ended");
        }
    });
    let host = HeaderValue::from_static("docker");
    request.headers_mut().entry(HOST).or_insert(host);
    requests.send_request(request).await.map_err(lost)
}

/// The path at which a connection becomes one to the node's own gRPC services.
pub const GRPC: &str = "/swarm/grpc";
/// Bytes of one stream that may wait to be read.
const STREAM_WINDOW: u32 = 64 << 10;
/// Never the limit: streams that are read one after the other would hold up each other.
const CONNECTION_WINDOW: u32 = (1 << 31) - 1;
/// Requests at once on a connection: one for each log of a service's tasks.
const STREAMS_MAX: u32 = 16 << 10;

/// The node's own gRPC services, as its local socket has them. The connection ends with the client and what it has asked for.
///
/// # Errors
/// As for [`ask`].
pub async fn local(nodes: &dyn Nodes, node_id: &str) -> Result<NodeLocalClient<Channel>, Refusal> {
    Ok(NodeLocalClient::new(channel(nodes, node_id).await?).max_decoding_message_size(MESSAGE_MAX))
}

/// The connection under [`local`], for the node's other services.
///
/// # Errors
/// As for [`ask`].
pub async fn channel(nodes: &dyn Nodes, node_id: &str) -> Result<Channel, Refusal> {
    let request = Request::post(GRPC)
        .header(CONNECTION, "Upgrade")
        .header(UPGRADE, "h2c")
        .body(Empty::<Bytes>::new())
        .map_err(|error| Refusal::internal(error.to_string()))?;
    let answer = ask(nodes, node_id, request).await?;
    if answer.status() != StatusCode::SWITCHING_PROTOCOLS {
        let message = format!(
            "node {node_id} refuses to be asked: status {}",
            answer.status()
        );
        return Err(Refusal::new(StatusCode::SERVICE_UNAVAILABLE, message));
    }
    let lost = |error: &dyn std::error::Error| {
        let message = format!("the connection to node {node_id} has ended: {error}");
        Refusal::new(StatusCode::SERVICE_UNAVAILABLE, message)
    };
    let upgraded = hyper::upgrade::on(answer).await;
    let mut connection = Some(upgraded.map_err(|error| lost(&error))?);
    let connector = tower::service_fn(move |_: Uri| {
        let ended = || io::Error::other("the connection has ended");
        std::future::ready(connection.take().ok_or_else(ended))
    });
    // The name is not used: the connector has the connection already.
    let endpoint = Endpoint::from_static("http://node")
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW);
    let channel = endpoint.connect_with_connector(connector).await;
    channel.map_err(|error| lost(&error))
}

/// Answers [`local`]: the connection of the request speaks gRPC from now on.
pub async fn grpc(call: Call) -> Reply {
    if call.upgrade.is_none() {
        return Err(Refusal::bad(
            "this path needs a connection that is upgraded",
        ));
    }
    let services = call.api.services.clone();
    Ok(hijack::stream(
        call,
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
                tracing::debug!(%error, "a manager has left");
            }
        },
    ))
}
