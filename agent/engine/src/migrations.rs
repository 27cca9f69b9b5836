//! Converts the records of standalone containers that earlier releases have stored.

use swarm_network::bridges;
use swarm_proto::ContainerId;
use swarm_proto::id::docker_id;
use swarm_proto::v1::Container;

use crate::link::Link;
use crate::shared::volumes_of;

/// Gives the records today's shape, when they are loaded.
pub(crate) fn containers(all: &mut [Container]) {
    let known: Vec<Known> = all.iter().map(Known::of).collect();
    for container in all {
        list_named_volumes(container);
        resolve_links(container, &known);
    }
}

/// Up to level 7, only the request of a container says which volumes its user has named.
fn list_named_volumes(container: &mut Container) {
    let is_unlisted = |name: &&str| !container.named_volumes.iter().any(|it| it == name);
    let named = volumes_of(container).filter(|name| container.docker_config.contains(name));
    let unlisted: Vec<String> = named.filter(is_unlisted).map(str::to_owned).collect();
    container.named_volumes.extend(unlisted);
}

/// What a link may call a container.
struct Known {
    id: String,
    name: String,
    docker_id: String,
}

impl Known {
    fn of(container: &Container) -> Self {
        Self {
            id: container.id.clone(),
            name: container.name.clone(),
            docker_id: docker_id(&ContainerId::from(&container.id)),
        }
    }
}

/// A link without an ID has what its user wrote, which may be a Docker ID or its prefix.
fn resolve_links(container: &mut Container, known: &[Known]) {
    let endpoints = container
        .networking
        .iter_mut()
        .flat_map(|it| &mut it.endpoints);
    let endpoints = endpoints.filter(|it| it.network_id == bridges::DEFAULT);
    for text in endpoints.flat_map(|it| &mut it.links) {
        let link = Link::parse(text);
        if !link.id.is_empty() || link.name.is_empty() {
            continue;
        }
        let by_name = known.iter().find(|it| it.name == link.name);
        let by_prefix = || known.iter().find(|it| it.docker_id.starts_with(link.name));
        if let Some(Known { id, name, .. }) = by_name.or_else(by_prefix) {
            *text = Link { id, name, ..link }.text();
        }
    }
}

#[cfg(test)]
mod tests {
    use swarm_proto::v1::{ContainerEndpoint, ContainerNetworking};

    use super::*;

    fn container(id: &str, name: &str, links: &[&str]) -> Container {
        let endpoint = ContainerEndpoint {
            network_id: bridges::DEFAULT.to_owned(),
            links: links.iter().map(|&it| it.to_owned()).collect(),
            ..ContainerEndpoint::default()
        };
        Container {
            id: id.to_owned(),
            name: name.to_owned(),
            networking: Some(ContainerNetworking {
                endpoints: vec![endpoint],
                ..ContainerNetworking::default()
            }),
            ..Container::default()
        }
    }

    #[test]
    fn a_link_gets_the_id_of_the_container_that_it_names() {
        let short = format!("{}:store", &docker_id(&ContainerId::from("c1"))[..12]);
        let links = [&short, "db", "gone:old", "c9/db:other"];
        let mut all = [container("c1", "db", &[]), container("c2", "web", &links)];
        containers(&mut all);
        let resolved = ["c1/db:store", "c1/db:db", "gone:old", "c9/db:other"];
        assert_eq!(all[1], container("c2", "web", &resolved));
    }
}
