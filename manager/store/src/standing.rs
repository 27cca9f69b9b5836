//! What a node's certificate is still worth, by the replicated state.
//!
//! Pure, and without a clock: a certificate says from which state it was issued, as an index of the log.

use swarm_proto::v1::NodeRole;

use crate::State;

/// No replica lags by this many entries: an index further ahead belongs to a later epoch.
const LAG_MAX: u64 = 1 << 32;

impl State {
    /// The role that the holder of a certificate has now; `None` if the node was removed from the cluster.
    ///
    /// `certified` is the certificate's role, `as_of` the index of the state from which it was issued.
    /// Whoever knows more decides: a replica that lags behind the certificate takes its word.
    /// A certificate of a later epoch makes no new manager: a removed one can begin an epoch and certify itself.
    /// Node IDs are never used again, so a node that this state should know, and does not, was removed.
    #[must_use]
    pub fn standing(&self, node_id: &str, certified: NodeRole, as_of: u64) -> Option<NodeRole> {
        if self.cluster().is_none() {
            return Some(certified);
        }
        if as_of > self.index() {
            let is_manager =
                (self.node(node_id)).is_some_and(|node| node.role() == NodeRole::Manager);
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

    /// The state before it, with the role changed.
    fn change(state: &State, role: NodeRole) -> State {
        let changed = Node {
            role: role.into(),
            ..(**state.node("n1").unwrap()).clone()
        };
        apply(state, update(changed))
    }

    #[test]
    fn a_certificate_from_before_a_demotion_makes_no_manager_ever_again() {
        let empty = State::default();
        assert_eq!(empty.standing("n1", MANAGER, 0), Some(MANAGER));
        let first = apply(&empty, create(cluster("c1")));
        let manager = apply(&first, create(with_role(MANAGER)));
        let old = manager.index();
        assert_eq!(manager.standing("n1", MANAGER, old), Some(MANAGER));
        let demoted = change(&manager, WORKER);
        assert_eq!(demoted.standing("n1", MANAGER, old), Some(WORKER));
        let again = change(&demoted, MANAGER);
        assert_eq!(again.standing("n1", MANAGER, old), Some(WORKER));
        assert_eq!(again.standing("n1", MANAGER, again.index()), Some(MANAGER));
        // A replica that has not come so far believes the newer certificate, and only that.
        assert_eq!(
            demoted.standing("n1", MANAGER, again.index()),
            Some(MANAGER)
        );
        let gone = apply(&again, remove(ObjectKind::Node, "n1"));
        assert_eq!(gone.standing("n1", MANAGER, again.index()), None);
        // One that does not know the node yet.
        assert_eq!(first.standing("n1", MANAGER, old), Some(MANAGER));
        assert_eq!(first.standing("n1", MANAGER, first.index()), None);
    }

    #[test]
    fn a_new_epoch_makes_no_manager_of_a_certificate_from_before_the_promotion() {
        let first = apply(&State::default(), create(cluster("c1")));
        let worker = apply(&first, create(with_role(WORKER)));
        let promoted = change(&worker, MANAGER);
        let founder = Node {
            role_since: promoted.index(),
            ..with_role(MANAGER)
        };
        // The end of a log may have a demotion that no quorum has seen.
        for before in [promoted.clone(), change(&promoted, WORKER)] {
            let now = std::time::Duration::from_secs(1_000);
            let after = before.begin_epoch(&founder, "10.0.0.1:2377", |_| false, now);
            let after = after.unwrap();
            assert_eq!(
                after.standing("n1", MANAGER, promoted.index()),
                Some(MANAGER)
            );
            assert_eq!(after.standing("n1", MANAGER, worker.index()), Some(WORKER));
        }
    }

    #[test]
    fn a_certificate_of_a_later_epoch_makes_no_manager_of_a_former_one() {
        let first = apply(&State::default(), create(cluster("c1")));
        let manager = apply(&first, create(with_role(MANAGER)));
        let epoch = 1_700_000_000 << 20;
        assert_eq!(manager.standing("n1", MANAGER, epoch), Some(MANAGER));
        let removed = apply(&manager, remove(ObjectKind::Node, "n1"));
        for state in [change(&manager, WORKER), removed] {
            assert_eq!(state.standing("n1", MANAGER, epoch), Some(WORKER));
        }
    }

    proptest! {
        /// Every replica, however far behind, takes a manager with its newest certificate for one; and
        /// from the moment at which it has applied the end of a certificate, it never takes that again.
        #[test]
        fn leaders_are_heard_by_all_and_former_ones_by_none_that_knows(
            roles in proptest::collection::vec(any::<bool>(), 1..12),
            quiet in 0_usize..3,
        ) {
            let mut states = vec![State::default()];
            states.push(apply(&states[0], create(cluster("c1"))));
            let role = |manager| if manager { MANAGER } else { WORKER };
            states.push(apply(&states[1], create(with_role(role(roles[0])))));
            // Each role with the state that it began in, and the one that its newest certificate is from.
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
                    let granted = state.standing("n1", role(manager), as_of);
                    let expected = manager && state.index() < over;
                    prop_assert_eq!(granted, Some(role(expected)), "{} at {}", as_of, state.index());
                }
            }
        }
    }
}
