//! The HTTP server: one accept loop, and one loop per connection.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use futures::future::BoxFuture;
use futures::{FutureExt as _, Stream, StreamExt as _};
use http::header::{HeaderName, HeaderValue, SERVER};
use http::{Method, Request};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use percent_encoding::percent_decode_str;
use swarm_https::with_escaped_targets;
use swarm_identity::Principal;
use swarm_identity::principal::Permission;
use swarm_node_client::user_header;
use swarm_proto::v1::{Cause, PersonRole, Rights};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

use crate::api::Api;
use crate::hidden;
use crate::hijack::Io;
use crate::request::{ApiRequest, Query, RequestBody};
use crate::response::{ApiError, ApiResponse, ApiResult};
use crate::router::{self, Route};
use crate::routes;
use crate::version::{ApiVersion, NEWEST};

/// Maximum number of concurrent connections. Further clients wait.
const CONNECTIONS_MAX: usize = 4096;
/// Timeout for the next request's headers; the same as in dockerd.
const HEADERS_TIMEOUT: Duration = Duration::from_secs(300);
/// Maximum size of a request's headers in bytes. Filter queries can be long.
const HEADERS_MAX: usize = 1 << 20;

/// The connection of a client.
pub struct Client {
    stream: Box<dyn Io>,
    gone: Option<BoxFuture<'static, ()>>,
    /// The authenticated user. `None` if the peer is a manager that forwards a request it has
    /// already authorized.
    principal: Option<Arc<Principal>>,
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Client").finish_non_exhaustive()
    }
}

impl Client {
    /// Sets the user whose name and permissions apply to this connection.
    #[must_use]
    pub fn with_principal(self, principal: Option<Arc<Principal>>) -> Self {
        Self { principal, ..self }
    }

    /// Creates a client that treats EOF as a disconnect.
    pub fn new(stream: impl Io + 'static) -> Self {
        Self {
            stream: Box::new(stream),
            gone: None,
            principal: None,
        }
    }

    /// Creates a client that may half-close the connection and still read the response. The client
    /// counts as disconnected only once the `gone` future completes.
    pub fn with_disconnect_signal(
        stream: impl Io + 'static,
        gone: impl Future<Output = ()> + Send + 'static,
    ) -> Self {
        Self {
            stream: Box::new(stream),
            gone: Some(gone.boxed()),
            principal: None,
        }
    }
}

/// Serves one node's API. Dropping the future closes all connections except upgraded ones.
pub async fn serve(connections: impl Stream<Item = io::Result<Client>>, api: Arc<Api>) {
    accept(connections, api, routes::of_node().into()).await;
}

/// Serves the whole cluster as one engine. Run it alongside [`serve`] with the same `api`.
pub async fn serve_cluster(connections: impl Stream<Item = io::Result<Client>>, api: Arc<Api>) {
    accept(connections, api, routes::of_cluster().into()).await;
}

async fn accept(
    connections: impl Stream<Item = io::Result<Client>>,
    api: Arc<Api>,
    routes: Arc<[Route]>,
) {
    let permits = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    let mut served = JoinSet::new();
    let mut connections = pin!(connections);
    loop {
        let Ok(permit) = Arc::clone(&permits).acquire_owned().await else {
            return;
        };
        let connection = loop {
            tokio::select! {
                connection = connections.next() => break connection,
                Some(ended) = served.join_next() => {
                    if let Err(error) = ended {
                        tracing::error!(%error, "a Docker API connection task panicked or was cancelled");
                    }
                }
            }
        };
        match connection {
            Some(Ok(connection)) => {
                let (api, routes) = (Arc::clone(&api), Arc::clone(&routes));
                served.spawn(async move {
                    serve_client(connection, api, routes).await;
                    drop(permit);
                });
            }
            Some(Err(error)) => tracing::warn!(%error, "cannot accept a Docker API connection"),
            None => return,
        }
    }
}

async fn serve_client(client: Client, api: Arc<Api>, routes: Arc<[Route]>) {
    let service = service_fn(move |request| {
        let (api, routes, principal) = (
            Arc::clone(&api),
            Arc::clone(&routes),
            client.principal.clone(),
        );
        async move { Ok::<_, !>(respond(request, api, &routes, principal).await) }
    });
    let serving = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(HEADERS_TIMEOUT)
        .max_buf_size(HEADERS_MAX)
        .half_close(client.gone.is_some())
        .serve_connection(TokioIo::new(with_escaped_targets(client.stream)), service)
        .with_upgrades();
    // Cancel the request in progress when the client disconnects.
    let gone = client
        .gone
        .unwrap_or_else(|| std::future::pending().boxed());
    let ended = tokio::select! {
        ended = serving => ended,
        () = gone => return,
    };
    if let Err(error) = ended {
        // These errors are normal: clients disconnect once they have read enough.
        tracing::debug!(%error, "Docker API connection closed with an error");
    }
}

async fn respond(
    request: Request<Incoming>,
    api: Arc<Api>,
    routes: &[Route],
    principal: Option<Arc<Principal>>,
) -> ApiResponse {
    let version = api.version().to_owned();
    let mut response = match dispatch(request, api, routes, principal).await {
        Ok(response) => response,
        Err(error) => error.into(),
    };
    let headers = response.headers_mut();
    let mut put = |name: HeaderName, value: &str| {
        if let Ok(value) = HeaderValue::from_str(value) {
            headers.insert(name, value);
        }
    };
    put(HeaderName::from_static("api-version"), &NEWEST.to_string());
    put(HeaderName::from_static("docker-experimental"), "false");
    put(HeaderName::from_static("ostype"), "linux");
    put(SERVER, &format!("swarm/{version} (linux)"));
    response
}

async fn dispatch(
    mut request: Request<Incoming>,
    api: Arc<Api>,
    routes: &[Route],
    principal: Option<Arc<Principal>>,
) -> ApiResult {
    let path = percent_decode_str(request.uri().path()).decode_utf8_lossy();
    let path = path.into_owned();
    let mut path: &str = path.trim_start_matches('/');
    let mut version = NEWEST;
    let (first, rest) = path.split_once('/').unwrap_or((path, ""));
    if let Some(requested) = ApiVersion::of_path(first)? {
        (version, path) = (requested, rest);
    }
    let Some((route, variables)) = router::find(routes, request.method(), path) else {
        return Err(ApiError::not_found("page not found").with_cause(Cause::UnknownEndpoint));
    };
    let api = match &principal {
        Some(principal) => Arc::new(authorize(&api, principal, route, request.method(), path)?),
        None => match user_header::get(request.headers()) {
            // The manager has authorized the request.
            Some(author) => {
                let rights = Rights::default();
                Arc::new(api.for_principal(&Arc::new(Principal { author, rights }), true))
            }
            None => api,
        },
    };
    let asks_upgrade = request
        .headers()
        .get(http::header::UPGRADE)
        .is_some_and(|protocol| {
            request.method() == Method::POST
                || protocol.as_bytes().eq_ignore_ascii_case(b"websocket")
        });
    let upgrade = asks_upgrade.then(|| hyper::upgrade::on(&mut request));
    let query = Query::parse(request.uri().query().unwrap_or_default());
    let path = path.to_owned();
    let (parts, body) = request.into_parts();
    let req = ApiRequest {
        api,
        version,
        method: parts.method,
        path,
        variables,
        query,
        headers: parts.headers,
        body: RequestBody::new(body),
        upgrade,
    };
    let rights = principal.map_or_else(Rights::default, |principal| principal.rights.clone());
    if route.is_cached && !rights.are_limited() {
        call_cached(route, req, rights.role()).await
    } else if route.has_values && !rights.include(PersonRole::Admin) {
        hidden::without_values(route.call(req).await?).await
    } else {
        route.call(req).await
    }
}

/// Calls a route through the response cache. The role decides which values a response has.
async fn call_cached(route: &Route, req: ApiRequest, role: PersonRole) -> ApiResult {
    let api = Arc::clone(&req.api);
    let key = format!("{role:?} {} {}?{}", req.version, req.path, req.query.text());
    let handler = || route.call(req);
    api.cache().respond(api.control(), key, handler).await
}

/// Authorizes and audits a request. Returns an `Api` that acts as `principal`.
fn authorize(
    api: &Api,
    principal: &Arc<Principal>,
    route: &Route,
    method: &Method,
    path: &str,
) -> Result<Api, ApiError> {
    let what = format!("{method} /{path}");
    if let Err(denied) = principal.check(route.need, &what) {
        principal.log(&format!("{what}: refused"));
        return Err(ApiError::forbidden(denied.to_string()));
    }
    if !method.is_safe() || route.need == Permission::Admin {
        principal.log(&what);
    }
    Ok(api.for_principal(
        principal,
        principal.has(if method.is_safe() {
            Permission::ReadAll
        } else {
            Permission::Admin
        }),
    ))
}
