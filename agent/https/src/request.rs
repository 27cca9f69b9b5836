//! Answers one request: with a redirect, a challenge's key, an error, or a backend's response.

use std::sync::Arc;

use http::header::{CONTENT_LENGTH, HeaderValue, TRANSFER_ENCODING};
use http::request::Parts;
use http::uri::Authority;
use http::{Method, Request, Response, StatusCode, Version};
use hyper::upgrade::OnUpgrade;
use swarm_proto::routes::{BODY_MAX, HEALTH_PATH};

use crate::access::{self, Verdict};
use crate::access_log::Entry;
use crate::body::RequestBody;
use crate::certificates::challenge_token;
use crate::client::Client;
use crate::exchange::{Content, Exchange, ResponseBody};
use crate::forward::{Forwarding, STREAM_REFUSED};
use crate::headers::{self, Kind, Scheme};
use crate::limits::RESPONSE_TIMEOUT;
use crate::own_response::{self, MALFORMED, RequestError};
use crate::route::Route;
use crate::tunnel;
use crate::unread::{ClientBody, Unread};

const NO_ROUTE: RequestError = (
    StatusCode::NOT_FOUND,
    "no service has a route for this address",
);
const TOO_MANY: RequestError = (
    StatusCode::TOO_MANY_REQUESTS,
    "your address has too many requests in progress",
);
const TOO_LARGE: RequestError = (
    StatusCode::PAYLOAD_TOO_LARGE,
    "the body exceeds the route's max-body",
);

/// Where a request goes.
enum Destination {
    /// The proxy answers.
    Own(Response<String>),
    /// To a route, if it passes the access rules of these routes.
    Route(Arc<Route>, Vec<Arc<Route>>, Authority),
}

pub async fn handle(
    client: Arc<Client>,
    request: Request<ClientBody>,
) -> Result<Response<ResponseBody>, !> {
    let entry = client.entry(&request);
    let mut exchange = Box::new(Exchange {
        permit: client.permit(entry.client),
        entry,
        busy: client.activity.begin(),
        log: Arc::clone(&client.shared.log),
    });
    let (head, body) = request.into_parts();
    let (body, entry) = (Unread::new(body, &head.headers), &mut exchange.entry);
    let mut cookies = Vec::new();
    let response = match exchange.permit {
        Some(_) => respond(&client, head, body, entry, &mut cookies).await,
        None => Err(TOO_MANY),
    };
    let mut response = response.unwrap_or_else(|error| {
        entry.error = Some(error.1);
        let mut response = own_response::error(error).map(Content::from);
        if error == STREAM_REFUSED {
            response.extensions_mut().insert(h2::Reason::REFUSED_STREAM);
        }
        response
    });
    headers::prepend_cookies(response.headers_mut(), cookies);
    if let Some(route) = &entry.route {
        route.set_response_headers(response.headers_mut());
    }
    entry.status = response.status().as_u16();
    Ok(response.map(|content| ResponseBody::new(content, exchange)))
}

/// Stores an authentication service's `cookies`, which the client must get whatever the outcome.
async fn respond(
    client: &Arc<Client>,
    mut head: Parts,
    body: Unread,
    entry: &mut Entry,
    cookies: &mut Vec<HeaderValue>,
) -> Result<Response<Content>, RequestError> {
    let (route, guards, authority) = match destination(client, &head, entry)? {
        Destination::Own(response) => return Ok(response.map(Content::from)),
        Destination::Route(route, guards, authority) => (route, guards, authority),
    };
    let kind = Kind::of(&head);
    // HTTP/2 needs no length, but without one many servers answer 411.
    if head.version == Version::HTTP_2
        && kind == Kind::Plain
        && matches!(head.method, Method::POST | Method::PUT | Method::PATCH)
        && body.has_ended()
    {
        head.headers.insert(CONTENT_LENGTH, HeaderValue::from(0));
    }
    headers::rewrite(
        &mut head,
        &authority,
        (&entry.client_text, entry.scheme),
        kind,
    )
    .ok_or(MALFORMED)?;
    let mut grant = access::Grant::default();
    if !guards.is_empty() {
        let is_preflight = body.has_ended() && access::is_preflight(&head);
        match Box::pin(access::check(client, &guards, &head, is_preflight, entry)).await? {
            Verdict::Granted(granted) => grant = granted,
            Verdict::Denied(response) => return Ok(passed_on(response)),
        }
    }
    *cookies = grant.cookies;
    headers::remove_alike(&mut head.headers, &route.identity_headers);
    head.headers.extend(grant.request_headers);
    let target = head.uri.path_and_query().ok_or(MALFORMED)?;
    let stripped = route.stripped(target);
    if route.spec.task_port().is_none() {
        let target = stripped.as_deref().unwrap_or(target.as_str());
        let response = own_response::redirect(&format!("{}{target}", route.spec.redirect))?;
        return Ok(response.map(Content::from));
    } else if let Some(stripped) = stripped {
        headers::strip_prefix(&mut head, &route.spec.path, stripped).ok_or(MALFORMED)?;
    }
    forward(client, &route, (head, body), kind, entry).await
}

/// Finds the route, and completes `entry` with it.
fn destination(
    client: &Client,
    head: &Parts,
    entry: &mut Entry,
) -> Result<Destination, RequestError> {
    let (shared, path) = (&client.shared, head.uri.path());
    let (authority, settings) = (headers::authority(head), shared.settings.load());
    // HAProxy's default health check names no host.
    let is_check = || headers::lacks_host(head) && settings.trust.includes(entry.client);
    if path == HEALTH_PATH || (authority.is_none() && is_check()) {
        return own_response::health(settings.are_received).map(Destination::Own);
    }
    let authority = authority.ok_or(MALFORMED)?;
    entry.host = authority.host().trim_end_matches('.').to_ascii_lowercase();
    if head.method == Method::CONNECT {
        let why = "this is not a forward proxy";
        return Err((StatusCode::METHOD_NOT_ALLOWED, why));
    } else if !path.starts_with('/') {
        return Err(MALFORMED);
    } else if headers::has_unknown_coding(&head.headers) {
        let why = "the only supported transfer coding is chunked";
        return Err((StatusCode::NOT_IMPLEMENTED, why));
    }
    let table = shared.table.load();
    let host = table.host(&entry.host).ok_or(NO_ROUTE)?;
    // A CDN may have redirected the CA to HTTPS.
    let token = challenge_token(path);
    if let Some(key) = token.and_then(|it| shared.certificates.answer(it)) {
        return Ok(Destination::Own(own_response::text(StatusCode::OK, key)));
    }
    // A task's own ACME client may be about to get the host's first certificate.
    let is_open = |route: &Arc<Route>| !route.spec.has_access_rules();
    if entry.scheme == Scheme::Http && (token.is_none() || !host.find(path).is_none_or(is_open)) {
        // Browsers remember a redirect, and behind a proxy that is not trusted yet it is a loop.
        own_response::health(settings.are_received)?;
        let target = head.uri.path_and_query().map_or("/", |it| it.as_str());
        return own_response::redirect(&format!("{}{target}", entry.host)).map(Destination::Own);
    }
    let route = host.find(path).ok_or(NO_ROUTE)?;
    entry.route = Some(Arc::clone(route));
    let guards = access::guards(host, route, path).ok_or(MALFORMED)?;
    Ok(Destination::Route(Arc::clone(route), guards, authority))
}

async fn forward(
    client: &Arc<Client>,
    route: &Route,
    (mut head, body): (Parts, Unread),
    kind: Kind,
    entry: &mut Entry,
) -> Result<Response<Content>, RequestError> {
    let is_grpc = kind == Kind::Grpc;
    let body_max = Some(route.spec.max_body).filter(|bytes| *bytes > 0);
    let body_max = body_max.or((!is_grpc).then_some(BODY_MAX));
    let size = body.size_hint();
    if body_max.is_some_and(|max| size.lower() > max) {
        return Err(TOO_LARGE);
    }
    let upgrade = head.extensions.remove::<OnUpgrade>();
    let (body, upload) = RequestBody::new(body, body_max, kind, &client.activity);
    // Without this header, hyper would send no body with a GET.
    if !is_grpc && upload.is_some() && size.exact().is_none() {
        head.headers
            .insert(TRANSFER_ENCODING, HeaderValue::from_static("chunked"));
    }
    let forwarding = Forwarding {
        client,
        route,
        entry,
        kind,
        upload,
        timeout: route.timeout().or((!is_grpc).then_some(RESPONSE_TIMEOUT)),
    };
    let response = forwarding.send(Request::from_parts(head, body)).await?;
    if headers::has_unknown_coding(response.headers()) {
        let why = "the task used another transfer coding than chunked";
        return Err((StatusCode::BAD_GATEWAY, why));
    } else if response.status() != StatusCode::SWITCHING_PROTOCOLS {
        return Ok(passed_on(response));
    }
    let accepted = headers::upgrade(response.headers()).zip(upgrade);
    let (protocol, upgrade) = accepted
        .filter(|_| kind == Kind::Upgrade)
        .ok_or((StatusCode::BAD_GATEWAY, "the task switched protocols"))?;
    let mut response = passed_on(response);
    headers::add_upgrade(response.headers_mut(), protocol);
    let backend = hyper::upgrade::on(&mut response);
    tokio::spawn(tunnel::relay(Arc::clone(client), upgrade, backend));
    Ok(response)
}

/// Turns a backend's response into that to the client.
fn passed_on(mut response: Response<Content>) -> Response<Content> {
    headers::remove_hop_by_hop(response.headers_mut());
    // HTTP/2 clients refuse a length with this status.
    if response.status() == StatusCode::NO_CONTENT {
        response.headers_mut().remove(CONTENT_LENGTH);
    }
    // An HTTP/1.0 backend must not end the client's connection.
    *response.version_mut() = Version::HTTP_11;
    response
}
