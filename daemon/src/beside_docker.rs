//! Chooses the default ports of a node whose host is also a node of a Docker Swarm. Pure.

use swarm_proto::defaults::{API_PORT, DATA_PATH_PORT};
use swarm_proto::network::tunnel_port;
use swarm_proto::v1::PortProtocol::{self, Tcp, Udp};

/// The port on which every node of a Docker Swarm listens for gossip. It is also the default of
/// other programs that use the library memberlist.
const GOSSIP_PORT: u16 = 7946;
/// The first alternative to a default port is this much higher, and as many ports are tried.
const OFFSET: u16 = 100;

/// Returns the port for the managers' API, if Docker Swarm has the default one.
pub(crate) fn api_port(
    has_docker: bool,
    is_taken: impl Fn(PortProtocol, u16) -> bool,
) -> Option<u16> {
    let is_dockers = has_docker && is_taken(Tcp, GOSSIP_PORT) && is_taken(Tcp, API_PORT);
    alternatives(API_PORT).find(|port| is_dockers && !is_taken(Tcp, *port))
}

/// Returns the port for VXLAN traffic, if Docker Swarm runs. Docker binds the default port only
/// while it has an overlay network on the host, so that port is avoided even if it is free.
pub(crate) fn data_path_port(
    has_docker: bool,
    is_taken: impl Fn(PortProtocol, u16) -> bool,
) -> Option<u16> {
    let is_dockers = has_docker && is_taken(Tcp, GOSSIP_PORT);
    alternatives(DATA_PATH_PORT)
        .find(|&port| is_dockers && !is_taken(Udp, port) && !is_taken(Udp, tunnel_port(port)))
}

fn alternatives(default: u16) -> impl Iterator<Item = u16> {
    (default + OFFSET..).take(OFFSET.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_ports_change_only_beside_docker_swarm() {
        for (taken, expected) in [
            (&[][..], (None, None)),
            (&[2377, 4789], (None, None)),
            (&[7946], (None, Some(4889))),
            (&[7946, 2377, 4789], (Some(2477), Some(4889))),
            (&[7946, 2377, 2477, 4890], (Some(2478), Some(4891))),
        ] {
            let is_taken = |_, port| taken.contains(&port);
            let ports = |docker| (api_port(docker, is_taken), data_path_port(docker, is_taken));
            assert_eq!((ports(true), ports(false)), (expected, (None, None)));
        }
    }
}
