//! The paths of Docker Engine that stack files bind into their containers.

use std::path::Path;

/// The path at which Docker clients expect the API.
pub const SOCKET: &str = "/var/run/docker.sock";
/// Docker's data directory.
const DATA_DIR: &str = "/var/lib/docker";

/// How to get a builder whose images arrive on the node.
pub const CREATE_BUILDER: &str = "run `docker buildx create --name swarm --driver-opt default-load=true --use` once, and set BUILDX_BUILDER=swarm";
/// The directory of Docker's volumes, which has the same layout as ours.
pub const VOLUMES: &str = "/var/lib/docker/volumes";

/// Whether `path` is [`SOCKET`], also in its form below `/run`.
#[must_use]
pub fn is_socket(path: &str) -> bool {
    [SOCKET, "/run/docker.sock"]
        .map(Path::new)
        .contains(&Path::new(path))
}

/// Returns a warning with the alternative, if a bind mount's `source` is in Docker's data directory.
#[must_use]
pub fn data_dir_warning(source: &str) -> Option<String> {
    let inside = Path::new(source).strip_prefix(DATA_DIR).ok()?;
    let instead = if inside.starts_with("volumes") {
        return Some(format!(
            "the bind source {source:.200} leads to swarm's volumes only on a node that has no {VOLUMES}: where Docker has left one, bind /var/lib/swarm/volumes"
        ));
    } else if inside.starts_with("containers") {
        "read the logs through /var/run/docker.sock, or use the log driver journald, syslog, gelf or otlp"
    } else {
        "use the API at /var/run/docker.sock for logs and metrics, and /var/lib/swarm/volumes for volumes"
    };
    Some(format!(
        "the bind source {source:.200} is in Docker's data directory, where swarm stores nothing: {instead}"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_are_compared_by_their_components() {
        assert!(is_socket("//var/run/./docker.sock") && is_socket("/run/docker.sock"));
        assert!(!is_socket("/run/swarm/docker.sock") && !is_socket("/var/run"));
        for (source, instead) in [
            ("/var/lib/docker/", "logs and metrics"),
            (
                "/var/lib/docker/volumes/db/_data",
                "bind /var/lib/swarm/volumes",
            ),
            ("/var/lib/docker/containers", "log driver"),
        ] {
            assert!(data_dir_warning(source).unwrap().contains(instead));
        }
        assert_eq!(data_dir_warning("/var/lib/docker-registry"), None);
    }
}
