//! HTTP responses and errors, with Docker's status codes and messages. Pure.

use std::convert::Infallible;

use bytes::Bytes;
use futures::{Stream, StreamExt as _};
use http::header::{CONTENT_TYPE, HeaderValue};
use http::{Response, StatusCode};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt as _, Empty, Full, StreamBody};
use hyper::body::Frame;
use serde_json::{Value, json};
use swarm_docker_api::common::ConvertError;
use tonic::{Code, Status};
use tower::BoxError;

/// A response body. An error aborts the connection, so that clients cannot mistake a truncated body
/// for a complete one.
pub type Body = UnsyncBoxBody<Bytes, BoxError>;
/// An HTTP response of the API.
pub type ApiResponse = Response<Body>;
/// The return type of handlers.
pub type ApiResult = Result<ApiResponse, ApiError>;

/// The JSON content type. It must be exactly this value, or the docker CLI prints error bodies as
/// raw JSON.
const JSON: HeaderValue = HeaderValue::from_static("application/json");

/// An error response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ApiError {
    /// The HTTP status that dockerd uses for this error.
    pub status: StatusCode,
    /// The message shown to the user.
    pub message: String,
}

impl ApiError {
    /// Creates an error with the given status.
    pub fn new(status: StatusCode, message: impl Into<String>) -> Self {
        Self {
            status,
            message: message.into(),
        }
    }

    /// Creates a 400 error for an invalid request.
    pub fn bad_request(message: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, message)
    }

    /// Creates a 404 error for an object that does not exist.
    pub fn not_found(message: impl Into<String>) -> Self {
        Self::new(StatusCode::NOT_FOUND, message)
    }

    /// Creates a 501 error for a Docker feature that this engine lacks.
    pub fn unsupported(message: impl Into<String>) -> Self {
        Self::new(StatusCode::NOT_IMPLEMENTED, message)
    }

    /// Creates a 500 error for a failure of the engine itself.
    pub fn internal(message: impl Into<String>) -> Self {
        Self::new(StatusCode::INTERNAL_SERVER_ERROR, message)
    }

    /// Converts the gRPC error with which a manager rejected a write. Like dockerd, prefixes the
    /// message with the gRPC code.
    #[must_use]
    pub fn from_write_status(status: Status) -> Self {
        let code = match status.code() {
            Code::InvalidArgument => "InvalidArgument",
            Code::AlreadyExists => "AlreadyExists",
            Code::FailedPrecondition => "FailedPrecondition",
            Code::ResourceExhausted => "ResourceExhausted",
            Code::Aborted => "Unknown",
            _ => return status.into(),
        };
        let error = Self::from(status);
        Self {
            message: format!("rpc error: code = {code} desc = {}", error.message),
            ..error
        }
    }
}

impl From<ConvertError> for ApiError {
    fn from(error: ConvertError) -> Self {
        match error {
            ConvertError::Invalid(message) => Self::bad_request(message),
            ConvertError::Unsupported(_) => Self::unsupported(error.to_string()),
        }
    }
}

impl From<Status> for ApiError {
    fn from(status: Status) -> Self {
        let http = match status.code() {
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
        };
        Self::new(http, with_docker_commands(status.message()))
    }
}

/// Rewrites suggested `swarm` commands in a message as `docker swarm` commands.
fn with_docker_commands(message: &str) -> String {
    let verbs = ["init", "join", "leave", "unlock"];
    verbs.iter().fold(message.to_owned(), |text, verb| {
        text.replace(
            &format!("\"swarm {verb}\""),
            &format!("\"docker swarm {verb}\""),
        )
    })
}

impl From<ApiError> for ApiResponse {
    fn from(error: ApiError) -> Self {
        // Escape control characters, because clients print error messages verbatim.
        let message = swarm_text::escape(&error.message);
        json(error.status, &json!({"message": message}))
    }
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

/// Builds a 200 response with a JSON body.
///
/// # Errors
/// Never fails; it returns a `Result` so that handlers can end with it.
pub fn ok(value: &Value) -> ApiResult {
    Ok(json(StatusCode::OK, value))
}

fn infallible(
    body: impl hyper::body::Body<Data = Bytes, Error = Infallible> + Send + 'static,
) -> Body {
    body.map_err(|never| match never {}).boxed_unsync()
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_use_dockers_statuses_and_messages() {
        let taken = ApiError::from_write_status(Status::already_exists(
            "name conflicts with an existing object: service web already exists",
        ));
        assert_eq!(taken.status, StatusCode::CONFLICT);
        assert_eq!(
            taken.message,
            "rpc error: code = AlreadyExists desc = name conflicts with an existing object: service web already exists"
        );
        let stale = ApiError::from_write_status(Status::aborted("update out of sequence"));
        assert_eq!(stale.status, StatusCode::INTERNAL_SERVER_ERROR);
        assert_eq!(
            stale.message,
            "rpc error: code = Unknown desc = update out of sequence"
        );
        let missing = ApiError::from_write_status(Status::not_found("service x not found"));
        assert_eq!(missing, ApiError::not_found("service x not found"));
        let outside = ApiError::from(Status::unavailable("Use \"swarm init\" or \"swarm join\""));
        assert_eq!(outside.status, StatusCode::SERVICE_UNAVAILABLE);
        assert_eq!(
            outside.message,
            "Use \"docker swarm init\" or \"docker swarm join\""
        );
    }
}
