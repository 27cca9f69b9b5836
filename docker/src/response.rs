//! The results of handlers: responses, and errors with Docker's status codes and messages. Pure.

use http::{HeaderValue, StatusCode};
use serde::Serialize;
use swarm_docker_api::common::ConvertError;
use swarm_docker_api::serialize::to_json;
pub use swarm_docker_http::response::{
    ApiResponse, Body, empty, error, fallible_stream, full, http_status, raw_json, stream,
};
use swarm_proto::cause;
use swarm_proto::v1::Cause;
use tonic::{Code, Status};

/// The return type of handlers.
pub type ApiResult = Result<ApiResponse, ApiError>;

/// An error response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ApiError {
    /// The HTTP status that dockerd uses for this error.
    pub status: StatusCode,
    /// The message shown to the user.
    pub message: String,
    /// The typed cause, which is sent in a header.
    pub cause: Cause,
}

impl ApiError {
    /// Creates an error with the given status.
    pub fn new(status: StatusCode, message: impl Into<String>) -> Self {
        Self {
            status,
            message: message.into(),
            cause: Cause::Other,
        }
    }

    /// Sets the typed cause.
    #[must_use]
    pub fn with_cause(self, cause: Cause) -> Self {
        Self { cause, ..self }
    }

    /// Creates a 400 error for an invalid request.
    pub fn bad_request(message: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, message)
    }

    /// Creates a 404 error for an object that does not exist.
    pub fn not_found(message: impl Into<String>) -> Self {
        Self::new(StatusCode::NOT_FOUND, message)
    }

    /// Creates a 403 error.
    pub fn forbidden(message: impl Into<String>) -> Self {
        Self::new(StatusCode::FORBIDDEN, message)
    }

    /// Creates a 409 error.
    pub fn conflict(message: impl Into<String>) -> Self {
        Self::new(StatusCode::CONFLICT, message)
    }

    /// Creates a 503 error.
    pub fn unavailable(message: impl Into<String>) -> Self {
        Self::new(StatusCode::SERVICE_UNAVAILABLE, message)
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
        let http = http_status(status.code());
        Self::new(http, with_docker_commands(status.message()))
            .with_cause(cause::of_status(&status))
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
    fn from(failure: ApiError) -> Self {
        let mut response = error(failure.status, &failure.message);
        if failure.cause != Cause::Other {
            let name = HeaderValue::from_static(failure.cause.as_str_name());
            response.headers_mut().insert(cause::HEADER, name);
        }
        response
    }
}

/// Builds a JSON response from one of Docker's types.
#[must_use]
pub fn json(status: StatusCode, value: &impl Serialize) -> ApiResponse {
    swarm_docker_http::response::json(status, &to_json(value))
}

/// Builds a 200 response with a JSON body.
///
/// # Errors
/// Never fails; it returns a `Result` so that handlers can end with it.
pub fn ok(value: &impl Serialize) -> ApiResult {
    Ok(json(StatusCode::OK, value))
}

/// Returns a 201 response with a JSON body.
pub(crate) fn created(value: &impl Serialize) -> ApiResult {
    Ok(json(StatusCode::CREATED, value))
}

/// Returns a 204 response.
pub(crate) fn done() -> ApiResult {
    Ok(empty(StatusCode::NO_CONTENT))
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
