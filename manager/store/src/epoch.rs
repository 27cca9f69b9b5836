//! Builds the state from which a single manager continues after a disaster recovery or restore.
//! This state is built directly, not by applying log entries.
//!
//! Each recovery starts a new epoch, identified by its first log index. That index is above all
//! indexes of earlier epochs, including epochs unknown to this manager. The usual index comparisons
//! therefore reject stale data: agents refuse older assignments, a manager's certificate from
//! before its demotion counts as a worker's, and no object version repeats.

use std::time::Duration;

use prost_types::Timestamp;
use swarm_proto::defaults::AWAITED;
use swarm_proto::level::LEVEL;
use swarm_proto::lineage::ENTRIES_PER_SECOND;
use swarm_proto::v1::rejection::Code;
use swarm_proto::v1::{
    Cluster, ClusterVolume, ManagerStatus, Node, NodeRole, NodeState, Object, Rejection, Task,
    TaskState,
};

use crate::draft::{Draft, Kind as _};
use crate::index::add_to_index;
use crate::migrations::{self, old_rules};
use crate::objects::{AnyObject, stored};
use crate::rejection::reject;
use crate::state::State;

impl State {
    /// Returns the index at which the cluster was last recovered or restored, or 0 if it never was.
    #[must_use]
    pub fn epoch(&self) -> u64 {
        self.cluster().map_or(0, |cluster| cluster.epoch)
    }

    /// Returns when the cluster was last recovered or restored, as a time since the Unix epoch.
    #[must_use]
    pub fn epoch_began(&self) -> Duration {
        Duration::from_secs(self.epoch().div_ceil(ENTRIES_PER_SECOND))
    }

    /// Returns when the cluster was last restored from a backup; zero if it never was.
    #[must_use]
    pub fn restored_at(&self) -> Duration {
        self.cluster()
            .map_or(Duration::ZERO, |cluster| cluster.restored_at())
    }

    /// Whether what was written at the log index `version` has come with a restored backup.
    #[must_use]
    pub fn was_restored(&self, version: u64) -> bool {
        self.cluster().is_some_and(|it| it.was_restored(version))
    }

    /// Returns this result of [`Self::begin_epoch`], marked as the restore of `backup`.
    #[must_use]
    pub fn restored_from(&self, backup: &Self) -> Self {
        let mut draft = Draft::new(self.clone(), self.index, None);
        if let (Some(cluster), Some(former)) = (self.cluster(), backup.cluster()) {
            draft.put(Cluster {
                restored_in: cluster.epoch,
                earlier_epochs: former.epochs_until(backup.index),
                ..Cluster::clone(cluster)
            });
        }
        // The scheduler would start such a task at once. Its successor waits for what the job needs.
        let unplaced = |task: &Task| task.run > 0 && task.node_id.is_empty();
        for task in self.tasks().filter(|task| unplaced(task)) {
            if task.desired_state() == TaskState::Running {
                draft.delete::<Task>(&task.id);
            }
        }
        draft.finish().state
    }

    /// Returns whether `recover --from-agents` is still collecting the state stored on the nodes.
    #[must_use]
    pub fn is_gathering(&self) -> bool {
        self.cluster().is_some_and(|cluster| cluster.gathering)
    }

    /// Returns the initial state after a disaster recovery. `now` is the time since the Unix epoch.
    ///
    /// `founder` becomes the only manager, at `addr` (host:port), and is added if it is new. Its
    /// `role_since` must be the log index at which its certificate was issued. Nodes for which
    /// `gone` returns true are removed; the others become workers that are expected to reconnect.
    ///
    /// # Errors
    /// Fails if this state has no cluster.
    pub fn begin_epoch(
        &self,
        founder: &Node,
        addr: &str,
        gone: impl Fn(&Node) -> bool,
        now: Duration,
    ) -> Result<Self, Rejection> {
        let cluster = self
            .cluster()
            .ok_or_else(|| reject(Code::NotFound, "the state contains no cluster"))?;
        let epoch = (now.as_secs() * ENTRIES_PER_SECOND).max(self.index + ENTRIES_PER_SECOND);
        let at = Timestamp::from(std::time::UNIX_EPOCH + now);
        let mut draft = Draft::new(self.at_index(epoch), epoch, Some(at));
        // The only manager runs this release.
        migrations::raise(&mut draft.state, LEVEL);
        let cluster = draft.state.cluster().unwrap_or(cluster).clone();
        draft.put(Cluster {
            meta: draft.updated_meta(&cluster.meta),
            epoch,
            earlier_epochs: cluster.epochs_until(self.index),
            gathering: false,
            // All earlier Raft IDs are below `epoch`, the new log index, so none is reused.
            next_raft_id: epoch + 1,
            ..Cluster::clone(&cluster)
        });
        for node in self.nodes().filter(|node| node.id != founder.id) {
            if gone(node) {
                old_rules::move_volume_affinity(&mut draft, node, founder);
                Node::remove(&mut draft, &node.id, 0)?;
            } else {
                awaiting_reconnect(node, NodeRole::Worker).update(&mut draft)?;
            }
        }
        Self::doubt_standbys(&mut draft);
        if self.node(&founder.id).is_none() {
            founder.clone().create(&mut draft)?;
        }
        let known = draft.get_checked::<Node>(&founder.id, None)?;
        draft.put(Node {
            meta: draft.updated_meta(&known.meta),
            manager_status: Some(ManagerStatus {
                raft_id: known
                    .manager_status
                    .as_ref()
                    .map_or(epoch, |status| status.raft_id),
                addr: addr.to_owned(),
                ..ManagerStatus::default()
            }),
            // Keep the recovering manager's certificate valid, even if the last log entries changed
            // the node's role. Certificates from before its promotion remain revoked.
            role_since: known.role_since.min(founder.role_since),
            ..awaiting_reconnect(&known, NodeRole::Manager)
        });
        Ok(draft.finish().state)
    }

    /// Marks the standbys, which may have had rounds that this state does not show. The records keep
    /// their versions, because claims are compared with those.
    fn doubt_standbys(draft: &mut Draft) {
        let volumes = draft.state.volumes_after("");
        let with_standbys = volumes.filter(|it| !it.standby_copies.is_empty());
        for mut volume in Vec::from_iter(with_standbys.map(|it| ClusterVolume::clone(it))) {
            for copy in &mut volume.standby_copies {
                copy.unconfirmed = true;
            }
            draft.put(volume);
        }
    }

    /// Imports an object unchanged, with its existing addresses. Objects must be imported in the
    /// order of [`swarm_proto::KINDS`].
    ///
    /// # Errors
    /// Fails without changes if its name or one of its addresses is already in use.
    pub fn adopt(&mut self, object: Object, name: &str) -> Result<(), String> {
        let object = stored(object).ok_or("the object's kind is unknown")?;
        if self.id_of(object.kind(), name).is_some() {
            return Err("its name is already in use".to_owned());
        }
        let mut next = self.clone();
        if let AnyObject::Task(task) = &object {
            add_to_index(
                next.service_index(task),
                &task.service_id,
                (&task.id).into(),
            );
        }
        object.restore(&mut next)?;
        *self = next;
        Ok(())
    }
}

/// Returns the node with the given role and an Unknown status. A node that was Down stays Down.
fn awaiting_reconnect(node: &Node, role: NodeRole) -> Node {
    let mut node = Node {
        role: role.into(),
        manager_status: None,
        ..node.clone()
    };
    node.spec.get_or_insert_default().set_desired_role(role);
    let status = node.status.get_or_insert_default();
    if status.state() != NodeState::Down {
        status.set_state(NodeState::Unknown);
        AWAITED.clone_into(&mut status.message);
    }
    node
}
