//! The operator's steps. They depend only on the seed, not on the state of the cluster.

use std::time::Duration;

use rand::Rng as _;
use rand::rngs::StdRng;

use super::stack::Service;
use crate::operator::site::HOSTS;
use crate::operator::steps::{Draw, pick};

/// One operation, together with the repair of any fault that it causes.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Step {
    /// Deploys a new version of the stack.
    Deploy,
    Update(Service),
    /// Updates a service, and rolls it back without waiting.
    Rollback(Service),
    Scale(Service, u64),
    /// Removes the stack and deploys it again, perhaps while a host has no power.
    Redeploy {
        without: Option<&'static str>,
    },
    /// Drains a host and makes it active again.
    Drain {
        host: &'static str,
        move_volumes: bool,
    },
    Rebalance,
    /// Moves a slot's volumes. The fault strikes `after` the start of the move.
    Move {
        which: Move,
        fault: Option<Fault>,
        after: Duration,
    },
    /// Prunes all unused volumes of a host.
    Prune(&'static str),
    /// Makes a host leave and join again. Its old node is removed before or after it joins.
    Rejoin {
        host: &'static str,
        remove_first: bool,
    },
    /// Backs up a volume, lets its task write more, and restores the backup.
    RestoreVolume,
    /// Backs up the cluster, moves a volume, and restores the backup, which is then out of date.
    RestoreCluster(Move),
    /// Recovers from the loss of two of three managers.
    Recover,
    /// Loses a host, and restores its volumes on others. The host may return afterwards.
    LoseNode {
        host: &'static str,
        fresh: Fresh,
        returns: bool,
    },
    /// Loses all hosts, and restores the cluster on new ones.
    LoseCluster(Fresh),
    Kill(&'static str),
    /// Cuts a host's power, briefly or until the managers have marked it down.
    PowerCut {
        host: &'static str,
        until_down: bool,
    },
}

/// What is backed up just before a disaster. The rest is as old as an earlier step has left it.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Fresh {
    Nothing,
    Volumes,
    Everything,
}

/// A slot and where its volumes go.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Move {
    /// Selects among the running slots with local volumes, modulo their number.
    pub(super) slot: usize,
    /// The target's position in [`HOSTS`], relative to the slot's host.
    pub(super) offset: usize,
}

/// A fault during a move.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Fault {
    Kill(Party),
    PowerCut(Party),
    /// Cuts the party off from all other hosts until it is marked down.
    Isolate(Party),
    /// Cuts only the path between the source and the target.
    CutPath,
    Cancel,
    /// Prunes volumes on the source and the target.
    Prune,
}

/// A host that takes part in a move.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Party {
    Source,
    Target,
    Leader,
}

impl Draw for Step {
    fn choices(rng: &mut StdRng) -> Vec<(usize, Self)> {
        choices(rng).into()
    }

    fn kind(&self) -> &'static str {
        match self {
            Self::Deploy => "deploy",
            Self::Update(_) => "update",
            Self::Rollback(_) => "rollback",
            Self::Scale(..) => "scale",
            Self::Redeploy { .. } => "stack rm and deploy",
            Self::Drain { .. } => "drain",
            Self::Rebalance => "rebalance",
            Self::Move { fault: None, .. } => "move",
            Self::Move { .. } => "move with a fault",
            Self::Prune(_) => "prune",
            Self::Rejoin { .. } => "leave and join",
            Self::RestoreVolume => "backup and restore of a volume",
            Self::RestoreCluster(_) => "backup and restore of the cluster",
            Self::Recover => "recover",
            Self::LoseNode { .. } => "lost node",
            Self::LoseCluster(_) => "lost cluster",
            Self::Kill(_) => "kill swarmd",
            Self::PowerCut { .. } => "power cut",
        }
    }
}

/// Returns one step of each kind, with its weight.
fn choices(rng: &mut StdRng) -> [(usize, Step); 18] {
    let (host, service) = (pick(rng, &HOSTS), pick(rng, &Service::ALL));
    let which = Move {
        slot: rng.random_range(0..60),
        offset: rng.random_range(1..HOSTS.len()),
    };
    let party = pick(rng, &[Party::Source, Party::Target, Party::Leader]);
    let faults = [
        Fault::Kill(party),
        Fault::Kill(party),
        Fault::PowerCut(party),
        Fault::PowerCut(party),
        Fault::Isolate(party),
        Fault::CutPath,
        Fault::Cancel,
        Fault::Prune,
    ];
    let after = Duration::from_millis(rng.random_range(0..500));
    let moving = |fault| Step::Move {
        which,
        fault,
        after,
    };
    let fresh = pick(rng, &[Fresh::Nothing, Fresh::Volumes, Fresh::Everything]);
    // Never zero for more than one service, so that there is always a volume to move.
    let replicas = rng.random_range(u64::from(service != Service::Plain)..=service.replicas_max());
    [
        (2, Step::Deploy),
        (6, Step::Update(service)),
        (4, Step::Rollback(service)),
        (6, Step::Scale(service, replicas)),
        (
            3,
            Step::Redeploy {
                without: rng.random_bool(0.3).then_some(pick(rng, &HOSTS[1..])),
            },
        ),
        (
            4,
            Step::Drain {
                host,
                move_volumes: rng.random(),
            },
        ),
        (3, Step::Rebalance),
        (8, moving(None)),
        (8, moving(Some(pick(rng, &faults)))),
        (6, Step::Prune(host)),
        (
            2,
            Step::Rejoin {
                host: pick(rng, &HOSTS[1..]),
                remove_first: rng.random(),
            },
        ),
        (2, Step::RestoreVolume),
        (1, Step::RestoreCluster(which)),
        (1, Step::Recover),
        (
            2,
            Step::LoseNode {
                host: pick(rng, &HOSTS[1..]),
                fresh,
                returns: rng.random(),
            },
        ),
        (1, Step::LoseCluster(fresh)),
        (5, Step::Kill(host)),
        (
            3,
            Step::PowerCut {
                host,
                until_down: rng.random_bool(0.3),
            },
        ),
    ]
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::operator::steps::Steps;

    #[test]
    fn a_seed_determines_the_steps_and_the_first_round_has_every_kind() {
        let steps = |seed| {
            Steps::<Step>::new(seed, &[])
                .unwrap()
                .take(100)
                .collect::<Vec<_>>()
        };
        assert_eq!(steps(1), steps(1));
        assert_ne!(steps(1), steps(2));
        let kinds: BTreeSet<&str> = steps(3)[..18].iter().map(Step::kind).collect();
        assert_eq!(kinds.len(), 18);
    }

    #[test]
    fn only_the_named_kinds_are_drawn() {
        let steps = |kind: &str| Steps::<Step>::new(1, &[kind.to_owned()]);
        assert!(
            steps("move")
                .unwrap()
                .take(20)
                .all(|step| step.kind() == "move")
        );
        assert!(steps("mov").is_err());
    }
}
