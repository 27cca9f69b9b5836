//! `docker events` for one node: cluster events from the managers' watch, and local events.
//!
//! While this node is a manager, one loop watches the store, retains the latest events and
//! broadcasts them. A client that lags loses events, and its stream ends. Older events and task
//! events come from the manager's journal. Docker has no task events, so they are sent only to
//! clients that filter by `type=task` or `task=NAME`.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::stream::BoxStream;
use futures::{FutureExt as _, StreamExt as _};
use prost_types::Timestamp;
use serde_json::{Value, json};
use swarm_engine::Containers;
use swarm_proto::v1::{
    EventsRequest, Happening, Meta, Node, ObjectKind, Service, ServiceSpec, UpdateState,
    WatchAction, WatchRequest, object, service_mode,
};
use tokio::sync::broadcast;
use tonic::Status;

use super::{nodes, write};
use crate::Api;
pub use crate::event_log::Event;
use crate::fields::{Fields, parse_time};
use crate::filters::Filters;
use crate::request::ApiRequest;
use crate::response::{self, ApiError, ApiResult};

/// Delay before the watch is retried, for example on a node that is not a manager.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Object kinds whose events are sent by default.
const KINDS: [ObjectKind; 5] = [
    ObjectKind::Node,
    ObjectKind::Service,
    ObjectKind::Network,
    ObjectKind::Secret,
    ObjectKind::Config,
];

impl Event {
    /// Converts the event to Docker's JSON.
    #[must_use]
    pub fn json(&self) -> Value {
        let fields = match self.kind {
            // Legacy fields that older clients read.
            "container" | "image" => Fields::new()
                .put("status", self.action.as_str())
                .put("id", self.id.as_str())
                .maybe("from", self.attributes.get("image").cloned()),
            _ => Fields::new(),
        };
        let seconds = i64::try_from(self.nanos.div_euclid(1_000_000_000));
        fields
            .put("Type", self.kind)
            .put("Action", self.action.as_str())
            .put(
                "Actor",
                json!({"ID": self.id, "Attributes": self.attributes}),
            )
            .put("scope", self.scope)
            .put("time", seconds.unwrap_or_default())
            .put("timeNano", i64::try_from(self.nanos).unwrap_or(i64::MAX))
            .into()
    }

    /// Returns whether the event matches a client's filters.
    fn passes(&self, filters: &Filters) -> bool {
        // "nginx" also matches "nginx:latest".
        let of_image = |wanted: &String| {
            let image = self.attributes.get("image");
            image.is_some_and(|image| {
                image == wanted
                    || image
                        .rsplit_once(':')
                        .is_some_and(|(name, _)| name == wanted)
            })
        };
        if self.kind == "container" && filters.of("image").iter().any(of_image) {
            return self.passes(&filters.without(&["image"]));
        }
        let name = self.attributes.get("name");
        let named = |wanted: &String| *wanted == self.id || name == Some(wanted);
        let of_kind = [
            "service",
            "node",
            "network",
            "secret",
            "config",
            "task",
            "container",
            "volume",
            "image",
        ];
        let about = of_kind.iter().filter(|kind| !filters.of(kind).is_empty());
        let about: Vec<_> = about.collect();
        filters.any("type", |kind| kind == self.kind)
            && filters.any("event", |action| {
                self.action == *action || self.action.split(':').next() == Some(action)
            })
            && filters.any("scope", |scope| scope == self.scope)
            && filters.labels(&self.attributes)
            && (about.is_empty()
                || (about.iter().any(|kind| **kind == self.kind) && filters.any(self.kind, named)))
    }
}

/// Converts an event from the manager's journal.
impl From<Happening> for Event {
    fn from(entry: Happening) -> Self {
        let kind = match entry.kind() {
            ObjectKind::Node => "node",
            ObjectKind::Service => "service",
            ObjectKind::Network => "network",
            ObjectKind::Secret => "secret",
            ObjectKind::Config => "config",
            _ => "task",
        };
        let mut attributes = BTreeMap::from([("name".to_owned(), entry.name)]);
        for (key, value) in [("detail", entry.detail), ("node", entry.node)] {
            if !value.is_empty() {
                attributes.insert(key.to_owned(), value);
            }
        }
        let mut action = entry.action;
        if kind == "node" && !["create", "update", "remove"].contains(&action.as_str()) {
            attributes.insert("state.new".to_owned(), action);
            action = "update".to_owned();
        }
        Self {
            kind,
            action,
            id: entry.id,
            attributes,
            scope: "swarm",
            nanos: entry.at.as_ref().map_or(0, nanos),
        }
    }
}

/// Converts an event about a node-local object.
impl From<&swarm_engine::Event> for Event {
    fn from(event: &swarm_engine::Event) -> Self {
        Self {
            kind: event.kind.as_str(),
            action: event.action.clone(),
            id: event.actor.clone(),
            attributes: event.attributes.clone(),
            scope: "local",
            nanos: event.time_nanos.into(),
        }
    }
}

/// Records cluster events until the future is dropped.
pub async fn follow(api: &Api) {
    loop {
        if let Err(status) = follow_once(api).await {
            tracing::debug!(reason = status.message(), "cannot watch cluster events");
        }
        tokio::select! {
            () = tokio::time::sleep(RETRY_DELAY) => {}
            () = api.events().wait_for_join() => {}
        }
    }
}

async fn follow_once(api: &Api) -> Result<(), Status> {
    let request = WatchRequest {
        kinds: KINDS.map(Into::into).to_vec(),
        ..WatchRequest::default()
    };
    let mut messages = api.control().watch(request).await?.into_inner();
    // The previous version of each object, for computing changed attributes.
    let mut known: HashMap<String, object::Object> = HashMap::new();
    while let Some(message) = messages.message().await? {
        for event in message.events {
            let action = event.action();
            let Some((id, object)) = event
                .object
                .and_then(|object| Some((object.id().to_owned(), object.object?)))
            else {
                continue;
            };
            let old = match action {
                WatchAction::Remove => known.remove(&id),
                _ => known.insert(id, object.clone()),
            };
            if let Some(event) = docker_event(action, &object, old.as_ref()) {
                api.events().publish(event);
            }
        }
    }
    Ok(())
}

/// Converts a store change to a Docker event. Returns `None` for the watch's initial snapshot, and
/// for node updates that change no field visible in Docker's API.
fn docker_event(
    action: WatchAction,
    new: &object::Object,
    old: Option<&object::Object>,
) -> Option<Event> {
    let word = match action {
        WatchAction::Create => "create",
        WatchAction::Update => "update",
        WatchAction::Remove => "remove",
        WatchAction::Snapshot | WatchAction::Unspecified => return None,
    };
    let mut changes = Changes::default();
    let (kind, id, meta, name) = match new {
        object::Object::Node(node) => {
            if let Some(object::Object::Node(old)) = old
                && action == WatchAction::Update
            {
                changes.of_node(old, node);
                if changes.0.is_empty() && old.spec == node.spec {
                    return None;
                }
            }
            let described = node.description.as_ref();
            let name = described.map_or("", |description| &description.hostname);
            ("node", &node.id, &node.meta, name)
        }
        object::Object::Service(service) => {
            if let Some(object::Object::Service(old)) = old
                && action == WatchAction::Update
            {
                changes.of_service(old, service);
            }
            ("service", &service.id, &service.meta, service.name())
        }
        object::Object::Network(network) => ("network", &network.id, &network.meta, network.name()),
        object::Object::Secret(secret) => ("secret", &secret.id, &secret.meta, secret.name()),
        object::Object::Config(config) => ("config", &config.id, &config.meta, config.name()),
        _ => return None,
    };
    let mut attributes = changes.0;
    attributes.insert("name".to_owned(), name.to_owned());
    Some(Event {
        kind,
        action: word.to_owned(),
        id: id.clone(),
        attributes,
        scope: "swarm",
        nanos: at(action, meta.as_ref()),
    })
}

/// Returns an event's time: the stored timestamp, or the current time for a removal.
fn at(action: WatchAction, meta: Option<&Meta>) -> i128 {
    let stored = meta.and_then(|meta| match action {
        WatchAction::Create => meta.created_at,
        WatchAction::Update => meta.updated_at,
        _ => None,
    });
    match stored {
        Some(at) => nanos(&at),
        None => jiff::Timestamp::now().as_nanosecond(),
    }
}

fn nanos(at: &Timestamp) -> i128 {
    i128::from(at.seconds) * 1_000_000_000 + i128::from(at.nanos)
}

/// Changed attributes, such as "replicas.old" and "replicas.new".
#[derive(Default)]
struct Changes(BTreeMap<String, String>);

impl Changes {
    fn of(&mut self, what: &str, old: &str, new: &str) {
        if old == new {
            return;
        }
        for (when, value) in [("old", old), ("new", new)] {
            if !value.is_empty() {
                self.0.insert(format!("{what}.{when}"), value.to_owned());
            }
        }
    }

    fn of_node(&mut self, old: &Node, new: &Node) {
        let availability = |node: &Node| {
            let spec = node.spec.as_ref();
            spec.map_or("", |spec| nodes::availability_word(spec.availability()))
        };
        let state = |node: &Node| {
            let status = node.status.as_ref();
            status.map_or("", |status| nodes::state_word(status.state()))
        };
        self.of("availability", availability(old), availability(new));
        self.of(
            "role",
            nodes::role_word(old.role()),
            nodes::role_word(new.role()),
        );
        self.of("state", state(old), state(new));
    }

    fn of_service(&mut self, old: &Service, new: &Service) {
        let (before, after) = (old.spec.as_ref(), new.spec.as_ref());
        let image = |spec: Option<&ServiceSpec>| {
            let task = spec.and_then(|spec| spec.task.as_ref());
            let container = task.and_then(|task| task.container.as_ref());
            container.map_or_else(String::new, |container| container.image.clone())
        };
        let replicas = |spec: Option<&ServiceSpec>| match spec
            .and_then(|spec| spec.mode.as_ref()?.mode.as_ref())
        {
            Some(service_mode::Mode::Replicated(mode)) => mode.replicas.unwrap_or(1).to_string(),
            _ => String::new(),
        };
        let state = |service: &Service| {
            let update = service.update_status.as_ref();
            write::update_state(update.map_or(UpdateState::Unspecified, |update| update.state()))
        };
        self.of("image", &image(before), &image(after));
        self.of("replicas", &replicas(before), &replicas(after));
        self.of("updatestate", state(old), state(new));
    }
}

/// `docker events`
pub async fn stream(req: ApiRequest) -> ApiResult {
    let filters = req.filters()?;
    let time = |name: &str| parse_time(req.query.get(name)).map_err(ApiError::bad_request);
    let (since, until) = (time("since")?, time("until")?);
    let (since, until) = (since.as_ref().map(nanos), until.as_ref().map(nanos));
    if let (Some(since), Some(until)) = (since, until)
        && since > until
    {
        return Err(ApiError::bad_request(
            "`since` time cannot be after `until` time".to_owned(),
        ));
    }
    let (last, new) = req.api.events().listen();
    let cluster_since = last.first().map(|event| event.nanos);
    let local = req.api.containers().map(Containers::events);
    let (local, local_new) =
        local.map_or_else(Default::default, |events| (events.past, Some(events.next)));
    let local = local.iter().map(|event| Arc::new(Event::from(&**event)));
    let mut last: Vec<Arc<Event>> = last.into_iter().chain(local).collect();
    let now = jiff::Timestamp::now().as_nanosecond();
    let wants_tasks =
        !filters.of("task").is_empty() || filters.of("type").iter().any(|kind| kind == "task");
    if let Some(since) = since {
        let known_since = cluster_since.unwrap_or(now);
        let older = before(&req.api, &KINDS, since, until, known_since).await;
        last.extend(older);
        if wants_tasks {
            last.extend(before(&req.api, &[ObjectKind::Task], since, until, now).await);
        }
    }
    last.sort_by_key(|event| event.nanos);
    let tasks = match wants_tasks && until.is_none_or(|until| until > now) {
        true => journal(&req.api, &[ObjectKind::Task], now, until).await?,
        false => futures::stream::pending().boxed(),
    };
    let wanted = move |event: &Arc<Event>| {
        event.passes(&filters) && until.is_none_or(|until| event.nanos <= until)
    };
    // Without `since`, only new events are sent.
    let last = last.into_iter();
    let last: Vec<_> = last
        .filter(|event| since.is_some_and(|since| event.nanos >= since) && wanted(event))
        .map(|event| line(&event))
        .collect();
    let local_new = match local_new {
        Some(local) => until_lagged(local)
            .map(|event| Arc::new(Event::from(&*event)))
            .boxed(),
        None => futures::stream::pending().boxed(),
    };
    // End the stream if a receiver lags and drops events, so that the client notices the loss.
    let live = futures::stream::select(
        until_lagged(new)
            .map(Some)
            .chain(futures::stream::iter([None])),
        local_new.map(Some).chain(futures::stream::iter([None])),
    );
    let live = futures::stream::select(live, tasks.map(Some).chain(futures::stream::iter([None])));
    let live = live.take_while(|event| std::future::ready(event.is_some()));
    let live = live.filter_map(std::future::ready);
    let live = live.filter_map(move |event| {
        let line = wanted(&event).then(|| line(&event));
        std::future::ready(line)
    });
    let end = async move {
        match until {
            Some(until) => {
                let left = u64::try_from((until - now).max(0)).unwrap_or(u64::MAX);
                tokio::time::sleep(Duration::from_nanos(left)).await;
            }
            None => std::future::pending().await,
        }
    };
    let events = futures::stream::iter(last).chain(live.take_until(end.boxed()));
    Ok(response::stream("application/json", events))
}

/// Reads events from the manager's on-disk journal between `since` and `until`. Events at or after
/// the time `known` are excluded, because the caller gets them elsewhere.
async fn before(
    api: &Api,
    kinds: &[ObjectKind],
    since: i128,
    until: Option<i128>,
    known: i128,
) -> Vec<Arc<Event>> {
    if since >= known {
        return Vec::new();
    }
    let end = until.map_or(known, |until| until.min(known));
    let Ok(events) = journal(api, kinds, since, Some(end)).await else {
        return Vec::new();
    };
    let events = events.filter(|event| std::future::ready(event.nanos < known));
    events.collect().await
}

/// Streams past and new journal events from `since` to `until`. This node must be a manager.
async fn journal(
    api: &Api,
    kinds: &[ObjectKind],
    since: i128,
    until: Option<i128>,
) -> Result<BoxStream<'static, Arc<Event>>, Status> {
    let time = |nanos: i128| {
        let seconds = i64::try_from(nanos.div_euclid(1_000_000_000)).unwrap_or_default();
        let nanos = i32::try_from(nanos.rem_euclid(1_000_000_000)).unwrap_or_default();
        Timestamp { seconds, nanos }
    };
    let request = EventsRequest {
        since: Some(time(since)),
        until: until.map(time),
        kinds: kinds.iter().map(|kind| (*kind).into()).collect(),
        ..EventsRequest::default()
    };
    let messages = api.insight().events(request).await?.into_inner();
    let messages = messages.take_while(|message| std::future::ready(message.is_ok()));
    let events = messages.flat_map(|message| {
        let events = message.map(|message| message.events).unwrap_or_default();
        futures::stream::iter(events)
    });
    Ok(events.map(|entry| Arc::new(Event::from(entry))).boxed())
}

/// Streams broadcast events, ending if the receiver lags.
fn until_lagged<T: Clone + Send + 'static>(
    new: broadcast::Receiver<T>,
) -> impl futures::Stream<Item = T> + Send + 'static {
    futures::stream::unfold(new, |mut new| async move {
        new.recv().await.ok().map(|event| (event, new))
    })
}

fn line(event: &Event) -> Bytes {
    let mut line = event.json().to_string();
    line.push('\n');
    line.into()
}

#[cfg(test)]
mod tests {
    use swarm_proto::v1::{Annotations, ReplicatedMode, ServiceMode};

    use super::*;

    fn service(replicas: u64) -> object::Object {
        object::Object::Service(Service {
            id: "s1".to_owned(),
            spec: Some(ServiceSpec {
                annotations: Some(Annotations {
                    name: "web".to_owned(),
                    ..Annotations::default()
                }),
                mode: Some(ServiceMode {
                    mode: Some(service_mode::Mode::Replicated(ReplicatedMode {
                        replicas: Some(replicas),
                        autoscale: None,
                    })),
                }),
                ..ServiceSpec::default()
            }),
            ..Service::default()
        })
    }

    #[test]
    fn an_event_lists_the_changed_attributes() {
        let event = docker_event(WatchAction::Update, &service(3), Some(&service(2))).unwrap();
        let attributes: Vec<_> = event
            .attributes
            .iter()
            .map(|(k, v)| format!("{k}={v}"))
            .collect();
        assert_eq!(attributes, ["name=web", "replicas.new=3", "replicas.old=2"]);
        assert_eq!(docker_event(WatchAction::Snapshot, &service(3), None), None);
        let node = object::Object::Node(Node::default());
        assert_eq!(docker_event(WatchAction::Update, &node, Some(&node)), None);
        let passes = |text: &str| event.passes(&Filters::parse(text).unwrap());
        assert!(passes(r#"{"service":["web"],"event":["update"]}"#));
        assert!(passes(r#"{"service":["s1"],"container":["x"]}"#));
        assert!(!passes(r#"{"service":["api"]}"#));
        assert!(!passes(r#"{"container":["web"]}"#));
        assert!(!passes(r#"{"type":["node"]}"#));
        let down = Event::from(Happening {
            kind: ObjectKind::Node.into(),
            name: "h1".to_owned(),
            action: "down".to_owned(),
            ..Happening::default()
        });
        assert_eq!((down.kind, down.action.as_str()), ("node", "update"));
        assert_eq!(down.attributes["state.new"], "down");
    }
}
