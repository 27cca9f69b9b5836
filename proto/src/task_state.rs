//! The order of task states, and the component that may set each.
//!
//! [`WRITERS`] lists the states with their components. A test checks that no transition goes
//! backwards and that exactly one component may set each state.

use crate::v1::TaskState;

/// The component that may move a task into a state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Writer {
    /// Creates tasks.
    Orchestrator,
    /// Allocates addresses and ports, as part of applying a Raft entry.
    Allocator,
    /// Chooses nodes.
    Scheduler,
    /// The agent of the task's node.
    Agent,
    /// Marks the tasks of lost nodes as orphaned.
    Reaper,
}

/// Every observed state, in order, with the component that may set it.
pub const WRITERS: [(TaskState, Writer); 13] = [
    (TaskState::New, Writer::Orchestrator),
    (TaskState::Pending, Writer::Allocator),
    (TaskState::Assigned, Writer::Scheduler),
    (TaskState::Accepted, Writer::Agent),
    (TaskState::Preparing, Writer::Agent),
    (TaskState::Ready, Writer::Agent),
    (TaskState::Starting, Writer::Agent),
    (TaskState::Running, Writer::Agent),
    (TaskState::Complete, Writer::Agent),
    (TaskState::Shutdown, Writer::Agent),
    (TaskState::Failed, Writer::Agent),
    (TaskState::Rejected, Writer::Agent),
    (TaskState::Orphaned, Writer::Reaper),
];

/// Whether a transition is allowed. States only advance, and terminal states are final.
#[must_use]
pub fn may_advance(from: TaskState, to: TaskState) -> bool {
    (to as i32) > (from as i32) && !is_terminal(from) && to != TaskState::Remove
}

/// Whether the task has ended, so that none of its processes run and its addresses are free.
#[must_use]
pub fn is_terminal(state: TaskState) -> bool {
    (state as i32) > (TaskState::Running as i32)
}

/// Returns the display name, such as "running".
#[must_use]
pub fn name(state: TaskState) -> &'static str {
    match state {
        TaskState::New => "new",
        TaskState::Pending => "pending",
        TaskState::Assigned => "assigned",
        TaskState::Accepted => "accepted",
        TaskState::Preparing => "preparing",
        TaskState::Ready => "ready",
        TaskState::Starting => "starting",
        TaskState::Running => "running",
        TaskState::Complete => "complete",
        TaskState::Shutdown => "shutdown",
        TaskState::Failed => "failed",
        TaskState::Rejected => "rejected",
        TaskState::Remove => "remove",
        TaskState::Orphaned => "orphaned",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_state_has_one_owner_and_the_order_rises() {
        for pair in WRITERS.windows(2) {
            assert!((pair[0].0 as i32) < (pair[1].0 as i32));
        }
        for (state, _) in WRITERS {
            assert_eq!(WRITERS.iter().filter(|(s, _)| *s == state).count(), 1);
        }
    }

    #[test]
    fn no_state_goes_back_and_terminal_ones_are_final() {
        for (from, _) in WRITERS {
            for (to, _) in WRITERS {
                if may_advance(from, to) {
                    assert!((to as i32) > (from as i32));
                    assert!(!is_terminal(from));
                }
            }
        }
    }
}
