//! The dashboard's view of the cluster, as small JSON objects that are updated individually. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde_json::{Value, json};
use swarm_insight::report::{Facts, report};
use swarm_insight::why::{View, service_health};
use swarm_manager::orchestrator::view::{availability, is_lost, is_wanted};
use swarm_proto::task_state;
use swarm_proto::v1::service_mode::Mode;
use swarm_proto::v1::{
    NodeAvailability, Service, ServiceSpec, Severity, Task, TaskState, UpdateState,
};
use swarm_store::State;

/// JSON text of each object, keyed by section (such as "nodes") and ID. An object is resent to
/// browsers when its text changes.
pub type Model = BTreeMap<(&'static str, String), String>;

/// Builds the dashboard's view of the cluster. `facts` holds what the replicated state lacks, such
/// as the current leader and the nodes' host information.
#[must_use]
pub fn model(state: &State, now: Duration, facts: &Facts) -> Model {
    let view = View::new(state, now);
    let mut model = Model::new();
    let mut put = |section, id: &str, value: Value| {
        model.insert((section, id.to_owned()), value.to_string());
    };
    for node in state.nodes() {
        let known = node.description.clone().unwrap_or_default();
        let resources = known.resources.unwrap_or_default();
        put(
            "nodes",
            &node.id,
            json!({
                "name": if known.hostname.is_empty() { &node.id } else { &known.hostname },
                "up": !is_lost(node),
                "availability": match availability(node) {
                    NodeAvailability::Active => "active",
                    NodeAvailability::Pause => "pause",
                    NodeAvailability::Drain => "drain",
                },
                "manager": node.manager_status.is_some(),
                "leader": facts.leader.as_ref().is_some_and(|leader| leader.as_str() == node.id),
                "cpus": resources.nano_cpus / 1_000_000_000,
                "memory": resources.memory_bytes,
                "problems": known.problems,
            }),
        );
    }
    for service in state.services() {
        let health = service_health(&view, service);
        let trouble = health.worst();
        let reason = service.reason.as_ref().map(|reason| reason.message.clone());
        put(
            "services",
            &service.id,
            json!({
                "name": service.name(),
                "image": image(service.spec.as_ref()),
                "previousImage": service.history.last().map(|kept| image(kept.spec.as_ref())),
                "range": range(service),
                "mode": mode(service),
                "wanted": health.wanted,
                "running": health.running,
                "trouble": reason.or(trouble.map(|replica| format!("{}: {}", replica.name, replica.state.brief))),
                "waits": trouble.is_some_and(|replica| replica.state.is_transient()),
                "updating": service.update_status.as_ref().is_some_and(|status| {
                    matches!(status.state(), UpdateState::Updating | UpdateState::RollbackStarted)
                }),
                "ports": service.endpoint.iter().flat_map(|endpoint| &endpoint.ports)
                    .map(|port| format!("{}:{}/{}", port.published_port, port.target_port, port.protocol().word()))
                    .collect::<Vec<_>>(),
                "networks": networks(service),
            }),
        );
        for replica in &health.replicas {
            // Show the replica's newest task that should be running, or else its most recent task.
            let current = replica.tasks.iter().rev().find(|task| is_wanted(task));
            if let Some(task) = current.or(replica.tasks.last()) {
                put(
                    "tasks",
                    &task.id,
                    json!({
                        "name": replica.name,
                        "service": task.service_id,
                        "node": task.node_id,
                        "state": task_state::name(task.state()),
                        "well": replica.state.healthy,
                        "runs": replica.state.runs,
                        "waits": replica.state.is_transient(),
                        "text": replica.state.brief,
                        "since": since(task),
                    }),
                );
            }
        }
    }
    for network in state.networks().filter(|network| !network.removing) {
        let subnets = network
            .subnets
            .iter()
            .filter_map(|subnet| subnet.pool.as_ref());
        let subnets: Vec<&str> = subnets.map(|pool| pool.subnet.as_str()).collect();
        put(
            "networks",
            &network.id,
            json!({"name": network.name(), "subnets": subnets}),
        );
    }
    // Omit the text of findings about services: it contains elapsed times, so it would change and
    // be resent on every refresh. The service's "trouble" field already gives the cause.
    let findings = report(&view, facts).findings.into_iter();
    let findings: Vec<Value> = findings
        .filter(|finding| finding.severity() != Severity::Note)
        .map(|finding| {
            json!({
                "error": finding.severity() == Severity::Error,
                "subject": finding.subject,
                "text": if finding.subject.starts_with("service ") { "" } else { &finding.text },
                "advice": finding.advice,
            })
        })
        .collect();
    let findings: BTreeSet<String> = findings.iter().map(Value::to_string).collect();
    for (at, finding) in findings.into_iter().enumerate() {
        model.insert(("findings", format!("{at:04}")), finding);
    }
    let about = json!({
        "cluster": state.cluster().map_or("", |cluster| &cluster.id),
        "outdated": facts.outdated,
    });
    model.insert(("about", String::new()), about.to_string());
    model
}

/// Formats an autoscaled service's minimum and maximum replica counts, such as "2..10".
fn range(service: &Service) -> Option<String> {
    let range = service.spec.as_ref()?.autoscale()?;
    Some(format!("{}..{}", range.min, range.max))
}

fn image(spec: Option<&ServiceSpec>) -> String {
    let task = spec.and_then(|spec| spec.task.as_ref());
    let container = task.and_then(|task| task.container.as_ref());
    let image = container.map_or("", |container| &container.image);
    image.split('@').next().unwrap_or_default().to_owned()
}

fn mode(service: &Service) -> &'static str {
    match service.spec.as_ref().and_then(|spec| spec.mode?.mode) {
        Some(Mode::Global(_)) => "global",
        Some(Mode::ReplicatedJob(_) | Mode::GlobalJob(_)) => "job",
        Some(Mode::Replicated(_)) | None => "replicated",
    }
}

fn networks(service: &Service) -> Vec<&str> {
    let task = service.spec.as_ref().and_then(|spec| spec.task.as_ref());
    let networks = task.into_iter().flat_map(|task| &task.networks);
    networks.map(|network| network.target.as_str()).collect()
}

/// Returns when the task entered its current state, in seconds since the Unix epoch.
fn since(task: &Task) -> i64 {
    let status = task.status.as_ref();
    let entered = match task.state() {
        TaskState::Running => task.running_since,
        _ => status.and_then(|status| status.timestamp),
    };
    entered.map_or(0, |at| at.seconds)
}

/// Encodes the full model as one message.
#[must_use]
pub fn whole(model: &Model) -> String {
    message(model.iter().map(|(key, value)| (key, Some(value))), true)
}

/// Encodes the changes between two models as a message. Returns `None` if they are equal.
#[must_use]
pub fn difference(before: &Model, after: &Model) -> Option<String> {
    let changed = after
        .iter()
        .filter(|(key, value)| before.get(*key) != Some(*value));
    let gone = before.keys().filter(|key| !after.contains_key(*key));
    let changes: Vec<_> = changed
        .map(|(key, value)| (key, Some(value)))
        .chain(gone.map(|key| (key, None)))
        .collect();
    (!changes.is_empty()).then(|| message(changes.into_iter(), false))
}

/// Encodes a message such as `{"whole":true,"tasks":{"id":{…},"gone":null}}`.
fn message<'a>(
    changes: impl Iterator<Item = (&'a (&'static str, String), Option<&'a String>)>,
    is_whole: bool,
) -> String {
    let mut sections: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    for ((section, id), value) in changes {
        let value = value.map_or("null", String::as_str);
        sections
            .entry(section)
            .or_default()
            .push(format!("{}:{value}", Value::from(id.as_str())));
    }
    let sections = sections.into_iter();
    let sections =
        sections.map(|(section, items)| format!("\"{section}\":{{{}}}", items.join(",")));
    let parts: Vec<String> = std::iter::once(format!("\"whole\":{is_whole}"))
        .chain(sections)
        .collect();
    format!("{{{}}}", parts.join(","))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(items: &[(&'static str, &str, &str)]) -> Model {
        let items = items
            .iter()
            .map(|(section, id, value)| ((*section, (*id).to_owned()), (*value).to_owned()));
        items.collect()
    }

    #[test]
    fn only_changes_are_sent() {
        let before = of(&[
            ("nodes", "a", "1"),
            ("tasks", "t", "1"),
            ("tasks", "u", "1"),
        ]);
        let after = of(&[
            ("nodes", "a", "1"),
            ("tasks", "t", "2"),
            ("tasks", "v", "1"),
        ]);
        let changes: Value = serde_json::from_str(&difference(&before, &after).unwrap()).unwrap();
        assert_eq!(
            changes,
            json!({"whole": false, "tasks": {"t": 2, "v": 1, "u": null}})
        );
        assert_eq!(difference(&after, &after), None);
        let all: Value = serde_json::from_str(&whole(&before)).unwrap();
        assert_eq!(
            all,
            json!({"whole": true, "nodes": {"a": 1}, "tasks": {"t": 1, "u": 1}})
        );
    }
}
