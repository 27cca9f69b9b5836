//! Decides whether a task or a version has proven itself, so that a serving task may stop for it.

use std::time::Duration;

use swarm_proto::v1::{Readiness, Task};

use super::Pass;
use crate::clock::CLOCK_SKEW_MAX;
use crate::orchestrator::view::on_lost_node;
use crate::orchestrator::{dirty, node_down};
use crate::timing::RETURN_SETTLE;

impl Pass<'_> {
    /// Whether the task serves and, unless it has a health check, has survived the monitor period.
    pub(crate) fn is_proven(&mut self, task: &Task) -> bool {
        self.has_survived(task, dirty::monitor(self.service))
    }

    /// Like [`Self::is_proven`], for another period.
    pub(crate) fn has_survived(&mut self, task: &Task, period: Duration) -> bool {
        match task.proven_at(period) {
            None => false,
            Some(_) if task.readiness() == Readiness::Checked => true,
            Some(at) => self.is_over(at.saturating_sub(period), period),
        }
    }

    /// Whether a task of the service's current version has proven itself.
    pub(crate) fn is_version_proven(&mut self) -> bool {
        if let Some(known) = self.version_proven {
            return known;
        }
        let state = self.state;
        let is_proven = state
            .tasks_of_service(&self.service.id)
            .any(|task| !on_lost_node(state, task) && !self.is_dirty(task) && self.is_proven(task));
        *self.version_proven.insert(is_proven)
    }

    /// Whether the task's node has been up for long enough to report the end of the task. A node is
    /// ready before it does that.
    pub(super) fn has_settled(&mut self, task: &Task) -> bool {
        let node = self.state.node(&task.node_id);
        let changed_at = node.and_then(|node| node_down::down_since(node));
        self.is_over(changed_at.unwrap_or_default(), RETURN_SETTLE)
    }

    /// Whether `span` has passed, or `since` is from a wrong clock. If not, requests a decision then.
    pub(crate) fn is_over(&mut self, since: Duration, span: Duration) -> bool {
        let is_over = since + span <= self.now || since > self.now + CLOCK_SKEW_MAX;
        if !is_over {
            self.decision.wake(since + span);
        }
        is_over
    }
}
