//! The rules by which managers and clients select events.

use crate::v1::Happening;

impl Happening {
    /// Whether `wanted` is the name or ID of the event's object, or of its service or node.
    #[must_use]
    pub fn is_about(&self, wanted: &str) -> bool {
        self.id.starts_with(wanted)
            // A move is named after all its volumes.
            || self.name.split(", ").any(|name| name == wanted)
            || [&self.node, &self.service_id, &self.node_id].iter().any(|of| *of == wanted)
            || self.name.strip_prefix(wanted).is_some_and(|rest| rest.starts_with('.'))
    }

    /// Whether the event records a user's access to a task, which changes no object.
    #[must_use]
    pub fn is_access(&self) -> bool {
        matches!(self.action.as_str(), "exec" | "attach")
    }

    /// Whether a task's event reports a failure, an error or a warning. Such an event is not routine.
    #[must_use]
    pub fn is_task_problem(&self) -> bool {
        let detail = self.detail.as_str();
        let place = detail.strip_prefix("on ").or(detail.strip_prefix("for "));
        match self.action.as_str() {
            "failed" | "rejected" | "orphaned" | "unhealthy" => true,
            // These actions have a detail even when they succeed.
            "complete" | "moving" => false,
            _ if self.is_access() => false,
            _ => !detail.is_empty() && place != Some(&self.node),
        }
    }
}
