//! Checks a service's published ports against the rest of the cluster before the write.
//!
//! The state machine enforces that a port belongs to only one service
//! (`manager/store/src/draft/ports.rs`).

use std::net::IpAddr;

use ipnet::IpNet;
use swarm_proto::actions::create;
use swarm_proto::defaults::{API_PORT, DATA_PATH_PORT, INGRESS_NETWORK};
use swarm_proto::id::random_id;
use swarm_proto::network::tunnel_port;
use swarm_proto::ports::overlap;
use swarm_proto::v1::{
    Annotations, Network, NetworkSpec, Node, PortConfig, PortProtocol, PublishMode, ServiceSpec,
    StoreAction, TakenPort, service_mode,
};
use swarm_store::State;
use tonic::Status;

fn requested(ports: &[PortConfig]) -> Vec<PortConfig> {
    ports.iter().map(PortConfig::as_requested).collect()
}

fn is_ingress(port: &PortConfig) -> bool {
    port.publish_mode() == PublishMode::Ingress
}

/// Returns the action that creates the ingress network, if the service is the first to need it.
pub(super) fn ingress_network(state: &State, spec: &ServiceSpec) -> Option<StoreAction> {
    let needed = (spec.ports().iter().any(is_ingress) || !spec.routes().is_empty())
        && state.ingress_network().is_none();
    // An ordinary network may already have the default name.
    let names = (1..).map(|number| match number {
        1 => INGRESS_NETWORK.to_owned(),
        _ => format!("{INGRESS_NETWORK}-{number}"),
    });
    let mut free = names.filter(|name| state.network_by_name(name).is_none());
    needed.then(|| {
        create(Network {
            id: random_id(),
            spec: Some(default_ingress(free.next().unwrap_or_default())),
            ..Network::default()
        })
    })
}

/// Returns the spec of the automatically created ingress network.
pub(super) fn default_ingress(name: String) -> NetworkSpec {
    NetworkSpec {
        annotations: Some(Annotations {
            name,
            ..Annotations::default()
        }),
        driver: "overlay".to_owned(),
        ingress: true,
        ..NetworkSpec::default()
    }
}

/// Rejects ports that are already used by the swarm itself, by a program on a node, or by a service
/// that runs on every node. `old` is the service's current spec; its ingress ports are not checked
/// again.
pub(super) fn check(
    state: &State,
    id: &str,
    old: Option<&ServiceSpec>,
    spec: &ServiceSpec,
) -> Result<(), Status> {
    let before = requested(old.map_or(&[], ServiceSpec::ports));
    let new: Vec<PortConfig> = requested(spec.ports())
        .into_iter()
        .filter(|port| !before.contains(port))
        .collect();
    check_wildcards(state, id, &new)?;
    for port in new
        .iter()
        .filter(|port| is_ingress(port) && port.published_port != 0)
    {
        let data_path = state.cluster().map_or(0, |cluster| cluster.data_path_port);
        let data_path = if data_path == 0 {
            DATA_PATH_PORT.into()
        } else {
            data_path
        };
        let own = match port.protocol() {
            PortProtocol::Udp => {
                [data_path, tunnel_port(data_path as u16).into()].contains(&port.published_port)
            }
            _ => {
                let suffix = format!(":{}", port.published_port);
                let mut managers = state.nodes().flat_map(|node| &node.manager_status);
                port.published_port == u32::from(API_PORT)
                    || managers.any(|manager| manager.addr.ends_with(&suffix))
            }
        };
        if own {
            return Err(Status::failed_precondition(format!(
                "port {}/{} is reserved for the swarm itself: publish another port",
                port.published_port,
                port.protocol().word()
            )));
        }
        if let Some((host, taken)) = program_at(state, port) {
            return Err(Status::failed_precondition(format!(
                "port {}/{} is in use on node {host} by {}: stop it there, or publish another port",
                port.published_port,
                port.protocol().word(),
                taken.holder()
            )));
        }
    }
    check_host_ports(state, id, spec)
}

/// Rejects a port whose address overlaps that of another service's port because one of them is
/// 0.0.0.0 or ::. The state machine takes different addresses to be disjoint.
fn check_wildcards(state: &State, id: &str, new: &[PortConfig]) -> Result<(), Status> {
    for port in new
        .iter()
        .filter(|port| port.published_port != 0 && port.host_ip().is_some())
    {
        let conflicts = |other: &PortConfig| {
            (other.protocol, other.published_port) == (port.protocol, port.published_port)
                && (is_ingress(port) || is_ingress(other))
                && other.host_ip().is_some_and(|ip| Some(ip) != port.host_ip())
                && overlap(port.host_ip(), other.host_ip())
        };
        for other in state.services().filter(|other| other.id != id) {
            let mut published = other.endpoint.iter().flat_map(|endpoint| &endpoint.ports);
            if let Some(taken) = published.find(|other| conflicts(other)) {
                return Err(Status::failed_precondition(format!(
                    "port '{}' is already in use by service '{}' ({}) at {}",
                    port.published_port,
                    other.name(),
                    other.id,
                    taken.address
                )));
            }
        }
    }
    Ok(())
}

/// Returns a warning for each port that no node can open yet: its host address is in no node's
/// network, or no node has the label that supplies the address.
pub(super) fn unreachable_port_warnings(state: &State, spec: &ServiceSpec) -> Vec<String> {
    let closed = spec.ports().iter().filter_map(|port| {
        let reason = match port.address.strip_prefix("node.labels.") {
            Some(label) => {
                let labelled = state.nodes().any(|node| node.labels().contains_key(label));
                (!labelled).then(|| format!("no node has the label {label}"))
            }
            None => {
                let address: IpAddr = port.address.parse().ok()?;
                let known = address.is_loopback()
                    || address.is_unspecified()
                    || state.nodes().any(|n| is_near(n, address));
                (!known).then(|| format!("no node is in the network of {address}"))
            }
        };
        let number = port.published_port;
        Some(format!(
            "port {number} is not open on any node yet: {}",
            reason?
        ))
    });
    closed.collect()
}

/// Whether the address is the node's own or lies in one of the node's networks.
fn is_near(node: &Node, address: IpAddr) -> bool {
    let Some(known) = &node.description else {
        return false;
    };
    let mut routes = known.routes.iter();
    known.data_path_addr.parse() == Ok(address)
        || routes.any(|route| route.parse().is_ok_and(|net: IpNet| net.contains(&address)))
}

/// Finds a node on which a program uses the port. Returns the hostname and the program.
pub(super) fn program_at<'a>(
    state: &'a State,
    port: &PortConfig,
) -> Option<(&'a str, &'a TakenPort)> {
    state.nodes().find_map(|node| {
        let host = node.description.as_ref()?.hostname.as_str();
        Some((host, node.program_at(port)?))
    })
}

/// Rejects a host port that two services share if one of them runs on every node. In all other
/// cases the scheduler avoids the conflict by placing the services on different nodes.
fn check_host_ports(state: &State, id: &str, spec: &ServiceSpec) -> Result<(), Status> {
    let wanted = host_ports(spec);
    if wanted.is_empty() {
        return Ok(());
    }
    let everywhere = is_everywhere(spec);
    for other in state.services().filter(|other| other.id != id) {
        let Some(other_spec) = &other.spec else {
            continue;
        };
        if !everywhere && !is_everywhere(other_spec) {
            continue;
        }
        let taken = host_ports(other_spec);
        if let Some((port, _)) = wanted.iter().find(|port| taken.contains(port)) {
            return Err(Status::failed_precondition(format!(
                "port '{port}' is already in use by service '{}' ({}) as a host-published port",
                other.name(),
                other.id
            )));
        }
    }
    Ok(())
}

/// Returns the host-mode ports with their protocols.
fn host_ports(spec: &ServiceSpec) -> Vec<(u32, i32)> {
    let wanted = spec.ports().iter();
    wanted
        .filter(|port| !is_ingress(port) && port.published_port != 0)
        .map(|port| (port.published_port, port.protocol))
        .collect()
}

/// Whether both specs publish the same ports, and either both or neither run on every node. If so,
/// the port conflict checks need not be repeated.
pub(super) fn same_references(old: &ServiceSpec, new: &ServiceSpec) -> bool {
    requested(old.ports()) == requested(new.ports()) && is_everywhere(old) == is_everywhere(new)
}

fn is_everywhere(spec: &ServiceSpec) -> bool {
    let unconstrained = spec
        .task
        .as_ref()
        .and_then(|task| task.placement.as_ref())
        .is_none_or(|placement| placement.constraints.is_empty() && placement.platforms.is_empty());
    matches!(spec.mode(), service_mode::Mode::Global(_)) && unconstrained
}

#[cfg(test)]
mod tests {
    use swarm_proto::v1::EndpointSpec;
    use swarm_store::Consensus as _;
    use swarm_store::testing::{create, node, task};
    use tonic::Code;

    use super::super::testing::{Fixture, service_spec};
    use super::*;

    fn published(name: &str, ports: &[(u32, &str)]) -> ServiceSpec {
        let ports = ports.iter().map(|(number, address)| PortConfig {
            target_port: 80,
            published_port: *number,
            address: (*address).to_owned(),
            ..PortConfig::default()
        });
        ServiceSpec {
            endpoint: Some(EndpointSpec {
                ports: ports.collect(),
                ..EndpointSpec::default()
            }),
            ..service_spec(name)
        }
    }

    #[tokio::test]
    async fn a_port_conflict_names_the_other_service() {
        let fixture = Fixture::new();
        let web = fixture
            .create_service(published("web", &[(8080, "")]))
            .await;
        let web = web.unwrap();
        let before = fixture.objects();
        let refused = fixture
            .create_service(published("api", &[(8080, "127.0.0.1")]))
            .await;
        let refused = refused.unwrap_err();
        let expected = format!(
            "port '8080' is already in use by service 'web' ({}) as an ingress port",
            web.id
        );
        assert_eq!(
            (refused.code(), refused.message()),
            (Code::FailedPrecondition, &*expected)
        );
        assert_eq!(fixture.objects(), before);
        // The same port on different addresses does not conflict.
        for (name, address) in [("a", "127.0.0.1"), ("b", "192.0.2.1")] {
            let spec = published(name, &[(5432, address)]);
            fixture.create_service(spec).await.unwrap();
        }
    }

    #[tokio::test]
    async fn unspecified_published_ports_are_allocated() {
        let fixture = Fixture::new();
        let ports = |service: &swarm_proto::v1::Service| -> Vec<u32> {
            let endpoint = service.endpoint.clone().unwrap();
            endpoint
                .ports
                .iter()
                .map(|port| port.published_port)
                .collect()
        };
        let one = fixture
            .create_service(published("one", &[(0, ""), (30_001, "")]))
            .await;
        let two = fixture.create_service(published("two", &[(0, "")])).await;
        assert_eq!(ports(&one.unwrap()), [30_000, 30_001]);
        assert_eq!(ports(&two.unwrap()), [30_002]);
    }

    #[tokio::test]
    async fn a_port_conflict_names_the_program_on_the_node() {
        let fixture = Fixture::new();
        let mut host = node("n1", "192.0.2.1");
        host.description.as_mut().unwrap().taken_ports = vec![TakenPort {
            protocol: PortProtocol::Tcp.into(),
            port: 8080,
            program: "nginx (812)".to_owned(),
            address: String::new(),
        }];
        fixture.write([create(host)]);
        let refused = fixture
            .create_service(published("web", &[(8080, "")]))
            .await;
        assert_eq!(
            refused.unwrap_err().message(),
            "port 8080/tcp is in use on node n1 by nginx (812): stop it there, or publish another port"
        );
        fixture
            .create_service(published("web", &[(8081, "")]))
            .await
            .unwrap();
    }

    #[tokio::test]
    async fn publishing_at_an_address_of_no_node_gives_a_warning() {
        let fixture = Fixture::new();
        let mut host = node("n1", "192.0.2.1");
        host.description.as_mut().unwrap().routes = vec!["198.51.100.0/24".to_owned()];
        fixture.write([create(host)]);
        let state = fixture.consensus.store().state();
        let warnings =
            |address| unreachable_port_warnings(&state, &published("web", &[(80, address)]));
        for known in ["", "127.0.0.1", "192.0.2.1", "198.51.100.7"] {
            assert_eq!(warnings(known), Vec::<String>::new());
        }
        assert_eq!(
            warnings("203.0.113.9"),
            ["port 80 is not open on any node yet: no node is in the network of 203.0.113.9"]
        );
        assert_eq!(
            warnings("node.labels.public"),
            ["port 80 is not open on any node yet: no node has the label public"]
        );
    }

    #[tokio::test]
    async fn publishing_a_port_later_adds_ingress_endpoints_without_new_tasks() {
        let fixture = Fixture::new();
        let mut host = node("n1", "192.0.2.1");
        host.description.as_mut().unwrap().feature_level = 2;
        fixture.write([create(host)]);
        let web = fixture.create_service(service_spec("web")).await.unwrap();
        fixture.write([create(swarm_proto::v1::Task {
            node_id: "n1".to_owned(),
            ..task("t1", &web.id, &[])
        })]);
        let update = swarm_proto::v1::UpdateServiceRequest {
            replace_route_options: true,
            service_id: web.id.clone(),
            version: web.version(),
            spec: Some(published("web", &[(8080, "")])),
        };
        fixture.control.update_service(update).await.unwrap();
        let state = fixture.consensus.store().state();
        let network = state.ingress_network().unwrap();
        let places = [
            &state.task("t1").unwrap().networks[0],
            state.node("n1").unwrap().ingress.as_ref().unwrap(),
        ];
        assert!(
            places
                .iter()
                .all(|place| place.ingress && place.network_id == network)
        );
        assert_ne!(places[0].addresses, places[1].addresses);
    }
}
