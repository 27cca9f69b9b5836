//! How long managers wait, and what a longer and a shorter time would cost.
//!
//! What people can set has its default in `swarm_proto::defaults`; the raft group's times are in `swarm-raft`.

use std::time::Duration;

/// Between a write that failed, or was refused, and the next attempt. Shorter: a leader that is overloaded gets more of
/// the same. Longer: so much later a task starts after a change of leader.
pub(crate) const RETRY: Duration = Duration::from_millis(100);
/// Between two attempts at a change of the raft group's members that failed. They are expensive, and the cause is
/// usually a manager that is away; a change of a role or a member is tried at once.
pub(crate) const MEMBERS_RETRY: Duration = Duration::from_secs(5);
/// Before a loop that panicked starts again. Shorter: it fills the log with the same panic.
pub(crate) const RESPAWN: Duration = Duration::from_secs(1);
/// Small messages that come within this time are handled together. Longer: so much later a request to a task that
/// ends goes elsewhere. Shorter: a round for each of ten thousand agents.
pub(crate) const TOGETHER: Duration = Duration::from_millis(5);

/// For a write that is committed to arrive in this manager's own state, which the answer is read from.
pub(crate) const APPLY_MAX: Duration = Duration::from_secs(10);
/// For a `GetFile` request to get its turn. Half of an agent's timeout, so that the agent gets an error that it retries.
pub(crate) const TRANSFER_WAIT_MAX: Duration = Duration::from_secs(10);
/// For a node to read a large `GetFile` response before it stops counting against the manager's limit. Longer: nodes
/// that do not read delay the others. Shorter: more responses are in memory when links are slow.
pub(crate) const TRANSFER_SEND_MAX: Duration = Duration::from_secs(3);
/// No timer is set further ahead, since the wall clock may be set meanwhile.
pub(crate) const TIMER_MAX: Duration = Duration::from_secs(60);

/// A task that ran for so long (or for its policy's window) works: what ends it later is no restart in a row.
pub(crate) const PROVEN: Duration = Duration::from_secs(60);
/// The least wait before the second restart in a row, whatever the policy says. It doubles with each further one...
pub(crate) const RESTART_MIN: Duration = Duration::from_millis(100);
/// ...up to this: with `--restart-delay 0s` a program that cannot start is tried once a second.
pub(crate) const RESTART_MIN_GROWN: Duration = Duration::from_secs(1);
/// So long a node on which a service's tasks failed is avoided by that service. Longer: a node that works again stays
/// empty. Shorter: tasks return to a node that breaks them.
pub(crate) const FAILURES_COUNT: Duration = Duration::from_secs(5 * 60);

/// A task that is to end is stopped after this time, though some nodes have not taken it out of balancing yet. Longer:
/// one node that hangs delays every update. Shorter: requests from busy nodes meet a stopped task.
pub(crate) const WITHDRAWAL_MAX: Duration = Duration::from_secs(2);
/// A task that waits longer for that says so.
pub(crate) const WITHDRAWAL_EXPLAINED: Duration = Duration::from_millis(500);
/// An agent that has not acknowledged its update after this time holds up no other agent. Much shorter, and ten thousand
/// sessions are flooded when everything is slow (seen with 100 ms).
pub(crate) const UPDATE_MAX: Duration = Duration::from_secs(1);
/// While agents wait for their turn, new changes are looked at so often only, all that came meanwhile together.
pub(crate) const CHANGES_PAUSE: Duration = Duration::from_millis(100);

/// For a node to open a connection to its API. Longer: a list of all nodes' containers waits so long for one that hangs.
/// Shorter: a busy node seems silent.
pub(crate) const RELAY_MAX: Duration = Duration::from_secs(5);

/// A leader that refuses this manager's reports for so long is right. One that was just elected may not have applied
/// the promotion of this node yet.
pub(crate) const DEMOTED: Duration = Duration::from_secs(2);
/// What an agent needs to register with another manager, and that one to report it.
pub(crate) const REGISTERED: Duration = Duration::from_millis(250);

/// The longest time that agents get to register again when the heartbeat period is shortened.
pub(crate) const PERIOD_CHANGE_MAX: Duration = Duration::from_secs(15);

/// After a recovery, nodes have so long to find the manager: each of the lost ones may cost them five seconds first.
/// Longer: the tasks of nodes that are gone run elsewhere so much later.
pub(crate) const AWAITED_MAX: Duration = Duration::from_secs(30);
/// Expired certificates are renewed for so long after somebody has allowed it.
pub(crate) const EXPIRED_RENEWED: Duration = Duration::from_secs(3600);
/// Beyond its grace period, for a task that its silent node stops: the node notices the silence some seconds after the
/// leader. Shorter: two tasks of a slot may run at once.
pub(crate) const STOP_MARGIN: Duration = Duration::from_secs(10);
/// Unless a service says otherwise, fewer tasks must have been enough for so long before any is removed.
pub(crate) const SCALE_DOWN_DELAY: Duration = Duration::from_secs(60);
