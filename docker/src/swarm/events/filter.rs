//! Matches events against a client's filters. Pure.

use swarm_docker_api::swarm::event::Event;

use crate::filters::Filters;

/// Returns whether the event matches a client's filters.
pub(super) fn passes(event: &Event, filters: &Filters) -> bool {
    // "nginx" also matches "nginx:latest".
    let of_image = |wanted: &String| {
        let image = event.actor.attributes.get("image");
        image.is_some_and(|image| {
            image == wanted
                || image
                    .rsplit_once(':')
                    .is_some_and(|(name, _)| name == wanted)
        })
    };
    if event.kind == "container" && filters.of("image").iter().any(of_image) {
        return passes(event, &filters.without(&["image"]));
    }
    let name = event.actor.attributes.get("name");
    let named = |wanted: &String| *wanted == event.actor.id || name == Some(wanted);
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
}
