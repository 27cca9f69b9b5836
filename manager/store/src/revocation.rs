//! Certificate revocation: derives a node's effective role from its certificate and the state.
//!
//! This module needs no clock or I/O: each certificate carries the log index at which it was
//! issued.

use swarm_proto::v1::NodeRole;

use crate::State;

/// Upper bound on a replica's lag, in log entries. A certificate whose log index is further ahead
/// of the replica was issued after a disaster recovery, which makes the log index jump.
const LAG_MAX: u64 = 1 << 32;

impl State {
    /// Returns the current role of a certificate's holder, or `None` if the node was removed.
    ///
    /// `certified` is the certificate's role, and `as_of` the log index at which it was issued.
    /// A replica that has not reached `as_of` trusts the certificate; otherwise the state decides.
    /// As an exception, a certificate issued after a disaster recovery that this replica has not
    /// seen cannot make a node a manager, because a removed manager could run a recovery and issue
    /// its own certificate. Node IDs are never reused, so a node that is missing from a state at or
    /// after `as_of` was removed.
    #[must_use]
    pub fn effective_role(
        &self,
        node_id: &str,
        certified: NodeRole,
        as_of: u64,
    ) -> Option<NodeRole> {
        if self.cluster().is_none() {
            return Some(certified);
        }
        if as_of > self.index() {
            let is_manager = self
                .node(node_id)
                .is_some_and(|node| node.role() == NodeRole::Manager);
            let is_credible = is_manager || as_of - self.index() < LAG_MAX;
            return Some(if is_credible {
                certified
            } else {
                NodeRole::Worker
            });
        }
        let node = self.node(node_id)?;
        if node.role() == NodeRole::Manager && as_of >= node.role_since {
            Some(certified)
        } else {
            Some(NodeRole::Worker)
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use swarm_proto::v1::{Node, NodeRole, ObjectKind, StoreAction};

    use crate::State;
    use crate::testing::{cluster, create, node, remove, transaction, update};

    const MANAGER: NodeRole = NodeRole::Manager;
    const WORKER: NodeRole = NodeRole::Worker;

    fn with_role(role: NodeRole) -> Node {
        Node {
            role: role.into(),
            ..node("n1", "10.0.0.1")
        }
    }

    fn apply(state: &State, action: StoreAction) -> State {
        let applied = state.apply(state.index() + 1, &transaction([action]));
        applied.unwrap().state
    }

    /// Returns the next state, with the role of node "n1" changed.
    fn change(state: &State, role: NodeRole) -> State {
        let changed = Node {
            role: role.into(),
            ..(**state.node("n1").unwrap()).clone()
        };
        apply(state, update(changed))
    }

    #[test]
    fn a_demotion_permanently_revokes_earlier_manager_certificates() {
        let empty = State::default();
        assert_eq!(empty.effective_role("n1", MANAGER, 0), Some(MANAGER));
        let first = apply(&empty, create(cluster("c1")));
        let manager = apply(&first, create(with_role(MANAGER)));
        let old = manager.index();
        assert_eq!(manager.effective_role("n1", MANAGER, old), Some(MANAGER));
        let demoted = change(&manager, WORKER);
        assert_eq!(demoted.effective_role("n1", MANAGER, old), Some(WORKER));
        let again = change(&demoted, MANAGER);
        assert_eq!(again.effective_role("n1", MANAGER, old), Some(WORKER));
        assert_eq!(
            again.effective_role("n1", MANAGER, again.index()),
            Some(MANAGER)
        );
        // A replica that has not applied the second promotion trusts only the newer certificate.
        assert_eq!(
            demoted.effective_role("n1", MANAGER, again.index()),
            Some(MANAGER)
        );
        let gone = apply(&again, remove(ObjectKind::Node, "n1"));
        assert_eq!(gone.effective_role("n1", MANAGER, again.index()), None);
        // A replica that has not applied the node's creation yet.
        assert_eq!(first.effective_role("n1", MANAGER, old), Some(MANAGER));
        assert_eq!(first.effective_role("n1", MANAGER, first.index()), None);
    }

    #[test]
    fn a_new_epoch_keeps_certificates_from_before_the_promotion_revoked() {
        let first = apply(&State::default(), create(cluster("c1")));
        let worker = apply(&first, create(with_role(WORKER)));
        let promoted = change(&worker, MANAGER);
        let founder = Node {
            role_since: promoted.index(),
            ..with_role(MANAGER)
        };
        // The log may end with a demotion that was never committed.
        for before in [promoted.clone(), change(&promoted, WORKER)] {
            let now = std::time::Duration::from_secs(1_000);
            let after = before.begin_epoch(&founder, "10.0.0.1:2377", |_| false, now);
            let after = after.unwrap();
            assert_eq!(
                after.effective_role("n1", MANAGER, promoted.index()),
                Some(MANAGER)
            );
            assert_eq!(
                after.effective_role("n1", MANAGER, worker.index()),
                Some(WORKER)
            );
        }
    }

    #[test]
    fn a_certificate_of_a_later_epoch_does_not_restore_a_former_manager() {
        let first = apply(&State::default(), create(cluster("c1")));
        let manager = apply(&first, create(with_role(MANAGER)));
        let epoch = 1_700_000_000 << 20;
        assert_eq!(manager.effective_role("n1", MANAGER, epoch), Some(MANAGER));
        let removed = apply(&manager, remove(ObjectKind::Node, "n1"));
        for state in [change(&manager, WORKER), removed] {
            assert_eq!(state.effective_role("n1", MANAGER, epoch), Some(WORKER));
        }
    }

    proptest! {
        /// Every replica, however far behind, accepts a manager's latest certificate. Once a
        /// replica has applied a certificate's revocation, it never accepts that certificate again.
        #[test]
        fn replicas_accept_current_managers_and_reject_those_known_to_be_revoked(
            roles in proptest::collection::vec(any::<bool>(), 1..12),
            quiet in 0_usize..3,
        ) {
            let mut states = vec![State::default()];
            states.push(apply(&states[0], create(cluster("c1"))));
            let role = |manager| if manager { MANAGER } else { WORKER };
            states.push(apply(&states[1], create(with_role(role(roles[0])))));
            // Each period in a role: (is manager, start index, index of its latest certificate).
            let first = states[2].index();
            let mut lives = vec![(roles[0], first, first)];
            for &next in &roles {
                for _ in 0..quiet {
                    let last = states.last().unwrap();
                    states.push(last.at_index(last.index() + 1));
                }
                let state = change(states.last().unwrap(), role(next));
                if lives.last().unwrap().0 == next {
                    lives.last_mut().unwrap().2 = state.index();
                } else {
                    lives.push((next, state.index(), state.index()));
                }
                states.push(state);
            }
            for (place, &(manager, _, as_of)) in lives.iter().enumerate() {
                let over = lives.get(place + 1).map_or(u64::MAX, |&(_, since, _)| since);
                for state in &states {
                    let granted = state.effective_role("n1", role(manager), as_of);
                    let expected = manager && state.index() < over;
                    prop_assert_eq!(granted, Some(role(expected)), "{} at {}", as_of, state.index());
                }
            }
        }
    }
}
