//! The addresses at which other nodes reach a node, and whether it is behind NAT.

use std::net::IpAddr;

use ipnet::IpNet;
use swarm_proto::address::is_public;
use swarm_proto::network::TUNNEL_ENDPOINT;
use swarm_proto::v1::{Node, NodeDescription};

/// The engine label in which a node behind one-to-one NAT reports its public IP address. Nodes
/// outside its subnet send overlay traffic to that address.
pub const PUBLIC_ADDR_LABEL: &str = "swarm.public-addr";

/// Returns the public address of a node behind one-to-one NAT.
pub(crate) fn public_addr(known: &NodeDescription) -> Option<&String> {
    let public = known.engine_labels.get(PUBLIC_ADDR_LABEL);
    public.filter(|addr| can_translate(addr, &known.data_path_addr))
}

/// Whether a NAT can translate `public` to `private`. A node reports both, so neither is trusted.
fn can_translate(public: &str, private: &str) -> bool {
    let (Ok(public), Ok(private)) = (public.parse::<IpAddr>(), private.parse::<IpAddr>()) else {
        return false;
    };
    let is_remote = !(public.is_unspecified() || public.is_loopback() || public.is_multicast());
    is_remote && public.is_ipv4() == private.is_ipv4()
}

/// Returns a node's candidate WireGuard endpoints, most likely first: "address" or "address:port".
#[must_use]
pub fn tunnel_endpoints(node: &Node) -> Vec<String> {
    let Some(known) = &node.description else {
        return Vec::new();
    };
    let configured = node.labels().get(TUNNEL_ENDPOINT);
    // Also list the address from which the managers see the node connect. Behind NAT, it differs
    // from the node's own address.
    let seen = node.status.as_ref().map(|status| &status.addr);
    let seen = seen.filter(|addr| addr.parse::<IpAddr>().is_ok_and(|addr| !addr.is_loopback()));
    let own = Some(&known.data_path_addr);
    let mut endpoints: Vec<String> = [configured, own, public_addr(known), seen]
        .into_iter()
        .flatten()
        .cloned()
        .collect();
    endpoints.dedup();
    endpoints
}

/// Whether a node is behind NAT and has no public address at which others could reach it.
#[must_use]
pub fn is_masqueraded(node: &Node) -> bool {
    let Some(known) = &node.description else {
        return false;
    };
    let Ok(own) = known.data_path_addr.parse::<IpAddr>() else {
        return false;
    };
    // A host with several interfaces may connect from any of its subnets.
    let is_translated = |seen: IpAddr| {
        let mut subnets = known
            .routes
            .iter()
            .filter_map(|route| route.parse::<IpNet>().ok());
        seen != own && !known.routes.is_empty() && !subnets.any(|subnet| subnet.contains(&seen))
    };
    !is_public(own)
        && !known.engine_labels.contains_key(PUBLIC_ADDR_LABEL)
        && node
            .machine_addr()
            .parse::<IpAddr>()
            .is_ok_and(|seen| is_translated(seen.to_canonical()))
}

#[cfg(test)]
mod tests {
    use swarm_store::testing::node;

    use super::*;

    #[test]
    fn a_second_interface_is_not_taken_for_nat() {
        for (seen, is_nat) in [
            ("127.0.0.1", false),
            ("192.0.2.7", false),
            ("198.51.100.1", true),
        ] {
            let mut node = node("a", "10.0.0.1");
            node.description.get_or_insert_default().routes = vec!["192.0.2.0/24".to_owned()];
            node.status.get_or_insert_default().addr = seen.to_owned();
            assert_eq!(is_masqueraded(&node), is_nat, "{seen}");
        }
    }
}
