//! Chooses the VXLAN destination of each node that is behind a one-to-one NAT. Pure.
//!
//! The rows of such a node have its private address as their VTEP, and its public address as the
//! peer's tunnel endpoint. Nodes in its subnet use the private address, because many NATs do not
//! forward packets back into their own network. All other nodes use the public one. Encrypted
//! networks need no choice, because WireGuard tries every address.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;

use ipnet::IpNet;
use swarm_proto::v1::EndpointEntry;

use crate::NetworkView;

/// Sets the VTEP of each row to the address that `node` must send to. `local` is that node's
/// data-path address with the prefix length of its subnet.
pub fn choose_vteps(view: &mut NetworkView, node: &str, local: IpNet) {
    if view.is_encrypted() {
        return;
    }
    let own = local.addr().to_string();
    let rows = || view.endpoints.values();
    // A node that gives others only its public address shares its private network with no node.
    let is_alone = rows().any(|row| row.node_id == node && row.vtep != own);
    if !is_alone && rows().all(|row| public_addr(row).is_none()) {
        return;
    }
    // Nodes that have the same address must be in different private networks.
    let mut holders = HashMap::from([(own.as_str(), Some(node))]);
    for row in rows() {
        let holder = holders.entry(&row.vtep).or_insert(Some(&row.node_id));
        holder.take_if(|holder| *holder != row.node_id);
    }
    let is_neighbour = |row: &EndpointEntry| {
        let is_unique = holders[row.vtep.as_str()].is_some();
        !is_alone
            && is_unique
            && row
                .vtep
                .parse()
                .is_ok_and(|addr: IpAddr| local.contains(&addr))
    };
    let mut changed = Vec::new();
    for (id, row) in &view.endpoints {
        let vtep = match public_addr(row) {
            // The data plane recognizes local endpoints by this address.
            _ if row.node_id == node => own.clone(),
            Some(public) if !is_neighbour(row) => public.to_string(),
            _ => continue,
        };
        if vtep != row.vtep {
            let mut row = EndpointEntry::clone(row);
            let private = std::mem::replace(&mut row.vtep, vtep);
            // The node may still send from its private address.
            if let Some(peer) = row.peer.as_mut().filter(|_| row.node_id != node) {
                peer.tunnel_endpoints.push(private);
            }
            changed.push((id.clone(), Arc::new(row)));
        }
    }
    view.endpoints.extend(changed);
}

fn public_addr(row: &EndpointEntry) -> Option<IpAddr> {
    row.peer.as_ref()?.tunnel_endpoints.first()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use swarm_proto::v1::Peer;

    use super::*;

    /// Returns the VTEPs that the first node, at 10.0.0.1/24, uses for `nodes` (VTEP, public).
    fn chosen(nodes: &[(&str, &str)]) -> Vec<String> {
        let mut view = NetworkView::default();
        for (at, &(vtep, public)) in nodes.iter().enumerate() {
            let row = EndpointEntry {
                node_id: format!("n{at}"),
                vtep: vtep.to_owned(),
                peer: Some(Peer {
                    tunnel_endpoints: vec![public.to_owned()],
                    ..Peer::default()
                }),
                ..EndpointEntry::default()
            };
            view.endpoints
                .insert(format!("t{at}").into(), Arc::new(row));
        }
        choose_vteps(&mut view, "n0", "10.0.0.1/24".parse().unwrap());
        view.endpoints
            .values()
            .map(|row| row.vtep.clone())
            .collect()
    }

    #[test]
    fn only_nodes_in_the_same_subnet_use_the_private_address() {
        let nodes = [
            ("10.0.0.1", "192.0.2.1"),
            ("10.0.0.2", "192.0.2.2"),
            ("10.0.1.3", "192.0.2.3"),
            ("10.0.1.4", ""),
        ];
        assert_eq!(
            chosen(&nodes),
            ["10.0.0.1", "10.0.0.2", "192.0.2.3", "10.0.1.4"]
        );
    }

    #[test]
    fn a_private_address_that_two_nodes_have_is_not_used() {
        let nodes = [
            ("10.0.0.1", ""),
            ("10.0.0.1", "192.0.2.2"),
            ("10.0.0.3", "192.0.2.3"),
            ("10.0.0.3", "192.0.2.4"),
        ];
        assert_eq!(
            chosen(&nodes),
            ["10.0.0.1", "192.0.2.2", "192.0.2.3", "192.0.2.4"]
        );
    }

    #[test]
    fn a_node_with_a_public_data_path_address_uses_only_public_addresses() {
        let nodes = [("192.0.2.1", ""), ("10.0.0.2", "192.0.2.2")];
        assert_eq!(chosen(&nodes), ["10.0.0.1", "192.0.2.2"]);
    }
}
