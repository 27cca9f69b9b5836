//! The loop that watches the store and records cluster events, while this node is a manager.

use std::collections::HashMap;
use std::time::Duration;

use swarm_proto::v1::{ObjectKind, WatchAction, WatchRequest, object};
use tonic::Status;

use super::changes::docker_event;
use crate::api::Api;

/// Delay before the watch is retried, for example on a node that is not a manager.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Object kinds whose events are sent by default.
pub(super) const KINDS: [ObjectKind; 5] = [
    ObjectKind::Node,
    ObjectKind::Service,
    ObjectKind::Network,
    ObjectKind::Secret,
    ObjectKind::Config,
];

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
