//! Answers, and refusals in Docker's words with Docker's statuses. Pure.

use std::convert::Infallible;

use bytes::Bytes;
use futures::{Stream, StreamExt as _};
use http::header::{CONTENT_TYPE, HeaderValue};
use http::{Response, StatusCode};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt as _, Empty, Full, StreamBody};
use hyper::body::Frame;
use serde_json::{Value, json};
use tonic::{Code, Status};
use tower::BoxError;

/// What is sent after the headers. After an error the connection is cut off, so that nobody takes a part for the whole.
pub type Body = UnsyncBoxBody<Bytes, BoxError>;
/// A whole answer.
pub type Answer = Response<Body>;
/// What handlers return.
pub type Reply = Result<Answer, Refusal>;

/// Exactly this: the command line shows errors of any other type raw.
const JSON: HeaderValue = HeaderValue::from_static("application/json");

/// Why a request is not done.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refusal {
    /// As Docker's engine has it for this.
    pub status: StatusCode,
    /// One sentence for a person.
    pub message: String,
}

impl Refusal {
    /// With any status.
    pub fn new(status: StatusCode, message: impl Into<String>) -> Self {
        Self {
            status,
            message: message.into(),
        }
    }

    /// 400: the request makes no sense.
    pub fn bad(message: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, message)
    }

    /// 404: there is no such thing.
    pub fn missing(message: impl Into<String>) -> Self {
        Self::new(StatusCode::NOT_FOUND, message)
    }

    /// 501: Docker does it, this engine does not.
    pub fn unsupported(message: impl Into<String>) -> Self {
        Self::new(StatusCode::NOT_IMPLEMENTED, message)
    }

    /// 500: nobody's fault but ours.
    pub fn internal(message: impl Into<String>) -> Self {
        Self::new(StatusCode::INTERNAL_SERVER_ERROR, message)
    }

    /// What a manager has said to a write. Docker's engine passes on its managers' words with the code before them.
    #[must_use]
    pub fn of_write(status: Status) -> Self {
        let code = match status.code() {
            Code::InvalidArgument => "InvalidArgument",
            Code::AlreadyExists => "AlreadyExists",
            Code::FailedPrecondition => "FailedPrecondition",
            Code::ResourceExhausted => "ResourceExhausted",
            Code::Aborted => "Unknown",
            _ => return status.into(),
        };
        let refusal = Self::from(status);
        Self {
            message: format!("rpc error: code = {code} desc = {}", refusal.message),
            ..refusal
        }
    }
}

impl From<Status> for Refusal {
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
        Self::new(http, typed_with_docker(status.message()))
    }
}

/// Sentences that tell what to type, for people who type `docker`.
fn typed_with_docker(message: &str) -> String {
    let verbs = ["init", "join", "leave", "unlock"];
    verbs.iter().fold(message.to_owned(), |text, verb| {
        text.replace(
            &format!("\"swarm {verb}\""),
            &format!("\"docker swarm {verb}\""),
        )
    })
}

impl From<Refusal> for Answer {
    fn from(refusal: Refusal) -> Self {
        // Clients print error messages as they are.
        let message = swarm_text::escape(&refusal.message);
        json(refusal.status, &json!({"message": message}))
    }
}

/// JSON, with the newline that Docker's engine ends it with.
#[must_use]
pub fn json(status: StatusCode, value: &Value) -> Answer {
    let mut text = value.to_string();
    text.push('\n');
    let mut answer = whole(status, text);
    answer.headers_mut().insert(CONTENT_TYPE, JSON);
    answer
}

/// 200 with JSON that was written before.
#[must_use]
pub fn known(text: Bytes) -> Answer {
    let mut answer = whole(StatusCode::OK, text);
    answer.headers_mut().insert(CONTENT_TYPE, JSON);
    answer
}

/// 200 with JSON.
///
/// # Errors
/// Never: it is what handlers end with.
pub fn ok(value: &Value) -> Reply {
    Ok(json(StatusCode::OK, value))
}

fn unfailing(
    body: impl hyper::body::Body<Data = Bytes, Error = Infallible> + Send + 'static,
) -> Body {
    body.map_err(|never| match never {}).boxed_unsync()
}

/// Bytes that are all there.
pub fn whole(status: StatusCode, bytes: impl Into<Bytes>) -> Answer {
    let mut answer = Response::new(unfailing(Full::new(bytes.into())));
    *answer.status_mut() = status;
    answer
}

/// No body.
#[must_use]
pub fn empty(status: StatusCode) -> Answer {
    let mut answer = Response::new(unfailing(Empty::new()));
    *answer.status_mut() = status;
    answer
}

/// Headers at once, then what comes. A client that does not read holds up only the stream.
pub fn stream(
    content_type: &'static str,
    pieces: impl Stream<Item = Bytes> + Send + 'static,
) -> Answer {
    fallible_stream(content_type, pieces.map(Ok))
}

/// Like [`stream`], but an error aborts the connection.
pub fn fallible_stream(
    content_type: &'static str,
    pieces: impl Stream<Item = Result<Bytes, BoxError>> + Send + 'static,
) -> Answer {
    let frames = pieces.map(|piece| piece.map(Frame::data));
    let mut answer = Response::new(StreamBody::new(frames).boxed_unsync());
    let content_type = HeaderValue::from_static(content_type);
    answer.headers_mut().insert(CONTENT_TYPE, content_type);
    answer
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refusals_have_dockers_status_and_words() {
        let taken = Refusal::of_write(Status::already_exists(
            "name conflicts with an existing object: service web already exists",
        ));
        assert_eq!(taken.status, StatusCode::CONFLICT);
        assert_eq!(
            taken.message,
            "rpc error: code = AlreadyExists desc = name conflicts with an existing object: service web already exists"
        );
        let stale = Refusal::of_write(Status::aborted("update out of sequence"));
        assert_eq!(stale.status, StatusCode::INTERNAL_SERVER_ERROR);
        assert_eq!(
            stale.message,
            "rpc error: code = Unknown desc = update out of sequence"
        );
        let missing = Refusal::of_write(Status::not_found("service x not found"));
        assert_eq!(missing, Refusal::missing("service x not found"));
        let outside = Refusal::from(Status::unavailable("Use \"swarm init\" or \"swarm join\""));
        assert_eq!(outside.status, StatusCode::SERVICE_UNAVAILABLE);
        assert_eq!(
            outside.message,
            "Use \"docker swarm init\" or \"docker swarm join\""
        );
    }
}
