//! The connection to Docker's API of this node, which people's own containers, images and volumes are behind.
//!
//! A connection for each request.

mod body;
pub mod session;
mod target;

use bytes::Bytes;
use http::header::{CONNECTION, CONTENT_TYPE, UPGRADE};
use http::{Method, Request, Response, StatusCode};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper::client::conn::http1;
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};
use serde_json::Value;

pub use self::body::{Lines, Pieces, upload};
pub use self::target::Target;
use crate::failure::{Failure, Result};

/// The length of the container IDs that `ps` prints.
const SHORT_ID: usize = 12;

/// What a name or an ID refers to.
pub enum Resolved {
    /// A standalone container, as `inspect` returns it.
    Standalone(Value),
    /// Possibly a task: the reference to look up.
    Task(String),
}

/// Most bytes of an answer that is read as a whole.
const ANSWER_MAX: usize = 256 << 20;
/// What is no part of a path as it is. Names of images have slashes and colons.
const PATH: &AsciiSet = &CONTROLS.add(b' ').add(b'?').add(b'#').add(b'%').add(b'"');

/// What a request carries.
pub type Body = http_body_util::combinators::UnsyncBoxBody<Bytes, std::io::Error>;

/// The engine of this node.
#[derive(Clone, Debug)]
pub struct Engine {
    target: Target,
}

/// A request that is being put together.
#[derive(Clone, Debug)]
pub struct Call {
    method: Method,
    path: String,
    query: Vec<(String, String)>,
    headers: Vec<(&'static str, String)>,
}

impl Call {
    /// `path` is of parts; each is written as it is, whatever is in it.
    fn new(method: Method, path: &[&str]) -> Self {
        let parts: Vec<String> = path
            .iter()
            .map(|part| utf8_percent_encode(part, PATH).to_string())
            .collect();
        Self {
            method,
            path: format!("/{}", parts.join("/")),
            query: Vec::new(),
            headers: Vec::new(),
        }
    }

    /// A request that reads.
    pub fn get(path: &[&str]) -> Self {
        Self::new(Method::GET, path)
    }

    /// A request that looks.
    pub fn head(path: &[&str]) -> Self {
        Self::new(Method::HEAD, path)
    }

    /// A request that does something.
    pub fn post(path: &[&str]) -> Self {
        Self::new(Method::POST, path)
    }

    /// A request that brings something.
    pub fn put(path: &[&str]) -> Self {
        Self::new(Method::PUT, path)
    }

    /// A request that removes.
    pub fn delete(path: &[&str]) -> Self {
        Self::new(Method::DELETE, path)
    }

    /// With a value of the query.
    pub fn with(mut self, name: &str, value: &str) -> Self {
        self.query.push((name.to_owned(), value.to_owned()));
        self
    }

    /// With a value, if there is one.
    pub fn some(self, name: &str, value: Option<&str>) -> Self {
        match value {
            Some(value) => self.with(name, value),
            None => self,
        }
    }

    /// With "1", if it is so.
    pub fn flag(self, name: &str, is: bool) -> Self {
        self.some(name, is.then_some("1"))
    }

    /// With a header.
    pub fn header(mut self, name: &'static str, value: String) -> Self {
        self.headers.push((name, value));
        self
    }

    fn request(self, body: Body) -> Result<Request<Body>> {
        let mut query = form_urlencoded::Serializer::new(String::new());
        let query = query.extend_pairs(self.query).finish();
        let uri = match query.is_empty() {
            true => self.path,
            false => format!("{}?{query}", self.path),
        };
        let mut request = Request::builder()
            .method(self.method)
            .uri(uri)
            .header("host", "docker");
        for (name, value) in self.headers {
            request = request.header(name, value);
        }
        let request = request.body(body);
        request.map_err(|error| format!("invalid argument: {error}").into())
    }
}

impl Engine {
    /// That of this swarmd.
    pub fn of(target: &Target) -> Self {
        Self {
            target: target.clone(),
        }
    }

    /// Resolves the argument of `exec` or `logs`.
    pub async fn resolve(&self, reference: &str) -> Result<Resolved> {
        let as_given = Resolved::Task(reference.to_owned());
        if self.target.remote().is_none() && !self.target.docker_socket().exists() {
            // An older swarmd, without the Docker API.
            return Ok(as_given);
        }
        let inspect = Call::get(&["containers", reference, "json"]);
        let found = match self.call(inspect).await {
            Ok(found) => found,
            Err(failure) if failure.is_missing() => return Ok(as_given),
            Err(failure) => return Err(failure),
        };
        let task = found["Config"]["Labels"]["com.docker.swarm.task.id"].as_str();
        Ok(match task {
            None => Resolved::Standalone(found),
            // A shorter prefix of a container's ID may also be the prefix of another task's ID.
            Some(task) if reference.len() >= SHORT_ID => Resolved::Task(task.to_owned()),
            Some(_) => as_given,
        })
    }

    /// Sends a request. The answer is one that says "done": others are failures.
    async fn send(&self, request: Request<Body>) -> Result<Response<Incoming>> {
        let stream = self.target.connect().await?;
        let hint = self.target.remote().map_or(
            "",
            |_| " (is the certificate one of this swarm, and not revoked?)",
        );
        let lost =
            |error: hyper::Error| format!("the connection to swarmd was lost: {error}{hint}");
        let (mut sender, connection) =
            http1::handshake(TokioIo::new(stream)).await.map_err(lost)?;
        tokio::spawn(connection.with_upgrades());
        let answer = sender.send_request(request).await.map_err(lost)?;
        if answer.status().as_u16() < 400 {
            return Ok(answer);
        }
        let status = answer.status();
        let text = whole(answer).await.unwrap_or_default();
        Err(Failure::Engine {
            status,
            message: message(status, &text),
        })
    }

    /// Does it, and reads what is answered: `null` if that is nothing.
    pub async fn call(&self, call: Call) -> Result<Value> {
        read(self.send(call.request(body::empty())?).await?).await
    }

    /// The same with JSON in the request.
    pub async fn tell(&self, call: Call, value: &Value) -> Result<Value> {
        read(self.answer_to(call, value).await?).await
    }

    /// What follows the headers comes piece by piece.
    pub async fn stream(&self, call: Call) -> Result<Response<Incoming>> {
        self.send(call.request(body::empty())?).await
    }

    /// The same with bytes in the request.
    pub async fn send_bytes(&self, call: Call, bytes: Body) -> Result<Response<Incoming>> {
        let call = call.header("content-type", "application/x-tar".to_owned());
        self.send(call.request(bytes)?).await
    }

    async fn answer_to(&self, call: Call, value: &Value) -> Result<Response<Incoming>> {
        self.send(json_request(call, value)?).await
    }

    /// Takes over the connection: from now on it carries what a process reads and writes.
    pub async fn take_over(&self, call: Call, value: &Value) -> Result<TokioIo<Upgraded>> {
        self.upgraded(json_request(call, value)?).await
    }

    /// A connection to the node's gRPC services.
    pub async fn grpc(&self) -> Result<TokioIo<Upgraded>> {
        self.upgraded(Call::post(&["swarm", "grpc"]).request(body::empty())?)
            .await
    }

    async fn upgraded(&self, mut request: Request<Body>) -> Result<TokioIo<Upgraded>> {
        let headers = request.headers_mut();
        headers.insert(CONNECTION, http::HeaderValue::from_static("Upgrade"));
        headers.insert(UPGRADE, http::HeaderValue::from_static("tcp"));
        let answer = self.send(request).await?;
        let upgraded = hyper::upgrade::on(answer).await;
        let upgraded = upgraded.map_err(|error| format!("swarmd gives no stream: {error}"))?;
        Ok(TokioIo::new(upgraded))
    }
}

fn json_request(call: Call, value: &Value) -> Result<Request<Body>> {
    let mut request = call.request(body::whole(value.to_string()))?;
    let json = http::HeaderValue::from_static("application/json");
    request.headers_mut().insert(CONTENT_TYPE, json);
    Ok(request)
}

async fn whole(answer: Response<Incoming>) -> Result<Bytes> {
    let limited = http_body_util::Limited::new(answer.into_body(), ANSWER_MAX);
    let read = limited.collect().await;
    read.map(http_body_util::Collected::to_bytes)
        .map_err(|error| format!("swarmd's answer breaks off: {error}").into())
}

async fn read(answer: Response<Incoming>) -> Result<Value> {
    let text = whole(answer).await?;
    if text.iter().all(u8::is_ascii_whitespace) {
        return Ok(Value::Null);
    }
    serde_json::from_slice(&text)
        .map_err(|error| format!("swarmd's answer makes no sense: {error}").into())
}

/// The sentence of a refusal.
fn message(status: StatusCode, text: &[u8]) -> String {
    let value: Option<Value> = serde_json::from_slice(text).ok();
    let message = value.as_ref().and_then(|value| value["message"].as_str());
    message.map_or_else(|| status.to_string(), str::to_owned)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_has_its_parts_as_they_were_given() {
        let call = Call::get(&["images", "a.b:5000/c d?:1", "json"])
            .with("a", "b&c")
            .flag("all", true)
            .flag("size", false);
        let request = call.request(body::empty()).unwrap();
        assert_eq!(
            request.uri().to_string(),
            "/images/a.b:5000/c%20d%3F:1/json?a=b%26c&all=1"
        );
    }

    #[test]
    fn a_refusal_is_its_sentence_or_its_status() {
        let status = StatusCode::NOT_FOUND;
        assert_eq!(message(status, br#"{"message":"No such x"}"#), "No such x");
        assert_eq!(message(status, b"<html>"), "404 Not Found");
    }
}
