//! Chooses the designated relays, which relay even for networks on which they have no task.
//!
//! Every node makes the same choice from the [relay table](swarm_proto::network::RELAY_TABLE). The
//! choice ignores whether a node is down, because its kernel relays without `swarmd`.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use swarm_proto::network::mesh_addr;
use swarm_proto::v1::RelayRank;

use crate::NetworkView;

/// Maximum number of designated relays. Each node with an encrypted network has a tunnel to each.
const DESIGNATED_MAX: usize = 8;

/// Returns the mesh addresses of the designated relays.
pub fn choose(table: &NetworkView) -> BTreeSet<Ipv4Addr> {
    let mut nodes: Vec<(RelayRank, &str)> = table
        .endpoints
        .values()
        .filter_map(|row| Some((row.peer.as_ref()?.relay_rank(), row.node_id.as_str())))
        .collect();
    nodes.sort_unstable();
    // An unfinished upgrade may be undone by hand, and an older release would never remove the
    // rule that drops the relays' VXLAN packets.
    if nodes.len() < 3 || nodes[0].0 == RelayRank::Unsupported {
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
        let mut table = NetworkView::default();
        for (at, rank) in ranks.iter().enumerate() {
            let row = EndpointEntry {
                node_id: format!("n{at}"),
                peer: Some(Peer {
                    relay_rank: (*rank).into(),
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
