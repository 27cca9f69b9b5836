//! Converts changes in the store to Docker's events.

use std::collections::BTreeMap;
use std::time::SystemTime;

use swarm_docker_api::swarm::event::{Actor, Event};
use swarm_docker_api::time::unix_nanos;
use swarm_proto::v1::{Meta, Node, Service, ServiceSpec, WatchAction, object, service_mode};

/// Converts a store change to a Docker event. Returns `None` for the watch's initial snapshot, for
/// the progress of a job, and for node updates that change no field visible in Docker's API.
pub(super) fn docker_event(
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
                if old.spec == service.spec && old.runs != service.runs {
                    return None;
                }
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
    let actor = Actor {
        id: id.clone(),
        attributes,
    };
    Some(Event::swarm(
        kind,
        word.to_owned(),
        actor,
        at(action, meta.as_ref()),
    ))
}

/// Returns an event's time: the stored timestamp, or the current time for a removal.
fn at(action: WatchAction, meta: Option<&Meta>) -> i64 {
    let stored = meta.and_then(|meta| match action {
        WatchAction::Create => meta.created_at,
        WatchAction::Update => meta.updated_at,
        _ => None,
    });
    stored.as_ref().map_or_else(now, unix_nanos)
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
            .actor
            .attributes
            .iter()
            .map(|(k, v)| format!("{k}={v}"))
            .collect();
        assert_eq!(attributes, ["name=web", "replicas.new=3", "replicas.old=2"]);
        assert_eq!(docker_event(WatchAction::Snapshot, &service(3), None), None);
        let node = object::Object::Node(Node::default());
        assert_eq!(docker_event(WatchAction::Update, &node, Some(&node)), None);
    }
}
