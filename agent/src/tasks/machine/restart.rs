//! Restarts a task's container while no manager answers.
//!
//! When the program exits or turns unhealthy, the task keeps its state and its sandbox until it is
//! known whether a manager can replace it. If none can, the same container starts again.

use prost_types::Timestamp;
use swarm_network::failover::Transitions;
use swarm_proto::v1::TaskState;

use super::status::terminal;
use super::{Action, ContainerStep, Machine, Wait};
use crate::assignments::store::TaskRecord;

impl Machine {
    /// Returns whether the task's endpoints serve, as this node announces it to the others.
    #[must_use]
    pub fn transitions(&self) -> Transitions {
        let restarts = self.status.local_restarts();
        if self.has_stopped_serving() {
            if self.may_restart() {
                Transitions::stopped(restarts)
            } else {
                Transitions::ENDED
            }
        } else if self.is_restarting() {
            Transitions::stopped(restarts - 1)
        } else {
            Transitions::serving(restarts)
        }
    }

    /// Returns when the last restart began, until the task has ended.
    #[must_use]
    pub fn restarted_at(&self) -> Option<Timestamp> {
        let applies = self.status.local_restarts() > 0 && !terminal(&self.status);
        self.status.timestamp.filter(|_| applies)
    }

    /// Whether a restart has begun, and the container is not healthy yet.
    pub(super) fn is_restarting(&self) -> bool {
        self.status.local_restarts() > 0 && !self.status.healthy
    }

    /// Whether the health check has passed since the container's last start.
    pub(super) fn has_been_healthy(&self) -> bool {
        self.status.state() >= TaskState::Running && !self.is_restarting()
    }

    fn may_restart(&self) -> bool {
        self.target.restartable
            && self.restart != Wait::Over
            && self.start_saved
            && !(self.is_unwanted() || self.cancelled || terminal(&self.status))
            && self
                .ending
                .iter()
                .all(|ending| ending.state() != TaskState::Shutdown)
            && (self.is_running() || self.container == ContainerStep::Exited)
    }

    /// Whether the task's shutdown waits for a decision about a restart.
    pub(super) fn awaits_restart(&mut self, actions: &mut Vec<Action>) -> bool {
        let waits = self.container == ContainerStep::Exited && self.may_restart();
        if waits && std::mem::replace(&mut self.restart, Wait::Pending) == Wait::NotBegun {
            actions.extend(
                self.ending
                    .iter()
                    .map(|ending| Action::ConsiderRestart(ending.state())),
            );
        }
        waits
    }

    pub(super) fn begin_restart(&mut self, at: Timestamp) -> Vec<Action> {
        if !self.may_restart() {
            self.restart = Wait::Over;
            return self.steps();
        }
        let mut status = self.local_status();
        status.timestamp = Some(at);
        (status.healthy, status.oom_kills) = (false, 0);
        "restarting without a manager".clone_into(&mut status.message);
        let container = status.container.get_or_insert_default();
        container.restarts = container.restarts.saturating_add(1);
        let record = TaskRecord {
            status: Some(status.clone()),
            started: false,
            ..self.record()
        };
        *self = Self {
            started: true,
            image: self.image,
            net: self.net,
            sandbox_networks: self.sandbox_networks,
            container: ContainerStep::Mounted,
            ..Self::new(self.id.clone(), self.target, &record, None)
        };
        let mut actions = vec![Action::Report(status)];
        actions.extend(self.steps());
        actions
    }
}
