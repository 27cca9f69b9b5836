//! Serves the API on connections: one loop that accepts, one for each connection.

use std::convert::Infallible;
use std::fmt;
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::{FutureExt as _, Stream, StreamExt as _};
use http::header::{HeaderName, HeaderValue, SERVER};
use http::{Method, Request, StatusCode};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use percent_encoding::percent_decode_str;
use swarm_identity::Person;
use swarm_identity::person::Need;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

use crate::Api;
use crate::answer::{Answer, Refusal, Reply};
use crate::call::{Call, Query, Upload};
use crate::nodes::Io;
use crate::router::{self, Route};
use crate::swarm::events;
use crate::version::{ApiVersion, NEWEST};
use crate::{routes, shared};

/// Connections at once; more wait until one ends.
const CONNECTIONS_MAX: usize = 4096;
/// From one request to the headers of the next, as Docker's engine has it.
const HEADERS_WITHIN: Duration = Duration::from_secs(300);
/// Most bytes of a request's headers: a query of filters may be long.
const HEADERS_MAX: usize = 1 << 20;

/// The connection of a client.
pub struct Client {
    stream: Box<dyn Io>,
    gone: Option<BoxFuture<'static, ()>>,
    /// `None` = a manager, which has checked whom it asks for.
    person: Option<Arc<Person>>,
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Client").finish_non_exhaustive()
    }
}

impl Client {
    /// The same, with the rights and the name of this person.
    #[must_use]
    pub fn of(self, person: Option<Arc<Person>>) -> Self {
        Self { person, ..self }
    }

    /// One who has said all is taken for gone.
    pub fn new(stream: impl Io + 'static) -> Self {
        Self {
            stream: Box::new(stream),
            gone: None,
            person: None,
        }
    }

    /// One who has said all still waits for the answer, until `gone` ends.
    pub fn with_end(
        stream: impl Io + 'static,
        gone: impl Future<Output = ()> + Send + 'static,
    ) -> Self {
        Self {
            stream: Box::new(stream),
            gone: Some(gone.boxed()),
            person: None,
        }
    }
}

/// Serves one node, and follows the cluster's events, until it is dropped. That ends all connections but those that were
/// upgraded.
pub async fn serve(connections: impl Stream<Item = io::Result<Client>>, api: Arc<Api>) {
    tokio::select! {
        () = accept(connections, Arc::clone(&api), routes::of_node().into()) => {}
        () = events::follow(&api) => {}
    }
}

/// Serves the whole cluster as one engine, beside [`serve`] with the same `api`.
pub async fn serve_cluster(connections: impl Stream<Item = io::Result<Client>>, api: Arc<Api>) {
    accept(connections, api, routes::of_cluster().into()).await;
}

async fn accept(
    connections: impl Stream<Item = io::Result<Client>>,
    api: Arc<Api>,
    routes: Arc<[Route]>,
) {
    let places = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    let mut served = JoinSet::new();
    let mut connections = pin!(connections);
    loop {
        let Ok(place) = Arc::clone(&places).acquire_owned().await else {
            return;
        };
        let connection = loop {
            tokio::select! {
                connection = connections.next() => break connection,
                Some(ended) = served.join_next() => {
                    if let Err(error) = ended {
                        tracing::error!(%error, "a connection to Docker's API ended abnormally");
                    }
                }
            }
        };
        match connection {
            Some(Ok(connection)) => {
                let (api, routes) = (Arc::clone(&api), Arc::clone(&routes));
                served.spawn(async move {
                    connected(connection, api, routes).await;
                    drop(place);
                });
            }
            Some(Err(error)) => tracing::warn!(%error, "accepting a client of Docker's API"),
            None => return,
        }
    }
}

async fn connected(client: Client, api: Arc<Api>, routes: Arc<[Route]>) {
    let service = service_fn(move |request| {
        let (api, routes, person) = (Arc::clone(&api), Arc::clone(&routes), client.person.clone());
        async move { Ok::<_, Infallible>(answered(request, api, &routes, person).await) }
    });
    let serving = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(HEADERS_WITHIN)
        .max_buf_size(HEADERS_MAX)
        .half_close(client.gone.is_some())
        .serve_connection(TokioIo::new(client.stream), service)
        .with_upgrades();
    // For one who has gone, nothing goes on.
    let gone = client
        .gone
        .unwrap_or_else(|| std::future::pending().boxed());
    let ended = tokio::select! {
        ended = serving => ended,
        () = gone => return,
    };
    if let Err(error) = ended {
        // Clients go when they have read enough.
        tracing::debug!(%error, "a connection to Docker's API has ended");
    }
}

async fn answered(
    request: Request<Incoming>,
    api: Arc<Api>,
    routes: &[Route],
    person: Option<Arc<Person>>,
) -> Answer {
    let version = api.version().to_owned();
    let mut answer = match handled(request, api, routes, person).await {
        Ok(answer) => answer,
        Err(refusal) => refusal.into(),
    };
    let headers = answer.headers_mut();
    let mut put = |name: HeaderName, value: &str| {
        if let Ok(value) = HeaderValue::from_str(value) {
            headers.insert(name, value);
        }
    };
    put(HeaderName::from_static("api-version"), &NEWEST.to_string());
    put(HeaderName::from_static("docker-experimental"), "false");
    put(HeaderName::from_static("ostype"), "linux");
    put(SERVER, &format!("swarm/{version} (linux)"));
    answer
}

async fn handled(
    mut request: Request<Incoming>,
    api: Arc<Api>,
    routes: &[Route],
    person: Option<Arc<Person>>,
) -> Reply {
    let path = percent_decode_str(request.uri().path()).decode_utf8_lossy();
    let path = path.into_owned();
    let mut path: &str = path.trim_start_matches('/');
    let mut version = NEWEST;
    let (first, rest) = path.split_once('/').unwrap_or((path, ""));
    if let Some(asked) = ApiVersion::of_path(first)? {
        (version, path) = (asked, rest);
    }
    let Some((route, variables)) = router::find(routes, request.method(), path) else {
        return Err(Refusal::missing("page not found"));
    };
    let api = match &person {
        Some(person) => Arc::new(admitted(&api, person, route, request.method(), path)?),
        None => api,
    };
    let asks_upgrade =
        request.headers().contains_key(http::header::UPGRADE) && request.method() == Method::POST;
    let upgrade = asks_upgrade.then(|| hyper::upgrade::on(&mut request));
    let query = Query::parse(request.uri().query().unwrap_or_default());
    let path = path.to_owned();
    let (parts, body) = request.into_parts();
    let call = Call {
        api,
        version,
        method: parts.method,
        path,
        variables,
        query,
        headers: parts.headers,
        body: Upload::new(body),
        upgrade,
    };
    match route.is_shared && person.is_none_or(|person| person.has(Need::ReadAll)) {
        true => shared::answer(route, call).await,
        false => route.call(call).await,
    }
}

/// What answers this request of a person who may make it.
fn admitted(
    api: &Api,
    person: &Arc<Person>,
    route: &Route,
    method: &Method,
    path: &str,
) -> Result<Api, Refusal> {
    let what = format!("{method} /{path}");
    if let Err(refusal) = person.check(route.need, &what) {
        person.log(&format!("{what}: refused"));
        return Err(Refusal::new(StatusCode::FORBIDDEN, refusal));
    }
    if !method.is_safe() || route.need == Need::Admin {
        person.log(&what);
    }
    Ok(api.for_person(
        person,
        person.has(if method.is_safe() {
            Need::ReadAll
        } else {
            Need::Admin
        }),
    ))
}
