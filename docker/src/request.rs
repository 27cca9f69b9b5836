//! An API request: path variables, query, headers and body.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures::TryStreamExt as _;
use http::header::CONTENT_TYPE;
use http::{HeaderMap, Method};
use http_body_util::BodyExt as _;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use hyper::upgrade::OnUpgrade;
use serde::de::DeserializeOwned;
use serde_json::Value;
use swarm_docker_api::common;
pub use swarm_docker_http::Query;
use swarm_runtime::standalone::ByteStream;
use tokio::runtime::Handle;

use crate::api::Api;
use crate::filters::Filters;
use crate::json_error;
use crate::response::ApiError;
use crate::version::ApiVersion;

/// Maximum size of a JSON body in bytes; the same as for gRPC messages.
const JSON_MAX: usize = swarm_proto::defaults::MESSAGE_MAX;

/// Limits on the bytes and time spent draining the body of a rejected request.
const DRAIN_BYTES_MAX: usize = 4 << 20;
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

/// The body of a request.
///
/// On drop, an unread body is drained briefly. Otherwise the connection would close while the
/// client is still sending, and the client would never read the error response.
pub struct RequestBody(Option<Incoming>);

impl RequestBody {
    pub(crate) fn new(body: Incoming) -> Self {
        Self(Some(body))
    }
}

impl Body for RequestBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, hyper::Error>>> {
        match &mut self.0 {
            Some(body) => Pin::new(body).poll_frame(cx),
            None => Poll::Ready(None),
        }
    }

    fn is_end_stream(&self) -> bool {
        self.0.as_ref().is_none_or(Incoming::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.0
            .as_ref()
            .map_or_else(SizeHint::default, Incoming::size_hint)
    }
}

impl Drop for RequestBody {
    fn drop(&mut self) {
        let body = self.0.take().filter(|body| !body.is_end_stream());
        let (Some(mut body), Ok(runtime)) = (body, Handle::try_current()) else {
            return;
        };
        let reading = async move {
            let mut left = DRAIN_BYTES_MAX;
            while let Some(Ok(frame)) = body.frame().await {
                let length = frame.data_ref().map_or(0, Bytes::len);
                left = match left.checked_sub(length) {
                    Some(left) => left,
                    None => return,
                };
            }
        };
        runtime.spawn(tokio::time::timeout(DRAIN_TIMEOUT, reading));
    }
}

/// A routed request, as passed to its handler.
pub struct ApiRequest {
    /// The engine that serves the request.
    pub api: Arc<Api>,
    /// The API version from the path, or the newest version if the path has none.
    pub version: ApiVersion,
    /// The HTTP method.
    pub method: Method,
    /// The decoded path without the version, such as "containers/web/json".
    pub path: String,
    /// Values of the route's path variables, such as "{id}".
    pub(crate) variables: Vec<(&'static str, String)>,
    /// The query parameters.
    pub query: Query,
    /// The request headers.
    pub headers: HeaderMap,
    pub(crate) body: RequestBody,
    /// The underlying connection, if the client requested an upgrade.
    pub(crate) upgrade: Option<OnUpgrade>,
}

impl ApiRequest {
    /// Returns a path variable, or an empty string if the route has none with this name.
    #[must_use]
    pub fn variable(&self, name: &str) -> &str {
        let mut variables = self.variables.iter();
        let found = variables.find(|(known, _)| *known == name);
        found.map_or("", |(_, value)| value)
    }

    /// Parses the `filters` query parameter.
    ///
    /// # Errors
    /// Fails if the parameter is malformed.
    pub fn filters(&self) -> Result<Filters, ApiError> {
        Filters::parse(self.query.get("filters"))
    }

    /// Reads the body as untyped JSON. An empty body is `null`.
    ///
    /// # Errors
    /// Fails if the body is too large or is not JSON.
    pub async fn value(&mut self) -> Result<Value, ApiError> {
        let bytes = self.bytes(JSON_MAX).await?;
        if bytes.is_empty() {
            return Ok(Value::Null);
        }
        let given = self.headers.get(CONTENT_TYPE);
        let given = given.map_or("", |given| given.to_str().unwrap_or("?"));
        let kind = given.split(';').next().unwrap_or(given).trim();
        if !kind.eq_ignore_ascii_case("application/json") {
            return Err(ApiError::bad_request(format!(
                "unsupported Content-Type header ({given}): must be 'application/json'"
            )));
        }
        serde_json::from_slice(&bytes)
            .map_err(|error| ApiError::bad_request(json_error::message(&bytes, &error)))
    }

    /// Reads the body as a `T`. An empty body gives the default value.
    ///
    /// # Errors
    /// Fails like [`ApiRequest::value`], or if a field has the wrong type.
    pub async fn json<T: DeserializeOwned>(&mut self) -> Result<T, ApiError> {
        read(self.value().await?)
    }

    /// Returns the body as a stream of unlimited length.
    pub fn body(self) -> ByteStream {
        Box::pin(self.body.into_data_stream().map_err(io::Error::other))
    }

    /// Reads the whole body into memory.
    ///
    /// # Errors
    /// Fails if the body exceeds `max` bytes or the client disconnects.
    pub async fn bytes(&mut self, max: usize) -> Result<Bytes, ApiError> {
        let mut whole = BytesMut::new();
        if self.body.is_end_stream() {
            return Ok(Bytes::new());
        }
        while let Some(frame) = self.body.frame().await {
            let frame = frame.map_err(|error| {
                ApiError::bad_request(format!("cannot read the request body: {error}"))
            })?;
            let data = frame.into_data().unwrap_or_default();
            if whole.len() + data.len() > max {
                return Err(ApiError::new(
                    http::StatusCode::PAYLOAD_TOO_LARGE,
                    format!("the request body is larger than {max} bytes"),
                ));
            }
            whole.extend_from_slice(&data);
        }
        Ok(whole.freeze())
    }
}

/// Deserialises JSON with Docker's lenient rules.
///
/// # Errors
/// Fails if a field has the wrong type.
pub fn read<T: DeserializeOwned>(value: Value) -> Result<T, ApiError> {
    Ok(common::read(value)?)
}
