//! `docker events` for one node: cluster events from this manager's event log, and local events.
//!
//! If a client reads too slowly and events are dropped, its stream ends. Task events, and events
//! too old to be in memory, come from the manager's on-disk journal. Docker has no task events, so
//! they are sent only to clients that filter by `type=task` or `task=NAME`.

pub mod changes;
mod filter;
mod journal;

use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::stream::{self, BoxStream};
use futures::{FutureExt as _, Stream, StreamExt as _};
use serde_json::json;
use swarm_docker_api::swarm::event::{Actor, Event};
use swarm_docker_api::time::{parse_time, unix_nanos};
use swarm_engine::Containers;
use swarm_proto::v1::ObjectKind;
use tokio::sync::broadcast;

use crate::request::ApiRequest;
use crate::response::{self, ApiError, ApiResult};

/// Object kinds whose events are sent by default.
const KINDS: [ObjectKind; 5] = [
    ObjectKind::Node,
    ObjectKind::Service,
    ObjectKind::Network,
    ObjectKind::Secret,
    ObjectKind::Config,
];

/// `docker events`
pub async fn stream(req: ApiRequest) -> ApiResult {
    let filters = req.filters()?;
    let time = |name: &str| parse_time(req.query.get(name)).map_err(ApiError::bad_request);
    let (since, until) = (time("since")?, time("until")?);
    let (since, until) = (
        since.as_ref().map(unix_nanos),
        until.as_ref().map(unix_nanos),
    );
    if let (Some(since), Some(until)) = (since, until)
        && since > until
    {
        return Err(ApiError::bad_request(format!(
            "`since` time ({}) cannot be after `until` time ({})",
            req.query.get("since"),
            req.query.get("until")
        )));
    }
    // Past events are left out only if the request has neither time.
    let since = since.or(until.map(|_| 0));
    let (last, new) = req.api.events().listen();
    let cluster_since = last.first().map(|event| event.time_nano);
    let local = req.api.containers().map(Containers::events);
    let (local, local_new) =
        local.map_or_else(Default::default, |events| (events.past, Some(events.next)));
    let local = local.iter().map(|event| local_event(event));
    let mut last: Vec<Arc<Event>> = last.into_iter().chain(local).collect();
    let now = changes::now();
    let wants_tasks =
        !filters.of("task").is_empty() || filters.of("type").iter().any(|kind| kind == "task");
    if let Some(since) = since {
        let known_since = cluster_since.unwrap_or(now);
        let older = journal::before(&req.api, &KINDS, since, until, known_since).await;
        last.extend(older);
        if wants_tasks {
            last.extend(journal::before(&req.api, &[ObjectKind::Task], since, until, now).await);
        }
    }
    last.sort_by_key(|event| event.time_nano);
    let tasks = if wants_tasks && until.is_none_or(|until| until > now) {
        journal::follow(&req.api, &[ObjectKind::Task], now, until).await?
    } else {
        stream::pending().boxed()
    };
    let wanted = move |event: &Arc<Event>| {
        filter::passes(event, &filters) && until.is_none_or(|until| event.time_nano <= until)
    };
    let last = last.into_iter();
    let last: Vec<_> = last
        .filter(|event| since.is_some_and(|since| event.time_nano >= since) && wanted(event))
        .map(|event| line(&event))
        .collect();
    let local_new = match local_new {
        Some(local) => until_lagged(local).map(|event| local_event(&event)).boxed(),
        None => stream::pending().boxed(),
    };
    // End the stream if a receiver lags and drops events, so that the client notices the loss.
    let live = until_first_end([until_lagged(new).boxed(), local_new, tasks]);
    let live = live.filter_map(move |event| ready(wanted(&event).then(|| line(&event))));
    let end = async move {
        match until {
            Some(until) => {
                let left = u64::try_from(until.saturating_sub(now)).unwrap_or(0);
                tokio::time::sleep(Duration::from_nanos(left)).await;
            }
            None => std::future::pending().await,
        }
    };
    let events = stream::iter(last).chain(live.take_until(end.boxed()));
    Ok(response::stream("application/json", events))
}

/// Converts an event about a node-local object.
fn local_event(event: &swarm_engine::Event) -> Arc<Event> {
    let actor = Actor {
        id: event.actor.clone(),
        attributes: event.attributes.clone(),
    };
    Arc::new(Event::local(
        event.kind.as_str(),
        event.action.clone(),
        actor,
        event.time_nanos,
    ))
}

/// Merges streams, and ends as soon as one of them ends.
fn until_first_end(sources: [BoxStream<'static, Arc<Event>>; 3]) -> impl Stream<Item = Arc<Event>> {
    let sources = sources.map(|source| source.map(Some).chain(stream::iter([None])).boxed());
    stream::select_all(sources)
        .scan((), |(), event| ready(event))
        .boxed()
}

/// Streams broadcast events, ending if the receiver lags.
fn until_lagged<T: Clone + Send + 'static>(
    new: broadcast::Receiver<T>,
) -> impl Stream<Item = T> + Send + 'static {
    stream::unfold(new, |mut new| async move {
        new.recv().await.ok().map(|event| (event, new))
    })
}

fn line(event: &Event) -> Bytes {
    format!("{}\n", json!(event)).into()
}
