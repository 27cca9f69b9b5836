//! A task's share of its service's new connections.

use super::phase::Phase;
use super::wanted::is_wanted;
use crate::v1::{Readiness, Task, TaskState};

/// Which of its service's new connections a task gets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Share {
    /// None: it is not running, not healthy, or sidelined.
    None,
    /// It is stopping, and gets them only while its service has no other task that could.
    LastResort,
    /// It gets them only from nodes that reach no task with a full share.
    Fallback,
    /// It is in DNS and load balancing.
    Full,
}

impl Task {
    /// Returns which of its service's new connections the task gets.
    #[must_use]
    pub fn share(&self) -> Share {
        let is_healthy = self.status.as_ref().is_some_and(|status| status.healthy);
        if !is_healthy || self.state() != TaskState::Running || self.is_one_off() || self.sidelined
        {
            return Share::None;
        }
        match self.phase() {
            Phase::StandIn => Share::Fallback,
            Phase::Retired => Share::LastResort,
            _ if !is_wanted(self) => Share::None,
            _ if self.readiness() == Readiness::AwaitsPorts => Share::Fallback,
            _ => Share::Full,
        }
    }

    /// Whether the task's node is down, and the other tasks of its service get its traffic.
    #[must_use]
    pub fn is_sidelined(&self) -> bool {
        self.sidelined
    }

    /// Takes a task on a down node out of load balancing, or puts it back.
    pub fn sideline(&mut self, is_sidelined: bool) {
        self.sidelined = is_sidelined;
    }
}
