//! Chooses the node on which a lost volume is restored. Pure.

use std::collections::BTreeSet;
use std::time::Duration;

use swarm_proto::level;
use swarm_proto::v1::{ClusterVolume, VolumeMove, VolumeScope};
use swarm_store::State;

use super::{record, spread};
use crate::scheduler::reservations::{Follower, Reservations};
use crate::scheduler::volume_affinity::{next_task, returns_to};

/// Returns the ID of the node that has the other volumes of the slots of `lost`, or else of one
/// that can run those slots and spreads them best. `preferred` wins a tie.
pub(crate) fn place(
    state: &State,
    lost: &ClusterVolume,
    preferred: &str,
    now: Duration,
) -> Option<String> {
    let (volumes, followers) = linked(state, lost);
    let mut others = volumes.iter().skip(1);
    if let Some(restored) = others.find(|one| record::is_available(state, one)) {
        return Some(restored.node_id.clone());
    }
    let namesakes = volumes
        .iter()
        .flat_map(|one| state.volumes_named(one.name()));
    let taken: BTreeSet<&str> = namesakes
        .filter(|one| !one.missing)
        .map(|one| &*one.node_id)
        .collect();
    let mut reservations = Reservations::new(state);
    // A standby is promoted where it is, and takes the name of a volume without slots.
    let has_standby = (lost.standby_copies.iter()).any(|it| it.node_id == preferred);
    if has_standby && reservations.check(&followers, preferred).is_ok() {
        return Some(preferred.to_owned());
    }
    let suitable: BTreeSet<String> = (state.nodes())
        .filter(|node| node.feature_level() >= level::VOLUMES && !taken.contains(node.id.as_str()))
        .filter(|node| reservations.check(&followers, &node.id).is_ok())
        .map(|node| node.id.clone())
        .collect();
    // A superseded copy is used where it is.
    if suitable.contains(preferred) && lost.superseded.iter().any(|it| it.node_id == preferred) {
        return Some(preferred.to_owned());
    }
    let moves: Vec<VolumeMove> = (state.volume_moves())
        .filter(|moving| moving.is_active())
        .map(|moving| VolumeMove::clone(moving))
        .collect();
    let mut best = spread::least_crowded(state, &followers, &moves, suitable);
    best.take(preferred)
        .or_else(|| reservations.choose(&followers, best, now))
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
    use swarm_proto::v1::{NodeAvailability, NodeState};

    use super::*;
    use crate::test_cluster::TestCluster;

    /// Restores a volume of n0 as a client of n1 would, and returns its new node.
    fn restore(world: &mut TestCluster, name: &str) -> String {
        let id = format!("{name}@n0");
        let node = place(world.state(), &world.volume(&id), "n1", world.now).unwrap();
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
