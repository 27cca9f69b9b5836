//! Converts changes in the store to Docker's events.

use std::collections::BTreeMap;
use std::time::SystemTime;

use prost_types::Timestamp;
use swarm_docker_api::swarm::event::{Actor, Event};
use swarm_docker_api::time::unix_nanos;
use swarm_proto::v1::{Config, Meta, Network, Node, Secret, Service, ServiceSpec, service_mode};

/// An object whose changes are cluster events.
#[derive(Clone, Copy, Debug)]
#[allow(missing_docs)] // one variant for each kind
pub enum Subject<'a> {
    Node(&'a Node),
    Service(&'a Service),
    Network(&'a Network),
    Secret(&'a Secret),
    Config(&'a Config),
}

/// Converts a change to a Docker event; `old` is `None` for a creation, and `new` for a removal.
/// Returns `None` for the progress of a job, and for node updates that change no field visible in
/// Docker's API. A removal gets the time `proposed_at`, as in the journal.
#[must_use]
pub fn docker_event(
    old: Option<Subject<'_>>,
    new: Option<Subject<'_>>,
    proposed_at: Option<Timestamp>,
) -> Option<Event> {
    let mut changes = Changes::default();
    match (old, new) {
        (Some(Subject::Node(old)), Some(Subject::Node(new))) => {
            changes.of_node(old, new);
            if changes.0.is_empty() && old.spec == new.spec {
                return None;
            }
        }
        (Some(Subject::Service(old)), Some(Subject::Service(new))) => {
            if old.spec == new.spec && old.runs != new.runs {
                return None;
            }
            changes.of_service(old, new);
        }
        _ => {}
    }
    let (kind, id, meta, name) = match new.or(old)? {
        Subject::Node(node) => {
            let described = node.description.as_ref();
            let name = described.map_or("", |description| &description.hostname);
            ("node", &node.id, node.meta, name)
        }
        Subject::Service(service) => ("service", &service.id, service.meta, service.name()),
        Subject::Network(network) => ("network", &network.id, network.meta, network.name()),
        Subject::Secret(secret) => ("secret", &secret.id, secret.meta, secret.name()),
        Subject::Config(config) => ("config", &config.id, config.meta, config.name()),
    };
    let meta: Meta = meta.unwrap_or_default();
    let (action, at) = match (old, new) {
        (None, _) => ("create", meta.created_at),
        (_, None) => ("remove", proposed_at),
        _ => ("update", meta.updated_at),
    };
    let mut attributes = changes.0;
    attributes.insert("name".to_owned(), name.to_owned());
    let actor = Actor {
        id: id.clone(),
        attributes,
    };
    let at = at.as_ref().map_or_else(now, unix_nanos);
    Some(Event::swarm(kind, action.to_owned(), actor, at))
}

/// Returns the current time in nanoseconds since the Unix epoch.
pub(super) fn now() -> i64 {
    unix_nanos(&SystemTime::now().into())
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
            spec.map_or("", |spec| spec.availability().word())
        };
        let state = |node: &Node| {
            let status = node.status.as_ref();
            status.map_or("", |status| status.state().word())
        };
        self.of("availability", availability(old), availability(new));
        self.of("role", old.role().word(), new.role().word());
        self.of("state", state(old), state(new));
    }

    fn of_service(&mut self, old: &Service, new: &Service) {
        let (before, after) = (old.spec.as_ref(), new.spec.as_ref());
        let image = |spec: Option<&ServiceSpec>| {
            let container = spec.and_then(ServiceSpec::container);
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
            update.map_or("", |update| update.state().word())
        };
        self.of("image", &image(before), &image(after));
        self.of("replicas", &replicas(before), &replicas(after));
        self.of("updatestate", state(old), state(new));
    }
}

#[cfg(test)]
mod tests {
    use swarm_proto::v1::{Annotations, ReplicatedMode, ServiceMode};

    use super::*;

    fn service(replicas: u64) -> Service {
        Service {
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
        }
    }

    #[test]
    fn an_event_lists_the_changed_attributes() {
        let versions = [service(2), service(3)];
        let [old, new] = versions.each_ref().map(|one| Some(Subject::Service(one)));
        let event = docker_event(old, new, None).unwrap();
        let attributes: Vec<_> = event
            .actor
            .attributes
            .iter()
            .map(|(k, v)| format!("{k}={v}"))
            .collect();
        assert_eq!(attributes, ["name=web", "replicas.new=3", "replicas.old=2"]);
        assert_eq!(docker_event(None, new, None).unwrap().action, "create");
        assert_eq!(docker_event(old, None, None).unwrap().action, "remove");
        let node = Node::default();
        let node = Some(Subject::Node(&node));
        assert_eq!(docker_event(node, node, None), None);
    }
}
