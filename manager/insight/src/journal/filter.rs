//! Selects the journal entries that a request for events asks for. Pure.
//!
//! The journal holds every change, because past versions of objects are rebuilt from it. Noise is
//! left out on reading, which also covers the entries that earlier releases wrote.

use std::time::Duration;

use swarm_proto::time::since_epoch;
use swarm_proto::v1::{EventsRequest, Happening, JournalEntry, ObjectKind, object};

use super::quoted_values;

/// The actions that every task goes through, apart from running and ending.
const ROUTINE_STEPS: [&str; 10] = [
    "create",
    "new",
    "pending",
    "assigned",
    "accepted",
    "preparing",
    "ready",
    "starting",
    "update",
    "remove",
];
/// Further routine actions of a job's task, for which only the outcome matters.
const ROUTINE_JOB_STEPS: [&str; 3] = ["running", "healthy", "stopping"];

/// The filters of an `Events` request.
#[derive(Clone)]
pub(crate) struct EventFilter {
    pub since: Duration,
    pub until: Option<Duration>,
    kinds: Vec<i32>,
    refs: Vec<String>,
    actions: Vec<String>,
    by_users: bool,
}

impl EventFilter {
    pub fn new(request: &EventsRequest) -> Self {
        Self {
            since: request.since.as_ref().map_or(Duration::ZERO, since_epoch),
            until: request.until.as_ref().map(since_epoch),
            kinds: request.kinds.clone(),
            refs: request.refs.clone(),
            actions: request.actions.clone(),
            by_users: request.by_people,
        }
    }

    /// Returns the entry's event if the request asks for it.
    pub fn select(&self, entry: JournalEntry) -> Option<Happening> {
        let before = entry.before.and_then(|before| before.object);
        let is_job = matches!(before, Some(object::Object::Task(task)) if task.run > 0);
        let mut event = entry.event.filter(|event| self.matches(event))?;
        quoted_values::remove(&mut event);
        let is_noise = match event.kind() {
            ObjectKind::Task => is_routine_step(&event, is_job) && !self.asks_for_steps(&event),
            // The cluster has updated its own bookkeeping.
            _ => event.action == "update" && event.detail.is_empty() && event.author.is_none(),
        };
        (!is_noise).then_some(event)
    }

    fn matches(&self, event: &Happening) -> bool {
        let at = event.at.as_ref().map_or(Duration::ZERO, since_epoch);
        at >= self.since
            && self.until.is_none_or(|until| at <= until)
            && (self.kinds.is_empty() || self.kinds.contains(&event.kind))
            && (self.actions.is_empty() || self.actions.contains(&event.action))
            && (!self.by_users || event.author.is_some())
            && (self.refs.is_empty() || self.refs.iter().any(|wanted| event.is_about(wanted)))
    }

    /// Whether the request names the kind or action of a task's event, or the task itself.
    fn asks_for_steps(&self, event: &Happening) -> bool {
        let is_task = |wanted: &String| event.name == *wanted || event.id.starts_with(wanted);
        !self.kinds.is_empty() || !self.actions.is_empty() || self.refs.iter().any(is_task)
    }
}

/// Whether a task's event is an expected step without an error or a warning.
fn is_routine_step(event: &Happening, is_job: bool) -> bool {
    let action = event.action.as_str();
    !event.is_task_problem()
        && (ROUTINE_STEPS.contains(&action) || (is_job && ROUTINE_JOB_STEPS.contains(&action)))
}
