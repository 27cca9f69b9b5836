//! Opens what earlier releases have stored. No other module of this crate knows their shapes or rules.
//!
//! Encodings are converted when they are read. Meanings change in the log instead: the entry that
//! raises the cluster's feature level runs the [`STEPS`] up to that level. Every manager thus
//! migrates at the same index, wherever its snapshot is, and a restored backup takes the same path.
//! Entries before that one are applied by [`old_rules`].
//!
//! Once a step or a rule is released it never changes, and it uses no rule of today's product. A
//! migration that needs one is proposed by the leader (`migrations.rs` in swarm-manager).

mod level_16;
pub(crate) mod numeric_cursors;
pub(crate) mod old_rules;

use std::path::Path;

use swarm_proto::v1::{Cluster, Mount, Task, UnplacedDirectory};

use crate::draft::Draft;
use crate::state::State;

/// The last level that a transaction derived from its fields. Up to it, any entry raises the
/// cluster's level, even a rejected one, and there are no steps.
const LAST_DERIVED: u32 = 15;

type Step = fn(&mut State);

/// Each level that changes stored objects, in ascending order.
const STEPS: &[(u32, Step)] = &[(level_16::LEVEL, level_16::migrate)];

/// Brings the state to `level`, unless it is there already.
pub(crate) fn raise(state: &mut State, level: u32) {
    for (reached, step) in STEPS {
        if state.level < *reached && *reached <= level {
            step(state);
        }
    }
    state.level = state.level.max(level);
}

impl State {
    /// Whether the mount has a path of `Cluster::unplaced_directories`, or will have one when the level
    /// is raised.
    #[must_use]
    pub fn is_unplaced(&self, mount: &Mount) -> bool {
        let is_meant = |it: &UnplacedDirectory| has_path(mount, it);
        if self.level < level_16::LEVEL {
            let mut services = self.services();
            return services.any(|it| level_16::unplaced_directories(it).iter().any(is_meant));
        }
        let cluster = self.cluster();
        cluster.is_some_and(|it| it.unplaced_directories.iter().any(is_meant))
    }
}

fn has_path(mount: &Mount, unplaced: &UnplacedDirectory) -> bool {
    Path::new(&mount.source) == Path::new(&unplaced.path)
}

/// Drops the directories of a replica that has begun to run from `Cluster::unplaced_directories`.
pub(crate) fn note_run(draft: &mut Draft, task: &Task) {
    let state = &draft.state;
    let is_placed = |unplaced: &UnplacedDirectory| {
        // Another service with that path is the successor only once the owner is removed.
        let owner = &unplaced.service_name;
        let mut mounts = task.spec.iter().flat_map(|it| it.mounts());
        task.slot >= unplaced.replicas
            && (owner == task.service_name() || state.service_by_name(owner).is_none())
            && mounts.any(|it| !it.read_only && has_path(it, unplaced))
    };
    if let Some(cluster) = state.cluster()
        && cluster.unplaced_directories.iter().any(is_placed)
    {
        let mut cluster = Cluster::clone(cluster);
        cluster.unplaced_directories.retain(|it| !is_placed(it));
        cluster.meta = draft.updated_meta(&cluster.meta);
        draft.put(cluster);
    }
}

/// Returns the level to which a rejected transaction raises the cluster; 0 = none.
pub(crate) fn level_after_rejection(level: u32) -> u32 {
    if level <= LAST_DERIVED { level } else { 0 }
}

#[cfg(test)]
mod tests;
