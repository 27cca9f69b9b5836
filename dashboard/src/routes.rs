//! What browsers ask for: the page itself, what it shows, and what people do with it.

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use bytes::{Bytes, BytesMut};
use futures::{StreamExt as _, stream};
use http::header::{CACHE_CONTROL, CONTENT_TYPE, HeaderName, HeaderValue, LOCATION};
use http::{Method, Request, StatusCode};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use serde_json::{Value, json};
use swarm_docker::answer::{self, Answer, Refusal, Reply, ok};
use swarm_docker::call::Query;
use swarm_proto::defaults::MESSAGE_MAX;
use swarm_proto::v1::exec_request::Message as Sent;
use swarm_proto::v1::insight_client::InsightClient;
use swarm_proto::v1::{EventsRequest, ExecResize, ExplainRequest, ObjectKind};

use crate::{Admission, Dashboard, actions, door, terminal};

/// Has the secret of the session. Not a cookie: browsers send those to every port of a host, and a service may listen there.
const SESSION: HeaderName = HeaderName::from_static("x-swarm");
/// Most that somebody types or pastes at once.
const TYPED_MAX: usize = 1 << 20;
/// Events of the past that are shown.
const EVENTS_SHOWN: usize = 300;
/// What costs something to find out is told to all pages for so long.
pub(crate) const FRESH: Duration = Duration::from_secs(4);
const HOUR: Duration = Duration::from_secs(3600);

/// Nothing from elsewhere is loaded or asked; the terminal writes its own styles.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self' 'unsafe-inline'; connect-src 'self'; img-src 'self' data:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

/// The files of the page: path, type, content.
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

fn done() -> Reply {
    Ok(answer::empty(StatusCode::NO_CONTENT))
}

impl Dashboard {
    /// Responds to one request. The first one with a valid session authenticates the connection.
    pub(crate) async fn answer(&self, request: Request<Incoming>, admission: &Admission) -> Answer {
        let mut answer = match self.handled(request, admission).await {
            Ok(answer) => answer,
            Err(refusal) => refusal.into(),
        };
        let headers = answer.headers_mut();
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
        answer
    }

    async fn handled(&self, request: Request<Incoming>, admission: &Admission) -> Reply {
        let path = request.uri().path().to_owned();
        let query = Query::parse(request.uri().query().unwrap_or_default());
        if path == "/login" {
            return self.log_in(query.get("key"));
        }
        if let Some((_, kind, text)) = FILES.iter().find(|(known, ..)| *known == path) {
            let mut answer = answer::whole(StatusCode::OK, Bytes::from_static(text.as_bytes()));
            answer
                .headers_mut()
                .insert(CONTENT_TYPE, HeaderValue::from_static(kind));
            return Ok(answer);
        }
        let header = request.headers().get(SESSION);
        let session = match header.and_then(|value| value.to_str().ok()) {
            Some(session) => session,
            // A browser's EventSource sends no headers of ours.
            None if path == "/api/live" => query.get("session"),
            None => "",
        };
        if !self.door.lock().knows(session, Instant::now()) {
            let message = "log in by the link that `swarm dashboard` prints on this node";
            return Err(Refusal::new(StatusCode::UNAUTHORIZED, message));
        }
        if admission.session.get().is_none() {
            let permit = self.sessions.acquire(&door::name_of(session));
            let permit = permit.map_err(|exceeded| {
                let message = format!("too many connections: {exceeded}; close some tabs");
                Refusal::new(StatusCode::TOO_MANY_REQUESTS, message)
            })?;
            // Another request of this connection may have been faster.
            let _ = admission.session.set(permit);
            admission.ticket.authenticated();
        }
        let parts: Vec<&str> = path.trim_start_matches("/api/").split('/').collect();
        if *request.method() == Method::POST {
            return self.act(&parts, &query, request.into_body()).await;
        }
        self.look(&parts, &query).await
    }

    fn log_in(&self, key: &str) -> Reply {
        let session = self.door.lock().enter(key, Instant::now());
        let session = session.ok_or_else(|| {
            let message = "this link has been used, or is older than ten minutes: `swarm dashboard` prints another one";
            Refusal::new(StatusCode::UNAUTHORIZED, message)
        })?;
        // What is behind the # is never sent: the page keeps it.
        let page = HeaderValue::from_str(&format!("/#{session}"));
        let page = page.map_err(|error| Refusal::internal(error.to_string()))?;
        let mut answer = answer::empty(StatusCode::SEE_OTHER);
        answer.headers_mut().insert(LOCATION, page);
        Ok(answer)
    }

    /// The node of a task that has one.
    async fn node_of(&self, task: &str) -> Result<String, Refusal> {
        let state = self.parts.place.ground().await?.consensus.store().state();
        let node = state.task(task).map(|task| task.node_id.clone());
        node.filter(|node| !node.is_empty()).ok_or_else(|| {
            Refusal::missing("this task has no container: it is gone, or no node has it yet")
        })
    }

    async fn look(&self, parts: &[&str], query: &Query) -> Reply {
        match parts {
            ["live"] => {
                self.parts.place.ground().await?;
                let (first, news) = self.live.subscribe().await;
                // A page that is too slow asks again, and gets everything.
                let news = stream::unfold(news, |mut news| async move {
                    Some((news.recv().await.ok()?, news))
                });
                let all = stream::iter([first]).chain(news);
                Ok(answer::stream("text/event-stream", all))
            }
            ["why", kind, id] => ok(&self.why(kind, id).await?),
            ["events"] => match query.get("ref") {
                "" => ok(&self.last_hour().await?),
                reference => ok(&self.events(reference).await?),
            },
            ["calls"] => {
                let state = self.parts.place.ground().await?.consensus.store().state();
                ok(&self.calls.now(&state, &self.parts.nodes).await)
            }
            ["tasks", task, "log"] => {
                let node = self.node_of(task).await?;
                let log = terminal::log(&*self.parts.nodes, &node, task).await?;
                Ok(answer::stream("text/plain; charset=utf-8", log))
            }
            _ => Err(Refusal::missing("page not found")),
        }
    }

    async fn act(&self, parts: &[&str], query: &Query, body: Incoming) -> Reply {
        let services = &self.parts.services;
        let size = || -> Result<ExecResize, Refusal> {
            Ok(ExecResize {
                rows: query.number("rows")?.unwrap_or_default(),
                columns: query.number("columns")?.unwrap_or_default(),
            })
        };
        match parts {
            ["services", id, "scale"] => {
                let replicas = query.number("replicas")?;
                let replicas = replicas.ok_or_else(|| Refusal::bad("say how many replicas"))?;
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
                let said = self
                    .terminals
                    .open(&*self.parts.nodes, &node, task, name, size()?)
                    .await?;
                return Ok(answer::stream("application/octet-stream", said));
            }
            ["terminals", name, "keys"] => {
                let typed = whole(body, TYPED_MAX).await?;
                self.terminals.send(name, Sent::Stdin(typed)).await?;
            }
            ["terminals", name, "size"] => self.terminals.send(name, Sent::Resize(size()?)).await?,
            _ => return Err(Refusal::missing("page not found")),
        }
        done()
    }

    fn insight(&self) -> InsightClient<swarm_docker::Services> {
        InsightClient::new(self.parts.services.clone()).max_decoding_message_size(MESSAGE_MAX)
    }

    /// The same as `swarm why` says.
    async fn why(&self, kind: &str, id: &str) -> Result<Value, Refusal> {
        let kind = match kind {
            "services" => ObjectKind::Service,
            "tasks" => ObjectKind::Task,
            "nodes" => ObjectKind::Node,
            "networks" => ObjectKind::Network,
            _ => return Err(Refusal::missing("page not found")),
        };
        let request = ExplainRequest {
            kind: kind.into(),
            r#ref: id.to_owned(),
        };
        let told = self.insight().explain(request).await?.into_inner();
        let parts = told.parts.iter().map(|part| {
            json!({"subject": part.subject, "well": part.well, "text": part.text, "lines": part.lines})
        });
        Ok(json!({
            "name": told.name,
            "well": told.well,
            "summary": told.summary,
            "parts": parts.collect::<Vec<_>>(),
            "advice": told.advice,
        }))
    }

    /// Everything of the last hour. All pages ask for it again and again: they are told the same for some seconds.
    async fn last_hour(&self) -> Result<Value, Refusal> {
        let mut last = self.events.lock().await;
        if let Some((at, known)) = &*last
            && at.elapsed() < FRESH
        {
            return Ok(known.clone());
        }
        let events = self.events("").await?;
        *last = Some((Instant::now(), events.clone()));
        Ok(events)
    }

    /// What has happened in the last hour, the newest first.
    async fn events(&self, reference: &str) -> Result<Value, Refusal> {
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

async fn whole(mut body: Incoming, max: usize) -> Result<Bytes, Refusal> {
    let mut all = BytesMut::new();
    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(|error| Refusal::bad(error.to_string()))?;
        all.extend_from_slice(&frame.into_data().unwrap_or_default());
        if all.len() > max {
            return Err(Refusal::new(
                StatusCode::PAYLOAD_TOO_LARGE,
                format!("more than {max} bytes"),
            ));
        }
    }
    Ok(all.freeze())
}
