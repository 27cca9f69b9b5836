//! Timeouts and intervals of the Raft group, with their trade-offs.

use std::time::Duration;

/// Heartbeat and election timing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RaftTiming {
    /// Interval between the leader's heartbeats.
    pub heartbeat: Duration,
    /// Lower bound of the random election timeout.
    pub election_min: Duration,
    /// Upper bound of the election timeout, and the length of the leader lease that precedes it.
    pub election_max: Duration,
}

impl Default for RaftTiming {
    /// Fails over in a third of a second. Linux retransmits a lost packet after at least 200 ms
    /// (`TCP_RTO_MIN`), which must not cause an election: a follower becomes a candidate after
    /// 300 ms at the earliest, the lease plus the shortest timeout. Shorter times (20, 60 and
    /// 120 ms) were also stable on two busy cores, because Raft has its own threads, runtime and
    /// connections. A heartbeat must be acknowledged within its interval, so that is also the
    /// maximum round-trip time between managers.
    fn default() -> Self {
        Self {
            heartbeat: Duration::from_millis(50),
            election_min: Duration::from_millis(100),
            election_max: Duration::from_millis(200),
        }
    }
}

/// Maximum wait of a read or write for a leader: several elections, or the restart of a manager.
pub(crate) const LEADERLESS_MAX: Duration = Duration::from_secs(10);
/// Maximum wait for a quorum to persist a write. After that, its outcome is reported as unknown.
pub(crate) const COMMIT_MAX: Duration = Duration::from_secs(10);
/// Maximum wait, after a write's response is lost, for its entry or an entry of a later term:
/// several elections. A longer time blocks callers on a group without a quorum; a shorter time
/// reports outcomes as unknown that would soon be known.
pub(crate) const RESULT_WAIT_MAX: Duration = Duration::from_secs(2);
/// Maximum wait for a quorum to confirm this manager's leadership before a read.
pub(crate) const READ_MAX: Duration = Duration::from_secs(2);
/// Timeout of one membership change, excluding the time for a new member to catch up.
pub(crate) const CHANGE_MAX: Duration = Duration::from_secs(10);
/// Timeout of one join request, including catching up. The new member retries after a timeout.
pub(crate) const JOIN_MAX: Duration = Duration::from_secs(240);
/// Timeout of a leadership transfer.
pub(crate) const LEADER_TRANSFER_MAX: Duration = Duration::from_secs(3);

/// Time without leader contact after which a new member reports that it is unreachable.
pub(crate) const UNREACHABLE_AFTER: Duration = Duration::from_secs(60);
/// Maximum time to find a manager that allocates a Raft ID for a new member.
pub(crate) const FIND_GROUP_MAX: Duration = Duration::from_secs(30);
/// Delay between rounds of requesting a Raft ID from all known managers.
pub(crate) const FIND_GROUP_RETRY: Duration = Duration::from_millis(250);
/// Maximum wait for the first manager of a cluster to become leader.
pub(crate) const FIRST_LEAD_MAX: Duration = Duration::from_secs(30);
/// See [`crate::RaftConfig::stall`].
pub(crate) const STALLED_AFTER: Duration = Duration::from_secs(60);

/// Extra timeout per MiB of entries sent. Resending too early makes a slow receiver slower.
pub(crate) const MIB_SENT_MAX: Duration = Duration::from_secs(8);
/// Time allowed per MiB for a member to decode and store a received snapshot.
pub(crate) const MIB_INSTALLED_MAX: Duration = Duration::from_secs(1);
