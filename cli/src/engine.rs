//! The client for a node's Docker API, which serves standalone containers, images and volumes.
//!
//! Opens a new connection for each request.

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
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use swarm_docker_api::engine::container::ContainerInspect;
use swarm_docker_api::engine::system::ErrorResponse;
use swarm_docker_api::serialize::to_json;
use swarm_proto::cause;
use swarm_proto::v1::Cause;

pub use self::body::{BodyReader, JsonLines, upload};
pub use self::target::{Api, Target};
use crate::failure::{Failure, Result};

/// Maximum size of a response that is buffered in memory, in bytes.
const RESPONSE_MAX: usize = 256 << 20;
/// Characters to percent-encode in a path. Excludes "/" and ":", which image names contain.
const PATH: &AsciiSet = &CONTROLS.add(b' ').add(b'?').add(b'#').add(b'%').add(b'"');

/// A request body.
pub type Body = http_body_util::combinators::UnsyncBoxBody<Bytes, std::io::Error>;

/// A Docker API client for one node.
#[derive(Clone, Debug)]
pub struct Engine {
    target: Target,
}

/// A builder for a Docker API request.
#[derive(Clone, Debug)]
pub struct ApiRequest {
    method: Method,
    path: String,
    query: Vec<(String, String)>,
    headers: Vec<(&'static str, String)>,
}

impl ApiRequest {
    /// Starts a request. The segments of `path` are percent-encoded and joined with slashes.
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

    /// Starts a GET request.
    pub fn get(path: &[&str]) -> Self {
        Self::new(Method::GET, path)
    }

    /// Starts a HEAD request.
    pub fn head(path: &[&str]) -> Self {
        Self::new(Method::HEAD, path)
    }

    /// Starts a POST request.
    pub fn post(path: &[&str]) -> Self {
        Self::new(Method::POST, path)
    }

    /// Starts a PUT request.
    pub fn put(path: &[&str]) -> Self {
        Self::new(Method::PUT, path)
    }

    /// Starts a DELETE request.
    pub fn delete(path: &[&str]) -> Self {
        Self::new(Method::DELETE, path)
    }

    /// Adds a query parameter.
    pub fn with(mut self, name: &str, value: &str) -> Self {
        self.query.push((name.to_owned(), value.to_owned()));
        self
    }

    /// Adds a query parameter if `value` is `Some`.
    pub fn some(self, name: &str, value: Option<&str>) -> Self {
        match value {
            Some(value) => self.with(name, value),
            None => self,
        }
    }

    /// Adds the query parameter `name=1` if the flag is set.
    pub fn flag(self, name: &str, is: bool) -> Self {
        self.some(name, is.then_some("1"))
    }

    /// Adds a header.
    pub fn header(mut self, name: &'static str, value: String) -> Self {
        self.headers.push((name, value));
        self
    }

    fn request(self, body: Body) -> Result<Request<Body>> {
        let mut query = form_urlencoded::Serializer::new(String::new());
        let query = query.extend_pairs(self.query).finish();
        let uri = if query.is_empty() {
            self.path
        } else {
            format!("{}?{query}", self.path)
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
    /// Creates a client for `target`, without connecting.
    pub fn of(target: &Target) -> Self {
        Self {
            target: target.clone(),
        }
    }

    /// Returns a client for all nodes as one engine. Returns `None` for a node reached by TLS, which
    /// serves that API on another port.
    pub fn whole_cluster(mut self) -> Option<Self> {
        self.target.whole_cluster = true;
        self.target.tls_host().is_none().then_some(self)
    }

    /// Returns the node that this client connects to.
    pub fn target(&self) -> &Target {
        &self.target
    }

    /// Inspects a container, which may be given by the ID of its task.
    pub async fn container(&self, reference: &str) -> Result<ContainerInspect> {
        let request = ApiRequest::get(&["containers", reference, "json"]);
        self.fetch(request.flag("task", swarm_proto::id::is_id(reference)))
            .await
    }

    /// Returns the start of the paths that the manager forwards to the target's task or node.
    fn forwarding_prefix(&self) -> Option<String> {
        match (&self.target.task, &self.target.forwarded_node) {
            (Some(_), _) => Some("/swarm".to_owned()),
            (None, Some(node)) => Some(format!("/swarm/nodes/{node}")),
            (None, None) => None,
        }
    }

    /// Sends a request. A response with status 400 or above becomes an error.
    async fn send(&self, mut request: Request<Body>) -> Result<Response<Incoming>> {
        if let Some(prefix) = self.forwarding_prefix() {
            let forwarded = format!("{prefix}{}", request.uri()).parse();
            *request.uri_mut() = forwarded.map_err(|error| format!("invalid argument: {error}"))?;
        }
        let path = request.uri().path();
        let has_empty_name = path.contains("//") || path.ends_with('/');
        let stream = self.target.connect().await?;
        let hint = self.target.tls_host().map_or(
            "",
            |_| " (check that the client certificate belongs to this swarm and is not revoked)",
        );
        let lost =
            |error: hyper::Error| format!("the connection to swarmd was lost: {error}{hint}");
        let (mut sender, connection) =
            http1::handshake(TokioIo::new(stream)).await.map_err(lost)?;
        tokio::spawn(connection.with_upgrades());
        let response = sender.send_request(request).await.map_err(lost)?;
        if response.status().as_u16() < 400 {
            return Ok(response);
        }
        let status = response.status();
        let header = response.headers().get(cause::HEADER).cloned();
        let message = message(status, &whole(response).await.unwrap_or_default());
        let cause = match cause::of_response(header) {
            // No release knows such a path.
            Cause::UnknownEndpoint if has_empty_name => Cause::Other,
            cause => cause,
        };
        Err(Failure::Engine {
            status,
            message,
            cause,
        })
    }

    /// Sends a request without a body, and decodes the response.
    pub async fn fetch<T: DeserializeOwned>(&self, call: ApiRequest) -> Result<T> {
        body::parse(&whole(self.stream(call).await?).await?)
    }

    /// Sends a request with a JSON body, and decodes the response.
    pub async fn submit<T: DeserializeOwned>(
        &self,
        call: ApiRequest,
        value: &impl Serialize,
    ) -> Result<T> {
        body::parse(&whole(self.send(json_request(call, value)?).await?).await?)
    }

    /// Like [`Engine::fetch`], for a response that is ignored or printed as it is.
    pub async fn call(&self, call: ApiRequest) -> Result<Value> {
        self.fetch(call).await
    }

    /// Like [`Engine::submit`], for a response that is ignored or printed as it is.
    pub async fn call_json(&self, call: ApiRequest, value: &impl Serialize) -> Result<Value> {
        self.submit(call, value).await
    }

    /// Sends a request without a body, and returns the response for streaming.
    pub async fn stream(&self, call: ApiRequest) -> Result<Response<Incoming>> {
        self.send(call.request(body::empty())?).await
    }

    /// Sends a request with a tar archive as its body, and returns the response for streaming.
    pub async fn send_bytes(&self, call: ApiRequest, bytes: Body) -> Result<Response<Incoming>> {
        let call = call.header("content-type", "application/x-tar".to_owned());
        self.send(call.request(bytes)?).await
    }

    /// Sends a request and hijacks the connection, which then carries a process's standard streams.
    pub async fn hijack(
        &self,
        call: ApiRequest,
        value: &impl Serialize,
    ) -> Result<TokioIo<Upgraded>> {
        self.upgraded(json_request(call, value)?).await
    }

    /// Opens a tunnel to the gRPC services of the node, or of the node of the target's task.
    pub async fn grpc(&self) -> Result<TokioIo<Upgraded>> {
        let call = match (&self.target.task, self.target.forwarded_port) {
            (Some(task), Some(port)) => {
                ApiRequest::post(&["containers", task, "port-forward", &port.to_string()])
            }
            (Some(task), None) => ApiRequest::post(&["containers", task, "exec"]),
            (None, _) => ApiRequest::post(&["swarm", "grpc"]),
        };
        self.upgraded(call.request(body::empty())?).await
    }

    async fn upgraded(&self, mut request: Request<Body>) -> Result<TokioIo<Upgraded>> {
        let headers = request.headers_mut();
        headers.insert(CONNECTION, http::HeaderValue::from_static("Upgrade"));
        headers.insert(UPGRADE, http::HeaderValue::from_static("tcp"));
        let response = self.send(request).await?;
        let upgraded = hyper::upgrade::on(response).await;
        let upgraded = upgraded
            .map_err(|error| format!("cannot upgrade the connection to swarmd: {error}"))?;
        Ok(TokioIo::new(upgraded))
    }
}

fn json_request(call: ApiRequest, value: &impl Serialize) -> Result<Request<Body>> {
    let mut request = call.request(body::whole(to_json(value).to_string()))?;
    let json = http::HeaderValue::from_static("application/json");
    request.headers_mut().insert(CONTENT_TYPE, json);
    Ok(request)
}

async fn whole(response: Response<Incoming>) -> Result<Bytes> {
    let limited = http_body_util::Limited::new(response.into_body(), RESPONSE_MAX);
    let read = limited.collect().await;
    read.map(http_body_util::Collected::to_bytes)
        .map_err(|error| format!("cannot read the response from swarmd: {error}").into())
}

/// Extracts the message of an error response, falling back to the HTTP status.
fn message(status: StatusCode, text: &[u8]) -> String {
    let message = body::parse(text)
        .ok()
        .and_then(|error: ErrorResponse| error.message);
    message.unwrap_or_else(|| status.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn path_and_query_are_percent_encoded() {
        let call = ApiRequest::get(&["images", "a.b:5000/c d?:1", "json"])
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
    fn an_error_response_yields_its_message_or_its_status() {
        let status = StatusCode::NOT_FOUND;
        assert_eq!(message(status, br#"{"message":"No such x"}"#), "No such x");
        assert_eq!(message(status, b"<html>"), "404 Not Found");
    }
}
