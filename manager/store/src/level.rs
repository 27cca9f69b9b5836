//! The cluster's feature level, and what the nodes' levels allow; see [`swarm_proto::level`].

use swarm_proto::level::{Gate, LEVEL, PREVIOUS, UpgradeNeeded};
use swarm_proto::v1::store_action::Action;
use swarm_proto::v1::{Node, NodeRole, Transaction};

use crate::state::State;

impl State {
    /// Returns the cluster's feature level. This release treats an older state as one of the
    /// previous release, until the leader has raised it.
    #[must_use]
    pub fn feature_level(&self) -> u32 {
        self.level.max(PREVIOUS)
    }

    /// Checks that the cluster has the behaviour.
    ///
    /// # Errors
    /// Fails until the cluster's level is raised.
    pub fn allows(&self, gate: Gate) -> Result<(), UpgradeNeeded> {
        if gate.is_open(self.feature_level()) {
            Ok(())
        } else {
            Err(UpgradeNeeded::Cluster)
        }
    }

    /// Checks that no node is too old, for an operation in which all must take part.
    ///
    /// # Errors
    /// Names a node that is.
    pub fn check_no_node_is_too_old(&self) -> Result<(), UpgradeNeeded> {
        match self.nodes().find(|node| node.is_too_old()) {
            Some(node) => Err(UpgradeNeeded::Node(node.hostname().to_owned())),
            None => Ok(()),
        }
    }

    /// Checks that the node could apply the cluster's log.
    ///
    /// # Errors
    /// Fails if its release is older than the cluster's level.
    pub fn check_may_manage(&self, node: &Node) -> Result<(), UpgradeNeeded> {
        match node.reported_level() {
            Some(level) if level < self.feature_level() => {
                Err(UpgradeNeeded::Node(node.hostname().to_owned()))
            }
            _ => Ok(()),
        }
    }

    /// Whether the cluster's level is due to be raised. A manager on trial reports its former level.
    #[must_use]
    pub fn is_ready_for_new_level(&self) -> bool {
        self.level < LEVEL
            && self.cluster().is_some()
            && self
                .managers()
                .all(|node| node.reported_level() >= Some(LEVEL))
    }

    /// Returns the level with which to propose the transaction.
    ///
    /// # Errors
    /// Fails during an upgrade from before the previous release. The nodes' reports pass even then,
    /// since they show that a manager has been upgraded or is down.
    pub fn level_for(&self, transaction: &Transaction) -> Result<u32, UpgradeNeeded> {
        let is_report =
            |it: &Action| matches!(it, Action::NodeObservation(_) | Action::TaskStatus(_));
        let mut actions = transaction.actions.iter().flat_map(|it| &it.action);
        match self.check_jump(transaction) {
            Ok(()) => Ok(transaction.level.max(self.feature_level())),
            Err(_) if actions.all(is_report) => Ok(self.level),
            Err(obstacle) => Err(obstacle),
        }
    }

    fn check_jump(&self, transaction: &Transaction) -> Result<(), UpgradeNeeded> {
        if self.level >= PREVIOUS {
            return Ok(());
        }
        // The entry would stop that manager.
        if let Some(manager) = self.managers().find(|it| it.is_too_old() && it.is_ready()) {
            return Err(UpgradeNeeded::Jump(manager.hostname().to_owned()));
        }
        // The raise goes first, so that no new task follows the old rules.
        if self.is_ready_for_new_level() && transaction.level < LEVEL {
            return Err(UpgradeNeeded::Cluster);
        }
        Ok(())
    }

    /// Returns the nodes that apply the log, or are about to.
    fn managers(&self) -> impl Iterator<Item = &Node> {
        self.nodes().map(|node| &**node).filter(|node| {
            node.role() == NodeRole::Manager
                || node.desired_role() == NodeRole::Manager
                || node.manager_status.is_some()
        })
    }
}

#[cfg(test)]
mod tests {
    use swarm_proto::v1::{NodeObservation, NodeState};

    use super::*;
    use crate::testing::{cluster, create, node, service, transaction};

    fn member(id: &str, role: NodeRole, level: u32) -> Node {
        let mut node = node(id, "10.0.0.1");
        node.set_role(role);
        node.description.get_or_insert_default().feature_level = level;
        node
    }

    /// A cluster at `level`, with an upgraded manager and `other`.
    fn beside(level: u32, other: Node) -> State {
        let upgraded = member("m1", NodeRole::Manager, LEVEL);
        let first = Transaction {
            level,
            ..transaction([create(cluster("c")), create(upgraded), create(other)])
        };
        State::default().apply(1, &first).unwrap().state
    }

    #[test]
    fn the_level_is_raised_once_every_manager_has_reported_it() {
        let is_ready = |other| beside(PREVIOUS, other).is_ready_for_new_level();
        assert!(is_ready(member("m2", NodeRole::Manager, LEVEL)));
        assert!(is_ready(member("w", NodeRole::Worker, PREVIOUS - 3)));
        assert!(!is_ready(member("m2", NodeRole::Manager, PREVIOUS)));
        assert!(!is_ready(member("joining", NodeRole::Manager, 0)));
        let mut promoted = member("w", NodeRole::Worker, PREVIOUS);
        let spec = promoted.spec.get_or_insert_default();
        spec.set_desired_role(NodeRole::Manager);
        assert!(!is_ready(promoted));
    }

    #[test]
    fn the_level_is_stored_and_not_derived_from_the_managers() {
        let other = member("m2", NodeRole::Manager, LEVEL);
        let state = beside(PREVIOUS, other.clone());
        assert_eq!(state.allows(Gate::NoNetwork), Err(UpgradeNeeded::Cluster));
        assert_eq!(state.level_for(&Transaction::default()), Ok(PREVIOUS));
        assert_eq!(beside(LEVEL, other).allows(Gate::NoNetwork), Ok(()));
    }

    #[test]
    fn only_reports_are_proposed_while_a_manager_runs_that_is_too_old() {
        let mut old = member("m2", NodeRole::Manager, PREVIOUS - 1);
        let change = Transaction {
            level: 0,
            ..transaction([create(service("s", "web", &[]))])
        };
        let report = transaction([Action::NodeObservation(NodeObservation::default()).into()]);
        let state = beside(12, old.clone());
        assert_eq!(state.level_for(&report), Ok(12));
        assert_eq!(
            state.level_for(&change),
            Err(UpgradeNeeded::Jump("m2".to_owned()))
        );
        old.status
            .get_or_insert_default()
            .set_state(NodeState::Down);
        assert_eq!(beside(12, old).level_for(&change), Ok(PREVIOUS));
    }

    #[test]
    fn a_node_below_the_clusters_level_cannot_manage() {
        let worker = member("w", NodeRole::Worker, PREVIOUS);
        let check = |level| beside(level, worker.clone()).check_may_manage(&worker);
        assert!(check(PREVIOUS).is_ok());
        assert!(check(LEVEL).is_err());
    }
}
