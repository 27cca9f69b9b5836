//! Store logic for the standbys and superseded copies that nodes report.

use std::sync::Arc;

use imbl::OrdSet;
use swarm_proto::DataCopyId;
use swarm_proto::v1::{DataCopy, Rejection};

use crate::draft::{Draft, Kind};
use crate::index::{add_to_index, remove_from_index};
use crate::state::State;

impl Kind for DataCopy {
    fn create(mut self, draft: &mut Draft) -> Result<(), Rejection> {
        draft.check_new(&self)?;
        self.meta = draft.created_meta();
        draft.put(self);
        Ok(())
    }

    fn update(mut self, draft: &mut Draft) -> Result<(), Rejection> {
        let old = draft.get_checked::<Self>(&self.id, Some(self.version()))?;
        self.meta = draft.updated_meta(&old.meta);
        draft.put(self);
        Ok(())
    }

    fn update_derived(draft: &mut Draft, old: Option<&Self>, new: Option<&Self>) {
        let state = &mut draft.state;
        if let Some(old) = old {
            remove_from_index(&mut state.copies_by_name, &old.volume_name, &old.id);
            remove_from_index(&mut state.copies_by_node, &old.node_id, &old.id);
        }
        if let Some(new) = new {
            state.index_copy(new);
        }
    }

    fn restore(self: Arc<Self>, state: &mut State) -> Result<(), String> {
        state.index_copy(&self);
        state.insert_restored(self)
    }
}

impl State {
    /// Returns a copy by its full ID.
    #[must_use]
    pub fn data_copy(&self, id: &str) -> Option<&Arc<DataCopy>> {
        self.objects.copies.get(id)
    }

    /// Returns all stored copies, in ID order.
    pub fn data_copies(&self) -> impl Iterator<Item = &Arc<DataCopy>> {
        self.objects.copies.values()
    }

    /// Returns the stored copies of the volumes with this name.
    pub fn copies_named(&self, name: &str) -> impl Iterator<Item = &Arc<DataCopy>> + use<'_> {
        self.copies_in(self.copies_by_name.get(name))
    }

    /// Returns the stored copies on this node.
    pub fn copies_on_node(&self, node: &str) -> impl Iterator<Item = &Arc<DataCopy>> + use<'_> {
        self.copies_in(self.copies_by_node.get(node))
    }

    fn copies_in<'a>(
        &'a self,
        ids: Option<&'a OrdSet<DataCopyId>>,
    ) -> impl Iterator<Item = &'a Arc<DataCopy>> {
        ids.into_iter()
            .flatten()
            .filter_map(|id| self.data_copy(id.as_str()))
    }

    fn index_copy(&mut self, copy: &DataCopy) {
        let id = DataCopyId::from(&copy.id);
        add_to_index(&mut self.copies_by_name, &copy.volume_name, id.clone());
        add_to_index(&mut self.copies_by_node, &copy.node_id, id);
    }
}
