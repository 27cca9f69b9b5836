//! Chooses the designated relays, which relay even for networks on which they have no task.
//!
//! Every node makes the same choice from the [relay table](swarm_proto::network::RELAY_TABLE). The
//! choice ignores whether a node is down, because its kernel relays without `swarmd`.
//!
//! A designated relay has a tunnel, so there is none unless a node needs a relay, or the nodes test
//! their WireGuard port before the cluster's switch to encryption.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use swarm_proto::level::Gate;
use swarm_proto::network::mesh_addr;
use swarm_proto::v1::RelayRank;

use crate::NetworkView;

/// Maximum number of designated relays. Each node with an encrypted network has a tunnel to each.
const DESIGNATED_MAX: usize = 8;

/// Returns the mesh addresses of the designated relays.
pub fn choose(table: &NetworkView) -> BTreeSet<Ipv4Addr> {
    let mut peers = table.endpoints.values().filter_map(|row| row.peer.as_ref());
    // Until its upgrade has ended, a node does not say whether it needs a relay.
    let is_needed =
        peers.any(|peer| peer.needs_relay || !Gate::RelayNeeds.is_open(peer.feature_level));
    let is_test = table.network.has_standby_path();
    if !is_needed && !is_test {
        return BTreeSet::new();
    }
    let mut nodes: Vec<(RelayRank, &str)> = table
        .endpoints
        .values()
        .filter_map(|row| Some((row.peer.as_ref()?.relay_rank(), row.node_id.as_str())))
        .collect();
    nodes.sort_unstable();
    let nodes_min = if is_test { 2 } else { 3 };
    // A node that is too old gets no work, and sorts first.
    if nodes.len() < nodes_min || nodes[0].0 == RelayRank::Unsupported {
        return BTreeSet::new();
    }
    nodes.retain(|(rank, _)| *rank != RelayRank::BehindNat);
    let best = nodes.into_iter().take(DESIGNATED_MAX);
    best.map(|(_, id)| mesh_addr(id)).collect()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use swarm_proto::v1::RelayRank::{BehindNat, Manager, Unsupported, Worker};
    use swarm_proto::v1::{EndpointEntry, Peer};

    use super::*;

    fn chosen(ranks: &[RelayRank]) -> BTreeSet<Ipv4Addr> {
        chosen_if(ranks, true)
    }

    fn chosen_if(ranks: &[RelayRank], first_needs_relay: bool) -> BTreeSet<Ipv4Addr> {
        let mut table = NetworkView::default();
        for (at, rank) in ranks.iter().enumerate() {
            let row = EndpointEntry {
                node_id: format!("n{at}"),
                peer: Some(Peer {
                    relay_rank: (*rank).into(),
                    needs_relay: first_needs_relay && at == 0,
                    feature_level: swarm_proto::level::LEVEL,
                    ..Peer::default()
                }),
                ..EndpointEntry::default()
            };
            table
                .endpoints
                .insert(format!("n{at}").into(), Arc::new(row));
        }
        choose(&table)
    }

    #[test]
    fn no_node_is_designated_while_none_needs_a_relay() {
        assert!(chosen_if(&[Manager, Worker, Worker], false).is_empty());
        assert_eq!(chosen_if(&[Manager, Worker, Worker], true).len(), 3);
    }

    #[test]
    fn managers_and_then_reachable_workers_are_designated() {
        assert_eq!(chosen(&[BehindNat, BehindNat, Manager]).len(), 1);
        assert!(chosen(&[Manager, Worker]).is_empty());
        assert!(chosen(&[Manager, Worker, Unsupported]).is_empty());
        let mut ranks = [Worker; 10];
        ranks[9] = Manager;
        let relays = chosen(&ranks);
        assert!(relays.len() == DESIGNATED_MAX && relays.contains(&mesh_addr("n9")));
    }
}
