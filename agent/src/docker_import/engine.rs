//! A client for the API of the Docker Engine on this host.
//!
//! Paths have no version, so the engine uses its newest one. Each request has its own connection.

use std::fmt::Display;
use std::io;
use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use futures::TryStreamExt as _;
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde::de::DeserializeOwned;
use serde_json::Value;
use swarm_docker_api::common::read;
use swarm_proto::v1::CallDockerResponse;
use swarm_sys::byte_stream::ByteStream;
use tokio::net::UnixStream;
use tonic::Status;

/// Maximum size of a response that is read into memory, in bytes.
pub(super) const RESPONSE_MAX: usize = 128 << 20;
/// Maximum time for such a response.
const TIMEOUT: Duration = Duration::from_secs(60);

/// The Docker Engine behind a socket.
pub(super) struct Engine {
    socket: PathBuf,
}

impl Engine {
    pub fn new(socket: &str) -> Result<Self, Status> {
        if socket.starts_with('/') {
            Ok(Self {
                socket: socket.into(),
            })
        } else {
            Err(Status::invalid_argument(format!(
                "invalid Docker socket {socket:?}: expected an absolute path"
            )))
        }
    }

    /// Sends a request, and returns the response whatever its status.
    pub async fn call(
        &self,
        method: &str,
        path: &str,
        body: Bytes,
    ) -> Result<CallDockerResponse, Status> {
        let exchange = async { self.collect(self.send(method, path, body).await?).await };
        let response = tokio::time::timeout(TIMEOUT, exchange).await;
        response.map_err(|_| self.failed(format!("no response within {TIMEOUT:?}")))?
    }

    /// Fetches a JSON object.
    pub async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T, Status> {
        let response = self.call("GET", path, Bytes::new()).await?;
        if response.status != 200 {
            return Err(rejection(&response));
        }
        let json = serde_json::from_slice(&response.body).map_err(|error| self.failed(error))?;
        read(json).map_err(|error| self.failed(error))
    }

    /// Fetches a body of any size.
    pub async fn download(&self, path: &str) -> Result<ByteStream, Status> {
        let response = self.send("GET", path, Bytes::new()).await?;
        if !response.status().is_success() {
            return Err(rejection(&self.collect(response).await?));
        }
        let chunks = response.into_body().into_data_stream();
        Ok(Box::pin(chunks.map_err(io::Error::other)))
    }

    async fn send(
        &self,
        method: &str,
        path: &str,
        body: Bytes,
    ) -> Result<http::Response<Incoming>, Status> {
        let request = http::Request::builder()
            .method(method)
            .uri(path)
            .header(http::header::HOST, "docker")
            .header(http::header::CONTENT_TYPE, "application/json")
            .body(Full::new(body))
            .map_err(|error| Status::invalid_argument(format!("invalid request: {error}")))?;
        let stream = UnixStream::connect(&self.socket).await;
        let stream = TokioIo::new(stream.map_err(|error| self.failed(error))?);
        let handshake = hyper::client::conn::http1::handshake(stream).await;
        let (mut sender, connection) = handshake.map_err(|error| self.failed(error))?;
        // It ends when the response has been read or dropped, and reports errors through it.
        tokio::spawn(connection);
        sender
            .send_request(request)
            .await
            .map_err(|error| self.failed(error))
    }

    async fn collect(
        &self,
        response: http::Response<Incoming>,
    ) -> Result<CallDockerResponse, Status> {
        let status = response.status().as_u16().into();
        let body = Limited::new(response.into_body(), RESPONSE_MAX).collect();
        let body = body.await.map_err(|error| self.failed(error))?.to_bytes();
        Ok(CallDockerResponse { status, body })
    }

    fn failed(&self, error: impl Display) -> Status {
        let socket = self.socket.display();
        Status::failed_precondition(format!("cannot query Docker at {socket}: {error}"))
    }
}

/// Escapes a name for a path or a query.
pub(super) fn escaped(name: &str) -> impl Display {
    utf8_percent_encode(name, NON_ALPHANUMERIC)
}

fn rejection(response: &CallDockerResponse) -> Status {
    let body: Value = serde_json::from_slice(&response.body).unwrap_or_default();
    Status::failed_precondition(match body["message"].as_str() {
        Some(message) => format!("Docker: {message}"),
        None => format!("Docker responded with status {}", response.status),
    })
}
