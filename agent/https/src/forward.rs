//! Sends a request to a backend, and to another one if that fails and repeating it is safe.

use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use http::{Request, Response, StatusCode};
use hyper::body::Incoming;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until, timeout_at};

use crate::access_log::Entry;
use crate::affinity::Token;
use crate::backend::{Backend, Link};
use crate::body::{RequestBody, Upload};
use crate::client::Client;
use crate::exchange::Content;
use crate::headers::Kind;
use crate::limits::{
    BACKEND_WAIT, CONNECT_TIMEOUT, IDLE_TIMEOUT, LAST_CONNECT_TIMEOUT, RECONNECT_PAUSE, SENDS_MAX,
};
use crate::own_response::RequestError;
use crate::route::Route;

const NO_BACKEND: RequestError = (
    StatusCode::SERVICE_UNAVAILABLE,
    "the service has no running, healthy task",
);
const UNREACHABLE: RequestError = (
    StatusCode::BAD_GATEWAY,
    "no task of the service accepts connections on the route's port",
);
const NO_RESPONSE: RequestError = (
    StatusCode::BAD_GATEWAY,
    "the task closed the connection without a valid response",
);
/// Some gRPC clients repeat such a call by themselves, if they are told in the same way.
pub const STREAM_REFUSED: RequestError = (
    StatusCode::SERVICE_UNAVAILABLE,
    "the task refused the stream without reading it",
);
const TIMED_OUT: RequestError = (
    StatusCode::GATEWAY_TIMEOUT,
    "the task did not respond in time",
);

/// One request on its way to a backend.
pub struct Forwarding<'a> {
    pub client: &'a Client,
    pub route: &'a Route,
    pub entry: &'a mut Entry,
    pub kind: Kind,
    /// `None` if the request has no body.
    pub upload: Option<Arc<Mutex<Upload>>>,
    /// Time from the request's last byte until its response must begin.
    pub timeout: Option<Duration>,
}

impl Forwarding<'_> {
    pub async fn send(
        mut self,
        mut request: Request<RequestBody>,
    ) -> Result<Response<Content>, RequestError> {
        let is_repeatable = self.upload.is_none() && request.method().is_idempotent();
        let (mut tried, began) = (Vec::new(), Instant::now());
        let pinned = self
            .route
            .affinity
            .as_ref()
            .and_then(|it| it.read(request.headers()));
        for attempt in 1..=SENDS_MAX {
            // Every connection in the pool may be about to refuse calls.
            let may_reuse = self.kind != Kind::Grpc || attempt < SENDS_MAX;
            let (backend, mut link) = self
                .connect(pinned, is_repeatable, may_reuse, &mut tried)
                .await?;
            self.entry.backend = Some(Arc::clone(&backend.addr_text));
            let spare = is_repeatable.then(|| copy_of(&request));
            let recorded = (self.kind == Kind::Grpc && attempt < SENDS_MAX)
                .then(|| copy_of(&request).map(|_| request.body_mut().record()));
            let mut blames_backend = true;
            let unsent = tokio::select! {
                biased;
                sent = link.send(request) => match sent {
                    Ok(response) => return Ok(self.finish(response, pinned, backend, link)),
                    Err(error) if is_unread(error.error()) => {
                        // One refusal concerns the connection, and must not end an affinity.
                        blames_backend = attempt > 1;
                        let (head, body) = recorded.ok_or(STREAM_REFUSED)?.into_parts();
                        Some(Request::from_parts(head, body.await.or(Err(STREAM_REFUSED))?))
                    }
                    Err(mut error) => error.take_message(),
                },
                () = backend.failed.cancelled(), if is_repeatable => None,
                () = self.overdue(began), if self.timeout.is_some() => return Err(TIMED_OUT),
            };
            if let Some(Upload::Failed(status)) = self.upload_state() {
                return Err((
                    status,
                    "the body of the request is too large, too slow or incomplete",
                ));
            }
            request = unsent.or(spare).ok_or(NO_RESPONSE)?;
            self.entry.retries += 1;
            tried.extend(blames_backend.then_some(backend.addr));
        }
        Err(NO_RESPONSE)
    }

    /// Returns a connection to a backend, preferably one that is not in `tried`.
    async fn connect(
        &mut self,
        pinned: Option<Token>,
        is_repeatable: bool,
        may_reuse: bool,
        tried: &mut Vec<SocketAddr>,
    ) -> Result<(Arc<Backend>, Link), RequestError> {
        let mut deadline = None;
        loop {
            let mut changed = pin!(self.client.shared.table_changed.notified());
            let (backend, count) = self.choose(pinned, tried);
            let is_stopping = backend.as_ref().is_some_and(|it| it.is_withdrawn());
            if let Some(backend) = backend {
                if may_reuse && let Some(link) = backend.reuse(self.kind, is_repeatable).await {
                    return Ok((backend, link));
                }
                let is_last = tried.len() + 1 >= count;
                let timeout = if is_last {
                    LAST_CONNECT_TIMEOUT
                } else {
                    CONNECT_TIMEOUT
                };
                deadline.get_or_insert_with(|| Instant::now() + BACKEND_WAIT);
                let connected = tokio::select! {
                    connected = Box::pin(backend.connect(self.kind, timeout)) => connected.ok(),
                    // Its address may be gone.
                    () = &mut changed, if is_stopping => None,
                };
                if let Some(link) = connected {
                    return Ok((backend, link));
                }
                self.entry.retries += 1;
                tried.push(backend.addr);
            }
            let deadline = *deadline.get_or_insert_with(|| Instant::now() + BACKEND_WAIT);
            if deadline <= Instant::now() {
                return Err(if count == 0 || is_stopping {
                    NO_BACKEND
                } else {
                    UNREACHABLE
                });
            } else if count == 0 {
                let _ = timeout_at(deadline, changed).await;
            } else if tried.len() >= count {
                tried.clear();
                let _ = timeout_at(Instant::now() + RECONNECT_PAUSE, changed).await;
            }
        }
    }

    /// Returns the next backend of the request's route, and how many it has.
    fn choose(&self, pinned: Option<Token>, tried: &[SocketAddr]) -> (Option<Arc<Backend>>, usize) {
        let table = self.client.shared.table.load();
        let route = table.find(&self.route.spec.host, &self.route.spec.path);
        // The request was checked against its first route, and must not reach another service.
        let Some(route) = route.filter(|route| route.service == self.route.service) else {
            return (None, 0);
        };
        let pinned = pinned.and_then(|token| route.backend_with(token));
        let backend = pinned.filter(|it| !tried.contains(&it.addr));
        let backend = backend.or_else(|| route.next_backend(tried));
        (backend.cloned(), route.backend_count())
    }

    fn upload_state(&self) -> Option<Upload> {
        self.upload.as_ref().map(|state| *state.lock())
    }

    /// Returns once the backend has been silent for too long after the request's last byte.
    async fn overdue(&self, began: Instant) {
        loop {
            let since = match self.upload_state() {
                Some(Upload::Running(at) | Upload::Complete(at)) => at,
                _ => began,
            };
            let (deadline, now) = (since + self.timeout.unwrap_or_default(), Instant::now());
            if deadline <= now {
                return;
            }
            sleep_until(deadline.min(now + IDLE_TIMEOUT)).await;
            // A route's timeout can exceed that of a silent connection.
            self.client.activity.touch();
        }
    }

    fn finish(
        &self,
        mut response: Response<Incoming>,
        pinned: Option<Token>,
        backend: Arc<Backend>,
        link: Link,
    ) -> Response<Content> {
        if let Some(cookie) = &self.route.affinity
            && pinned != Some(backend.token)
        {
            cookie.write(backend.token, response.headers_mut());
        }
        // The end of its response ends a gRPC call.
        let upload = self.upload.clone().filter(|_| self.kind != Kind::Grpc);
        let is_upgraded = response.status() == StatusCode::SWITCHING_PROTOCOLS;
        let completed = move || {
            if !is_upgraded && upload.is_none_or(|it| matches!(*it.lock(), Upload::Complete(_))) {
                backend.give_back(link);
            }
        };
        response.map(|body| Content::Backend(body, Some(Box::new(completed))))
    }
}

/// Whether an HTTP/2 backend has said that it has not processed the request (RFC 9113, 8.7).
fn is_unread(error: &hyper::Error) -> bool {
    let cause = std::error::Error::source(error).and_then(|it| it.downcast_ref::<h2::Error>());
    cause.is_some_and(|it| {
        let is_closing = it.is_go_away() && it.reason() == Some(h2::Reason::NO_ERROR);
        it.is_remote() && (is_closing || it.reason() == Some(h2::Reason::REFUSED_STREAM))
    })
}

/// Copies a request, without its body.
fn copy_of(request: &Request<RequestBody>) -> Request<RequestBody> {
    let mut copy = Request::new(RequestBody::default());
    copy.method_mut().clone_from(request.method());
    copy.uri_mut().clone_from(request.uri());
    *copy.version_mut() = request.version();
    copy.headers_mut().clone_from(request.headers());
    copy.extensions_mut().clone_from(request.extensions());
    copy
}
