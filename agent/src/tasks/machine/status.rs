//! Builds the statuses that the machine reports.

use std::time::Duration;

use swarm_proto::TaskId;
use swarm_proto::blocker::Blocker;
use swarm_proto::task_restart::{KILLED_AFTER_GRACE, explain_kill};
use swarm_proto::task_state::is_terminal;
use swarm_proto::v1::{ContainerStatus, HealthResult, Reason, TaskState, TaskStatus};
use swarm_runtime::Exit;
use swarm_runtime::health::NO_EXIT_CODE;

use super::{Action, ContainerStep, Machine, StepFailure};
use crate::tasks::warnings;

impl Machine {
    /// Returns the status with the container's process as it is now. The reported status keeps the
    /// former process until the task has ended, or is healthy again after a restart.
    #[must_use]
    pub fn local_status(&self) -> TaskStatus {
        let mut status = self.status.clone();
        let (pid, exit_code, oom_killed) = match self.exit {
            _ if terminal(&status) => return status,
            _ if self.is_running() => (self.pid, 0, false),
            Some(exit) => (0, exit.code, exit.oom_killed),
            None => return status,
        };
        status.container = Some(ContainerStatus {
            container_id: self.id.to_string(),
            pid,
            exit_code,
            oom_killed,
            restarts: status.local_restarts(),
        });
        status
    }

    pub(super) fn final_status(&self) -> TaskStatus {
        let mut status = self.ending.clone().unwrap_or_default();
        status.readiness = self.status.readiness;
        status.open_ports.clone_from(&self.status.open_ports);
        // A job may end before anyone has seen it running.
        if status.state() == TaskState::Complete {
            status.reason = warnings::join(self.warnings.iter().cloned());
        }
        if self.started {
            let exit = self.exit.unwrap_or(Exit {
                code: 0,
                oom_killed: false,
            });
            status.container = Some(ContainerStatus {
                container_id: self.id.to_string(),
                pid: 0,
                exit_code: exit.code,
                oom_killed: exit.oom_killed,
                restarts: self.status.local_restarts(),
            });
        }
        status
    }

    pub(super) fn exited(&mut self, exit: Exit) {
        self.exit = Some(exit);
        self.container = ContainerStep::Exited;
        if self.is_unwanted() || self.ending.is_some() || terminal(&self.status) {
            return;
        }
        if exit.code == 0 {
            self.ending = Some(TaskStatus {
                state: TaskState::Complete as i32,
                message: "finished".to_owned(),
                ..Default::default()
            });
            return;
        }
        let (code, why) = if exit.oom_killed {
            ("out-of-memory", ": out of memory")
        } else {
            ("non-zero-exit", "")
        };
        let text = format!("task: non-zero exit ({}){why}", exit.code);
        self.fail(TaskState::Failed, StepFailure::new(code, text));
    }

    /// Reports a detail of a container that runs on.
    pub(super) fn observe(&mut self, change: impl FnOnce(&mut TaskStatus)) -> Vec<Action> {
        if self.ending.is_some() || !self.is_running() {
            return Vec::new();
        }
        change(&mut self.status);
        vec![Action::Report(self.status.clone())]
    }

    /// Explains the end of a task that has ignored its stop signal, unless it has failed anyway.
    pub(super) fn note_kill(&mut self, grace: Duration, has_init: bool) {
        let (problem, remedy) = explain_kill(grace, has_init);
        let text = format!("{problem}: {remedy}");
        if let Some(ending) = &mut self.ending {
            ending
                .reason
                .get_or_insert(reason(KILLED_AFTER_GRACE, &self.id, &text));
        }
    }

    /// Sets the terminal status, unless one is already decided.
    pub(super) fn fail(&mut self, state: TaskState, failure: StepFailure) {
        if self.ending.is_some() || terminal(&self.status) {
            return;
        }
        self.ending = Some(TaskStatus {
            state: state as i32,
            message: self.status.message.clone(),
            reason: Some(Reason {
                diagnosis: Some(failure.cause.into()),
                ..reason(failure.code, &self.id, &failure.text)
            }),
            err: failure.text,
            ..Default::default()
        });
    }

    pub(super) fn report(&mut self, state: TaskState, message: &str, actions: &mut Vec<Action>) {
        if self.status.state < state as i32 {
            self.enter(state, message, actions);
        }
    }

    /// Reports `state`, even if the task is in it already.
    pub(super) fn enter(&mut self, state: TaskState, message: &str, actions: &mut Vec<Action>) {
        self.status.state = state as i32;
        self.status.message = message.to_owned();
        if state >= TaskState::Ready {
            self.status.ports = self.ports.clone();
        }
        if state >= TaskState::Running {
            self.status.container = Some(ContainerStatus {
                container_id: self.id.to_string(),
                pid: self.pid,
                restarts: self.status.local_restarts(),
                ..Default::default()
            });
        }
        actions.push(Action::Report(self.status.clone()));
    }
}

/// Returns the end of a task that its shim has stopped. Its exit code says nothing about its program.
pub(super) fn fenced() -> TaskStatus {
    TaskStatus {
        state: TaskState::Shutdown as i32,
        message: "stopped without contact with the leader (--on-silence stop)".to_owned(),
        ..Default::default()
    }
}

pub(super) fn terminal(status: &TaskStatus) -> bool {
    TaskState::try_from(status.state).is_ok_and(is_terminal)
}

pub(super) fn reason(code: &str, task: &TaskId, text: &str) -> Reason {
    Reason {
        code: code.to_owned(),
        object: Blocker::Task(task).to_string(),
        message: text.to_owned(),
        ..Reason::default()
    }
}

/// Describes the last failed health check for the user.
pub(super) fn describe_last_check(results: &[HealthResult]) -> Option<String> {
    let last = results.last()?;
    let answer = match last.exit_code {
        NO_EXIT_CODE => "the health check did not complete".to_owned(),
        code => format!("the health check exited with code {code}"),
    };
    Some(
        match last.output.lines().rfind(|line| !line.trim().is_empty()) {
            Some(line) => format!("{answer}: {}", line.trim()),
            None => answer,
        },
    )
}
