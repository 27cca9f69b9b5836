//! Warnings about bind mounts that expect Docker Engine on the node. Pure.

use swarm_proto::docker_paths::{self, SOCKET};
use swarm_proto::v1::{MountType, ServiceSpec};
use swarm_store::State;

/// Maximum number of warnings for one service, and of nodes that one warning names.
const SHOWN_MAX: usize = 5;

/// Returns the warnings about the service's bind mounts, one sentence each.
pub(super) fn warnings(state: &State, spec: &ServiceSpec) -> Vec<String> {
    let containers = spec.task.iter().flat_map(|task| &task.container);
    containers
        .flat_map(|container| &container.mounts)
        .filter(|mount| mount.r#type() == MountType::Bind)
        .filter_map(|mount| {
            if docker_paths::is_socket(&mount.source) {
                foreign_socket(state)
            } else {
                docker_paths::data_dir_warning(&mount.source)
            }
        })
        .take(SHOWN_MAX)
        .map(|warning| format!("service {}: {warning}", spec.name()))
        .collect()
}

fn foreign_socket(state: &State) -> Option<String> {
    let mut hosts: Vec<&str> = state
        .nodes()
        .flat_map(|node| &node.description)
        .filter(|described| described.foreign_docker_socket)
        .map(|described| described.hostname.as_str())
        .collect();
    hosts.sort_unstable();
    let more = match hosts.len() {
        0 => return None,
        1..=SHOWN_MAX => String::new(),
        count => format!(" and {} more nodes", count - SHOWN_MAX),
    };
    hosts.truncate(SHOWN_MAX);
    Some(format!(
        "{SOCKET} is not swarmd's socket on {}{more}, so a task there does not see this cluster: \
         set `docker-socket = \"tasks\"` in /etc/swarm/swarmd.toml and restart swarmd, or bind \
         /run/swarm/docker.sock",
        hosts.join(", ")
    ))
}
