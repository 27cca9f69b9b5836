//! An upgrade from the previous feature level, among the faults of two seeds in three.
//!
//! All processes run this build. Each reports the previous level until it starts after its machine's
//! turn, so the cluster is founded at that level, and a leader must raise it.

use std::cell::RefCell;
use std::collections::BTreeSet;

use swarm_proto::level::{LEVEL, PREVIOUS};
use swarm_store::State;

use crate::check;
use crate::process::stop;
use crate::rng::Rng;
use crate::scenario;
use crate::units::{HostId, MILLI, SECOND};
use crate::world::after;

/// Interval at which the leader's log is checked for the moment of the migration.
const WATCH_INTERVAL: u64 = MILLI;

thread_local! {
    /// The machines that still have the previous release.
    static OUTDATED: RefCell<BTreeSet<HostId>> = const { RefCell::new(BTreeSet::new()) };
}

/// Returns the level of a process that starts now.
pub fn level_of(host: HostId) -> u32 {
    if OUTDATED.with_borrow(|outdated| outdated.contains(&host)) {
        PREVIOUS
    } else {
        LEVEL
    }
}

/// Decides whether the seed's machines begin with the previous release.
pub fn prepare(seed: u64, machines: usize) {
    let outdated = if seed.is_multiple_of(3) { 0 } else { machines };
    OUTDATED.set((0..outdated).collect());
}

/// Schedules the machines' turns within the next `period`, in nanoseconds.
pub fn begin(seed: u64, period: u64) {
    let mut rng = Rng::new(seed, "upgrade");
    for host in OUTDATED.with_borrow(Clone::clone) {
        let pause = rng.between(50, 500) * MILLI;
        after(rng.below(period), move |sim| {
            OUTDATED.with_borrow_mut(|outdated| outdated.remove(&host));
            stop(sim, host, false, pause);
        });
    }
    if OUTDATED.with_borrow(|outdated| !outdated.is_empty()) && rng.once_in(2) {
        // From before the leader's proposal until after its commit.
        let delay = rng.below(10 * MILLI);
        after(0, move |_| kill_leader_at_migration(delay));
    }
}

fn kill_leader_at_migration(delay: u64) {
    let Some(state) = check::newest() else {
        return after(SECOND, move |_| kill_leader_at_migration(delay));
    };
    if state.is_ready_for_new_level() || state.feature_level() == LEVEL {
        after(delay, |sim| {
            if let Some(leader) = check::leader()
                && !scenario::with(|scenario| scenario.healing)
            {
                stop(sim, leader, true, SECOND);
            }
        });
    } else {
        after(WATCH_INTERVAL, move |_| kill_leader_at_migration(delay));
    }
}

/// Says what the upgrade has left undone in a state that has settled.
pub fn missing(state: &State) -> Option<String> {
    if state.feature_level() != LEVEL {
        return Some("the cluster's feature level has not been raised".to_owned());
    }
    let mut services = state.services();
    let flagged =
        services.find(|it| it.protects_mounts || it.binds_directories || it.keeps_data)?;
    Some(format!("service {} has not been migrated", flagged.name()))
}
