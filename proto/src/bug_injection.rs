//! Bug injection: known bugs of similar systems, which a simulation can enable to verify that its
//! invariant checks catch them.
//!
//! Needs the feature `bug-injection`, which no default build has. Without it, [`Bug::enabled`] is always
//! false and the compiler removes the buggy code. A process has at most one bug, chosen at startup.
//! Each injection point is next to the code that prevents that bug.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Instant, SystemTime};

/// Marker string that is present only in binaries built with bug injection.
pub const MARK: &str = "swarm-bug-injection: this build can inject known bugs";

/// An injectable bug: its description, its source and the invariant that catches it.
#[derive(Clone, Copy, Debug)]
pub struct BugInfo {
    /// The bug's identifier.
    pub bug: Bug,
    /// Its name on the command line.
    pub name: &'static str,
    /// The faulty behaviour.
    pub what: &'static str,
    /// Where this bug, or a similar one, was reported.
    pub known_from: &'static str,
    /// The invariant that must fail.
    pub caught_by: &'static str,
}

macro_rules! bugs {
    ($($bug:ident, $name:literal, $what:literal, $known:literal, $caught:literal;)*) => {
        /// The injectable bugs.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        #[allow(missing_docs)] // see `what` of each in ALL
        pub enum Bug { $($bug,)* }

        /// Descriptions of all bugs.
        pub const ALL: &[BugInfo] = &[$(BugInfo {
            bug: Bug::$bug,
            name: $name,
            what: $what,
            known_from: $known,
            caught_by: $caught,
        },)*];
    };
}

bugs! {
    AckedBeforeSync, "acked-before-sync",
        "entries are acknowledged before they are synced",
        "etcd-io/etcd#14370",
        "no acknowledged write is lost";
    VoteNotSynced, "vote-not-synced",
        "a vote is sent before it is synced",
        "datatechnology/cornerstone#65, camunda/camunda#5356",
        "one leader per term; replicas agree on committed state";
    AnsweredUntaken, "answered-untaken",
        "a follower acknowledges an append that it has rejected, so entries commit without a quorum",
        "databendlabs/openraft#1802",
        "no acknowledged write is lost; no manager crashes";
    OldRaftId, "old-raft-id",
        "a wiped manager rejoins with its old Raft ID",
        "databendlabs/openraft#2002, moby/swarmkit#1815",
        "one leader per term; no acknowledged write is lost; the cluster recovers in time";
    OwnReplicaRead, "own-replica-read",
        "a read is served from the local replica without contacting the leader",
        "etcd-io/etcd#741",
        "reads are linearizable";
    RetriedUnknown, "retried-unknown",
        "a proposal whose outcome is unknown is proposed again",
        "etcd-io/etcd#18424, etcd-io/jetcd#1444",
        "a write that was refused has changed nothing";
    VoterBeforeCaughtUp, "voter-before-caught-up",
        "a joining manager votes before it has the log",
        "the Raft thesis, 4.2.1 (catching up new servers)",
        "a member that becomes a voter has what was committed when it joined";
    CutToCommitted, "cut-to-committed",
        "at startup a manager drops entries that it does not know to be committed",
        "databendlabs/openraft#511, lerna-stack/akka-entity-replication#152",
        "no acknowledged write is lost; no manager crashes";
    SnapshotNotSynced, "snapshot-not-synced",
        "a snapshot is renamed into place before it is synced",
        "etcd-io/etcd#6368",
        "a manager can start from its disk";
    StateGoesBack, "state-goes-back",
        "a late report from an agent moves a task's state backwards",
        "moby/swarmkit#1499",
        "the state of a task only rises";
    ReleasedEarly, "released-early",
        "a task's address is released as soon as its shutdown is requested",
        "moby/swarmkit#2407",
        "no address is held twice among live endpoints";
    AllocatedInMemory, "allocated-in-memory",
        "a new leader's allocator starts without the previous leader's allocations",
        "moby/moby#33402",
        "no address is held twice";
    RestoreForgets, "restore-forgets",
        "a snapshot is loaded without reserving its virtual addresses",
        "moby/swarmkit#2468",
        "replicas agree on committed state; no address is held twice";
    VersionUnchecked, "version-unchecked",
        "an update is accepted without checking its version",
        "the lost update; moby/swarmkit's OutOfSequence check",
        "of two updates from one version one is refused";
    WatchRepeats, "watch-repeats",
        "a resumed watch repeats the last event",
        "etcd-io/etcd#17247",
        "a watch delivers each event once, in order";
    LoopsGoOn, "loops-go-on",
        "a former leader's loops keep running and are not fenced by term",
        "moby/moby#53632",
        "a slot has one task that is meant to run";
    SessionLostEndpoints, "session-lost-endpoints",
        "when a session is lost, its node's endpoints are deleted on the others",
        "moby/moby#53141",
        "endpoint tables converge to the state";
    StatusAckedEarly, "status-acked-early",
        "an agent's report is acknowledged before it is committed",
        "moby/swarmkit#930",
        "the managers learn of every task exit";
    LeaseByWallClock, "lease-by-wall-clock",
        "heartbeat timeouts use the wall clock",
        "etcd-io/etcd#12291",
        "a node is down if and only if its heartbeats stop";
    RemovedNodeServed, "removed-node-served",
        "a removed node keeps its session",
        "moby/swarmkit#388",
        "a node that was removed has no session";
    SlotTwice, "slot-twice",
        "a task on a lost node is replaced without being shut down",
        "moby/swarmkit#2650",
        "a slot has one task that is meant to run";
    PlacedTwice, "placed-twice",
        "the scheduler places a task that is placed already",
        "moby/moby#31694",
        "a task never moves, and runs on one node only";
    StaleAssignments, "stale-assignments",
        "an agent accepts assignments that are stale or leave a gap",
        "kubernetes/kubernetes#59848",
        "an agent never replaces assignments with older ones";
    StartForgotten, "start-forgotten",
        "an agent does not persist that it has started a task",
        "moby/swarmkit#2582",
        "a task is started once";
    AgentNotSynced, "agent-not-synced",
        "an agent proceeds before its local store is synced",
        "etcd-io/etcd#14370, at the agent",
        "an agent never replaces assignments with older ones; a task is started once";
    NetworkKept, "network-kept",
        "an agent keeps a network after its last task",
        "moby/moby#39225",
        "no node holds a network without a task on it";
    SlotUnbound, "slot-unbound",
        "the managers do not record which volumes a slot has used",
        "moby/swarmkit#2373",
        "a task starts on the volumes that its slot has written";
    FinalPassSkipped, "final-pass-skipped",
        "a move completes without the last changes to its volumes",
        "xcp-ng/xcp#444",
        "a volume's recorded node has a complete copy";
    SecondWriter, "second-writer",
        "a node starts a slot's task while its predecessor still writes to the same volume",
        "an outage of a few seconds under PostgreSQL",
        "a slot has one writer on each volume";
    GivenUpEarly, "given-up-early",
        "a silent node's task is shut down as soon as its stand-in is assigned",
        "moby/moby#36311",
        "a healthy task is given up only once its successor has served";
    TornStandby, "torn-standby",
        "a round writes into the only copy of a standby",
        "rsync --inplace",
        "a standby is whole at every moment";
    AsideLosesOrigin, "aside-loses-origin",
        "a copy that is renamed stops being a copy of its volume",
        "this project",
        "a slot gets the newest data that survives";
    CopyClaimsNothing, "copy-claims-nothing",
        "a copy whose volume has no record does not hold its slot",
        "this project",
        "a slot gets the newest data that survives";
    NewerCopyIgnored, "newer-copy-ignored",
        "a restore uses a backup although a newer standby exists",
        "this project",
        "a slot gets the newest data that survives";
    PremiseCheckedOnce, "premise-checked-once",
        "a restore hands the slot over after the lost node has returned",
        "this project",
        "a slot gets the newest data that survives";
    RoundErasesRollback, "round-erases-rollback",
        "a failed round hides that the volume's disk was rolled back",
        "this project",
        "no round replaces a standby with older data";
}

/// The enabled bug's index in [`ALL`] plus one; 0 = none.
static ENABLED: AtomicUsize = AtomicUsize::new(0);

/// Enables a bug for the life of this process. Call it before anything starts.
pub fn enable(bug: Bug) {
    ENABLED.store(bug as usize + 1, Ordering::Relaxed);
}

/// Environment variable that names the bug to enable in a `swarmd` built with `bug-injection`.
pub const VARIABLE: &str = "SWARM_INJECTED_BUG";

/// Enables the bug with this name.
///
/// # Errors
/// Fails if the name is unknown. The message lists the valid names.
pub fn enable_by_name(name: &str) -> Result<(), String> {
    let info = by_name(name).ok_or_else(|| {
        let names: Vec<&str> = ALL.iter().map(|info| info.name).collect();
        format!("unknown bug {name}; valid names: {}", names.join(", "))
    })?;
    enable(info.bug);
    Ok(())
}

impl Bug {
    /// Whether this bug is enabled.
    #[cfg(feature = "bug-injection")]
    #[must_use]
    pub fn enabled(self) -> bool {
        // Keeps the mark in the binary.
        std::hint::black_box(MARK);
        ENABLED.load(Ordering::Relaxed) == self as usize + 1
    }

    /// Always false: this build has no bug injection.
    #[cfg(not(feature = "bug-injection"))]
    #[inline(always)]
    #[must_use]
    pub const fn enabled(self) -> bool {
        false
    }
}

/// Returns an `Instant` that jumps with the wall clock, for [`Bug::LeaseByWallClock`].
#[must_use]
pub fn by_wall_clock() -> Instant {
    static BEGAN: OnceLock<(Instant, SystemTime)> = OnceLock::new();
    let (began, wall) = *BEGAN.get_or_init(|| (Instant::now(), SystemTime::now()));
    match SystemTime::now().duration_since(wall) {
        Ok(later) => began + later,
        Err(earlier) => began.checked_sub(earlier.duration()).unwrap_or(began),
    }
}

/// Looks up a bug by name.
#[must_use]
pub fn by_name(name: &str) -> Option<&'static BugInfo> {
    ALL.iter().find(|info| info.name == name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[cfg(feature = "bug-injection")]
    #[test]
    fn bugs_have_unique_names_and_only_one_is_enabled() {
        assert!(ALL.len() >= 18);
        for info in ALL {
            assert_eq!(by_name(info.name).map(|found| found.bug), Some(info.bug));
            enable(info.bug);
            assert_eq!(ALL.iter().filter(|other| other.bug.enabled()).count(), 1);
        }
    }

    #[test]
    fn the_documentation_lists_every_bug() {
        let catalogue = include_str!("../../docs/internals/bug-injection.md");
        for info in ALL {
            let row = format!(
                "| `{}` | {} | {} | {} |",
                info.name, info.what, info.known_from, info.caught_by
            );
            assert!(
                catalogue.contains(&row),
                "not in docs/internals/bug-injection.md: {row}"
            );
        }
    }
}
