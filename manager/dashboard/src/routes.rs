//! The dashboard's HTTP routes: static files, queries and actions.
//!
//! Requests to the managers run as the user, so the API authorizes them. Routes that read the local
//! replica or call other nodes check the permission of the equivalent API method themselves.

use std::sync::Arc;
use std::time::Instant;

use bytes::{Bytes, BytesMut};
use futures::{Stream, StreamExt as _};
use http::header::{CACHE_CONTROL, CONTENT_TYPE, HeaderName, HeaderValue, LOCATION};
use http::{Method, Request, StatusCode};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use serde_json::{Value, json};
use swarm_docker_http::response::{self, ApiResponse};
use swarm_docker_http::{Query, Services, on_behalf_of};
use swarm_identity::Principal;
use swarm_identity::principal::Permission;
use swarm_manager::control::Viewer;
use swarm_node_client::local_for;
use swarm_proto::v1::ExecResize;
use swarm_proto::v1::exec_request::Message as Input;
use swarm_store::State;
use tonic::Status;

use crate::{
    Admission, Dashboard, actions, assets, auth, details, diagnostics, logs, plans, traffic, usage,
};

/// Header that carries the session secret. A cookie would leak it: browsers send cookies to every
/// port of a host, including ports that services listen on.
const SESSION: HeaderName = HeaderName::from_static("x-swarm");
/// Maximum bytes of a request's body: terminal input, or the names of a node's tasks.
const INPUT_MAX: usize = 1 << 20;

/// Content security policy: same-origin resources only. The terminal needs inline styles.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self' 'unsafe-inline'; connect-src 'self'; img-src 'self' data:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

type ApiResult = Result<ApiResponse, Status>;

fn ok(value: &Value) -> ApiResult {
    Ok(response::json(StatusCode::OK, value))
}

fn file(status: StatusCode, (kind, text): assets::File) -> ApiResponse {
    let mut response = response::full(status, text);
    response
        .headers_mut()
        .insert(CONTENT_TYPE, HeaderValue::from_static(kind));
    response
}

/// The user behind a request.
struct User {
    principal: Arc<Principal>,
    /// The node's gRPC services, with the user's name and rights.
    services: Services,
    /// The secret of the user's session.
    secret: String,
    dashboard: Arc<Dashboard>,
}

impl User {
    fn check(&self, permission: Permission, what: &str) -> Result<(), Status> {
        Ok(self.principal.check(permission, what)?)
    }

    fn viewer(&self, state: &Arc<State>) -> Viewer {
        Viewer::new(Arc::clone(state), self.principal.rights.clone())
    }

    /// Builds a streaming response that ends with the session.
    fn stream(
        &self,
        kind: &'static str,
        pieces: impl Stream<Item = Bytes> + Send + 'static,
    ) -> ApiResult {
        let ended = Arc::clone(&self.dashboard).session_ended(self.secret.clone());
        Ok(response::stream(kind, pieces.take_until(ended)))
    }

    /// Checks that the user may use terminals, and returns the key of the session's terminal `name`.
    /// No other session can produce that key.
    fn terminal(&self, name: &str) -> Result<String, Status> {
        self.check(Permission::Admin, "a terminal")?;
        Ok(format!("{}/{name}", auth::session_id(&self.secret)))
    }
}

impl Dashboard {
    /// Responds to a request. The first request with a valid session authenticates its connection.
    pub(crate) async fn respond(
        self: &Arc<Self>,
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

    async fn dispatch(
        self: &Arc<Self>,
        request: Request<Incoming>,
        admission: &Admission,
    ) -> ApiResult {
        let path = request.uri().path().to_owned();
        let query = Query::parse(request.uri().query().unwrap_or_default());
        if path == "/login" {
            return self.log_in(query.get("key"));
        }
        if let Some(found) = assets::find(&path) {
            return Ok(file(StatusCode::OK, found));
        }
        let header = request.headers().get(SESSION);
        let secret = match header.and_then(|value| value.to_str().ok()) {
            Some(secret) => secret,
            // A browser's EventSource cannot send custom headers, so the secret is in the query.
            None if path == "/api/live" => query.get("session"),
            None => "",
        };
        let login = self.login(secret).await?;
        if admission.session.get().is_none() {
            let permit = match self.sessions.acquire(&auth::session_id(secret)) {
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
        let principal = Arc::new(login.principal(admission.peer));
        let user = User {
            services: on_behalf_of(Arc::clone(&principal), self.config.services.clone()),
            principal,
            secret: secret.to_owned(),
            dashboard: Arc::clone(self),
        };
        user.check(Permission::ReadAll, "the dashboard")?;
        let parts = path.trim_start_matches("/api/").split('/');
        let parts =
            parts.map(|part| percent_encoding::percent_decode_str(part).decode_utf8_lossy());
        let parts: Vec<_> = parts.collect();
        let parts: Vec<&str> = parts.iter().map(AsRef::as_ref).collect();
        if *request.method() == Method::POST {
            return self
                .handle_post(&user, &parts, &query, request.into_body())
                .await;
        }
        self.handle_get(&user, &parts, &query).await
    }

    fn log_in(&self, key: &str) -> ApiResult {
        let session = self.auth.lock().redeem(key, Instant::now());
        let Some(session) = session else {
            // At this path, the page says that the link has been used or has expired.
            return Ok(file(StatusCode::UNAUTHORIZED, assets::PAGE));
        };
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
        let state = self.state().await?;
        let node = state.task(task).map(|task| task.node_id.clone());
        node.filter(|node| !node.is_empty()).ok_or_else(|| {
            Status::not_found(
                "this task has no container: it was removed or is not assigned to a node yet",
            )
        })
    }

    async fn traffic(&self) -> Result<Value, Status> {
        let state = self.state().await?;
        let fresh = async { Ok(traffic::between_services(&state, &*self.config.nodes).await) };
        self.traffic.get(fresh).await
    }

    async fn handle_get(&self, user: &User, parts: &[&str], query: &Query) -> ApiResult {
        let (services, nodes) = (&user.services, &self.config.nodes);
        match parts {
            ["session"] => {
                let Principal { author, rights } = &*user.principal;
                ok(&json!({"name": author.name, "role": rights.role().word()}))
            }
            ["live"] => {
                self.config.access.context().await?;
                user.stream("text/event-stream", self.live.events().await)
            }
            ["why", section, id] => ok(&diagnostics::why(services, section, id).await?),
            ["details", "stacks", name] => ok(&details::stack(services, name).await?),
            ["details", "tasks", id] => {
                let state = self.state().await?;
                let task = logs::find_task(&state, &**nodes, id).await;
                let task =
                    task.ok_or_else(|| Status::not_found(format!("tasks/{id} not found")))?;
                ok(&details::task(&state, &user.viewer(&state), &task))
            }
            ["details", section, id] => {
                let state = self.state().await?;
                ok(&details::of(&state, &user.viewer(&state), section, id)?)
            }
            ["plans", section, id] => ok(&plans::of(&*self.state().await?, section, id)?),
            ["usage", section, id] => {
                let state = self.state().await?;
                ok(&usage::history(&state, &**nodes, section, id).await?)
            }
            ["events"] => {
                let refs = query.all("ref").filter(|name| !name.is_empty());
                let refs: Vec<String> = refs.map(str::to_owned).collect();
                let (audit, routine) = (query.flag("audit"), query.flag("routine"));
                let is_shared = refs.is_empty() && !audit && !routine;
                let events = diagnostics::events(services, refs, audit, routine);
                if is_shared {
                    ok(&self.events.get(events).await?)
                } else {
                    ok(&events.await?)
                }
            }
            ["routes"] => ok(&self.routes.get(diagnostics::routes(services)).await?),
            ["traffic"] => ok(&self.traffic().await?),
            ["calls"] => ok(&self.traffic().await?["calls"]),
            ["services", id, "logs"] => {
                let selection = logs::Selection {
                    service: (*id).to_owned(),
                    task: query.get("task").to_owned(),
                    follow: query.flag("follow"),
                    tail: query.number("tail")?,
                    search: query.get("search").to_lowercase(),
                };
                let lines = logs::of_service(self.store().await?, Arc::clone(nodes), selection);
                user.stream("application/x-ndjson", lines)
            }
            ["tasks", task, "log"] => {
                let node = self.node_of(task).await?;
                user.stream(
                    "text/plain; charset=utf-8",
                    logs::plain(&**nodes, &node, task).await?,
                )
            }
            _ => Err(Status::not_found("page not found")),
        }
    }

    async fn handle_post(
        &self,
        user: &User,
        parts: &[&str],
        query: &Query,
        body: Incoming,
    ) -> ApiResult {
        let services = &user.services;
        let confirmed = query.get("confirmed");
        let size = || -> Result<ExecResize, Status> {
            Ok(ExecResize {
                rows: query.number("rows")?.unwrap_or_default(),
                columns: query.number("columns")?.unwrap_or_default(),
            })
        };
        match parts {
            ["logout"] => self.auth.lock().log_out(&user.secret),
            ["services", id, "scale"] => {
                let replicas = query.number("replicas")?;
                let replicas = replicas.ok_or_else(|| {
                    Status::invalid_argument("the number of replicas is required")
                })?;
                actions::scale(services, id, confirmed, query.number("from")?, replicas).await?;
            }
            ["services", id, "update"] => {
                let state = self.state().await?;
                let image = query.get("image");
                let warnings = actions::update(services, &state, id, confirmed, image).await?;
                if !warnings.is_empty() {
                    return ok(&json!({"warnings": warnings}));
                }
            }
            ["services", id, "restart"] => actions::restart(services, id, confirmed).await?,
            ["services", id, "rollback"] => {
                let to = query.number("to")?.unwrap_or_default();
                actions::roll_back(services, id, confirmed, to).await?;
            }
            ["services", id, "remove"] => actions::remove(services, id, confirmed).await?,
            ["stacks", name, "undo"] => {
                return ok(&actions::undo_stack(services, name, confirmed).await?);
            }
            ["nodes", id, "availability"] => {
                let Some(names) = read_body(body, INPUT_MAX).await? else {
                    return Ok(too_large());
                };
                let names = String::from_utf8_lossy(&names);
                let listed = names.lines().map(str::to_owned).collect();
                let store = self.store().await?;
                let to = query.get("to");
                actions::set_availability(services, &store, id, confirmed, &listed, to).await?;
            }
            ["tasks", task, "terminal", name] => {
                let key = user.terminal(name)?;
                let node = self.node_of(task).await?;
                user.principal.log(&format!("terminal in task {task}"));
                let node = local_for(&*self.config.nodes, &node, &user.principal.author).await?;
                let output = self.terminals.open(node, task, &key, size()?);
                return user.stream("application/octet-stream", output.await?);
            }
            ["terminals", name, "keys"] => {
                let key = user.terminal(name)?;
                let Some(typed) = read_body(body, INPUT_MAX).await? else {
                    return Ok(too_large());
                };
                self.terminals.send(&key, Input::Stdin(typed)).await?;
            }
            ["terminals", name, "size"] => {
                self.terminals
                    .send(&user.terminal(name)?, Input::Resize(size()?))
                    .await?;
            }
            _ => return Err(Status::not_found("page not found")),
        }
        Ok(response::empty(StatusCode::NO_CONTENT))
    }
}

fn too_large() -> ApiResponse {
    let message = format!("the request body is larger than {INPUT_MAX} bytes");
    response::error(StatusCode::PAYLOAD_TOO_LARGE, &message)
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
