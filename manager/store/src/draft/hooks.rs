//! Records which `pre_start` hook of a service must succeed next.
//!
//! A success is recorded with the task's status, so it does not depend on the task history.

use swarm_proto::replace::{replaces_tasks, same_container};
use swarm_proto::v1::{HookStep, Service, ServiceSpec, Task};

use super::Draft;

impl Draft {
    /// Returns the pending hook of a service that is created or updated.
    pub(crate) fn pending_hook(&self, old: Option<&Service>, new: &Service) -> Option<HookStep> {
        let spec = new.spec.as_ref()?;
        if spec.hooks().is_empty() || new.rolled_back {
            return None;
        }
        match old {
            Some(old) if !old.spec.iter().any(|old| changes_tasks(old, spec)) => old.pending_hook,
            _ => Some(HookStep {
                version: self.version()?.index,
                index: 0,
            }),
        }
    }

    /// Advances the task's service to its next hook, if the task has run the pending one.
    pub(crate) fn complete_hook(&mut self, task: &Task) {
        let Some(done) = task.hook() else { return };
        let service = self.state.service(&task.service_id);
        let Some(old) = service.filter(|it| it.pending_hook == Some(done)).cloned() else {
            return;
        };
        let index = done.index + 1;
        let has_next = old
            .spec
            .iter()
            .any(|spec| spec.hooks().len() > index as usize);
        self.put(Service {
            pending_hook: has_next.then_some(HookStep { index, ..done }),
            meta: self.updated_meta(&old.meta),
            ..Service::clone(&old)
        });
    }
}

/// Whether the update replaces tasks, or changes those of a scheduled job's next run.
fn changes_tasks(old: &ServiceSpec, new: &ServiceSpec) -> bool {
    let mut tasks = old.task.iter().zip(&new.task);
    replaces_tasks(old, new) || tasks.any(|(old, new)| !same_container(old, new))
}
