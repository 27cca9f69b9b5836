//! The dashboard's HTTP routes: static files, queries and actions.

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use bytes::{Bytes, BytesMut};
use futures::{StreamExt as _, stream};
use http::header::{CACHE_CONTROL, CONTENT_TYPE, HeaderName, HeaderValue, LOCATION};
use http::{Method, Request, StatusCode};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use serde_json::{Value, json};
use swarm_docker_http::response::{self, ApiResponse};
use swarm_docker_http::{Query, Services};
use swarm_proto::defaults::MESSAGE_MAX;
use swarm_proto::v1::exec_request::Message as Input;
use swarm_proto::v1::insight_client::InsightClient;
use swarm_proto::v1::{EventsRequest, ExecResize, ExplainRequest, ObjectKind};
use tonic::Status;

use crate::{Admission, Dashboard, actions, auth, terminal};

/// Header that carries the session secret. A cookie would leak it: browsers send cookies to every
/// port of a host, including ports that services listen on.
const SESSION: HeaderName = HeaderName::from_static("x-swarm");
/// Maximum bytes of terminal input per request.
const INPUT_MAX: usize = 1 << 20;
/// Maximum number of past events shown.
const EVENTS_SHOWN: usize = 300;
/// How long expensive results are cached for all browsers.
pub(crate) const CACHE_TTL: Duration = Duration::from_secs(4);
const HOUR: Duration = Duration::from_secs(3600);

/// Content security policy: same-origin resources only. The terminal needs inline styles.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self' 'unsafe-inline'; connect-src 'self'; img-src 'self' data:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

/// The static files as (path, content type, content).
const FILES: [(&str, &str, &str); 6] = [
    (
        "/",
        "text/html; charset=utf-8",
        include_str!("../web/index.html"),
    ),
    (
        "/app.js",
        "text/javascript; charset=utf-8",
        include_str!("../web/app.js"),
    ),
    (
        "/style.css",
        "text/css; charset=utf-8",
        include_str!("../web/style.css"),
    ),
    (
        "/vendor/preact.js",
        "text/javascript; charset=utf-8",
        include_str!("../web/vendor/preact.js"),
    ),
    (
        "/vendor/xterm.js",
        "text/javascript; charset=utf-8",
        include_str!("../web/vendor/xterm.js"),
    ),
    (
        "/vendor/xterm.css",
        "text/css; charset=utf-8",
        include_str!("../web/vendor/xterm.css"),
    ),
];

type ApiResult = Result<ApiResponse, Status>;

fn ok(value: &Value) -> ApiResult {
    Ok(response::json(StatusCode::OK, value))
}

fn done() -> ApiResult {
    Ok(response::empty(StatusCode::NO_CONTENT))
}

impl Dashboard {
    /// Responds to a request. The first request with a valid session authenticates its connection.
    pub(crate) async fn respond(
        &self,
        request: Request<Incoming>,
        admission: &Admission,
    ) -> ApiResponse {
        let mut response = match self.dispatch(request, admission).await {
            Ok(response) => response,
            Err(status) => response::error(response::http_status(status.code()), status.message()),
        };
        let headers = response.headers_mut();
        for (name, value) in [
            ("content-security-policy", POLICY),
            ("x-content-type-options", "nosniff"),
            ("referrer-policy", "no-referrer"),
        ] {
            headers.insert(
                HeaderName::from_static(name),
                HeaderValue::from_static(value),
            );
        }
        headers
            .entry(CACHE_CONTROL)
            .or_insert(HeaderValue::from_static("no-cache"));
        response
    }

    async fn dispatch(&self, request: Request<Incoming>, admission: &Admission) -> ApiResult {
        let path = request.uri().path().to_owned();
        let query = Query::parse(request.uri().query().unwrap_or_default());
        if path == "/login" {
            return self.log_in(query.get("key"));
        }
        if let Some((_, kind, text)) = FILES.iter().find(|(known, ..)| *known == path) {
            let mut response = response::full(StatusCode::OK, Bytes::from_static(text.as_bytes()));
            response
                .headers_mut()
                .insert(CONTENT_TYPE, HeaderValue::from_static(kind));
            return Ok(response);
        }
        let header = request.headers().get(SESSION);
        let session = match header.and_then(|value| value.to_str().ok()) {
            Some(session) => session,
            // A browser's EventSource cannot send custom headers, so the secret is in the query.
            None if path == "/api/live" => query.get("session"),
            None => "",
        };
        if !self.auth.lock().is_valid_session(session, Instant::now()) {
            let message = "not logged in: open the link that `swarm dashboard` prints on this node";
            return Err(Status::unauthenticated(message));
        }
        if admission.session.get().is_none() {
            let permit = match self.sessions.acquire(&auth::session_id(session)) {
                Ok(permit) => permit,
                Err(exceeded) => {
                    let message = format!("too many connections: {exceeded}; close some tabs");
                    return Ok(response::error(StatusCode::TOO_MANY_REQUESTS, &message));
                }
            };
            // `set` fails harmlessly if another request on this connection already set a permit.
            let _ = admission.session.set(permit);
            admission.ticket.authenticated();
        }
        let parts: Vec<&str> = path.trim_start_matches("/api/").split('/').collect();
        if *request.method() == Method::POST {
            return self.handle_post(&parts, &query, request.into_body()).await;
        }
        self.handle_get(&parts, &query).await
    }

    fn log_in(&self, key: &str) -> ApiResult {
        let session = self.auth.lock().redeem(key, Instant::now());
        let session = session.ok_or_else(|| {
            let message = "this login link has been used or has expired after ten minutes; run `swarm dashboard` for a new one";
            Status::unauthenticated(message)
        })?;
        // Pass the session secret in the URL fragment, which browsers never send to a server. The
        // page's script reads and stores it.
        let page = HeaderValue::from_str(&format!("/#{session}"));
        let page = page.map_err(|error| Status::internal(error.to_string()))?;
        let mut response = response::empty(StatusCode::SEE_OTHER);
        response.headers_mut().insert(LOCATION, page);
        Ok(response)
    }

    /// Returns the ID of the node that a task is assigned to.
    async fn node_of(&self, task: &str) -> Result<String, Status> {
        let state = self
            .config
            .access
            .context()
            .await?
            .consensus
            .store()
            .state();
        let node = state.task(task).map(|task| task.node_id.clone());
        node.filter(|node| !node.is_empty()).ok_or_else(|| {
            Status::not_found(
                "this task has no container: it was removed or is not assigned to a node yet",
            )
        })
    }

    async fn handle_get(&self, parts: &[&str], query: &Query) -> ApiResult {
        match parts {
            ["live"] => {
                self.config.access.context().await?;
                let (first, updates) = self.live.subscribe().await;
                // End the stream if the browser falls behind. It reconnects and gets the full view.
                let updates = stream::unfold(updates, |mut updates| async move {
                    Some((updates.recv().await.ok()?, updates))
                });
                let all = stream::iter([first]).chain(updates);
                Ok(response::stream("text/event-stream", all))
            }
            ["why", kind, id] => ok(&self.why(kind, id).await?),
            ["events"] => match query.get("ref") {
                "" => ok(&self.last_hour().await?),
                reference => ok(&self.events(reference).await?),
            },
            ["calls"] => {
                let state = self
                    .config
                    .access
                    .context()
                    .await?
                    .consensus
                    .store()
                    .state();
                ok(&self.connections.get(&state, &self.config.nodes).await)
            }
            ["tasks", task, "log"] => {
                let node = self.node_of(task).await?;
                let log = terminal::log(&*self.config.nodes, &node, task).await?;
                Ok(response::stream("text/plain; charset=utf-8", log))
            }
            _ => Err(Status::not_found("page not found")),
        }
    }

    async fn handle_post(&self, parts: &[&str], query: &Query, body: Incoming) -> ApiResult {
        let services = &self.config.services;
        let size = || -> Result<ExecResize, Status> {
            Ok(ExecResize {
                rows: query.number("rows")?.unwrap_or_default(),
                columns: query.number("columns")?.unwrap_or_default(),
            })
        };
        match parts {
            ["services", id, "scale"] => {
                let replicas = query.number("replicas")?;
                let replicas = replicas.ok_or_else(|| {
                    Status::invalid_argument("the number of replicas is required")
                })?;
                actions::scale(services, id, replicas).await?;
            }
            ["services", id, "update"] => actions::update(services, id, query.get("image")).await?,
            ["services", id, "restart"] => actions::restart(services, id).await?,
            ["services", id, "rollback"] => actions::roll_back(services, id).await?,
            ["nodes", id, "availability"] => {
                actions::set_availability(services, id, query.get("to")).await?;
            }
            ["tasks", task, "terminal", name] => {
                let node = self.node_of(task).await?;
                let output = self
                    .terminals
                    .open(&*self.config.nodes, &node, task, name, size()?)
                    .await?;
                return Ok(response::stream("application/octet-stream", output));
            }
            ["terminals", name, "keys"] => {
                let Some(typed) = read_body(body, INPUT_MAX).await? else {
                    let message = format!("the request body is larger than {INPUT_MAX} bytes");
                    return Ok(response::error(StatusCode::PAYLOAD_TOO_LARGE, &message));
                };
                self.terminals.send(name, Input::Stdin(typed)).await?;
            }
            ["terminals", name, "size"] => {
                self.terminals.send(name, Input::Resize(size()?)).await?
            }
            _ => return Err(Status::not_found("page not found")),
        }
        done()
    }

    fn insight(&self) -> InsightClient<Services> {
        InsightClient::new(self.config.services.clone()).max_decoding_message_size(MESSAGE_MAX)
    }

    /// Returns the explanation that `swarm why` prints.
    async fn why(&self, kind: &str, id: &str) -> Result<Value, Status> {
        let kind = match kind {
            "services" => ObjectKind::Service,
            "tasks" => ObjectKind::Task,
            "nodes" => ObjectKind::Node,
            "networks" => ObjectKind::Network,
            _ => return Err(Status::not_found("page not found")),
        };
        let request = ExplainRequest {
            kind: kind.into(),
            r#ref: id.to_owned(),
            stack: false,
        };
        let explanation = self.insight().explain(request).await?.into_inner();
        let parts = explanation.parts.iter().map(|part| {
            json!({"subject": part.title(), "well": part.well, "text": part.text, "lines": part.lines})
        });
        Ok(json!({
            "name": explanation.name,
            "well": explanation.well,
            "summary": explanation.summary,
            "parts": parts.collect::<Vec<_>>(),
            "advice": explanation.advice,
        }))
    }

    /// Returns all events of the last hour. Every browser polls this, so it is cached briefly.
    async fn last_hour(&self) -> Result<Value, Status> {
        let mut last = self.events.lock().await;
        if let Some((at, known)) = &*last
            && at.elapsed() < CACHE_TTL
        {
            return Ok(known.clone());
        }
        let events = self.events("").await?;
        *last = Some((Instant::now(), events.clone()));
        Ok(events)
    }

    /// Returns the last hour's events, newest first, for the object that `reference` names. An
    /// empty `reference` selects all objects.
    async fn events(&self, reference: &str) -> Result<Value, Status> {
        let now = SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .unwrap_or_default();
        let time = |at: Duration| Some(swarm_manager::clock::timestamp(at));
        let request = EventsRequest {
            since: time(now.saturating_sub(HOUR)),
            until: time(now),
            refs: Some(reference.to_owned())
                .filter(|text| !text.is_empty())
                .into_iter()
                .collect(),
            ..EventsRequest::default()
        };
        let mut messages = self.insight().events(request).await?.into_inner();
        let mut events = Vec::new();
        while let Some(message) = messages.message().await? {
            events.extend(message.events);
            let more = events.len().saturating_sub(EVENTS_SHOWN);
            events.drain(..more);
        }
        let shown = events.iter().rev().map(|event| {
            json!({
                "at": event.at.as_ref().map_or(0, |at| at.seconds),
                "kind": event.kind().word(),
                "id": event.id,
                "name": event.name,
                "action": event.action,
                "detail": event.detail,
                "node": event.node,
            })
        });
        Ok(shown.collect())
    }
}

/// Reads a request body. Returns `None` if it exceeds `max` bytes.
async fn read_body(mut body: Incoming, max: usize) -> Result<Option<Bytes>, Status> {
    let mut all = BytesMut::new();
    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(|error| Status::invalid_argument(error.to_string()))?;
        all.extend_from_slice(&frame.into_data().unwrap_or_default());
        if all.len() > max {
            return Ok(None);
        }
    }
    Ok(Some(all.freeze()))
}
