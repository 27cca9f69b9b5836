//! Links (`--link`) on the default bridge, which has no service discovery. A link adds a line to
//! `/etc/hosts` and environment variables. On other networks, the DNS server resolves links.

use swarm_network::bridges;
use swarm_proto::v1::{Container, ContainerNetworking};

use crate::error::ContainerError;
use crate::link::Link;
use crate::registry::{Registry, default_bridge_links, link_target};
use crate::sandbox::{Mode, mode};
use crate::view::LinkView;

/// Records the ID of each linked container, so that the link survives a rename.
///
/// # Errors
/// Fails if a linked container does not exist or uses host networking.
pub(crate) fn resolve(
    registry: &Registry,
    networking: &mut ContainerNetworking,
) -> Result<(), ContainerError> {
    let endpoints = networking.endpoints.iter_mut();
    let endpoints = endpoints.filter(|endpoint| endpoint.network_id == bridges::DEFAULT);
    for text in endpoints.flat_map(|endpoint| &mut endpoint.links) {
        let link = Link::parse(text);
        let child = registry.find(link.name).map_err(|error| {
            let name = link.name;
            ContainerError::invalid(format!("could not get container for {name}: {error}"))
        })?;
        let child = &child.container;
        if mode(child.networking.as_ref()) == Mode::Host {
            return Err(ContainerError::invalid(
                "conflicting options: host type networking can't be used with links. This would result in undefined behavior",
            ));
        }
        let (id, name) = (child.id.as_str(), child.name.as_str());
        *text = Link { id, name, ..link }.text();
    }
    Ok(())
}

/// Lists the links of all containers.
pub(crate) fn list(registry: &Registry) -> Vec<LinkView> {
    let mut parents = registry.standalone();
    parents.retain(|parent| default_bridge_links(parent).next().is_some());
    if parents.is_empty() {
        return Vec::new();
    }
    let all = registry.all();
    let mut links = Vec::new();
    for parent in &parents {
        links.extend(default_bridge_links(parent).filter_map(|link| {
            Some(LinkView {
                parent: parent.name.clone(),
                child: link_target(&all, link)?.container.name.clone(),
                alias: link.alias.to_owned(),
            })
        }));
    }
    links
}

/// Returns a copy of the record with the `/etc/hosts` entries and the variables of its links.
///
/// # Errors
/// Fails if `require_all` is set and a linked container is missing or not running. Otherwise such
/// links are skipped.
pub(crate) fn linked(
    registry: &Registry,
    container: &Container,
    require_all: bool,
) -> Result<Container, ContainerError> {
    let mut linked = container.clone();
    let spec = linked.spec.get_or_insert_default();
    let mut variables = Vec::new();
    for link in default_bridge_links(container) {
        let (parent, alias) = (&container.name, link.alias);
        let all = registry.all();
        let child = link_target(&all, link);
        match (child, child.and_then(|child| address(&child.container))) {
            (Some(child), Some(address)) => {
                spec.hosts.push(format!("{alias}:{address}"));
                variables.extend(link_variables(parent, alias, &child.container, address));
            }
            _ if !require_all => {}
            (Some(child), None) => {
                let text = format!(
                    "Cannot link to a non running container: /{} AS /{parent}/{alias}",
                    child.container.name
                );
                return Err(ContainerError::invalid(text).temporary_if(!child.is_running()));
            }
            (None, _) => {
                let text = format!("could not get container for {}", link.name);
                return Err(ContainerError::invalid(text));
            }
        }
    }
    // Prepended, so that the container's own variables take precedence.
    spec.env.splice(..0, variables);
    Ok(linked)
}

/// Returns the container's address on the default bridge, without the prefix length.
fn address(container: &Container) -> Option<&str> {
    let mut endpoints = container.networking.iter().flat_map(|one| &one.endpoints);
    let endpoint = endpoints.find(|endpoint| endpoint.network_id == bridges::DEFAULT)?;
    let address = endpoint.address.split('/').next()?;
    Some(address).filter(|address| !address.is_empty())
}

/// Returns Docker's legacy link variables: the linked container's ports, name and environment.
fn link_variables(container: &str, alias: &str, other: &Container, address: &str) -> Vec<String> {
    let prefix = alias.to_uppercase().replace('-', "_");
    let config: serde_json::Value = serde_json::from_str(&other.docker_config).unwrap_or_default();
    let exposed = config["Config"]["ExposedPorts"].as_object();
    let ports = exposed.into_iter().flat_map(|ports| ports.keys());
    let mut ports: Vec<(u16, &str)> = ports
        .filter_map(|port| port.split_once('/'))
        .filter_map(|(port, protocol)| Some((port.parse().ok()?, protocol)))
        .collect();
    // The first TCP port also provides the plain `_PORT` variable.
    ports.sort_by_key(|(port, protocol)| (*protocol != "tcp", *port));
    let mut variables = Vec::new();
    if let Some((port, protocol)) = ports.first() {
        variables.push(format!("{prefix}_PORT={protocol}://{address}:{port}"));
    }
    for (port, protocol) in ports {
        let one = format!("{prefix}_PORT_{port}_{}", protocol.to_uppercase());
        variables.extend([
            format!("{one}={protocol}://{address}:{port}"),
            format!("{one}_ADDR={address}"),
            format!("{one}_PORT={port}"),
            format!("{one}_PROTO={protocol}"),
        ]);
    }
    variables.push(format!("{prefix}_NAME=/{container}/{alias}"));
    let env = other.spec.iter().flat_map(|spec| &spec.env);
    let env = env.filter(|variable| {
        let name = variable.split('=').next();
        variable.contains('=') && !matches!(name, Some("HOME" | "PATH"))
    });
    variables.extend(env.map(|variable| format!("{prefix}_ENV_{variable}")));
    variables
}
