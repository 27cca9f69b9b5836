//! The cluster's nodes, and requests to one or many of them.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures::future::BoxFuture;
use futures::{FutureExt as _, StreamExt as _, stream};
use http::header::CONTENT_TYPE;
use http::{HeaderMap, Method, Request, StatusCode};
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use serde::de::DeserializeOwned;
use serde_json::Value;
use swarm_docker_api::decode::decode;
use swarm_docker_api::engine::system::ErrorResponse;
use swarm_proto::cause;
use swarm_proto::v1::{ClusterContainer, ListNodesRequest, Node, NodeAvailability};

use crate::api::Api;
use crate::nodes::send_request;
use crate::request::Query;
use crate::response::ApiError;

/// Timeout for listing a node's objects. A slower node is shown as unreachable.
pub const LIST_TIMEOUT: Duration = Duration::from_secs(8);
/// Timeout for requests to which a node responds only after completing the action, such as prune.
pub const ACTION_TIMEOUT: Duration = Duration::from_secs(120);
/// Maximum number of nodes queried concurrently.
pub(super) const CONCURRENCY_MAX: usize = 128;
/// Maximum size of a node's JSON response in bytes.
const JSON_MAX: usize = 64 << 20;

/// A node with its display name.
#[derive(Clone, Debug)]
pub struct Member {
    /// The node object from the store.
    pub node: Node,
    /// The hostname, or the node ID if the hostname is not unique.
    pub name: String,
}

impl Member {
    /// Returns the node's advertised IP address.
    #[must_use]
    pub fn ip(&self) -> &str {
        self.node.status.as_ref().map_or("", |status| &status.addr)
    }

    /// Returns the records of the containers on this node.
    pub fn entries(&self, all: &[ClusterContainer]) -> Vec<ClusterContainer> {
        let here = all.iter().filter(|entry| entry.node_id == self.node.id);
        here.cloned().collect()
    }

    /// Returns why the node accepts no containers, or `None` if it accepts them.
    #[must_use]
    pub fn unavailable_reason(&self) -> Option<&'static str> {
        match self.node.availability() {
            _ if !self.is_ready() => Some("down"),
            NodeAvailability::Active => None,
            NodeAvailability::Pause => Some("paused"),
            NodeAvailability::Drain => Some("drained"),
        }
    }

    /// Returns whether the node's state is ready.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        self.node.is_ready()
    }
}

/// All nodes, sorted by name.
#[derive(Clone, Debug)]
pub struct Members(Vec<Member>);

impl Members {
    /// Fetches the node list from the managers.
    ///
    /// # Errors
    /// Fails if this node is not a manager or there is no leader.
    pub async fn of(api: &Api) -> Result<Self, ApiError> {
        Ok(Self::new(api.nodes(ListNodesRequest::default()).await?))
    }

    /// Gives each node its display name and sorts the nodes by that name.
    #[must_use]
    pub fn new(nodes: Vec<Node>) -> Self {
        let hostname = |node: &Node| {
            let description = node.description.as_ref();
            description.map_or_else(String::new, |described| described.hostname.clone())
        };
        let hostnames: Vec<String> = nodes.iter().map(hostname).collect();
        let mut members: Vec<Member> = nodes
            .into_iter()
            .zip(&hostnames)
            .map(|(node, name)| {
                let same = hostnames.iter().filter(|other| *other == name).count();
                let name = if same == 1 && !name.is_empty() {
                    name.clone()
                } else {
                    node.id.clone()
                };
                Member { node, name }
            })
            .collect();
        members.sort_by(|a, b| a.name.cmp(&b.name));
        Self(members)
    }

    /// Iterates over all nodes.
    pub fn iter(&self) -> std::slice::Iter<'_, Member> {
        self.0.iter()
    }

    /// Iterates over the ready nodes.
    pub fn ready(&self) -> impl Iterator<Item = &Member> {
        self.iter().filter(|member| member.is_ready())
    }

    /// Finds a node by its full ID.
    #[must_use]
    pub fn by_id(&self, id: &str) -> Option<&Member> {
        self.iter().find(|member| member.node.id == id)
    }

    /// Splits a reference such as "h2/data" into the node h2 and the name "data". A reference
    /// without a known node prefix is returned whole, with `None`.
    #[must_use]
    pub fn split<'a>(&self, reference: &'a str) -> (Option<&Member>, &'a str) {
        let parts = reference.split_once('/');
        let named = parts.and_then(|(node, rest)| {
            let mut all = self.iter();
            let found = all.find(|member| member.name == node || member.node.id == node);
            found
                .filter(|_| !rest.is_empty())
                .map(|found| (found, rest))
        });
        match named {
            Some((member, rest)) => (Some(member), rest),
            None => (None, reference),
        }
    }
}

/// A request to a node's Docker API.
#[derive(Clone, Debug)]
pub struct NodeRequest {
    /// The HTTP method.
    pub method: Method,
    /// The path, such as "/containers/json".
    pub path: String,
    /// The query parameters.
    pub query: Query,
    /// Client headers to pass on.
    pub headers: HeaderMap,
    /// The JSON body, if any.
    pub body: Option<Value>,
}

impl NodeRequest {
    /// Creates a GET request.
    pub fn get(path: impl Into<String>) -> Self {
        Self {
            method: Method::GET,
            path: path.into(),
            query: Query::default(),
            headers: HeaderMap::new(),
            body: None,
        }
    }

    /// Creates a POST request.
    pub fn post(path: impl Into<String>, body: Option<Value>) -> Self {
        Self {
            method: Method::POST,
            body,
            ..Self::get(path)
        }
    }

    /// Creates a `DELETE` request.
    pub fn delete(path: impl Into<String>) -> Self {
        Self {
            method: Method::DELETE,
            ..Self::get(path)
        }
    }

    /// Sets the query parameters.
    #[must_use]
    pub fn with(self, query: Query) -> Self {
        Self { query, ..self }
    }

    fn into_http(self) -> Result<Request<Full<Bytes>>, ApiError> {
        let uri = target(&self.path, &self.query);
        let body = self.body.map(|body| body.to_string());
        let mut request = Request::new(Full::new(Bytes::from(body.clone().unwrap_or_default())));
        *request.method_mut() = self.method;
        *request.uri_mut() = uri?;
        *request.headers_mut() = self.headers;
        if body.is_some() {
            let json = http::HeaderValue::from_static("application/json");
            request.headers_mut().insert(CONTENT_TYPE, json);
        }
        Ok(request)
    }
}

/// Encodes a path and query as a request URI.
pub(super) fn target(path: &str, query: &Query) -> Result<http::Uri, ApiError> {
    /// Characters that must be percent-encoded in a path.
    const SPECIAL: &percent_encoding::AsciiSet = &percent_encoding::CONTROLS
        .add(b' ')
        .add(b'"')
        .add(b'#')
        .add(b'%')
        .add(b'<')
        .add(b'>')
        .add(b'?')
        .add(b'`')
        .add(b'{')
        .add(b'}');
    let path = percent_encoding::utf8_percent_encode(path, SPECIAL).to_string();
    let text = match query.text() {
        query if query.is_empty() => path,
        query => format!("{path}?{query}"),
    };
    text.parse()
        .map_err(|_| ApiError::bad_request(format!("invalid request path {text:?}")))
}

/// Sends a request to one node and returns once the response headers arrive.
///
/// # Errors
/// Fails if the node returns an error status, is unreachable, or does not respond in time.
pub async fn send(
    api: &Api,
    member: &Member,
    request: NodeRequest,
    within: Duration,
) -> Result<http::Response<Incoming>, ApiError> {
    send_http(api, member, request.into_http()?, within).await
}

/// Like [`send`], but with an arbitrary body.
///
/// # Errors
/// Fails like [`send`].
pub async fn send_http<B>(
    api: &Api,
    member: &Member,
    request: Request<B>,
    within: Duration,
) -> Result<http::Response<Incoming>, ApiError>
where
    B: hyper::body::Body<Data = Bytes> + Send + 'static,
    B::Error: Into<tower::BoxError>,
{
    let nodes = api.connections()?;
    let within = nodes.timeout(within);
    let requests = send_request(nodes, &member.node.id, request);
    let response = tokio::time::timeout(within, requests).await;
    let response = response.map_err(|_| timed_out(member))?;
    let response = response.map_err(|status| unreachable(member, status.into()))?;
    match response.status() {
        status if status.is_client_error() || status.is_server_error() => {
            let header = response.headers().get(cause::HEADER).cloned();
            let reply = tokio::time::timeout(within, json::<ErrorResponse>(response)).await;
            let reply = reply.map_err(|_| timed_out(member))?.unwrap_or_default();
            let message = reply
                .message
                .as_deref()
                .unwrap_or("the node returned an error without a message");
            Err(ApiError::new(status, message).with_cause(cause::of_response(header)))
        }
        _ => Ok(response),
    }
}

/// Sends a request to one node and parses the JSON response.
///
/// # Errors
/// Fails like [`send`], or if the response is not the JSON of a `T`.
pub async fn fetch_json<T: DeserializeOwned>(
    api: &Api,
    member: &Member,
    request: NodeRequest,
    within: Duration,
) -> Result<T, ApiError> {
    let response = send(api, member, request, within).await?;
    let reply = tokio::time::timeout(within, json(response)).await;
    reply.map_err(|_| timed_out(member))?
}

/// Sends a request to the given nodes concurrently. `within` is the timeout for each node.
pub fn fetch_all<'a, T: DeserializeOwned + Send + 'a>(
    api: &'a Api,
    members: impl IntoIterator<Item = &'a Member>,
    request: &NodeRequest,
    within: Duration,
) -> BoxFuture<'a, Vec<(&'a Member, Result<T, ApiError>)>> {
    let requests = members.into_iter().map(|member| {
        let request = request.clone();
        async move { (member, fetch_json(api, member, request, within).await) }.boxed()
    });
    let requests: Vec<_> = requests.collect();
    stream::iter(requests)
        .buffered(CONCURRENCY_MAX)
        .collect()
        .boxed()
}

fn timed_out(member: &Member) -> ApiError {
    ApiError::new(
        StatusCode::GATEWAY_TIMEOUT,
        format!("node {} did not respond in time", member.name),
    )
}

/// Wraps a connection error in a 503 error that names the node.
pub(super) fn unreachable(member: &Member, error: ApiError) -> ApiError {
    ApiError::unavailable(format!(
        "node {} is unreachable: {}",
        member.name, error.message
    ))
}

async fn json<T: DeserializeOwned>(response: http::Response<Incoming>) -> Result<T, ApiError> {
    let broken = |why: String| ApiError::internal(format!("invalid response from a node: {why}"));
    let mut body = response.into_body();
    let mut whole = BytesMut::new();
    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(|error| broken(error.to_string()))?;
        let data = frame.into_data().unwrap_or_default();
        if whole.len() + data.len() > JSON_MAX {
            return Err(broken(format!(
                "the body exceeds the limit of {JSON_MAX} bytes"
            )));
        }
        whole.extend_from_slice(&data);
    }
    let value = if whole.is_empty() {
        Value::Null
    } else {
        serde_json::from_slice(&whole).map_err(|error| broken(error.to_string()))?
    };
    let decoded = decode(value).map_err(|error| broken(error.to_string()))?;
    Ok(decoded.value)
}

#[cfg(test)]
pub(super) mod tests {
    use swarm_proto::v1::{NodeDescription, NodeState, NodeStatus};

    use super::*;

    /// Builds a ready node with the given ID and hostname.
    pub fn node(id: &str, hostname: &str) -> Node {
        Node {
            id: id.to_owned(),
            description: Some(NodeDescription {
                hostname: hostname.to_owned(),
                ..NodeDescription::default()
            }),
            status: Some(NodeStatus {
                state: NodeState::Ready.into(),
                addr: format!("192.0.2.{}", id.trim_start_matches('n')),
                ..NodeStatus::default()
            }),
            ..Node::default()
        }
    }

    #[test]
    fn nodes_are_named_by_hostname_unless_it_is_shared() {
        let members = Members::new(vec![node("n1", "h2"), node("n2", "h1"), node("n3", "h1")]);
        let names: Vec<_> = members.iter().map(|member| member.name.as_str()).collect();
        assert_eq!(names, ["h2", "n2", "n3"]);
        let split = |text| {
            let (member, rest) = members.split(text);
            (member.map(|member| member.node.id.clone()), rest)
        };
        assert_eq!(split("h2/data"), (Some("n1".to_owned()), "data"));
        assert_eq!(split("n1/a/b"), (Some("n1".to_owned()), "a/b"));
        for whole in ["data", "h9/data", "h2/", "/data"] {
            assert_eq!(split(whole), (None, whole));
        }
    }

    #[test]
    fn paths_and_queries_are_encoded_again() {
        let query = Query::parse("name=a%20b&x=%26");
        let uri = target("/containers/a b%/json", &query).unwrap();
        assert_eq!(uri, "/containers/a%20b%25/json?name=a+b&x=%26");
    }
}
