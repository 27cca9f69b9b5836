//! Builds HTTP responses, with errors in Docker's format. Pure.

use bytes::Bytes;
use futures::{Stream, StreamExt as _};
use http::header::{CONTENT_TYPE, HeaderValue};
use http::{Response, StatusCode};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt as _, Empty, Full, StreamBody};
use hyper::body::Frame;
use serde_json::{Value, json};
use tonic::Code;
use tower::BoxError;

/// A response body. An error aborts the connection, so that clients cannot mistake a truncated body
/// for a complete one.
pub type Body = UnsyncBoxBody<Bytes, BoxError>;
/// An HTTP response of the API.
pub type ApiResponse = Response<Body>;

/// The JSON content type. It must be exactly this value, or the docker CLI prints error bodies as
/// raw JSON.
const JSON: HeaderValue = HeaderValue::from_static("application/json");

/// Returns the HTTP status that dockerd uses for a gRPC error code.
#[must_use]
pub fn http_status(code: Code) -> StatusCode {
    match code {
        Code::InvalidArgument | Code::FailedPrecondition | Code::OutOfRange => {
            StatusCode::BAD_REQUEST
        }
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::AlreadyExists => StatusCode::CONFLICT,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
        Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        _ => StatusCode::INTERNAL_SERVER_ERROR,
    }
}

/// Builds an error response with the body `{"message": "…"}`.
#[must_use]
pub fn error(status: StatusCode, message: &str) -> ApiResponse {
    let message = swarm_text::secrets::mask(message);
    // Escape control characters, because clients print error messages verbatim.
    json(status, &json!({"message": swarm_text::escape(&message)}))
}

/// Builds a JSON response. Like dockerd, ends the body with a newline.
#[must_use]
pub fn json(status: StatusCode, value: &Value) -> ApiResponse {
    let mut text = value.to_string();
    text.push('\n');
    let mut response = full(status, text);
    response.headers_mut().insert(CONTENT_TYPE, JSON);
    response
}

/// Builds a 200 response from already serialised JSON.
#[must_use]
pub fn raw_json(text: Bytes) -> ApiResponse {
    let mut response = full(StatusCode::OK, text);
    response.headers_mut().insert(CONTENT_TYPE, JSON);
    response
}

fn infallible(body: impl hyper::body::Body<Data = Bytes, Error = !> + Send + 'static) -> Body {
    body.map_err(|never| never).boxed_unsync()
}

/// Builds a response from a body that is fully in memory.
pub fn full(status: StatusCode, bytes: impl Into<Bytes>) -> ApiResponse {
    let mut response = Response::new(infallible(Full::new(bytes.into())));
    *response.status_mut() = status;
    response
}

/// Builds a response without a body.
#[must_use]
pub fn empty(status: StatusCode) -> ApiResponse {
    let mut response = Response::new(infallible(Empty::new()));
    *response.status_mut() = status;
    response
}

/// Builds a streaming response whose headers are sent at once. A slow client blocks only its own
/// stream.
pub fn stream(
    content_type: &'static str,
    pieces: impl Stream<Item = Bytes> + Send + 'static,
) -> ApiResponse {
    fallible_stream(content_type, pieces.map(Ok))
}

/// Like [`stream`], but an error aborts the connection.
pub fn fallible_stream(
    content_type: &'static str,
    pieces: impl Stream<Item = Result<Bytes, BoxError>> + Send + 'static,
) -> ApiResponse {
    let frames = pieces.map(|piece| piece.map(Frame::data));
    let mut response = Response::new(StreamBody::new(frames).boxed_unsync());
    let content_type = HeaderValue::from_static(content_type);
    response.headers_mut().insert(CONTENT_TYPE, content_type);
    response
}
