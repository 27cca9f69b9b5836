//! A new epoch: the state with which one manager goes on alone after a loss. No log leads to it.
//!
//! An epoch is named by the log index at which it begins, and that is above every index of every earlier life of the
//! cluster, also of lives that this manager knows nothing of. So the rules of every day keep the past out: agents refuse
//! older assignments, a manager's certificate from before its demotion counts as a worker's, no version comes twice.

use std::time::Duration;

use prost_types::Timestamp;
use swarm_proto::defaults::AWAITED;
use swarm_proto::level;
use swarm_proto::v1::rejection::Code;
use swarm_proto::v1::{
    Cluster, ManagerStatus, Node, NodeRole, NodeState, Object, Rejection, StoreAction, Task,
    Transaction, store_action,
};

use crate::draft::{Draft, Kind as _};
use crate::index::note;
use crate::objects::{AnyObject, stored};
use crate::rejection::refuse;
use crate::state::State;

/// More entries than any log takes in a second. Indexes stay below 2^53, which JSON carries, until the year 2242.
const ENTRIES_PER_SECOND: u64 = 1 << 20;

impl State {
    /// The index at which the cluster was last recovered or restored; 0 = never.
    #[must_use]
    pub fn epoch(&self) -> u64 {
        self.cluster().map_or(0, |cluster| cluster.epoch)
    }

    /// Whether the cluster waits for what its nodes hold.
    #[must_use]
    pub fn is_gathering(&self) -> bool {
        self.cluster().is_some_and(|cluster| cluster.gathering)
    }

    /// The first state of a new epoch, at `now` since 1970. `founder` is its only manager, at `addr` (host:port), and is
    /// added if it is new; its `role_since` is the index that its certificate was issued from.
    /// Nodes that are `gone` are removed, the others are workers and are awaited.
    ///
    /// # Errors
    /// There is no cluster in this state.
    pub fn begin_epoch(
        &self,
        founder: &Node,
        addr: &str,
        gone: impl Fn(&Node) -> bool,
        now: Duration,
    ) -> Result<Self, Rejection> {
        let cluster = self
            .cluster()
            .ok_or_else(|| refuse(Code::NotFound, "it holds no cluster"))?;
        let epoch = (now.as_secs() * ENTRIES_PER_SECOND).max(self.index + ENTRIES_PER_SECOND);
        let at = Timestamp::from(std::time::UNIX_EPOCH + now);
        let mut draft = Draft::new(self.at_index(epoch), epoch, Some(at));
        draft.state.level = self.level.max(level::OPERATIONS);
        draft.put(Cluster {
            meta: draft.updated_meta(&cluster.meta),
            epoch,
            gathering: false,
            // Raft IDs of earlier lives are below their indexes.
            next_raft_id: epoch + 1,
            ..Cluster::clone(cluster)
        });
        for node in self.nodes().filter(|node| node.id != founder.id) {
            if gone(node) {
                if node.hostname() == founder.hostname() {
                    self.pass_volumes(&mut draft, node, founder);
                }
                Node::remove(&mut draft, &node.id, 0)?;
            } else {
                awaited(node, NodeRole::Worker).update(&mut draft)?;
            }
        }
        if self.node(&founder.id).is_none() {
            founder.clone().create(&mut draft)?;
        }
        let known = draft.known::<Node>(&founder.id, None)?;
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
            // Its certificate counts, whatever the end of its log has said of its role. Those from before its promotion do not.
            role_since: known.role_since.min(founder.role_since),
            ..awaited(&known, NodeRole::Manager)
        });
        Ok(draft.finish().state)
    }

    /// Tasks say on which node the volumes of their slots are. Those of `old` are now on `new`: it is the same host.
    fn pass_volumes(&self, draft: &mut Draft, old: &Node, new: &Node) {
        for task in self
            .tasks()
            .filter(|task| task.node_id == old.id && task.slot != 0)
        {
            let container = task.spec.as_ref().and_then(|spec| spec.container.as_ref());
            if container.is_some_and(level::has_volumes) {
                draft.put(Task {
                    meta: draft.updated_meta(&task.meta),
                    node_id: new.id.clone(),
                    ..Task::clone(task)
                });
            }
        }
    }

    /// Takes in an object as it is, with the addresses that it has. Kinds must come in the order of
    /// [`swarm_proto::KINDS`].
    ///
    /// # Errors
    /// Its name, or an address of it, is another's. Nothing is changed then.
    pub fn adopt(&mut self, object: Object, name: &str) -> Result<(), String> {
        let creation = StoreAction {
            action: Some(store_action::Action::Create(object.clone())),
        };
        let needed = level::to_apply(&Transaction {
            actions: vec![creation],
            ..Transaction::default()
        });
        let object = stored(object).ok_or("it is of no known kind")?;
        if self.id_of(object.kind(), name).is_some() {
            return Err("another one has its name".to_owned());
        }
        let mut next = self.clone();
        next.level = next.level.max(needed);
        if let AnyObject::Task(task) = &object {
            note(
                &mut next.tasks_by_service,
                &task.service_id,
                (&task.id).into(),
            );
        }
        object.restore(&mut next)?;
        *self = next;
        Ok(())
    }
}

/// A node with this role, of which it is not known whether it is there. One that was down stays so.
fn awaited(node: &Node, role: NodeRole) -> Node {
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
