//! The parts of a task's restart policy that both managers and agents apply. Pure.

use std::time::Duration;

use crate::backoff::Backoff;
use crate::defaults::{RESTART_BACKOFF_MAX, RESTART_DELAY};
use crate::v1::{RestartCondition, RestartPolicy, Task, TaskState, TaskStatus};

/// Reason code of a task whose container a reboot or a power cut has ended.
pub const HOST_RESTARTED: &str = "host-restarted";
/// Reason code of a task whose container has disappeared, as it can in a power cut.
pub const CONTAINER_LOST: &str = "container-lost";
/// Reason code of a task whose container a user has restarted. It is replaced whatever its policy.
pub const RESTART_REQUESTED: &str = "restart-requested";
/// Reason code of a task whose program did not exit on its stop signal.
pub const KILLED_AFTER_GRACE: &str = "killed-after-grace";

/// Uptime after which a task counts as stable and its restart backoff resets. A window in the
/// restart policy overrides this value.
pub const STABLE_AFTER: Duration = Duration::from_secs(60);

/// Returns the restart delay of a policy without one, after this many consecutive early exits.
#[must_use]
pub fn default_delay(crashes: u32) -> Duration {
    Backoff::new(RESTART_DELAY, RESTART_DELAY * RESTART_BACKOFF_MAX).delay_after(crashes.max(1))
}

/// Returns what has happened to a task with the reason [`KILLED_AFTER_GRACE`], and the remedy.
#[must_use]
pub fn explain_kill(grace: Duration, has_init: bool) -> (String, String) {
    let remedy = if has_init {
        "if the program exits on another signal, set --stop-signal"
    } else {
        "if the program ignores the stop signal as PID 1, add --init (`init: true`)"
    };
    (
        format!("killed after its stop grace period of {grace:?}"),
        format!("{remedy}; if it needs longer, raise --stop-grace-period"),
    )
}

impl RestartPolicy {
    /// Whether the condition asks for a restart after a program has ended in this state.
    #[must_use]
    pub fn restarts_after(&self, state: TaskState) -> bool {
        match self.condition() {
            RestartCondition::None => false,
            RestartCondition::OnFailure => state != TaskState::Complete,
            RestartCondition::Any => true,
        }
    }
}

impl TaskStatus {
    /// Whether the host ended the task, so that its end says nothing about its program.
    #[must_use]
    pub fn is_ended_by_host(&self) -> bool {
        self.reason
            .iter()
            .any(|reason| [HOST_RESTARTED, CONTAINER_LOST].contains(&&*reason.code))
    }

    /// Returns how often the node has restarted the task's container.
    #[must_use]
    pub fn local_restarts(&self) -> u32 {
        self.container
            .as_ref()
            .map_or(0, |container| container.restarts)
    }
}

impl Task {
    /// Describes the processes that the container has lost for lack of memory, unless that has failed the task.
    #[must_use]
    pub fn oom_report(&self) -> Option<String> {
        let status = self.status.as_ref()?;
        let has_survived = status.state() == TaskState::Complete
            && status.container.iter().any(|it| it.oom_killed);
        match status.oom_kills.max(has_survived.into()) {
            0 => None,
            1 => Some("out of memory: the kernel has killed a process in the container".to_owned()),
            count => Some(format!(
                "out of memory: the kernel has killed {count} processes in the container"
            )),
        }
    }

    /// Returns the restart policy that the task's node applies.
    #[must_use]
    pub fn policy(&self) -> RestartPolicy {
        let created_with = || self.spec.as_ref()?.restart;
        self.restart_policy
            .or_else(created_with)
            .unwrap_or_default()
    }
}
