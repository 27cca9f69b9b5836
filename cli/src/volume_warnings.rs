//! Warnings about a service's volumes: further empty copies, concurrent writers, and options that
//! differ from those of an existing volume.

use std::collections::BTreeSet;

use swarm_proto::names::task_short_name;
use swarm_proto::v1::{GetVolumeWarningsRequest, Task, TaskStatus};
use tonic::Status;

use crate::daemon::Daemon;
use crate::failure::Failure;
use crate::output;

/// Maximum number of tasks for which a warning is printed.
const TASKS_SHOWN: usize = 3;

/// Prints the managers' warnings about these services, given by name or ID. The services have
/// already changed, so an error here does not fail the command.
pub async fn print(daemon: &Daemon, services: Vec<String>) {
    if services.is_empty() {
        return;
    }
    match fetch(daemon, services).await {
        Ok(warnings) => warnings.iter().for_each(|text| output::warn(text)),
        Err(status) => {
            let reason = Failure::from(status).text().unwrap_or_default();
            output::warn(&format!("cannot check the volumes: {reason}"));
        }
    }
}

async fn fetch(daemon: &Daemon, services: Vec<String>) -> Result<Vec<String>, Status> {
    let request = GetVolumeWarningsRequest { services };
    let response = daemon.volume_control().get_volume_warnings(request).await?;
    Ok(response.into_inner().warnings)
}

/// Selects the warnings of tasks to print: each message once, and only the first few.
#[derive(Debug, Default)]
pub struct TaskWarnings {
    seen: BTreeSet<String>,
}

impl TaskWarnings {
    /// Returns the lines to print for the warnings that earlier calls have not seen.
    pub fn unseen<'a>(&mut self, tasks: impl IntoIterator<Item = &'a Task>) -> Vec<String> {
        let mut lines = Vec::new();
        for task in tasks {
            let Some(message) = task.status.as_ref().and_then(TaskStatus::volume_warning) else {
                continue;
            };
            if self.seen.len() > TASKS_SHOWN || !self.seen.insert(message.to_owned()) {
                continue;
            }
            lines.push(if self.seen.len() > TASKS_SHOWN {
                format!(
                    "more tasks have warnings about their volumes: see `swarm service ps --no-trunc {}`",
                    task.service_name()
                )
            } else {
                format!("task {}: {message}", task_short_name(task))
            });
        }
        lines
    }
}

#[cfg(test)]
mod tests {
    use swarm_proto::v1::{Reason, TaskState};
    use swarm_proto::volume_record::EMPTY_COPY;

    use super::*;
    use crate::tasks::tests::task;

    fn warned(slot: u64, code: &str, message: &str) -> Task {
        let mut task = task("t", slot, 1, TaskState::Running, "");
        task.status.get_or_insert_default().reason = Some(Reason {
            code: code.to_owned(),
            message: message.to_owned(),
            ..Reason::default()
        });
        task
    }

    #[test]
    fn each_message_is_printed_once_and_many_are_summarised() {
        let mut warnings = TaskWarnings::default();
        let first = [
            warned(1, "other", "ignored"),
            warned(2, EMPTY_COPY, "empty"),
            warned(3, EMPTY_COPY, "empty"),
        ];
        assert_eq!(warnings.unseen(&first), ["task web.2: empty"]);
        assert!(warnings.unseen(&first).is_empty());
        let many: Vec<Task> = (4..100)
            .map(|slot| warned(slot, EMPTY_COPY, &format!("empty on h{slot}")))
            .collect();
        let lines = warnings.unseen(&many);
        assert_eq!(lines.len(), 3);
        assert!(lines[2].starts_with("more tasks"), "{lines:?}");
    }
}
