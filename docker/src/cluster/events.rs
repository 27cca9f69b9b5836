//! `docker events` for the cluster: the managers' events merged with those of every node.
//!
//! Runs one loop per client, which follows nodes as they join and leave and ends when the client
//! disconnects.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use futures::{FutureExt as _, StreamExt as _};
use jiff::Timestamp;
use serde_json::Value;
use swarm_docker_api::time::parse_time;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio_stream::wrappers::ReceiverStream;

use super::members::{LIST_TIMEOUT, Member, Members, NodeRequest, send};
use super::names::{ENTRY_LABEL, TASK_LABEL};
use super::progress::lines;
use crate::api::Api;
use crate::filters::Filters;
use crate::request::{ApiRequest, Query};
use crate::response::{self, ApiError, ApiResult};

/// Number of events buffered for a slow client. When the buffer is full, backpressure reaches the
/// nodes, which eventually close their event streams.
const QUEUE_MAX: usize = 1024;
/// Interval for refreshing the node list and reconnecting to nodes whose streams ended.
const REFRESH_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum number of past events read from one node.
const PAST_MAX: usize = 10_000;

/// A client's event filters, from which each node's request is built.
#[derive(Clone)]
struct Subscription {
    filters: Filters,
    /// ID of the local node, which also supplies the swarm-scoped events.
    local_node_id: String,
}

impl Subscription {
    /// Builds one node's request. `since` and `until` are nanoseconds since the Unix epoch.
    fn request(
        &self,
        members: &Members,
        member: &Member,
        since: i128,
        until: Option<i128>,
    ) -> NodeRequest {
        let mut filters = self.filters.clone();
        for kind in ["container", "volume", "network"] {
            // On node h2, "h2/web" is named "web".
            let there = |name: &String| match members.split(name) {
                (Some(at), name) if at.node.id == member.node.id => name.to_owned(),
                _ => name.clone(),
            };
            let names: Vec<String> = self.filters.of(kind).iter().map(there).collect();
            if !names.is_empty() {
                let names: Vec<&str> = names.iter().map(String::as_str).collect();
                filters = filters.with(kind, &names);
            }
        }
        if member.node.id != self.local_node_id {
            let local = |scope: &str| scope == "local";
            let none = !self.filters.any("scope", |scope| local(scope));
            // Request only local events from other nodes, because this manager supplies the
            // swarm-scoped ones. If the client excluded local events, request the nonexistent
            // scope "none", so that the node sends nothing.
            filters = filters.with("scope", &[if none { "none" } else { "local" }]);
        }
        let query = Query::default()
            .with("filters", &filters.text())
            .with("since", &seconds(since));
        let query = match until {
            Some(until) => query.with("until", &seconds(until)),
            None => query,
        };
        NodeRequest::get("/events").with(query)
    }
}

/// Formats nanoseconds as fractional seconds: "1700000000.000000001".
fn seconds(nanos: i128) -> String {
    let (whole, rest) = (
        nanos.div_euclid(1_000_000_000),
        nanos.rem_euclid(1_000_000_000),
    );
    format!("{whole}.{rest:09}")
}

/// Adds the node and the container's cluster-wide name to a node's event.
fn with_node(mut event: Value, member: &Member) -> Value {
    if event["scope"] != "local" {
        return event;
    }
    let is_container = event["Type"] == "container";
    let Some(attributes) = event["Actor"]["Attributes"].as_object_mut() else {
        return event;
    };
    let named_here = [ENTRY_LABEL, TASK_LABEL]
        .iter()
        .any(|label| attributes.contains_key(*label));
    if is_container
        && !named_here
        && let Some(Value::String(name)) = attributes.get_mut("name")
    {
        *name = format!("{}/{name}", member.name);
    }
    attributes.insert("node.id".to_owned(), member.node.id.as_str().into());
    attributes.insert("node.name".to_owned(), member.name.as_str().into());
    event
}

fn nanos(event: &Value) -> i128 {
    event["timeNano"].as_i64().unwrap_or_default().into()
}

fn line(event: &Value) -> Bytes {
    format!("{event}\n").into()
}

/// Fetches the past events of all nodes, ordered by time.
async fn past(
    api: &Api,
    wanted: &Subscription,
    members: &Members,
    since: i128,
    until: i128,
) -> Result<Vec<Value>, ApiError> {
    let requests = members.ready().map(|member| async move {
        let request = wanted.request(members, member, since, Some(until));
        let response = send(api, member, request, LIST_TIMEOUT).await?;
        let events = lines(response)
            .take(PAST_MAX)
            .take_until(tokio::time::sleep(LIST_TIMEOUT));
        let events: Vec<Value> = events.map(|event| with_node(event, member)).collect().await;
        Ok::<_, ApiError>(events)
    });
    let mut all = Vec::new();
    for events in join_all(requests).await {
        match events {
            Ok(events) => all.extend(events),
            Err(error) if error.status.is_client_error() => return Err(error),
            Err(error) => tracing::debug!(reason = error.message, "cannot read a node's events"),
        }
    }
    all.retain(|event| event["Type"].is_string());
    all.sort_by_key(nanos);
    Ok(all)
}

/// Forwards live events from all nodes until the client disconnects.
async fn follow(api: Arc<Api>, wanted: Subscription, since: i128, events: mpsc::Sender<Value>) {
    // Maps each node ID to the time from which to resume its event stream, or to `None` while the
    // stream is open.
    let mut resume_at: HashMap<String, Option<i128>> = HashMap::new();
    let mut followed = JoinSet::new();
    loop {
        if let Ok(members) = Members::of(&api).await {
            for member in members.ready() {
                let from = match resume_at.insert(member.node.id.clone(), None) {
                    // This node's event stream is already open.
                    Some(None) => continue,
                    Some(Some(last)) => last,
                    None => since,
                };
                let request = wanted.request(&members, member, from, None);
                let (api, member, events) = (Arc::clone(&api), member.clone(), events.clone());
                followed.spawn(async move {
                    let last = follow_node(&api, &member, request, from, &events).await;
                    (member.node.id, last)
                });
            }
        }
        tokio::select! {
            () = events.closed() => return,
            () = tokio::time::sleep(REFRESH_INTERVAL) => {}
        }
        while let Some(ended) = followed.try_join_next() {
            if let Ok((node, last)) = ended {
                resume_at.insert(node, Some(last));
            }
        }
    }
}

/// Forwards a node's events until its stream ends. Returns the time at which to resume.
async fn follow_node(
    api: &Api,
    member: &Member,
    request: NodeRequest,
    since: i128,
    events: &mpsc::Sender<Value>,
) -> i128 {
    let mut last = since;
    let Ok(response) = send(api, member, request, LIST_TIMEOUT).await else {
        return last;
    };
    let mut lines = lines(response);
    while let Some(event) = lines.next().await {
        // A line without a `Type` is not an event but the error for a broken connection.
        if !event["Type"].is_string() {
            break;
        }
        last = last.max(nanos(&event) + 1);
        if events.send(with_node(event, member)).await.is_err() {
            break;
        }
    }
    last
}

/// `docker events`
pub async fn stream(req: ApiRequest) -> ApiResult {
    let time = |name: &str| -> Result<Option<i128>, ApiError> {
        let at = parse_time(req.query.get(name)).map_err(ApiError::bad_request)?;
        Ok(at.map(|at| i128::from(at.seconds) * 1_000_000_000 + i128::from(at.nanos)))
    };
    let (since, until) = (time("since")?, time("until")?);
    let api = Arc::clone(&req.api);
    let members = Members::of(&api).await?;
    let wanted = Subscription {
        filters: req.filters()?,
        local_node_id: api.node_info().await?.node_id,
    };
    let now = Timestamp::now().as_nanosecond();
    // Past events are left out only if the request has neither time.
    let history = match since.or(until.map(|_| 0)) {
        Some(since) => {
            let until = until.map_or(now, |until| until.min(now));
            past(&api, &wanted, &members, since, until).await?
        }
        None => Vec::new(),
    };
    let history = futures::stream::iter(history).map(|event| line(&event));
    let left = until.map(|until| u64::try_from(until - now).unwrap_or_default());
    if left == Some(0) {
        return Ok(response::stream("application/json", history));
    }
    let (events, live) = mpsc::channel(QUEUE_MAX);
    tokio::spawn(follow(api, wanted, now + 1, events));
    let end = async move {
        match left {
            Some(left) => tokio::time::sleep(Duration::from_nanos(left)).await,
            None => std::future::pending().await,
        }
    };
    let live = ReceiverStream::new(live).map(|event| line(&event));
    let all = history.chain(live.take_until(end.boxed()));
    Ok(response::stream("application/json", all))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::members::tests::node;
    use super::*;

    #[test]
    fn only_the_local_manager_is_queried_for_swarm_events() {
        let members = Members::new(vec![node("n1", "h1"), node("n2", "h2")]);
        let filters_for = |filters: &str, node: &str| {
            let wanted = Subscription {
                filters: Filters::parse(filters).unwrap(),
                local_node_id: "n1".to_owned(),
            };
            let member = members.by_id(node).unwrap();
            let request = wanted.request(&members, member, 1_500_000_000, None);
            assert_eq!(request.query.get("since"), "1.500000000");
            request.query.get("filters").to_owned()
        };
        assert_eq!(filters_for("", "n1"), "");
        assert_eq!(filters_for("", "n2"), r#"{"scope":["local"]}"#);
        assert_eq!(
            filters_for(r#"{"scope":["swarm"]}"#, "n2"),
            r#"{"scope":["none"]}"#
        );
        let web = r#"{"container":["h1/web"]}"#;
        assert_eq!(filters_for(web, "n1"), r#"{"container":["web"]}"#);
        assert_eq!(
            filters_for(web, "n2"),
            r#"{"container":["h1/web"],"scope":["local"]}"#
        );
    }

    #[test]
    fn events_have_the_clusters_names_and_their_nodes() {
        let members = Members::new(vec![node("n2", "h2")]);
        let named = |kind: &str, attributes: Value| {
            let event =
                json!({"Type": kind, "scope": "local", "Actor": {"Attributes": attributes}});
            let event = with_node(event, members.by_id("n2").unwrap());
            let attributes = &event["Actor"]["Attributes"];
            assert_eq!(attributes["node.name"], "h2");
            attributes["name"].as_str().unwrap().to_owned()
        };
        assert_eq!(named("container", json!({"name": "web"})), "h2/web");
        assert_eq!(
            named("container", json!({"name": "web", ENTRY_LABEL: "e"})),
            "web"
        );
        assert_eq!(named("image", json!({"name": "nginx"})), "nginx");
    }
}
