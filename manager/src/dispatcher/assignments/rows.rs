//! Builds the endpoint and service rows of a network's table from the state.

use std::net::IpAddr;
use std::sync::Arc;

use ipnet::IpNet;
use swarm_proto::NetworkId;
use swarm_proto::network::{
    Driver, INGRESS_IPV6, RELAY_TABLE, TUNNEL_ENDPOINT, embed, is_ipv6, mesh_addr, without_prefix,
};
use swarm_proto::task_model::{self, Share, is_wanted};
use swarm_proto::v1::assignment_change::Change as Kind;
use swarm_proto::v1::{
    AssignmentChange, EncryptionStage, Endpoint, EndpointEntry, Network, Node, NodeRole, Peer,
    PortConfig, PublishMode, RelayRank, Route, Service, ServiceEntry, Task, TaskState,
};
use swarm_store::State;

use super::{change, hostname, is_assigned};
use crate::orchestrator::view::is_lost;
use crate::reachability::{PUBLIC_ADDR_LABEL, is_masqueraded, public_addr, tunnel_endpoints};
use crate::routing::served;

/// Returns the fields common to all endpoint table rows of a node: its VXLAN tunnel address and the
/// data that its peers need. Returns `None` if the node has no data path address.
pub(super) fn node_fields(node: &Node, encrypted: bool) -> Option<EndpointEntry> {
    let known = node.description.as_ref()?;
    if known.data_path_addr.is_empty() {
        return None;
    }
    let mut vtep = known.data_path_addr.clone();
    let mut peer = Peer {
        hostname: known.hostname.clone(),
        tunnel_endpoints: public_addr(known).cloned().into_iter().collect(),
        is_lost: is_lost(node),
        feature_level: known.feature_level,
        ..Peer::default()
    };
    if encrypted {
        peer.tunnel_endpoints = tunnel_endpoints(node);
        peer.tunnel_key = known.tunnel_key.clone();
        vtep = mesh_addr(&node.id).to_string();
    }
    Some(EndpointEntry {
        node_id: node.id.clone(),
        vtep,
        site: node.site().to_owned(),
        peer: (!known.tunnel_key.is_empty()).then_some(peer),
        ..EndpointEntry::default()
    })
}

/// Returns [`node_fields`] for the path that a network sends on, and for its standby path.
fn node_fields_on(network: &Network, node: &Node) -> Option<EndpointEntry> {
    let mut fields = node_fields(node, network.is_encrypted())?;
    if network.has_standby_path() {
        let standby = node_fields(node, !network.is_encrypted())?;
        (fields.standby_vtep, fields.standby_peer) = (standby.vtep, standby.peer);
    }
    if network.is_encrypted() && network.follows_cluster_encryption() {
        // An agent that is rolled back to a release without the setting would send cleartext to the
        // VTEP, or to the first endpoint, which it takes for the node's public address.
        fields.vtep.clear();
        if let Some(peer) = &mut fields.peer {
            peer.tunnel_endpoints.insert(0, String::new());
        }
    }
    Some(fields)
}

/// Returns the task's row in the network's table, if it has one.
fn endpoint(state: &State, network: &Network, task: &Task) -> Option<EndpointEntry> {
    if !is_assigned(task) {
        return None;
    }
    let mut attachments = task.networks.iter();
    let attachment = attachments.find(|attachment| attachment.network_id == network.id)?;
    let addr = attachment.addresses.first()?;
    let node = state.node(&task.node_id)?;
    let place = node_fields_on(network, node)?;
    let mut addresses = task.networks.iter().flat_map(|other| &other.addresses);
    // On the ingress network, give the task an IPv6 address if it has one on any network, so that
    // its ports are also published over IPv6.
    let addr6 = if attachment.ingress
        && (network.is(|spec| spec.ipv6) || addresses.any(|addr| is_ipv6(addr)))
    {
        embed(INGRESS_IPV6, without_prefix(addr).parse().ok()?).to_string()
    } else {
        attachment.addresses.get(1).cloned().unwrap_or_default()
    };
    let share = task.share();
    let wanted = is_wanted(task) || task.phase().is_covered();
    let hostname = if attachment.ingress || task.is_one_off() {
        Default::default()
    } else {
        hostname::of(task, node).unwrap_or_default()
    };
    // A hostname leads to a task before it is healthy. If it is also a name of the service, it
    // resolves to the virtual IP, which must then lead there too.
    let mut names = attachment
        .aliases
        .iter()
        .map(String::as_str)
        .chain([task.service_name()]);
    let starts_under_service_name = wanted
        && task.state() == TaskState::Starting
        && names.any(|name| name.eq_ignore_ascii_case(&hostname));
    Some(EndpointEntry {
        network_id: network.id.clone(),
        task_id: task.id.clone(),
        service_id: task.service_id.clone(),
        service_name: task
            .service_annotations
            .as_ref()
            .map(|named| named.name.clone())
            .unwrap_or_default(),
        slot: task.slot,
        addr: addr.clone(),
        addr6,
        aliases: attachment.aliases.clone(),
        hostname,
        vni: vni_of(network, addr),
        ready: matches!(share, Share::Full | Share::Fallback),
        last_resort: (share == Share::LastResort || starts_under_service_name)
            && task.kind() != task_model::Kind::Attachment
            && has_last_resorts(node),
        expendable: is_lost(node)
            && task.state() >= TaskState::Starting
            && (!wanted || task.has_relief()),
        // Nodes test only the paths of overlays.
        fallback: share == Share::Fallback && network.kind() == Driver::Overlay,
        draining: !wanted,
        ports: if attachment.ingress {
            reachable_ports(task.endpoint.as_ref())
        } else {
            Vec::new()
        },
        routes: task
            .endpoint
            .iter()
            .filter(|_| attachment.ingress)
            .flat_map(|endpoint| &endpoint.routes)
            .filter_map(without_options)
            .collect(),
        subnets: if attachment.ingress {
            other_subnets(state, task)
        } else {
            Vec::new()
        },
        ..place
    })
}

/// Whether the node can stop a task that still gets new connections.
pub(super) fn has_last_resorts(node: &Node) -> bool {
    node.is_ready() && !node.is_too_old()
}

/// Returns what a task's row says of a route: at which port the task serves it, if it does.
fn without_options(route: &Route) -> Option<Route> {
    Some(Route {
        host: route.host.clone(),
        path: route.path.clone(),
        port: route.task_port()?,
        ..Route::default()
    })
}

/// Returns the subnets that a published task reaches without the ingress network, each with the
/// task's address in it as the host part if that is known.
fn other_subnets(state: &State, task: &Task) -> Vec<String> {
    let mut subnets = Vec::new();
    for attachment in task.networks.iter().filter(|other| !other.ingress) {
        let own: Vec<IpNet> = attachment
            .addresses
            .iter()
            .filter_map(|addr| addr.parse().ok())
            .collect();
        let network = state.network(&attachment.network_id);
        let all = network.into_iter().flat_map(|network| network.cidrs());
        let added = all.filter(|subnet| !own.iter().any(|own| subnet.contains(&own.addr())));
        subnets.extend(own.iter().copied().chain(added));
    }
    subnets.extend(
        state
            .node(&task.node_id)
            .and_then(|node| gateway_subnet(node)),
    );
    subnets.iter().map(IpNet::to_string).collect()
}

/// Returns the subnet of a node's gateway bridge. Ignores a report of an implausibly large one.
pub(super) fn gateway_subnet(node: &Node) -> Option<IpNet> {
    let subnet: IpNet = node.description.as_ref()?.gateway_subnet.parse().ok()?;
    (subnet.prefix_len() >= 8).then(|| subnet.trunc())
}

/// Returns the ingress-mode ports, which every node publishes.
fn open_ports(endpoint: Option<&Endpoint>) -> Vec<PortConfig> {
    let ports = endpoint.into_iter().flat_map(|endpoint| &endpoint.ports);
    let open = ports.filter(|port| port.publish_mode() == PublishMode::Ingress);
    open.cloned().collect()
}

/// Returns a task's ingress-mode ports, and the ports of its routes without a published port.
fn reachable_ports(endpoint: Option<&Endpoint>) -> Vec<PortConfig> {
    let routes = endpoint.into_iter().flat_map(|endpoint| &endpoint.routes);
    let mut ports = open_ports(endpoint);
    ports.extend(routes.filter_map(Route::task_port).map(|port| PortConfig {
        target_port: port,
        ..PortConfig::default()
    }));
    ports
}

/// Returns the row of the node's own endpoint on the ingress network.
fn node_endpoint(network: &Network, node: &Node) -> Option<EndpointEntry> {
    let place = node.ingress.as_ref()?;
    let addr = place.addresses.first()?;
    if place.network_id != network.id {
        return None;
    }
    let labels = node.labels().iter();
    let addresses = labels.filter(|(_, value)| value.parse::<IpAddr>().is_ok());
    Some(EndpointEntry {
        network_id: network.id.clone(),
        task_id: node.id.clone(),
        addr: addr.clone(),
        vni: vni_of(network, addr),
        addresses: addresses
            .map(|(key, value)| (key.clone(), value.clone()))
            .collect(),
        ..node_fields_on(network, node)?
    })
}

/// Returns the ingress network if the node has an endpoint on it and currently needs it.
fn ingress_of_node(state: &State, node: &str) -> Option<NetworkId> {
    let node = state.node(node)?;
    let place = node.ingress.as_ref()?;
    let is_safe = follows_encryption(node) || !state.network(&place.network_id)?.has_tunnel();
    (state.publishes() && is_safe).then(|| NetworkId::from(&place.network_id))
}

/// Whether the node knows the cluster's encryption and relays. One that is too old keeps the paths of
/// its tasks if it does, which it shows by describing its machine.
fn follows_encryption(node: &Node) -> bool {
    !node.is_too_old() || node.machine().is_some()
}

/// Whether the cluster has a relay table.
pub(super) fn has_relays(state: &State) -> bool {
    let mut networks = state.networks();
    networks.any(|network| network.is_encrypted() || network.has_standby_path())
        || relay_network(state).has_standby_path()
}

/// Returns the network object of the relay table. It has the cluster's encryption stage while the
/// nodes are to test their paths to the relays.
pub(super) fn relay_network(state: &State) -> Network {
    let encryption = state.cluster().and_then(|cluster| cluster.encryption);
    Network {
        id: RELAY_TABLE.to_owned(),
        encryption: encryption.filter(|now| now.stage() == EncryptionStage::Accepting),
        ..Network::default()
    }
}

/// Returns the node's row in the relay table, if it has a WireGuard key.
fn relay_row(node: &Node) -> Option<EndpointEntry> {
    let mut row = node_fields(node, true)?;
    let known = node.description.as_ref()?;
    let is_reachable = node.labels().contains_key(TUNNEL_ENDPOINT)
        || known.engine_labels.contains_key(PUBLIC_ADDR_LABEL)
        || node
            .status
            .as_ref()
            .is_some_and(|status| status.addr == known.data_path_addr);
    let peer = row.peer.as_mut()?;
    peer.needs_relay = known.needs_relay || is_masqueraded(node);
    peer.set_relay_rank(match node.role() {
        _ if !follows_encryption(node) => RelayRank::Unsupported,
        NodeRole::Manager => RelayRank::Manager,
        _ if is_reachable => RelayRank::Worker,
        _ => RelayRank::BehindNat,
    });
    Some(EndpointEntry {
        network_id: RELAY_TABLE.to_owned(),
        task_id: node.id.clone(),
        ..row
    })
}

/// Returns the tables that a node needs regardless of its tasks.
pub(super) fn tables_of_node(state: &State, id: &str) -> Vec<NetworkId> {
    let uses_relays = state.node(id).is_some_and(|node| {
        follows_encryption(node)
            && node
                .description
                .as_ref()
                .is_some_and(|known| !known.tunnel_key.is_empty())
    });
    let relays = (uses_relays && has_relays(state)).then(|| NetworkId::from(RELAY_TABLE));
    ingress_of_node(state, id)
        .into_iter()
        .chain(relays)
        .collect()
}

/// Returns the VNI of the subnet that contains the address.
fn vni_of(network: &Network, addr: &str) -> u32 {
    let Ok(addr) = without_prefix(addr).parse::<IpAddr>() else {
        return 0;
    };
    let holds = |text: &str| text.parse::<IpNet>().is_ok_and(|net| net.contains(&addr));
    let mut subnets = network.subnets.iter();
    let subnet =
        subnets.find(|subnet| subnet.pool.as_ref().is_some_and(|pool| holds(&pool.subnet)));
    subnet.map_or(0, |subnet| subnet.vni)
}

/// Returns the service's row in the network's table, if it has one.
fn service_row(state: &State, network: &str, service: &Service) -> Option<ServiceEntry> {
    let spec = service.spec.as_ref()?;
    let endpoint = service.endpoint.as_ref();
    if let Some(endpoint) = endpoint.filter(|endpoint| endpoint.ingress_network == network) {
        return Some(ServiceEntry {
            network_id: network.to_owned(),
            service_id: service.id.clone(),
            name: spec.name().to_owned(),
            ports: open_ports(Some(endpoint)),
            routes: served::of(state, service),
            prefer_backends: spec.backend_preference().into(),
            ..ServiceEntry::default()
        });
    }
    let mut attachments = spec.task.iter().flat_map(|task| &task.networks);
    let attachment = attachments.find(|attachment| attachment.target == network)?;
    let vips = endpoint
        .into_iter()
        .flat_map(|endpoint| &endpoint.virtual_ips);
    let mut vips = vips
        .filter(|vip| vip.network_id == network)
        .map(|vip| without_prefix(&vip.addr).to_owned());
    Some(ServiceEntry {
        network_id: network.to_owned(),
        service_id: service.id.clone(),
        routes: Vec::new(),
        withheld_routes: Vec::new(),
        name: spec.name().to_owned(),
        vip: vips.next().unwrap_or_default(),
        vip6: vips.next().unwrap_or_default(),
        aliases: attachment.aliases.clone(),
        hostnames: hostname::of_slots(state, service),
        ports: Vec::new(),
        prefer_backends: spec.backend_preference().into(),
    })
}

/// Returns the endpoint row of the task or node with this ID.
pub(super) fn endpoint_at(state: &State, network: &str, id: &str) -> Option<EndpointEntry> {
    if network == RELAY_TABLE {
        return relay_row(state.node(id)?);
    }
    let network = state.network(network)?;
    match state.task(id) {
        Some(task) => endpoint(state, network, task),
        None => node_endpoint(network, state.node(id)?),
    }
}

pub(super) fn service_at(state: &State, network: &str, service: &str) -> Option<ServiceEntry> {
    service_row(state, network, state.service(service)?)
}

/// Returns the network and all its rows.
pub(super) fn table(state: &State, network: &NetworkId) -> Vec<AssignmentChange> {
    if network.as_str() == RELAY_TABLE {
        let head = Kind::Network(relay_network(state));
        let rows = state.nodes().filter_map(|node| relay_row(node));
        let all = std::iter::once(head).chain(rows.map(Kind::Endpoint));
        return all.map(change).collect();
    }
    let Some(object) = state.network(network) else {
        return Vec::new();
    };
    let services = state.services_on_network(network);
    let services = services.filter_map(|service| service_row(state, network, service));
    let endpoints = state.tasks_on_network(network);
    let endpoints = endpoints.filter_map(|task| endpoint(state, object, task));
    let nodes = nodes_on(state, network).filter_map(|node| node_endpoint(object, node));
    std::iter::once(Kind::Network((**object).clone()))
        .chain(services.map(Kind::Service))
        .chain(endpoints.map(Kind::Endpoint))
        .chain(nodes.map(Kind::Endpoint))
        .map(change)
        .collect()
}

/// Returns the nodes that may have their own endpoint on the network: all nodes for the ingress
/// network and the relay table, and none for any other.
pub(super) fn nodes_on<'a>(
    state: &'a State,
    network: &str,
) -> impl Iterator<Item = &'a Arc<Node>> + use<'a> {
    let has_nodes = network == RELAY_TABLE || state.ingress_network() == Some(network);
    state.nodes().filter(move |_| has_nodes)
}

#[cfg(test)]
mod tests {
    use swarm_proto::v1::NetworkAttachment;
    use swarm_store::Store;
    use swarm_store::testing::{create, network, node, transaction};

    use super::*;

    #[test]
    fn a_published_task_lists_its_addresses_and_the_gateway_subnet_of_its_node() {
        let attachment = |network_id: &str, addr: &str| NetworkAttachment {
            network_id: network_id.to_owned(),
            addresses: vec![addr.to_owned()],
            ingress: network_id == "ingress",
            ..NetworkAttachment::default()
        };
        let task = Task {
            node_id: "w".to_owned(),
            networks: vec![
                attachment("ingress", "10.255.0.9/16"),
                attachment("n", "10.9.0.5/24"),
            ],
            ..Task::default()
        };
        let subnets = |reported: &str| {
            let mut worker = node("w", "192.0.2.1");
            worker.description.as_mut().unwrap().gateway_subnet = reported.to_owned();
            let objects = [create(worker), create(network("n", "net", "10.9.0.0/24"))];
            let store = Store::new(State::default());
            let _ = store.commit(1, &transaction(objects));
            other_subnets(&store.state(), &task)
        };
        assert_eq!(subnets("172.19.0.0/16"), ["10.9.0.5/24", "172.19.0.0/16"]);
        assert_eq!(subnets("0.0.0.0/0"), ["10.9.0.5/24"]);
    }

    #[test]
    fn an_unusable_public_address_is_not_passed_to_other_nodes() {
        let endpoints = |public: &str| {
            let mut node = Node::default();
            let known = node.description.get_or_insert_default();
            known.data_path_addr = "10.0.0.1".to_owned();
            known.tunnel_key = vec![1; 32].into();
            known.engine_labels = [(PUBLIC_ADDR_LABEL.to_owned(), public.to_owned())].into();
            let peer = node_fields(&node, false).unwrap().peer;
            peer.unwrap().tunnel_endpoints
        };
        assert_eq!(endpoints("192.0.2.1"), ["192.0.2.1"]);
        for public in ["0.0.0.0", "127.0.0.1", "224.0.0.1", "2001:db8::1", "h1"] {
            assert!(endpoints(public).is_empty(), "{public}");
        }
    }
}
