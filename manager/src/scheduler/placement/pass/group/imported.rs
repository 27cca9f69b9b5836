//! Starts the slots of an imported service on the nodes where they ran in Docker, if those fit.
//!
//! That holds for a slot's first task, whose clients may know the host's address. With a bind mount
//! it also holds for later tasks, because the files are on that host.

use std::collections::BTreeSet;

use swarm_proto::v1::{MountType, Task};

use super::{Group, Tasks};
use crate::orchestrator::view::created_at;
use crate::scheduler::HashMap;
use crate::scheduler::volume_affinity::slot_nodes;

impl Group<'_> {
    /// Assigns tasks to the nodes that their service's label names. Returns the remaining tasks.
    pub(super) fn place_imported(&mut self, mut tasks: Tasks) -> Tasks {
        let Some(first) = tasks.first().filter(|_| self.needs.invalid.is_none()) else {
            return tasks;
        };
        let former_nodes = slot_nodes::of(first);
        if former_nodes.is_empty() {
            return tasks;
        }
        let (state, free) = (self.state, self.slots_without_preference(first));
        tasks.retain(|task| {
            let former_node = former_nodes
                .get(&task.slot)
                .filter(|id| state.node(id).is_some());
            let Some(former_node) = former_node.filter(|_| !free.contains(&task.slot)) else {
                return true;
            };
            let node = self.scheduler.index(former_node);
            if self.room(node).is_ok() {
                self.assign(task, node);
            } else if self.needs_room_of_predecessor(task, node, false) {
                self.wait_for_room(task.clone());
            } else {
                return true;
            }
            false
        });
        tasks
    }

    /// Returns the slots that are being moved, and, unless `new` has a bind mount, all that have had
    /// a node.
    fn slots_without_preference(&self, new: &Task) -> BTreeSet<u64> {
        let containers = new.spec.iter().flat_map(|spec| &spec.container);
        let mut mounts = containers.flat_map(|container| &container.mounts);
        let has_bind = mounts.any(|mount| mount.r#type() == MountType::Bind);
        let tasks = self.state.tasks_of_service(&self.key.0);
        let mut assigned: Vec<_> = tasks.filter(|task| !task.node_id.is_empty()).collect();
        assigned.sort_by_key(|task| created_at(task));
        let last: HashMap<u64, _> = assigned.into_iter().map(|task| (task.slot, task)).collect();
        let free = last.values().filter(|task| !has_bind || task.moving);
        free.map(|task| task.slot).collect()
    }
}

#[cfg(test)]
mod tests {
    use swarm_proto::v1::{Mount, NodeAvailability};

    use super::*;
    use crate::test_cluster::{TestCluster, container};

    fn imported(world: &mut TestCluster, name: &str, nodes: &str, has_bind: bool) {
        world.service(name, 2, |service| {
            container(service).mounts.extend(has_bind.then(|| Mount {
                r#type: MountType::Bind.into(),
                source: "/srv".to_owned(),
                target: "/srv".to_owned(),
                ..Mount::default()
            }));
            let annotations = service.spec.as_mut().unwrap().annotations.as_mut().unwrap();
            annotations
                .labels
                .insert(slot_nodes::SLOT_NODES.to_owned(), nodes.to_owned());
        });
        world.settle();
    }

    fn nodes(world: &TestCluster, name: &str) -> Vec<String> {
        let tasks = world.running(name).into_iter();
        tasks.map(|task| task.node_id).collect()
    }

    #[test]
    fn slots_start_where_they_ran_and_only_a_bind_keeps_them_there() {
        for has_bind in [false, true] {
            let mut world = TestCluster::new(3);
            imported(&mut world, "web", "1=n2,2=n2", has_bind);
            assert_eq!(nodes(&world, "web"), ["n2", "n2"]);
            world.set_image("web", "web:2");
            world.settle_for(60);
            assert_eq!(nodes(&world, "web") == ["n2", "n2"], has_bind);
        }
    }

    #[test]
    fn a_slot_does_not_wait_for_a_node_that_takes_no_tasks_or_is_gone() {
        let mut world = TestCluster::new(3);
        world.set_availability("n2", NodeAvailability::Pause);
        imported(&mut world, "web", "1=n2,2=gone", true);
        let found = nodes(&world, "web");
        assert!(found.len() == 2 && found.iter().all(|it| it != "n2"));
    }
}
