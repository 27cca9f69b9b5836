//! Chooses the node for the volume that a restore makes. Pure.

use std::collections::BTreeSet;
use std::time::Duration;

use swarm_proto::v1::{
    ClusterVolume, Node, NodeAvailability, VolumeDetails, VolumeMove, VolumeScope, WantedData,
};
use swarm_store::State;

use crate::scheduler::reservations::{Follower, Reservations};
use crate::scheduler::volume_affinity::{next_task, returns_to};
use crate::volumes::{bindings, spread};

/// Why there is no node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum NoNode {
    /// Each possible node has a volume of that name.
    NameTaken,
    /// No node can run the slots.
    CannotRun,
}

/// Returns the ID of the node on which the slots are to use the data. `preferred` wins a tie.
///
/// In this order, that is the user's node, the one with the slots' other volumes, the one that has the
/// copy or had the volume, and the one that can run the slots and spreads their services best.
pub(super) fn place(
    state: &State,
    wanted: &WantedData,
    preferred: &str,
    now: Duration,
) -> Result<String, NoNode> {
    if !wanted.node_id.is_empty() {
        return Ok(wanted.node_id.clone());
    }
    let (source, former) = (wanted.source(), former_volume(state, wanted));
    let (volumes, followers) = linked(state, &former);
    let own = (!source.is_backup()).then_some(source.node_id.as_str());
    // A copy takes its name from a volume without slots.
    let taken = nodes_with(state, [&former]);
    let possible = Vec::from_iter(state.nodes().map(|it| &**it).filter(|node| {
        node.is_ready()
            && (own == Some(&node.id) || !taken.contains(node.id.as_str()))
            && (wanted.host.is_empty() || node.hostname() == wanted.host)
    }));
    let has_sibling = |node: &Node| {
        let mut on_node = state.volumes_on_node(&node.id).filter(|it| is_tie(it));
        on_node.any(|other| {
            let mut slots = wanted.slots.iter().filter(|it| it.slot != 0);
            other.id != former.id
                && (volumes.iter().any(|it| it.id == other.id)
                    || slots.any(|it| other.binding(it).is_some()))
        })
    };
    if let Some(node) = possible.iter().find(|it| has_sibling(it)) {
        return Ok(node.id.clone());
    }
    let mut reservations = Reservations::new(state);
    // A new host with the name of the lost one is the likeliest to meet the same constraints.
    let former_host = if source.volume_id == former.id {
        &former.hostname
    } else {
        &source.hostname
    };
    let home = possible.iter().find(|node| match own {
        Some(own) => node.id == own && reservations.check(&followers, own).is_ok(),
        None => !wanted.host.is_empty() || node.hostname() == former_host,
    });
    if let Some(node) = home {
        return Ok(node.id.clone());
    }
    let default = possible.iter().min_by_key(|node| {
        let is_active = node.availability() == NodeAvailability::Active;
        (
            !is_active,
            peers_on(state, node, wanted),
            node.id != preferred,
            node.hostname(),
        )
    });
    let default = default.ok_or(NoNode::NameTaken)?;
    let taken = nodes_with(state, volumes);
    let suitable = possible.iter().filter(|node| {
        !node.is_too_old()
            && !taken.contains(node.id.as_str())
            && reservations.check(&followers, &node.id).is_ok()
    });
    let suitable = suitable.map(|node| node.id.clone()).collect();
    let moves = state.volume_moves().filter(|it| it.is_active());
    let moves: Vec<VolumeMove> = moves.map(|it| VolumeMove::clone(it)).collect();
    let mut best = spread::least_crowded(state, &followers, &moves, suitable);
    let chosen = best.take(&default.id);
    match chosen.or_else(|| reservations.choose(&followers, best, now)) {
        Some(node_id) => Ok(node_id),
        None if wanted.must_run || own.is_some() => Err(NoNode::CannotRun),
        None => Ok(default.id.clone()),
    }
}

/// Returns the record of the volume that the data stands in for, or one that describes the data.
pub(super) fn former_volume(state: &State, wanted: &WantedData) -> ClusterVolume {
    if let Some(known) = state.volume(&wanted.instead_of) {
        return ClusterVolume::clone(known);
    }
    let slots = wanted.slots.iter().cloned();
    ClusterVolume {
        details: Some(VolumeDetails {
            name: wanted.name.clone(),
            ..VolumeDetails::default()
        }),
        hostname: wanted.source().hostname,
        bindings: slots.map(|it| bindings::of_slot(state, it)).collect(),
        ..ClusterVolume::default()
    }
}

/// Whether the volume ties its slots to its node.
fn is_tie(volume: &ClusterVolume) -> bool {
    !volume.missing && volume.scope() == VolumeScope::Local
}

/// Counts the slots on the node that belong to the same services, which need not exist yet.
fn peers_on(state: &State, node: &Node, wanted: &WantedData) -> usize {
    let ties = state.volumes_on_node(&node.id).filter(|it| is_tie(it));
    let slots = ties.flat_map(|it| &it.bindings);
    slots
        .filter(|it| {
            wanted
                .slots
                .iter()
                .any(|own| own.service_name == it.service_name)
        })
        .count()
}

/// Returns the IDs of the nodes that have a volume with the name of one of `volumes`.
fn nodes_with<'a, 'b>(
    state: &'a State,
    volumes: impl IntoIterator<Item = &'b ClusterVolume>,
) -> BTreeSet<&'a str> {
    let namesakes = volumes
        .into_iter()
        .flat_map(|it| state.volumes_named(it.name()));
    namesakes
        .filter(|it| !it.missing)
        .map(|it| it.node_id.as_str())
        .collect()
}

/// Returns `first` and the local volumes that must be on one node with it, wherever they are at
/// present, and the slots that use them.
fn linked<'a>(
    state: &'a State,
    first: &'a ClusterVolume,
) -> (Vec<&'a ClusterVolume>, Vec<Follower>) {
    let (mut volumes, mut followers) = (vec![first], Vec::new());
    let (mut visited, mut slots) = (0, BTreeSet::new());
    while let Some(volume) = volumes.get(visited).copied() {
        visited += 1;
        for binding in volume.bindings.iter().filter(|binding| binding.slot != 0) {
            let Some(service) = state.service_by_name(&binding.service_name) else {
                continue;
            };
            let task = next_task(service, binding.slot);
            if !returns_to(state, &task, volume) || !slots.insert((&service.id, binding.slot)) {
                continue;
            }
            for other in state.volumes_of_service(service.name()) {
                if other.scope() == VolumeScope::Local
                    && returns_to(state, &task, other)
                    && volumes.iter().all(|known| known.id != other.id)
                {
                    volumes.push(other);
                }
            }
            followers.push(Follower::of(state, service, binding.slot));
        }
    }
    (volumes, followers)
}

#[cfg(test)]
mod tests {
    use swarm_proto::v1::{CopyState, DataCopy, NodeAvailability, NodeState};

    use super::*;
    use crate::test_cluster::TestCluster;

    /// Restores a volume of n0 from a backup, and returns its new node.
    fn restore(world: &mut TestCluster, name: &str) -> String {
        let id = format!("{name}@n0");
        let lost = world.volume(&id);
        let mut source = DataCopy::default();
        source.set_state(CopyState::Backup);
        let wanted = WantedData {
            name: name.to_owned(),
            source: Some(source),
            instead_of: lost.id.clone(),
            slots: lost.bindings.iter().map(|it| it.claimed()).collect(),
            must_run: true,
            ..WantedData::default()
        };
        let node = place(world.state(), &wanted, "n1", world.now).ok().unwrap();
        world.change_volume(&id, |volume| volume.node_id.clone_from(&node));
        node
    }

    #[test]
    fn restored_slots_spread_over_suitable_nodes_and_keep_their_volumes_together() {
        let mut world = TestCluster::gathered(4, 2, &["a{{.Task.Slot}}", "b{{.Task.Slot}}"]);
        world.set_availability("n2", NodeAvailability::Drain);
        world.set_node_state("n0", NodeState::Down);
        world.settle();
        let nodes = ["a1", "a2", "b2", "b1"].map(|name| restore(&mut world, name));
        assert_eq!(nodes, ["n1", "n3", "n3", "n1"]);
    }

    #[test]
    fn slots_that_share_a_volume_are_restored_on_one_node() {
        let mut world = TestCluster::gathered(3, 2, &["a{{.Task.Slot}}", "common"]);
        world.set_node_state("n0", NodeState::Down);
        let nodes = ["a1", "a2", "common"].map(|name| restore(&mut world, name));
        assert_eq!(nodes, ["n1"; 3]);
    }
}
