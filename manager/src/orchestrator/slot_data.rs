//! Finds the slots that hold a replicated service's data, so that scaling keeps or refills them.
//!
//! Except in [`is_numbered`], only volumes whose name is not a template count. Each node has its own
//! volume of such a name, so the slot's number decides which of them a task gets, although nothing in
//! the spec shows that.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use swarm_proto::defaults::STOP_GRACE;
use swarm_proto::template::Input;
use swarm_proto::time::since_epoch;
use swarm_proto::v1::{ClusterVolume, Service};
use swarm_store::State;

use crate::scheduler::volume_affinity::mounts::is_local_for;
use crate::scheduler::volume_affinity::{next_task, returns_to};
use crate::timing::LAST_USE_TOLERANCE;
use crate::volumes::record::is_available;

/// Whether the service mounts a volume or a directory whose name contains the slot's number.
pub(super) fn is_numbered(service: &Service) -> bool {
    let mut mounts = service.task_spec().into_iter().flat_map(|it| it.mounts());
    mounts.any(|it| it.depends_on(Input::Slot) && !it.depends_on(Input::Task))
}

/// Returns each slot with each of its local volumes.
fn bound<'a>(state: &'a State, service: &'a Service) -> Vec<(u64, &'a ClusterVolume)> {
    let mut task = next_task(service, 0);
    let mut found = Vec::new();
    for volume in state.volumes_of_service(service.name()) {
        let is_mounted = task
            .recorded_mounts()
            .any(|mount| mount.has_source(volume.name()));
        if !is_mounted || !is_local_for(&task, volume) {
            continue;
        }
        for binding in volume
            .bindings
            .iter()
            .filter(|one| one.service_name == service.name())
        {
            task.slot = binding.slot;
            if task.slot != 0 && returns_to(state, &task, volume) {
                found.push((task.slot, &**volume));
            }
        }
    }
    found
}

/// Returns the slots whose volumes were in use until the service last stopped.
pub(super) fn used_last(state: &State, service: &Service, now: Duration) -> BTreeSet<u64> {
    let mut last_uses: BTreeMap<u64, Duration> = BTreeMap::new();
    for (slot, volume) in bound(state, service) {
        let used = volume.details.as_ref().and_then(|details| {
            // A node that is away cannot report that its volume is no longer in use.
            if details.in_use && is_available(state, volume) {
                Some(now)
            } else {
                details.last_used_at.as_ref().map(since_epoch)
            }
        });
        let last = last_uses.entry(slot).or_default();
        *last = used.unwrap_or_default().max(*last);
    }
    let latest = last_uses.values().copied().max().unwrap_or_default();
    let cutoff = latest.saturating_sub(stop_grace(service).saturating_add(LAST_USE_TOLERANCE));
    last_uses.retain(|_, used| *used >= cutoff);
    last_uses.into_keys().collect()
}

fn stop_grace(service: &Service) -> Duration {
    service.container().map_or(STOP_GRACE, |it| it.stop_grace())
}

/// Returns the slots with original volumes that precede the first slot with a further empty copy;
/// empty if there is no such slot. Only slots for which `exists` is true count.
pub(super) fn with_originals(
    state: &State,
    service: &Service,
    exists: impl Fn(u64) -> bool,
) -> BTreeSet<u64> {
    let mut slots = bound(state, service);
    slots.retain(|(slot, volume)| exists(*slot) && !volume.missing);
    let further = slots
        .iter()
        .filter(|(_, volume)| !volume.created_beside.is_empty());
    let first_further = further.map(|(slot, _)| *slot).min().unwrap_or(0);
    let numbers = slots.into_iter().map(|(slot, _)| slot);
    numbers.filter(|slot| *slot < first_further).collect()
}

#[cfg(test)]
mod tests {
    use swarm_proto::time::timestamp;
    use swarm_proto::v1::{NodeAvailability, NodeState};

    use super::*;
    use crate::orchestrator::view::is_live;
    use crate::test_cluster::TestCluster;
    use crate::test_cluster::volumes::{copy_each, mounts};

    fn live_slots(world: &TestCluster) -> Vec<u64> {
        let tasks = world.tasks("db").into_iter().filter(is_live);
        let slots: BTreeSet<u64> = tasks.map(|task| task.slot).collect();
        slots.into_iter().collect()
    }

    #[test]
    fn a_stopped_service_resumes_with_the_slots_that_ran_last() {
        for (name, second, lead, expected) in [
            ("data", "data@n1", 3600, 2),
            ("data", "data@n1", 5, 1),
            ("data-{{.Task.Slot}}", "data-2@n1", 3600, 1),
        ] {
            let mut world = TestCluster::with_volumes(2);
            world.service("db", 2, copy_each(name));
            world.settle_volumes();
            world.scale("db", 0);
            world.settle();
            world.change_volume(second, |volume| {
                let used = timestamp(Duration::from_secs(lead));
                volume.details.as_mut().unwrap().last_used_at = Some(used);
            });
            world.scale("db", 1);
            world.settle();
            assert_eq!(live_slots(&world), [expected]);
            world.scale("db", 3);
            world.settle();
            assert_eq!(live_slots(&world), [1, 2, 3]);
        }
    }

    #[test]
    fn scaling_down_removes_the_highest_slots_with_numbered_volumes() {
        let mut world = TestCluster::with_volumes(2);
        world.set_availability("n1", NodeAvailability::Pause);
        world.service("db", 2, mounts(&["data-{{.Task.Slot}}"]));
        world.settle_volumes();
        world.set_availability("n1", NodeAvailability::Active);
        world.scale("db", 3);
        world.settle_volumes();
        assert_eq!(world.nodes_of("db"), ["n0", "n0", "n1"]);
        world.scale("db", 2);
        world.settle();
        assert_eq!(live_slots(&world), [1, 2]);
    }

    #[test]
    fn scaling_down_removes_a_further_empty_copy_before_the_data() {
        let mut world = TestCluster::with_volumes(2);
        world.service("db", 1, copy_each("data"));
        world.settle_volumes();
        world.set_node_state("n0", NodeState::Down);
        world.scale("db", 2);
        world.settle_volumes();
        world.change_volume("data@n1", |volume| {
            volume.created_beside = vec!["n0".into()]
        });
        world.scale("db", 1);
        world.settle();
        assert_eq!(live_slots(&world), [1]);
    }
}
