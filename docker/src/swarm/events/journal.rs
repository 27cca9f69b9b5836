//! Reads events from the manager's on-disk journal.

use std::sync::Arc;

use futures::StreamExt as _;
use futures::stream::BoxStream;
use prost_types::Timestamp;
use swarm_docker_api::swarm::event::Event;
use swarm_proto::v1::{EventsRequest, ObjectKind};
use tonic::Status;

use crate::api::Api;

/// Reads events from the manager's on-disk journal between `since` and `until`. `known` is the time
/// from which the caller already has the events; only earlier ones are returned.
pub(super) async fn before(
    api: &Api,
    kinds: &[ObjectKind],
    since: i64,
    until: Option<i64>,
    known: i64,
) -> Vec<Arc<Event>> {
    if since >= known {
        return Vec::new();
    }
    let end = until.map_or(known, |until| until.min(known));
    let Ok(events) = follow(api, kinds, since, Some(end)).await else {
        return Vec::new();
    };
    let events = events.filter(|event| std::future::ready(event.time_nano < known));
    events.collect().await
}

/// Streams past and new journal events from `since` to `until`. This node must be a manager.
pub(super) async fn follow(
    api: &Api,
    kinds: &[ObjectKind],
    since: i64,
    until: Option<i64>,
) -> Result<BoxStream<'static, Arc<Event>>, Status> {
    let time = |nanos: i64| Timestamp {
        seconds: nanos.div_euclid(1_000_000_000),
        nanos: i32::try_from(nanos.rem_euclid(1_000_000_000)).unwrap_or_default(),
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
