//! How long a node waits, and what a longer and a shorter time would cost.

use std::time::Duration;

/// Between two attempts at starting the manager, while the others cannot be reached yet; doubles...
pub(crate) const START_RETRY: Duration = Duration::from_millis(200);
/// ...up to this. Longer: so much later the manager is back after its network is.
pub(crate) const START_RETRY_MAX: Duration = Duration::from_secs(10);
/// A silent client of Docker's API is probed after so many seconds: its host may be gone.
pub(crate) const KEEP_ALIVE: u32 = 30;
/// For requests that are being answered when the manager stops. Longer: `systemctl restart` takes longer.
pub(crate) const DRAIN_MAX: Duration = Duration::from_secs(2);
/// For a manager that leaves to be taken out of the group. The others may be gone for good.
pub(crate) const LEAVE_GROUP_MAX: Duration = Duration::from_secs(10);
/// For tasks to end when the node leaves: longer than any ordinary grace period. A container that cannot be killed must
/// not keep the node in the swarm.
pub(crate) const LEAVE_MAX: Duration = Duration::from_secs(120);
/// For the removal of what a former membership has left, which everything else waits for.
pub(crate) const CLEAN_MAX: Duration = Duration::from_secs(20);
/// For a connection to this node's own API to be accepted. Longer: so long a list waits for a node that is full.
pub(crate) const OWN_API_MAX: Duration = Duration::from_secs(5);
/// For a node that is looking at its addresses, or changes its role, to say something. Longer: so long a page waits for a
/// node that is leaving.
pub(crate) const BUSY_MAX: Duration = Duration::from_secs(1);
/// For everything to end in order when the process is told to stop. Then it ends all the same.
pub const STOP_MAX: Duration = Duration::from_secs(20);

/// For another manager to say what it has. Shorter: one on a slow line is taken for lost.
pub(crate) const REPLICA_MAX: Duration = Duration::from_secs(4);
/// For a read that shows whether there is a quorum: longer than an election.
pub(crate) const QUORUM_MAX: Duration = Duration::from_secs(2);
/// Between two questions to the managers that are missed. Longer: former managers act on an old state for longer.
pub(crate) const EPOCH_LOOK: Duration = Duration::from_secs(2);
/// After a backup that was not written, at most; and between two looks at the clock, which may jump.
pub(crate) const BACKUP_RETRY: Duration = Duration::from_secs(60);
/// For a new build to say whether it runs on this node.
pub(crate) const CHECK_MAX: Duration = Duration::from_secs(30);
/// Longest trial of a build.
pub(crate) const TRIAL_MAX: Duration = Duration::from_secs(3600);
