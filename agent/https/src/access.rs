//! The access rules of routes: allow lists, basic authentication and forward authentication.
//!
//! A rule whose users or service this node does not have refuses every request.

mod apr1;
mod delegate;
pub mod users;

use std::net::IpAddr;
use std::sync::Arc;

use http::header::HeaderValue;
use http::request::Parts;
use http::{HeaderMap, Method, Response, StatusCode};

use crate::access_log::Entry;
use crate::client::Client;
use crate::exchange::Content;
use crate::own_response::RequestError;
use crate::route::Route;
use crate::spelling::{self, Readings};
use crate::table::Host;

const NOT_ALLOWED: RequestError = (StatusCode::FORBIDDEN, "your address has no access");
const NO_LOGIN: RequestError = (
    StatusCode::UNAUTHORIZED,
    "the user name or the password is missing or wrong",
);
const NO_USERS: RequestError = (
    StatusCode::SERVICE_UNAVAILABLE,
    "this node has not received the users of the route",
);

/// The headers that authentication adds.
#[derive(Default)]
pub struct Grant {
    pub request_headers: HeaderMap,
    /// The values of `Set-Cookie` for the response.
    pub cookies: Vec<HeaderValue>,
}

pub enum Verdict {
    Granted(Grant),
    /// The response of an authentication service, such as a redirect to its login page.
    Denied(Response<Content>),
}

/// Returns the routes whose rules apply to `path`: `route` itself, and those to which a backend could
/// resolve the path. Returns `None` if a backend could leave the prefix with "..".
pub fn guards(host: &Host, route: &Route, path: &str) -> Option<Vec<Arc<Route>>> {
    let own = &route.spec.path;
    if host.guarded.is_empty() {
        return (own.is_empty() || !spelling::has_parent_segment(path)).then(Vec::new);
    }
    let readings = Readings::of(path)?;
    let stripped = if route.spec.strip_prefix {
        Some(Readings::of(path.get(own.len()..)?)?)
    } else {
        None
    };
    let direct = host
        .guarded
        .above(&readings)
        .filter(|other| other.spec.path.len() >= own.len());
    // The task cannot tell a stripped path from one that has come through `other`.
    let aliases = stripped
        .iter()
        .flat_map(|it| host.guarded.above(it))
        .filter(|other| {
            other.service == route.service
                && other.spec.port == route.spec.port
                && !other.spec.strip_prefix
        });
    let mut guards = Vec::new();
    for other in direct.chain(aliases) {
        if !guards.iter().any(|known| Arc::ptr_eq(known, other)) {
            guards.push(Arc::clone(other));
        }
    }
    Some(guards)
}

/// Whether the request, which has no body, is a CORS preflight as a browser sends it. Other requests
/// with its method could make a task act, or believe credentials that nobody has checked.
pub fn is_preflight(head: &Parts) -> bool {
    let has = |name: &str| head.headers.contains_key(name);
    let foreign = [
        "authorization",
        "upgrade",
        "x-http-method",
        "x-http-method-override",
        "x-method-override",
    ];
    head.method == Method::OPTIONS
        && has("origin")
        && has("access-control-request-method")
        && !foreign.into_iter().any(has)
}

/// Applies every rule of `guards`, the cheapest first.
pub async fn check(
    client: &Client,
    guards: &[Arc<Route>],
    head: &Parts,
    is_preflight: bool,
    entry: &mut Entry,
) -> Result<Verdict, RequestError> {
    let mut grant = Grant::default();
    for route in guards {
        let is_listed = route.allow.iter().any(|it| it.contains(&entry.client));
        if !route.spec.allow.is_empty() && !is_listed {
            return Err(NOT_ALLOWED);
        }
        if is_preflight && route.spec.allow_preflight {
            continue;
        }
        if !route.spec.basic_auth.is_empty() {
            let user = log_in(client, entry.client, &route.spec.basic_auth, &head.headers).await?;
            grant.request_headers.insert("x-forwarded-user", user);
        }
        if let Some(auth) = &route.spec.forward_auth
            && let Some(denial) =
                delegate::ask(client, route, auth, head, entry, &mut grant).await?
        {
            return Ok(Verdict::Denied(denial));
        }
    }
    Ok(Verdict::Granted(grant))
}

/// Returns the name of the request's user.
async fn log_in(
    client: &Client,
    addr: IpAddr,
    secret: &str,
    headers: &HeaderMap,
) -> Result<HeaderValue, RequestError> {
    let users = client.shared.settings.load().users.get(secret).cloned();
    let users = users.ok_or(NO_USERS)?;
    // Each client has one place in the queue, so that its guesses delay no other for long.
    let turn = async {
        let own = client.shared.quotas.admit(addr)?.hashing_turn().await?;
        let all = Arc::clone(&client.shared.hashing).acquire_owned().await;
        Some((own, all.ok()?))
    };
    let user = users.log_in(headers, turn).await;
    user.and_then(|it| it.try_into().ok()).ok_or(NO_LOGIN)
}
