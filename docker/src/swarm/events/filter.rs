//! Matches events against a client's filters. Pure.

use swarm_docker_api::swarm::event::Event;
use swarm_runtime::image_service::repository_of;

use crate::filters::Filters;

/// Returns whether the event matches a client's filters.
pub(super) fn passes(event: &Event, filters: &Filters) -> bool {
    // "nginx" also matches "nginx:latest".
    let of_image = |wanted: &String| {
        let key = if event.kind == "image" {
            "name"
        } else {
            "image"
        };
        let names = event.actor.attributes.get(key).into_iter();
        let mut names = names.chain((event.kind == "image").then_some(&event.actor.id));
        names.any(|image| image == wanted || repository_of(image) == wanted)
    };
    if filters.of("image").iter().any(of_image) {
        return passes(event, &filters.without(&["image"]));
    }
    let keys = [Some(&event.actor.id), event.actor.attributes.get("name")];
    // As in Docker, a prefix of the ID or name matches. Tasks and images need the whole text, so
    // that "web.1" does not match "web.10".
    let named = |wanted: &String| {
        keys.into_iter().flatten().any(|key| match event.kind {
            "task" | "image" => key == wanted,
            _ => key.starts_with(wanted.as_str()),
        })
    };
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
        "plugin",
        "daemon",
    ];
    let about = of_kind.iter().filter(|kind| !filters.of(kind).is_empty());
    let about: Vec<_> = about.collect();
    filters.any("type", |kind| kind == event.kind)
        && filters.any("event", |action| {
            event.action == *action || event.action.split(':').next() == Some(action)
        })
        && filters.any("scope", |scope| scope == event.scope)
        && filters.labels(&event.actor.attributes)
        && (about.is_empty()
            || (about.iter().any(|kind| **kind == event.kind) && filters.any(event.kind, named)))
}

#[cfg(test)]
mod tests {
    use swarm_docker_api::swarm::event::Actor;

    use super::*;

    #[test]
    fn an_event_matches_by_kind_name_and_id() {
        let actor = Actor {
            id: "s1".to_owned(),
            attributes: [("name".to_owned(), "web".to_owned())].into(),
        };
        let event = Event::swarm("service", "update".to_owned(), actor, 0);
        let passes = |text: &str| passes(&event, &Filters::parse(text).unwrap());
        assert!(passes(r#"{"service":["web"],"event":["update"]}"#));
        assert!(passes(r#"{"service":["s1"],"container":["x"]}"#));
        assert!(!passes(r#"{"service":["api"]}"#));
        assert!(!passes(r#"{"container":["web"]}"#));
        assert!(!passes(r#"{"type":["node"]}"#));
    }

    #[test]
    fn a_container_matches_by_short_id_and_by_image_without_tag() {
        let actor = Actor {
            id: "c".repeat(64),
            attributes: [("image".to_owned(), "host:5000/a:1@sha256:0".to_owned())].into(),
        };
        let event = Event::local("container", "start".to_owned(), actor, 0);
        let passes = |text: &str| passes(&event, &Filters::parse(text).unwrap());
        assert!(passes(
            r#"{"container":["cccccccccccc"],"image":["host:5000/a"]}"#
        ));
        assert!(!passes(r#"{"image":["host"]}"#));
        assert!(!passes(r#"{"daemon":["x"]}"#));
    }
}
