//! Store logic for cluster containers: standalone containers with a cluster-wide unique name and a
//! fixed node.

use std::sync::Arc;

use swarm_proto::v1::rejection::Code;
use swarm_proto::v1::{ClusterContainer, ObjectKind, Rejection};

use crate::draft::{Draft, Kind};
use crate::objects::after;
use crate::rejection::{not_found, reject};
use crate::state::State;

impl Kind for ClusterContainer {
    fn create(mut self, draft: &mut Draft) -> Result<(), Rejection> {
        draft.check_new(&self)?;
        check_name(&self, draft)?;
        if draft.state.node(&self.node_id).is_none() {
            return Err(not_found("node", &self.node_id));
        }
        self.meta = draft.created_meta();
        draft.put(self);
        Ok(())
    }

    fn update(mut self, draft: &mut Draft) -> Result<(), Rejection> {
        let old = draft.get_checked::<Self>(&self.id, Some(self.version()))?;
        check_name(&self, draft)?;
        if old.node_id != self.node_id {
            let message = format!("container {} cannot move to another node", old.name);
            return Err(reject(Code::Invalid, message));
        }
        self.meta = draft.updated_meta(&old.meta);
        draft.put(self);
        Ok(())
    }

    fn unique_name(&self) -> Option<&str> {
        Some(&self.name)
    }
}

impl State {
    /// Returns a cluster container by its full ID.
    #[must_use]
    pub fn cluster_container(&self, id: &str) -> Option<&Arc<ClusterContainer>> {
        self.objects.containers.get(id)
    }

    /// Returns the cluster containers whose IDs sort after `id`, in ID order.
    pub fn cluster_containers_after(
        &self,
        id: &str,
    ) -> impl Iterator<Item = &Arc<ClusterContainer>> + use<'_> {
        after(&self.objects.containers, id)
    }
}

impl Draft {
    /// Removes the cluster containers of a removed node.
    pub(crate) fn delete_containers_of(&mut self, node: &str) {
        let all = self.state.cluster_containers_after("");
        let gone = all.filter(|container| container.node_id == node);
        for id in gone
            .map(|container| container.id.clone())
            .collect::<Vec<_>>()
        {
            self.delete::<ClusterContainer>(&id);
        }
    }
}

fn check_name(new: &ClusterContainer, draft: &Draft) -> Result<(), Rejection> {
    if new.name.is_empty() {
        return Err(reject(Code::Invalid, "the container has no name"));
    }
    match draft.state.id_of(ObjectKind::ClusterContainer, &new.name) {
        Some(other) if other != new.id => {
            let message = format!("container with name {} already exists", new.name);
            Err(reject(Code::NameTaken, message))
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use crate::Consensus as _;
    use crate::testing::{LocalConsensus, create, node, remove, update};

    use super::*;

    fn container(id: &str, name: &str, node: &str) -> ClusterContainer {
        ClusterContainer {
            id: id.to_owned(),
            name: name.to_owned(),
            node_id: node.to_owned(),
            ..ClusterContainer::default()
        }
    }

    #[test]
    fn a_name_belongs_to_one_container_until_that_or_its_node_is_gone() {
        let cluster = LocalConsensus::new();
        cluster
            .write([
                create(node("n1", "192.0.2.1")),
                create(node("n2", "192.0.2.2")),
            ])
            .unwrap();
        cluster
            .write([create(container("a", "web", "n1"))])
            .unwrap();
        let taken = cluster.write([create(container("b", "web", "n2"))]);
        assert_eq!(taken.unwrap_err().code(), Code::NameTaken);
        let nowhere = cluster.write([create(container("b", "api", "n3"))]);
        assert_eq!(nowhere.unwrap_err().code(), Code::NotFound);

        let state = cluster.store().state();
        let mut renamed = ClusterContainer::clone(state.cluster_container("a").unwrap());
        renamed.name = "old".to_owned();
        cluster.write([update(renamed.clone())]).unwrap();
        cluster
            .write([create(container("b", "web", "n2"))])
            .unwrap();
        let stale = cluster.write([update(renamed.clone())]);
        assert_eq!(stale.unwrap_err().code(), Code::OutOfSequence);
        let state = cluster.store().state();
        let moved = ClusterContainer {
            node_id: "n2".to_owned(),
            ..ClusterContainer::clone(state.cluster_container("a").unwrap())
        };
        assert_eq!(
            cluster.write([update(moved)]).unwrap_err().code(),
            Code::Invalid
        );

        cluster.write([remove(ObjectKind::Node, "n2")]).unwrap();
        assert!(cluster.store().state().cluster_container("b").is_none());
        cluster
            .write([create(container("c", "web", "n1"))])
            .unwrap();
        cluster
            .write([remove(ObjectKind::ClusterContainer, "c")])
            .unwrap();
        cluster
            .write([create(container("d", "web", "n1"))])
            .unwrap();
    }
}
