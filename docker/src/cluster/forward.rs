//! Proxies a request to a node and its response back, including upgraded connections.

use http::header::{CONNECTION, CONTENT_LENGTH, HOST, HeaderName, TRANSFER_ENCODING, UPGRADE};
use http::{HeaderMap, HeaderValue, Request, Response, StatusCode};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use swarm_node_client::{half_closed, user_header};
use swarm_proto::v1::Author;

use super::members::{Member, target, unreachable};
use crate::api::Api;
use crate::hijack;
use crate::nodes::send_request;
use crate::request::ApiRequest;
use crate::response::{ApiResponse, ApiResult};

/// Hop-by-hop headers, which are not forwarded.
const HOP_BY_HOP: [HeaderName; 5] = [CONNECTION, CONTENT_LENGTH, HOST, TRANSFER_ENCODING, UPGRADE];

fn without_hop_by_hop(mut headers: HeaderMap) -> HeaderMap {
    for name in HOP_BY_HOP {
        headers.remove(name);
    }
    headers
}

/// Forwards the client's request to `path` on a node.
///
/// # Errors
/// Fails if the node is unreachable. The node's own errors are passed through as responses.
pub async fn forward(mut req: ApiRequest, member: &Member, path: &str) -> ApiResult {
    let path = format!("/v{}/{}", req.version, path.trim_start_matches('/'));
    let uri = target(&path, &req.query)?;
    let upgrade = req.upgrade.take();
    let protocol = req.headers.get(UPGRADE).cloned();
    let mut request = Request::new(req.body);
    *request.method_mut() = req.method;
    *request.uri_mut() = uri;
    *request.headers_mut() = without_hop_by_hop(req.headers);
    user_header::set(request.headers_mut(), user(&req.api).as_ref());
    if let (Some(_), Some(protocol)) = (&upgrade, protocol) {
        let headers = request.headers_mut();
        headers.insert(CONNECTION, HeaderValue::from_static("Upgrade"));
        headers.insert(UPGRADE, protocol);
    }
    let response = send_request(req.api.connections()?, &member.node.id, request).await;
    let response = response.map_err(|status| unreachable(member, status.into()))?;
    Ok(match (response.status(), upgrade) {
        (StatusCode::SWITCHING_PROTOCOLS, Some(client)) => splice(response, client),
        _ => relay_response(response),
    })
}

/// Returns the user of a request as another node needs it: a local user comes from this host.
fn user(api: &Api) -> Option<Author> {
    let mut user = api.user()?.clone();
    if user.from.is_empty() {
        user.from.clone_from(&api.info().hostname);
    }
    Some(user)
}

/// Converts a node's response into a response for the client.
#[must_use]
pub fn relay_response(response: Response<Incoming>) -> ApiResponse {
    let (parts, body) = response.into_parts();
    let mut ours = Response::new(body.map_err(Into::into).boxed_unsync());
    *ours.status_mut() = parts.status;
    *ours.headers_mut() = without_hop_by_hop(parts.headers);
    ours
}

/// Copies bytes in both directions between the client's and the node's upgraded connections. Either
/// side may half-close first.
fn splice(mut response: Response<Incoming>, client: OnUpgrade) -> ApiResponse {
    let node = hyper::upgrade::on(&mut response);
    tokio::spawn(async move {
        let (client, node) = match tokio::try_join!(client, node) {
            Ok(both) => both,
            Err(error) => {
                tracing::debug!(%error, "cannot upgrade a forwarded connection");
                return;
            }
        };
        let (client, node) = (TokioIo::new(client), TokioIo::new(node));
        if let Err(error) = half_closed::splice(client, node).await {
            // One side disconnected, which is routine.
            tracing::debug!(%error, "a forwarded stream was interrupted");
        }
    });
    let mut ours = hijack::upgraded();
    if let Some(protocol) = response.headers().get(UPGRADE) {
        ours.headers_mut().insert(UPGRADE, protocol.clone());
    }
    for (name, value) in &without_hop_by_hop(response.headers().clone()) {
        ours.headers_mut().insert(name, value.clone());
    }
    ours
}
