//! Timeouts and intervals of the Raft group, with their trade-offs.

use std::time::Duration;

/// Heartbeat and election timing on a LAN. Longer round trips and stalls lengthen the lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RaftTiming {
    /// Interval between the leader's heartbeats.
    pub heartbeat: Duration,
    /// Lower bound of the random election timeout.
    pub election_min: Duration,
    /// Upper bound of the random election timeout. Also the shortest leader lease: a follower
    /// waits for the lease to expire, and then for the election timeout.
    pub election_max: Duration,
}

impl Default for RaftTiming {
    /// Returns timing that fails over in a third of a second.
    ///
    /// One lost packet must not cause an election, and Linux retransmits after at least 200 ms
    /// (`TCP_RTO_MIN`). A follower therefore waits at least 300 ms (the lease plus `election_min`)
    /// before it becomes a candidate. Heartbeats are most of an idle manager's CPU time, so their
    /// interval is the longest that leaves room for that retransmission.
    fn default() -> Self {
        Self {
            heartbeat: Duration::from_millis(80),
            election_min: Duration::from_millis(100),
            election_max: Duration::from_millis(200),
        }
    }
}

/// The longest lease. It bounds failover, and a leader takes writes only while two round trips to a
/// quorum fit into it.
pub(crate) const LEASE_MAX: Duration = Duration::from_secs(3);
/// The longest round trip for which a candidate delays its next attempt.
pub(crate) const ELECTION_ROUND_TRIP_MAX: Duration = Duration::from_millis(500);
/// Timeout of a vote request or a transfer message, which may need a new connection over a path
/// that is not measured yet, and a sync.
pub(crate) const CONTROL_MAX: Duration = Duration::from_secs(5);
/// Timeout on a LAN of entries or a heartbeat, for whose response the receiver must sync to disk.
pub(crate) const SYNC_MAX: Duration = Duration::from_secs(2);
/// Longest time for which a member starts no election after it has saved a vote. The limit keeps
/// one stalled sync from leaving the group without a leader for much longer.
pub(crate) const ELECTION_HOLD_MAX: Duration = Duration::from_secs(5);
/// How long a read or write waits for a leader. Covers several elections or a manager restart.
pub(crate) const LEADERLESS_MAX: Duration = Duration::from_secs(10);
/// Maximum wait for a quorum to persist a write. After that, its outcome is reported as unknown.
pub(crate) const COMMIT_MAX: Duration = Duration::from_secs(10);
/// How long to wait, after a write's response is lost, for an applied entry that reveals the
/// outcome: the write itself or any entry of a later term. Covers several elections. A longer time
/// blocks callers when the group has no quorum; a shorter one reports more outcomes as unknown.
pub(crate) const RESULT_WAIT_MAX: Duration = Duration::from_secs(2);
/// Maximum wait for a quorum to confirm this manager's leadership before a read.
pub(crate) const READ_MAX: Duration = Duration::from_secs(2);
/// Timeout of one membership change, excluding the time for a new member to catch up.
pub(crate) const CHANGE_MAX: Duration = Duration::from_secs(10);
/// Timeout of one join request, including catching up. The new member retries after a timeout.
pub(crate) const JOIN_MAX: Duration = Duration::from_secs(240);
/// Timeout of a leadership transfer.
pub(crate) const LEADER_TRANSFER_MAX: Duration = Duration::from_secs(3);

/// How long a new member waits to be contacted by the leader before it fails as unreachable.
pub(crate) const UNREACHABLE_AFTER: Duration = Duration::from_secs(60);
/// Maximum time to find a manager that allocates a Raft ID for a new member.
pub(crate) const FIND_GROUP_MAX: Duration = Duration::from_secs(30);
/// Delay before a new member asks all known managers for a Raft ID again.
pub(crate) const FIND_GROUP_RETRY: Duration = Duration::from_millis(250);
/// Maximum wait for the first manager of a cluster to become leader.
pub(crate) const FIRST_LEAD_MAX: Duration = Duration::from_secs(30);
/// Default time without progress after which sending entries or a snapshot to a member fails.
pub(crate) const STALLED_AFTER: Duration = Duration::from_secs(60);

/// Extra timeout per MiB of entries sent. A premature resend adds load to an already slow receiver.
pub(crate) const MIB_SENT_MAX: Duration = Duration::from_secs(8);
/// Time allowed per MiB for a member to decode and store a received snapshot.
pub(crate) const MIB_INSTALLED_MAX: Duration = Duration::from_secs(1);
