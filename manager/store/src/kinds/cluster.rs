//! Store logic for the cluster object and the allocation of Raft IDs.

use std::sync::Arc;

use swarm_proto::v1::rejection::Code;
use swarm_proto::v1::{AllocateRaftId, Cluster, ManagerStatus, Node, Rejection};

use crate::allocator::address_pools;
use crate::draft::{Draft, Kind};
use crate::rejection::{check_id, not_found, reject};
use crate::state::State;

impl Kind for Cluster {
    fn create(mut self, draft: &mut Draft) -> Result<(), Rejection> {
        if let Some(cluster) = draft.state.cluster() {
            let message = format!("the cluster {} already exists", cluster.id);
            return Err(reject(Code::AlreadyExists, message));
        }
        check_id("cluster", &self.id)?;
        address_pools(Some(&self))?;
        self.meta = draft.created_meta();
        draft.put(self);
        Ok(())
    }

    fn update(mut self, draft: &mut Draft) -> Result<(), Rejection> {
        let old = draft.get_checked::<Self>(&self.id, Some(self.version()))?;
        self.meta = draft.updated_meta(&old.meta);
        self.next_raft_id = old.next_raft_id;
        self.unplaced_directories
            .clone_from(&old.unplaced_directories);
        address_pools(Some(&self))?;
        if self.encryption != old.encryption {
            draft.spread_encryption(&self);
        }
        draft.put(self);
        Ok(())
    }

    fn remove(_: &mut Draft, _: &str, _: u64) -> Result<(), Rejection> {
        Err(reject(Code::Invalid, "the cluster cannot be removed"))
    }

    fn restore(self: Arc<Self>, state: &mut State) -> Result<(), String> {
        if state.cluster().is_some() {
            return Err("it contains two cluster objects".to_owned());
        }
        state.insert_restored(self)
    }

    fn named(state: &State, name: &str) -> Vec<String> {
        let found = state.cluster().filter(|cluster| cluster.name() == name);
        found
            .map(|cluster| cluster.id.clone())
            .into_iter()
            .collect()
    }
}

impl State {
    /// Returns the cluster object; `None` before the first transaction of `swarm init`.
    #[must_use]
    pub fn cluster(&self) -> Option<&Arc<Cluster>> {
        self.objects.clusters.get_min().map(|(_, cluster)| cluster)
    }
}

impl Draft {
    pub(crate) fn allocate_raft_id(&mut self, wanted: &AllocateRaftId) -> Result<(), Rejection> {
        let cluster = self.state.cluster().cloned();
        let cluster = cluster.ok_or_else(|| reject(Code::NotFound, "there is no cluster yet"))?;
        let node = self.state.node(&wanted.node_id).cloned();
        let node = node.ok_or_else(|| not_found("node", &wanted.node_id))?;
        let raft_id = cluster.next_raft_id.max(1);
        self.put(Cluster {
            next_raft_id: raft_id + 1,
            meta: self.updated_meta(&cluster.meta),
            ..(*cluster).clone()
        });
        self.put(Node {
            manager_status: Some(ManagerStatus {
                raft_id,
                addr: wanted.addr.clone(),
                ..ManagerStatus::default()
            }),
            meta: self.updated_meta(&node.meta),
            ..(*node).clone()
        });
        Ok(())
    }
}
