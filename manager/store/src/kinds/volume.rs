//! Store logic for the records of volumes. A record does not depend on its node or its services, so
//! it outlives both.

use std::sync::Arc;

use imbl::OrdSet;
use swarm_proto::VolumeId;
use swarm_proto::v1::rejection::Code;
use swarm_proto::v1::{ClusterVolume, Rejection};

use crate::draft::{Draft, Kind};
use crate::index::{add_to_index, remove_from_index};
use crate::objects::after;
use crate::rejection::reject;
use crate::state::State;

impl Kind for ClusterVolume {
    fn create(mut self, draft: &mut Draft) -> Result<(), Rejection> {
        draft.check_new(&self)?;
        check(&self, &draft.state)?;
        self.meta = draft.created_meta();
        draft.put(self);
        Ok(())
    }

    fn update(mut self, draft: &mut Draft) -> Result<(), Rejection> {
        let old = draft.get_checked::<Self>(&self.id, Some(self.version()))?;
        check(&self, &draft.state)?;
        self.meta = draft.updated_meta(&old.meta);
        draft.put(self);
        Ok(())
    }

    fn update_derived(draft: &mut Draft, old: Option<&Self>, new: Option<&Self>) {
        if let Some(old) = old {
            draft.state.unindex_volume(old);
        }
        if let Some(new) = new {
            draft.state.index_volume(new);
        }
    }

    fn named(state: &State, name: &str) -> Vec<String> {
        let volumes = state.volumes_named(name);
        volumes.map(|volume| volume.id.clone()).collect()
    }

    fn restore(self: Arc<Self>, state: &mut State) -> Result<(), String> {
        state.index_volume(&self);
        state.insert_restored(self)
    }
}

/// Rejects a volume without a name, and a slot that another volume of that name already has.
fn check(new: &ClusterVolume, state: &State) -> Result<(), Rejection> {
    if new.name().is_empty() {
        return Err(reject(Code::Invalid, "the volume has no name"));
    }
    for other in state
        .volumes_named(new.name())
        .filter(|other| other.id != new.id)
    {
        // A global service has one slot on each node, all with the number 0.
        let taken = new.bindings.iter().find(|binding| {
            other.is_bound_to(&binding.service_name, binding.slot)
                && (binding.slot != 0 || other.node_id == new.node_id)
        });
        if let Some(binding) = taken {
            let message = format!(
                "slot {} of service {} already uses the volume {} on {}",
                binding.slot,
                binding.service_name,
                other.name(),
                other.hostname
            );
            return Err(reject(Code::OutOfSequence, message));
        }
    }
    Ok(())
}

impl State {
    /// Returns a volume by its full ID.
    #[must_use]
    pub fn volume(&self, id: &str) -> Option<&Arc<ClusterVolume>> {
        self.objects.volumes.get(id)
    }

    /// Returns the volumes whose IDs sort after `id`, in ID order.
    pub fn volumes_after(&self, id: &str) -> impl Iterator<Item = &Arc<ClusterVolume>> + use<'_> {
        after(&self.objects.volumes, id)
    }

    /// Returns the volumes with this name, on all nodes.
    pub fn volumes_named(&self, name: &str) -> impl Iterator<Item = &Arc<ClusterVolume>> + use<'_> {
        self.volumes_in(self.volumes_by_name.get(name))
    }

    /// Returns the volumes whose authoritative copy is on this node.
    pub fn volumes_on_node(
        &self,
        node: &str,
    ) -> impl Iterator<Item = &Arc<ClusterVolume>> + use<'_> {
        self.volumes_in(self.volumes_by_node.get(node))
    }

    /// Returns the volumes that have a superseded copy on this node.
    pub fn volumes_superseded_on(
        &self,
        node: &str,
    ) -> impl Iterator<Item = &Arc<ClusterVolume>> + use<'_> {
        self.volumes_in(self.volumes_by_superseded.get(node))
    }

    /// Returns the volumes that have a standby copy on this node, or are to get one.
    pub fn volumes_with_standby_on(
        &self,
        node: &str,
    ) -> impl Iterator<Item = &Arc<ClusterVolume>> + use<'_> {
        self.volumes_in(self.volumes_by_standby.get(node))
    }

    /// Returns the volumes to which slots of the service with this name return.
    pub fn volumes_of_service(
        &self,
        name: &str,
    ) -> impl Iterator<Item = &Arc<ClusterVolume>> + use<'_> {
        self.volumes_in(self.volumes_by_service.get(name))
    }

    fn volumes_in<'a>(
        &'a self,
        ids: Option<&'a OrdSet<VolumeId>>,
    ) -> impl Iterator<Item = &'a Arc<ClusterVolume>> {
        ids.into_iter()
            .flatten()
            .filter_map(|id| self.volume(id.as_str()))
    }

    fn index_volume(&mut self, volume: &ClusterVolume) {
        let id = VolumeId::from(&volume.id);
        add_to_index(&mut self.volumes_by_name, volume.name(), id.clone());
        add_to_index(&mut self.volumes_by_node, &volume.node_id, id.clone());
        for node_id in volume.standby_nodes() {
            add_to_index(&mut self.volumes_by_standby, node_id, id.clone());
        }
        for copy in &volume.superseded {
            add_to_index(&mut self.volumes_by_superseded, &copy.node_id, id.clone());
        }
        for binding in &volume.bindings {
            let service = &binding.service_name;
            add_to_index(&mut self.volumes_by_service, service, id.clone());
        }
    }

    fn unindex_volume(&mut self, volume: &ClusterVolume) {
        remove_from_index(&mut self.volumes_by_name, volume.name(), &volume.id);
        remove_from_index(&mut self.volumes_by_node, &volume.node_id, &volume.id);
        for node_id in volume.standby_nodes() {
            remove_from_index(&mut self.volumes_by_standby, node_id, &volume.id);
        }
        for copy in &volume.superseded {
            remove_from_index(&mut self.volumes_by_superseded, &copy.node_id, &volume.id);
        }
        for binding in &volume.bindings {
            let service = &binding.service_name;
            remove_from_index(&mut self.volumes_by_service, service, &volume.id);
        }
    }
}

#[cfg(test)]
mod tests {
    use swarm_proto::v1::ObjectKind;

    use super::*;
    use crate::testing::{create, node, remove, transaction, volume};

    #[test]
    fn a_slot_has_one_volume_of_a_name_and_a_global_service_one_on_each_node() {
        let apply = |slot, second_node| {
            let both = [("v1", "n1"), ("v2", second_node)];
            let actions = both.map(|(id, node)| create(volume(id, "data", node, &[("db", slot)])));
            let applied = State::default().apply(1, &transaction(actions));
            applied.map(drop).map_err(|rejection| rejection.code())
        };
        assert_eq!(apply(1, "n2"), Err(Code::OutOfSequence));
        assert_eq!(apply(0, "n1"), Err(Code::OutOfSequence));
        assert_eq!(apply(0, "n2"), Ok(()));
    }

    #[test]
    fn a_record_outlives_its_node() {
        let actions = [
            create(node("n1", "")),
            create(volume("v", "data", "n1", &[("db", 1)])),
            remove(ObjectKind::Node, "n1"),
        ];
        let state = State::default().apply(1, &transaction(actions));
        let state = state.unwrap().state;
        assert_eq!(state.volumes_on_node("n1").count(), 1);
        assert_eq!(state.volumes_of_service("db").count(), 1);
    }
}
