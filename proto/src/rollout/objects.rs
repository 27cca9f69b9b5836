//! The objects that an assessment reads.

use std::time::Duration;

use crate::v1::{Service, Task, TaskState};

/// A manager's state, or what a client has fetched of it.
pub trait Objects {
    /// Returns all services.
    fn all_services(&self) -> Vec<&Service>;

    /// Returns a service's tasks, with its one-off tasks.
    fn tasks_of(&self, service_id: &str) -> Vec<&Task>;

    /// Returns the service with this ID or name.
    fn find_service(&self, reference: &str) -> Option<&Service> {
        self.all_services()
            .into_iter()
            .find(|it| it.id == reference || it.name() == reference)
    }

    /// Whether the statuses of the node's tasks are current.
    fn is_up(&self, _node_id: &str) -> bool {
        true
    }

    /// Returns the Unix time at which the node was marked down, or a later one; `None` if it is up.
    fn down_since(&self, _node_id: &str) -> Option<Duration> {
        None
    }
}

/// Whether the task of a removed slot or service still runs.
pub fn is_being_removed(objects: &dyn Objects, task: &Task) -> bool {
    task.state() == TaskState::Running
        && (task.desired_state() == TaskState::Remove
            || objects.find_service(&task.service_id).is_none())
        && objects.is_up(&task.node_id)
}

/// Objects from list requests.
#[derive(Debug, Default)]
pub struct Listed {
    /// All services.
    pub services: Vec<Service>,
    /// Their tasks.
    pub tasks: Vec<Task>,
}

impl Objects for Listed {
    fn all_services(&self) -> Vec<&Service> {
        self.services.iter().collect()
    }

    fn tasks_of(&self, service_id: &str) -> Vec<&Task> {
        self.tasks
            .iter()
            .filter(|it| it.service_id == service_id)
            .collect()
    }
}
