//! Measures how local volumes spread a service's slots over the nodes. Pure.
//!
//! The scheduler counts tasks, and prefers a crowded node to a busy one. A volume ties its slot to
//! a node for good, also while the slot has no task, so the choice of its node counts bound slots.

use std::collections::{BTreeMap, BTreeSet};

use swarm_proto::v1::placement_preference::Preference;
use swarm_proto::v1::service_mode::Mode;
use swarm_proto::v1::{ClusterVolume, Node, NodeAvailability, Service, VolumeMove, VolumeScope};
use swarm_store::State;

use super::siblings::siblings;
use super::{record, uses};
use crate::orchestrator::view::is_wanted;
use crate::scheduler::Spread;
use crate::scheduler::reservations::Follower;
use crate::scheduler::volume_affinity::{next_task, returns_to};

/// A service whose replicas are all bound to one node, although another could run them.
#[derive(Debug)]
pub struct Gathered<'a> {
    /// The node that has the volumes.
    pub node: &'a Node,
    /// An active node that meets the service's constraints.
    pub alternative: &'a Node,
    /// A volume whose move separates the replicas; `None` if they all share one.
    pub movable: Option<&'a ClusterVolume>,
}

/// Checks whether volumes bind all replicas of a service to one node.
#[must_use]
pub fn gathered<'a>(state: &'a State, service: &Service) -> Option<Gathered<'a>> {
    let is_replicated = matches!(service.mode(), Mode::Replicated(_));
    let replicas = uses::slot_count(service).filter(|count| is_replicated && *count > 1)?;
    state.volumes_of_service(service.name()).next()?;
    let slots = bound_slots(state, service);
    let last = slots.values().next_back()?;
    let volume = *last.first()?;
    let is_spread = slots
        .values()
        .flatten()
        .any(|other| other.node_id != volume.node_id);
    if is_spread || (slots.len() as u64) < replicas {
        return None;
    }
    let alternative = alternative(state, service, &volume.node_id)?;
    let node = state.node(&volume.node_id)?;
    let share_one = last.iter().any(|one| {
        slots
            .keys()
            .all(|slot| one.is_bound_to(service.name(), *slot))
    });
    Some(Gathered {
        node,
        alternative,
        movable: (!share_one).then_some(volume),
    })
}

/// Checks whether volumes bind the service and two or more siblings to one node. Of such a group, only
/// the last service that could run elsewhere is reported.
#[must_use]
pub fn gathered_with_siblings<'a>(state: &'a State, service: &Service) -> Option<Gathered<'a>> {
    let others = siblings(state, service);
    let volume = *bound_slots(state, service).values().next_back()?.first()?;
    let is_there = |other: &Service| {
        let slots = bound_slots(state, other);
        let mut volumes = slots.values().flatten();
        !slots.is_empty() && volumes.all(|it| it.node_id == volume.node_id)
    };
    let is_reported_instead = |other: &Service| {
        other.name() > service.name() && alternative(state, other, &volume.node_id).is_some()
    };
    let is_gathered = others.len() >= 2
        && is_there(service)
        && others
            .iter()
            .all(|it| is_there(it) && !is_reported_instead(it));
    Some(Gathered {
        node: state.node(&volume.node_id).filter(|_| is_gathered)?,
        alternative: alternative(state, service, &volume.node_id)?,
        movable: Some(volume),
    })
}

/// Returns an active node other than `node_id` that meets the service's constraints.
#[must_use]
pub fn alternative<'a>(state: &'a State, service: &Service, node_id: &str) -> Option<&'a Node> {
    let may_run_on = uses::may_run_on(&next_task(service, 1));
    let found = state.nodes().find(|other| {
        other.id != node_id
            && other.is_ready()
            && other.availability() == NodeAvailability::Active
            && may_run_on(other)
    });
    found.map(|node| &**node)
}

/// Returns those of `nodes` on which the followers spread their services and their siblings best. A volume in one of
/// `moves` counts for the move's target. Services with more slots choose first.
pub(crate) fn least_crowded(
    state: &State,
    followers: &[Follower],
    moves: &[VolumeMove],
    mut nodes: BTreeSet<String>,
) -> BTreeSet<String> {
    let ids: BTreeSet<&str> = followers.iter().map(|one| &*one.task.service_id).collect();
    let mut services: Vec<_> = ids.into_iter().filter_map(|id| state.service(id)).collect();
    services.sort_by_key(|service| std::cmp::Reverse(uses::slot_count(service)));
    for service in services {
        let own = holders(state, service, moves);
        let others = siblings(state, service).into_iter();
        let others: Vec<_> = others.flat_map(|it| holders(state, it, moves)).collect();
        let levels = levels(service);
        let rounds = [own, others];
        for (holders, level) in rounds
            .iter()
            .flat_map(|it| levels.iter().map(move |level| (it, level)))
        {
            let crowd = |id: &String| {
                let group = level.value(state.node(id)?);
                Some(
                    holders
                        .iter()
                        .filter(|one| level.value(one) == group)
                        .count(),
                )
            };
            let least = nodes.iter().filter_map(crowd).min();
            nodes.retain(|id| crowd(id) == least);
        }
    }
    nodes
}

/// Returns the node of each bound slot after `moves`, except nodes that are being drained.
pub(crate) fn holders<'a>(
    state: &'a State,
    service: &Service,
    moves: &[VolumeMove],
) -> Vec<&'a Node> {
    let nodes = bound_slots(state, service)
        .into_values()
        .filter_map(|volumes| {
            let volume = *volumes.first()?;
            let moving = moves.iter().find(|one| one.includes(&volume.id));
            Some(&**state.node(moving.map_or(&volume.node_id, |one| &one.target))?)
        });
    nodes
        .filter(|node| node.availability() != NodeAvailability::Drain)
        .collect()
}

/// Returns what the service spreads over: its placement preferences, and then nodes.
fn levels(service: &Service) -> Vec<Spread> {
    let placement = service.task_spec().and_then(|task| task.placement.as_ref());
    let preferences = placement.into_iter().flat_map(|all| &all.preferences);
    let parsed = preferences.filter_map(|one| {
        let Preference::Spread(over) = one.preference.as_ref()?;
        Spread::parse(&over.spread_descriptor).ok()
    });
    parsed.chain([Spread::Node]).collect()
}

/// Returns the available local volumes of each slot. Omits slots that were scaled away, unless all
/// were.
fn bound_slots<'a>(state: &'a State, service: &Service) -> BTreeMap<u64, Vec<&'a ClusterVolume>> {
    let tasks = state.tasks_of_service(&service.id);
    let wanted: BTreeSet<u64> = tasks
        .filter(|task| is_wanted(task))
        .map(|task| task.slot)
        .collect();
    let mut slots: BTreeMap<u64, Vec<&ClusterVolume>> = BTreeMap::new();
    let volumes = state
        .volumes_of_service(service.name())
        .filter(|one| one.scope() == VolumeScope::Local && record::is_available(state, one));
    for volume in volumes {
        for binding in &volume.bindings {
            if binding.service_name == service.name()
                && (wanted.is_empty() || wanted.contains(&binding.slot))
                && returns_to(state, &next_task(service, binding.slot), volume)
            {
                slots.entry(binding.slot).or_default().push(volume);
            }
        }
    }
    slots
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_cluster::{TestCluster, placement};

    fn movable(world: &TestCluster) -> Option<Option<&str>> {
        let found = gathered(world.state(), world.state.service("kv").unwrap());
        found.map(|found| found.movable.map(ClusterVolume::name))
    }

    #[test]
    fn replicas_are_gathered_only_if_all_are_bound_and_another_node_would_do() {
        let changes: [fn(&mut TestCluster); 4] = [
            |w| w.scale("kv", 1),
            |w| w.scale("kv", 3),
            |w| w.set_availability("n1", NodeAvailability::Drain),
            |w| {
                w.change_service("kv", |s| {
                    placement(s).constraints = vec!["node.id==n0".into()]
                })
            },
        ];
        for change in changes {
            let mut world = TestCluster::gathered(2, 2, &["a{{.Task.Slot}}"]);
            assert_eq!(movable(&world), Some(Some("a2")));
            change(&mut world);
            world.settle_volumes();
            assert_eq!(movable(&world), None);
        }
        let sharing = TestCluster::gathered(2, 2, &["a{{.Task.Slot}}", "common"]);
        assert_eq!(movable(&sharing), Some(None));
    }
}
