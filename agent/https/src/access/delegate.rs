//! Forward authentication: asks a service whether a request may pass.

use http::header::{AUTHORIZATION, CONTENT_LENGTH, COOKIE, HOST, HeaderName, SET_COOKIE};
use http::request::Parts;
use http::{Request, Response, StatusCode};
use swarm_proto::v1::ForwardAuth;

use super::Grant;
use crate::access_log::Entry;
use crate::body::RequestBody;
use crate::client::Client;
use crate::exchange::Content;
use crate::forward::Forwarding;
use crate::headers::{self, Kind};
use crate::limits::AUTH_TIMEOUT;
use crate::own_response::{MALFORMED, RequestError};
use crate::route::Route;

const UNAVAILABLE: RequestError = (
    StatusCode::SERVICE_UNAVAILABLE,
    "the route's authentication service does not respond",
);

/// Returns the service's response, unless that is a success. Then adds its headers to `grant`.
pub async fn ask(
    client: &Client,
    guarded: &Route,
    auth: &ForwardAuth,
    head: &Parts,
    entry: &mut Entry,
    grant: &mut Grant,
) -> Result<Option<Response<Content>>, RequestError> {
    let table = client.shared.table.load_full();
    let route = table.route_to(&auth.service, auth.port).cloned();
    let route = route.ok_or(UNAVAILABLE)?;
    drop(table);
    let forwarding = Forwarding {
        client,
        route: &route,
        entry,
        kind: Kind::Plain,
        upload: None,
        timeout: Some(AUTH_TIMEOUT),
    };
    let question = question(guarded, auth, head).ok_or(MALFORMED)?;
    let response = forwarding.send(question).await.map_err(|_| UNAVAILABLE)?;
    if response.status().is_informational() {
        return Err(UNAVAILABLE);
    } else if !response.status().is_success() {
        return Ok(Some(response));
    }
    let (granted, content) = response.into_parts();
    tokio::spawn(content.discard());
    for name in auth.headers.iter().flat_map(|it| it.parse::<HeaderName>()) {
        for value in granted.headers.get_all(&name) {
            grant.request_headers.append(&name, value.clone());
        }
    }
    // The service may have renewed the session.
    grant
        .cookies
        .extend(granted.headers.get_all(SET_COOKIE).iter().cloned());
    Ok(None)
}

/// Returns a GET with the request's headers, and two more for its method and its target.
fn question(guarded: &Route, auth: &ForwardAuth, head: &Parts) -> Option<Request<RequestBody>> {
    let mut headers = head.headers.clone();
    headers::remove_hop_by_hop(&mut headers);
    headers.remove(CONTENT_LENGTH);
    let mut identity = guarded.identity_headers.clone();
    identity.retain(|name| ![AUTHORIZATION, COOKIE].contains(name));
    headers::remove_alike(&mut headers, &identity);
    headers::join_cookies(&mut headers);
    // oauth2-proxy believes `X-Forwarded-Host` only if it differs from `Host`.
    headers.insert(
        HOST,
        format!("{}:{}", auth.service, auth.port).parse().ok()?,
    );
    headers.insert("x-forwarded-method", head.method.as_str().parse().ok()?);
    let target = head.uri.path_and_query()?.as_str();
    headers.insert("x-forwarded-uri", target.parse().ok()?);
    let mut question = Request::new(RequestBody::default());
    if !auth.path.is_empty() {
        *question.uri_mut() = auth.path.parse().ok()?;
    }
    *question.headers_mut() = headers;
    Some(question)
}
