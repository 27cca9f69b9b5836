//! Whether the managers want a task to run.

use crate::task_state::is_terminal;
use crate::v1::{Task, TaskState};

/// Whether the task has not been told to stop: its desired state is Running or an earlier state.
#[must_use]
pub fn is_wanted(task: &Task) -> bool {
    task.desired_state() <= TaskState::Running
}

/// Whether the task has neither ended nor been told to stop.
#[must_use]
pub fn is_live(task: &Task) -> bool {
    is_wanted(task) && !is_terminal(task.state())
}
