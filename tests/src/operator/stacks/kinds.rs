//! The kinds of operation. To add one, write a function that performs it, and list it in [`KINDS`].

use anyhow::Result;
use rand::rngs::StdRng;

use self::Trait::{Data, Edits, Fault, Membership, Reflinks, Releases, Reverts};
use super::world::World;
use super::{
    advice, changes, containers, disasters, faults, interruptions, moves, serving, silence,
    standbys, survivors,
};

/// What the plan and the verdict must know about an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Trait {
    /// It changes where data is, or who writes it. Its pairs come first.
    Data,
    /// It changes the stack's services.
    Edits,
    /// It may undo a concurrent deployment.
    Reverts,
    /// For a while no service has the volumes, so that a user could prune them.
    Releases,
    /// It makes a node unreachable.
    Fault,
    /// It replaces managers. Two of these at once would lose the quorum for good.
    Membership,
    /// It needs hosts whose file system has reflinks.
    Reflinks,
}

#[derive(Debug)]
pub(super) struct Kind {
    pub(super) name: &'static str,
    /// The number of nodes that it needs.
    pub(super) nodes: usize,
    /// How long it usually takes.
    pub(super) seconds: u64,
    traits: &'static [Trait],
    pub(super) perform: Perform,
}

type Perform = fn(&World, &mut StdRng) -> Result<()>;

impl Kind {
    pub(super) fn has(&self, wanted: Trait) -> bool {
        self.traits.contains(&wanted)
    }
}

const fn kind(
    name: &'static str,
    nodes: usize,
    seconds: u64,
    traits: &'static [Trait],
    perform: Perform,
) -> Kind {
    Kind {
        name,
        nodes,
        seconds,
        traits,
        perform,
    }
}

#[rustfmt::skip]
pub(super) const KINDS: &[Kind] = &[
    kind("deploy",          1,  8, &[Edits], changes::deploy),
    kind("broken-deploy",   1, 10, &[Edits, Reverts], changes::broken_deploy),
    kind("update",          1,  6, &[], changes::update),
    kind("update-image",    1,  6, &[Edits], changes::update_image),
    kind("mount-volume",    1,  8, &[Data, Edits], changes::mount_volume),
    kind("follow-advice",   1,  4, &[Data, Edits, Reverts], advice::follow),
    kind("rollback",        1,  6, &[Edits, Reverts], changes::rollback),
    kind("scale",           1,  4, &[Edits], changes::scale),
    kind("redeploy",        1,  8, &[Data, Edits, Releases], changes::redeploy),
    kind("rename-service",  1,  8, &[Data, Edits, Releases], changes::rename_service),
    kind("rename-volume",   1, 12, &[Data, Edits, Releases], changes::rename_volume),
    kind("rename-stack",    1,  8, &[Data, Edits, Releases], changes::rename_stack),
    kind("restart-task",    1,  6, &[], containers::restart),
    kind("clean-up",        1,  1, &[], containers::clean_up),
    kind("move",            2,  6, &[Data], moves::move_volume),
    kind("cancel-move",     2,  1, &[], moves::cancel),
    kind("drain",           2, 10, &[Data], moves::drain),
    kind("rebalance",       2,  1, &[], moves::rebalance),
    kind("prune",           1,  1, &[Data], moves::prune),
    kind("backup",          1,  4, &[Data], disasters::back_up),
    kind("restore-volume",  1, 10, &[Data, Edits], disasters::restore_volume),
    kind("restore-cluster", 2, 15, &[Data, Edits, Reverts, Fault, Membership], disasters::restore_cluster),
    kind("recover",         4, 15, &[Edits, Reverts, Fault, Membership], disasters::recover),
    kind("rejoin",          2,  8, &[Data, Fault, Membership], disasters::rejoin),
    kind("lose-node",       2, 20, &[Data, Fault, Membership], disasters::lose_node),
    kind("standby",         2,  8, &[Data, Edits], standbys::switch),
    kind("promote",         2, 35, &[Data, Edits, Fault, Membership], standbys::promote),
    kind("own-disk",        2, 45, &[Data, Edits, Fault, Membership, Reflinks], standbys::promote_from_own_disk),
    kind("kill-promotion",  2, 30, &[Data, Edits, Fault, Membership], interruptions::kill_promotion),
    kind("kill-restore",    1, 12, &[Data, Edits], interruptions::kill_restore),
    kind("node-returns",    2, 25, &[Data, Edits, Fault, Membership], interruptions::return_during_prompt),
    kind("older-backup",    2, 35, &[Data, Edits, Fault, Membership], standbys::offer_older_backup),
    kind("fail-back",       2, 40, &[Data, Edits, Fault, Membership], standbys::fail_back),
    kind("lose-manager",    2, 40, &[Data, Edits, Reverts, Fault, Membership], survivors::restore_on_survivor),
    kind("from-agents",     2, 40, &[Data, Edits, Reverts, Fault, Membership], survivors::recover_from_agents),
    kind("lose-cluster",    1, 30, &[Data, Edits, Reverts, Fault, Membership], disasters::lose_cluster),
    kind("rehearse",        2, 35, &[Data, Edits, Reverts, Fault, Membership], disasters::rehearse),
    kind("second-cluster",  2, 35, &[Data, Edits, Reverts, Fault, Membership], disasters::second_cluster),
    kind("kill",            1,  6, &[Fault], faults::kill),
    kind("silence",         2, 30, &[Fault], silence::silence),
    kind("hang",            2, 35, &[Fault], serving::hang),
    kind("planned-reboot",  2, 30, &[Fault], serving::planned_reboot),
    kind("crashing-release", 1, 12, &[], serving::crashing_release),
    kind("update-quorum",   4, 25, &[Fault], serving::update_quorum),
    kind("isolate",         2,  6, &[Fault], faults::isolate),
    kind("power-cut",       1,  8, &[Fault], faults::power_cut),
    kind("reboot",          1, 10, &[Fault], faults::reboot),
];
