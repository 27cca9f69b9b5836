//! Sends a request to a backend, and to another one if that fails and repeating it is safe.

use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;

use http::{Request, Response, StatusCode};
use hyper::body::Incoming;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until, timeout_at};

use crate::access_log::Entry;
use crate::backend::{Backend, Link};
use crate::body::{Content, RequestBody, Upload};
use crate::headers::Kind;
use crate::limits::{
    BACKEND_WAIT, CONNECT_TIMEOUT, LAST_CONNECT_TIMEOUT, RECONNECT_PAUSE, RESPONSE_TIMEOUT,
    SENDS_MAX,
};
use crate::shared::Shared;

/// Why the proxy answers a request itself: the status, and a sentence for the client.
pub type Refusal = (StatusCode, &'static str);

const NO_BACKEND: Refusal = (
    StatusCode::SERVICE_UNAVAILABLE,
    "the service has no running, healthy task",
);
const UNREACHABLE: Refusal = (
    StatusCode::BAD_GATEWAY,
    "no task of the service accepts connections on the route's port",
);
const NO_RESPONSE: Refusal = (
    StatusCode::BAD_GATEWAY,
    "the task closed the connection without a valid response",
);
const TIMED_OUT: Refusal = (
    StatusCode::GATEWAY_TIMEOUT,
    "the task did not respond in time",
);

/// One request on its way to a backend.
pub struct Forwarding<'a> {
    pub shared: &'a Shared,
    pub entry: &'a mut Entry,
    pub kind: Kind,
    /// `None` if the request has no body.
    pub upload: Option<Arc<Mutex<Upload>>>,
}

impl Forwarding<'_> {
    pub async fn send(
        mut self,
        mut request: Request<RequestBody>,
    ) -> Result<Response<Content>, Refusal> {
        let is_repeatable = self.upload.is_none() && request.method().is_idempotent();
        let mut tried = Vec::new();
        for _ in 0..SENDS_MAX {
            let (backend, mut link) = self.connect(&mut tried).await?;
            self.entry.backend = Some(backend.addr);
            let spare = is_repeatable.then(|| copy_of(&request));
            let unsent = tokio::select! {
                biased;
                sent = link.send(request) => match sent {
                    Ok(response) => return Ok(self.finish(response, backend, link)),
                    Err(mut error) => error.take_message(),
                },
                () = backend.failed.cancelled(), if is_repeatable => None,
                () = self.overdue(), if self.kind != Kind::Grpc => return Err(TIMED_OUT),
            };
            if let Some(Upload::Failed(status)) = self.upload_state() {
                return Err((
                    status,
                    "the body of the request is too large, too slow or incomplete",
                ));
            }
            request = unsent.or(spare).ok_or(NO_RESPONSE)?;
            self.entry.retries += 1;
            tried.push(backend.addr);
        }
        Err(NO_RESPONSE)
    }

    /// Returns a connection to a backend, preferably one that is not in `tried`.
    async fn connect(
        &mut self,
        tried: &mut Vec<SocketAddr>,
    ) -> Result<(Arc<Backend>, Link), Refusal> {
        let mut deadline = None;
        loop {
            let changed = pin!(self.shared.table_changed.notified());
            let (backend, count) = self.choose(tried);
            if let Some(backend) = backend {
                if let Some(link) = backend.reuse(self.kind).await {
                    return Ok((backend, link));
                }
                let is_last = tried.len() + 1 >= count;
                let timeout = if is_last {
                    LAST_CONNECT_TIMEOUT
                } else {
                    CONNECT_TIMEOUT
                };
                deadline.get_or_insert_with(|| Instant::now() + BACKEND_WAIT);
                if let Ok(link) = Box::pin(backend.connect(self.kind, timeout)).await {
                    return Ok((backend, link));
                }
                self.entry.retries += 1;
                tried.push(backend.addr);
            }
            let deadline = *deadline.get_or_insert_with(|| Instant::now() + BACKEND_WAIT);
            if deadline <= Instant::now() {
                return Err(if count == 0 { NO_BACKEND } else { UNREACHABLE });
            } else if count == 0 {
                let _ = timeout_at(deadline, changed).await;
            } else if tried.len() >= count {
                tried.clear();
                let _ = timeout_at(Instant::now() + RECONNECT_PAUSE, changed).await;
            }
        }
    }

    /// Returns the next backend of the request's route, and how many it has.
    fn choose(&self, tried: &[SocketAddr]) -> (Option<Arc<Backend>>, usize) {
        let table = self.shared.table.load();
        let route = table.find(&self.entry.host, self.entry.uri.path());
        // The request was checked against its first route, and must not reach another service.
        let route = route.filter(|route| self.entry.service.as_ref() == Some(&route.service));
        route.map_or((None, 0), |it| {
            (it.next_backend(tried).cloned(), it.backend_count())
        })
    }

    fn upload_state(&self) -> Option<Upload> {
        self.upload.as_ref().map(|state| *state.lock())
    }

    /// Returns once the backend has been silent for too long after the request's last byte.
    async fn overdue(&self) {
        loop {
            let since = match self.upload_state() {
                Some(Upload::Running(at) | Upload::Complete(at)) => at,
                _ => self.entry.started,
            };
            if since.elapsed() >= RESPONSE_TIMEOUT {
                return;
            }
            sleep_until(since + RESPONSE_TIMEOUT).await;
        }
    }

    fn finish(
        &self,
        response: Response<Incoming>,
        backend: Arc<Backend>,
        link: Link,
    ) -> Response<Content> {
        let upload = self.upload.clone();
        let is_upgraded = response.status() == StatusCode::SWITCHING_PROTOCOLS;
        let completed = move || {
            if !is_upgraded && upload.is_none_or(|it| matches!(*it.lock(), Upload::Complete(_))) {
                backend.give_back(link);
            }
        };
        response.map(|body| Content::Backend(body, Some(Box::new(completed))))
    }
}

/// Copies a request that has no body.
fn copy_of(request: &Request<RequestBody>) -> Request<RequestBody> {
    let mut copy = Request::new(RequestBody::default());
    copy.method_mut().clone_from(request.method());
    copy.uri_mut().clone_from(request.uri());
    *copy.version_mut() = request.version();
    copy.headers_mut().clone_from(request.headers());
    copy
}
