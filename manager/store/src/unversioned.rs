//! Compatibility with managers of the first release, which has no feature levels.
//!
//! Such a manager applies every log entry, whatever level the entry needs, and its rules differ
//! from level 1 in three ways. While the cluster has such a manager, newer managers follow the same
//! rules, both when they replay that release's log and during a rolling upgrade:
//!
//! - A network cannot be removed while any task has an address on it or waits for one
//!   (`kinds/network.rs`).
//! - A change of role does not invalidate certificates, which carry no log index (`kinds/node.rs`).
//! - An update of a task includes the task's spec ([`State::complete_task_updates`]).
//!
//! During that time, snapshots also use that release's format (`snapshot.rs`).

use swarm_proto::level;
use swarm_proto::v1::{NodeDescription, NodeRole, StoreAction, object, store_action};

use crate::state::{State, is_unversioned};

impl State {
    /// Returns whether any manager runs the first release. Always false once the cluster has used
    /// feature level 2.
    pub(crate) fn has_unversioned_manager(&self) -> bool {
        self.level <= 1
            && self
                .nodes()
                .filter(|node| node.role() == NodeRole::Manager || node.manager_status.is_some())
                .any(|node| node.description.as_ref().is_some_and(is_unversioned))
    }

    /// Returns whether to store a node's full description (`whole`) in place of the stored one,
    /// which omits the fields that older managers do not know. True once all managers are upgraded,
    /// or if a leader running the first release has dropped the stored feature level.
    #[must_use]
    pub fn needs_description(&self, node_id: &str, whole: &NodeDescription) -> bool {
        let stored = self
            .node(node_id)
            .and_then(|node| node.description.as_ref());
        self.feature_level() >= level::NETWORKS
            || stored.is_some_and(|stored| stored.feature_level != whole.feature_level)
    }

    /// Fills in the spec of task updates that omit it, if any manager runs the first release, which
    /// rejects such updates.
    pub fn complete_task_updates<'a>(&self, actions: impl Iterator<Item = &'a mut StoreAction>) {
        if !self.has_unversioned_manager() {
            return;
        }
        for action in actions {
            if let Some(store_action::Action::Update(updated)) = &mut action.action
                && let Some(object::Object::Task(task)) = &mut updated.object
                && task.spec.is_none()
                && let Some(stored) = self.task(&task.id)
            {
                task.spec.clone_from(&stored.spec);
            }
        }
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use swarm_proto::level::LEVEL;
    use swarm_proto::v1::rejection::Code;
    use swarm_proto::v1::{Node, ObjectKind, Task};

    use super::*;
    use crate::testing::{
        cluster, create, network, node, remove, service, task, transaction, update,
    };

    fn described(id: &str, role: NodeRole, feature_level: u32) -> Node {
        Node {
            role: role.into(),
            description: Some(NodeDescription {
                hostname: format!("host-{id}"),
                engine_version: "0.1.0".into(),
                feature_level,
                ..NodeDescription::default()
            }),
            ..node(id, "192.0.2.1")
        }
    }

    fn apply(state: &State, actions: impl IntoIterator<Item = StoreAction>) -> State {
        let applied = state.apply(state.index() + 1, &transaction(actions));
        applied.unwrap().state
    }

    /// A manager and a worker that report `feature_level`, and a service with a task on a network.
    pub(crate) fn cluster_of_level(feature_level: u32) -> State {
        apply(
            &State::default(),
            [
                create(cluster("c")),
                create(described("m", NodeRole::Manager, feature_level)),
                create(described("w", NodeRole::Worker, feature_level)),
                create(network("n", "net", "10.0.0.0/24")),
                create(service("s", "web", &["n"])),
                create(task("t", "s", &["n"])),
            ],
        )
    }

    #[test]
    fn a_node_of_the_first_release_counts_as_level_one() {
        let state = cluster_of_level(0);
        assert_eq!(state.feature_level(), 1);
        assert!(state.allows(2).unwrap_err().contains("host-m"));
        assert!(state.node_older_than(2).is_some());
    }

    #[test]
    fn a_description_is_written_again_until_its_feature_level_is_stored() {
        let needs = |stored, reported| {
            let whole = described("w", NodeRole::Worker, reported).description;
            cluster_of_level(stored).needs_description("w", &whole.unwrap())
        };
        assert!(needs(0, LEVEL) && needs(LEVEL, LEVEL));
        assert!(!needs(0, 0) && !needs(1, 1));
    }

    #[test]
    fn a_network_removal_that_the_first_release_rejected_is_rejected_on_replay() {
        let removal = transaction([remove(ObjectKind::Network, "n")]);
        let with_orphan =
            |level| apply(&cluster_of_level(level), [remove(ObjectKind::Service, "s")]);
        let rejection = with_orphan(0).apply(3, &removal).unwrap_err();
        assert_eq!(rejection.code(), Code::InUse);
        assert!(with_orphan(LEVEL).apply(3, &removal).is_ok());
    }

    #[test]
    fn a_manager_that_the_first_release_promoted_keeps_its_role() {
        let effective_role = |level| {
            let state = cluster_of_level(level);
            let promoted = Node {
                role: NodeRole::Manager.into(),
                ..Node::clone(state.node("w").unwrap())
            };
            // A certificate without a log index.
            apply(&state, [update(promoted)]).effective_role("w", NodeRole::Manager, 0)
        };
        assert_eq!(effective_role(0), Some(NodeRole::Manager));
        assert_eq!(effective_role(LEVEL), Some(NodeRole::Worker));
    }

    #[test]
    fn task_updates_include_the_spec_only_for_a_manager_of_the_first_release() {
        for (level, included) in [(0, true), (LEVEL, false)] {
            let state = cluster_of_level(level);
            let stored = Task::clone(state.task("t").unwrap());
            let mut actions = [update(Task {
                spec: None,
                ..stored.clone()
            })];
            state.complete_task_updates(actions.iter_mut());
            assert_eq!(actions == [update(stored)], included);
        }
    }
}
