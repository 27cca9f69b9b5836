//! Explanations, routes and events from the `Insight` API, as JSON.

use std::time::Duration;

use serde_json::{Value, json};
use swarm_docker_http::Services;
use swarm_manager::clock::system_clock;
use swarm_proto::defaults::MESSAGE_MAX;
use swarm_proto::time::timestamp;
use swarm_proto::v1::insight_client::InsightClient;
use swarm_proto::v1::{EventsRequest, ExplainRequest, Happening, ListRoutesRequest, ObjectKind};
use tonic::Status;

/// Maximum number of past events shown.
const EVENTS_SHOWN: usize = 300;
/// How far back the events go.
const EVENTS_SPAN: Duration = Duration::from_secs(3600);
/// How far back the audit log goes.
const AUDIT_SPAN: Duration = Duration::from_secs(7 * 24 * 3600);

/// Returns a client of this manager's Insight API.
pub fn insight(services: &Services) -> InsightClient<Services> {
    InsightClient::new(services.clone()).max_decoding_message_size(MESSAGE_MAX)
}

/// Returns the explanation that `swarm why` prints.
pub async fn why(services: &Services, section: &str, id: &str) -> Result<Value, Status> {
    let kind = match section {
        "services" => ObjectKind::Service,
        "tasks" => ObjectKind::Task,
        "nodes" => ObjectKind::Node,
        "networks" => ObjectKind::Network,
        "volumes" => ObjectKind::ClusterVolume,
        _ => return Err(Status::not_found("page not found")),
    };
    let request = ExplainRequest {
        kind: kind.into(),
        r#ref: id.to_owned(),
        stack: false,
    };
    let explanation = insight(services).explain(request).await?.into_inner();
    let parts = explanation.parts.iter().map(|part| {
        json!({"subject": part.title(), "well": part.healthy, "text": part.text, "lines": part.lines})
    });
    Ok(json!({
        "name": explanation.name,
        "well": explanation.healthy,
        "summary": explanation.summary,
        "parts": parts.collect::<Vec<_>>(),
        "advice": explanation.advice,
    }))
}

/// Returns the list that `swarm route ls` prints.
pub async fn routes(services: &Services) -> Result<Value, Status> {
    let listed = insight(services).list_routes(ListRoutesRequest {}).await?;
    let listed = listed.into_inner();
    let routes = listed.routes.into_iter().map(|status| {
        let route = status.route.unwrap_or_default();
        json!({
            "id": route.address(),
            "service": status.service_id,
            "port": route.port,
            "redirect": route.redirect,
            "state": status.state,
            "certificate": status.certificate,
            "expires": status.certificate_expires.map(|at| at.seconds),
            "rate": status.requests_per_second,
            "requests": status.requests,
            "errors": status.errors,
            "median": status.median_micros,
            "p95": status.p95_micros,
        })
    });
    Ok(json!({"routes": routes.collect::<Value>(), "missing": listed.missing}))
}

/// Returns whether an event is a normal step in a task's life. That includes waiting for a node,
/// which hundreds of tasks may report at once, and which the findings show.
fn is_routine(event: &Happening) -> bool {
    let waits = event.node_id.is_empty() && ["pending", "update"].contains(&event.action.as_str());
    event.kind() == ObjectKind::Task && (waits || !event.is_task_problem())
}

/// Returns recent events, newest first, of the objects that `refs` name, or of all objects if it is
/// empty. With `audit`, returns only the changes that users requested. Without `routine`, leaves
/// out the normal steps of tasks, so that they cannot displace the other events.
pub async fn events(
    services: &Services,
    refs: Vec<String>,
    audit: bool,
    routine: bool,
) -> Result<Value, Status> {
    let now = system_clock()();
    let span = if audit { AUDIT_SPAN } else { EVENTS_SPAN };
    let request = EventsRequest {
        since: Some(timestamp(now.saturating_sub(span))),
        until: Some(timestamp(now)),
        refs,
        by_people: audit,
        ..EventsRequest::default()
    };
    let mut messages = insight(services).events(request).await?.into_inner();
    let mut events = Vec::new();
    while let Some(message) = messages.message().await? {
        let received = message.events.into_iter();
        events.extend(received.filter(|event| routine || !is_routine(event)));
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
            "author": event.author.as_ref().map(|author| &author.name),
            "from": event.author.as_ref().map(|author| &author.from),
        })
    });
    Ok(shown.collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_failures_and_warnings_of_tasks_are_not_routine() {
        for (action, node, detail, expected) in [
            ("running", "h1", "", true),
            ("assigned", "h1", "on h1", true),
            ("complete", "h1", "the container exited with code 0", true),
            ("pending", "", "no suitable node", true),
            ("unhealthy", "h1", "", false),
            ("running", "h1", "volume data is new and empty", false),
            ("update", "h1", "volume data is new and empty", false),
        ] {
            let event = Happening {
                kind: ObjectKind::Task.into(),
                action: action.to_owned(),
                detail: detail.to_owned(),
                node: node.to_owned(),
                node_id: node.to_owned(),
                ..Happening::default()
            };
            assert_eq!(is_routine(&event), expected, "{event:?}");
        }
    }
}
