//! Waits until the services of a restore run.

use std::time::Duration;

use swarm_proto::v1::{ListTasksRequest, ObjectKind, Service, Task, TaskState};

use crate::daemon::Daemon;
use crate::failure::{Failure, Result};
use crate::output::human::parse_duration;
use crate::service::replicas;
use crate::{retry, tasks};

#[derive(clap::Args, Debug)]
pub struct Running {
    /// How long to wait for the tasks to run, once the data is restored
    #[arg(long, value_parser = parse_duration, default_value = "10m")]
    timeout: Duration,
}

impl Running {
    /// Fails unless all tasks of the services that are `meant` run in time. Jobs do not count.
    pub async fn wait(&self, daemon: &Daemon, meant: impl Fn(&Service) -> bool) -> Result {
        let pending = async || {
            let mut services = daemon.services(Default::default()).await?;
            services.retain(|it| !it.spec.iter().any(|spec| spec.is_job()) && meant(it));
            let tasks = daemon.tasks(ListTasksRequest::default()).await?;
            Ok(Vec::from_iter(
                services.iter().filter_map(|it| obstacle(it, &tasks)),
            ))
        };
        let kinds = [ObjectKind::Service, ObjectKind::Task];
        let follow = retry::across_failover(async || daemon.follow(&kinds, true, &pending).await);
        match tokio::time::timeout(self.timeout, follow).await {
            Ok(followed) => followed,
            Err(_) => match pending().await? {
                lines if lines.is_empty() => Ok(()),
                mut lines => {
                    lines.push("The data is restored. `swarm status` has the causes.".to_owned());
                    Err(Failure::Lines(lines))
                }
            },
        }
    }
}

/// Says why the service does not run yet.
fn obstacle(service: &Service, tasks: &[Task]) -> Option<String> {
    let own = || (tasks.iter()).filter(|it| it.service_id == service.id && it.run == 0);
    let (mut running, other): (Vec<_>, Vec<_>) =
        (own().filter(|it| tasks::is_wanted(it))).partition(|it| it.state() == TaskState::Running);
    // A task that has completed without a successor is not meant to run again.
    let is_last = |task: &Task| {
        own().all(|it| {
            tasks::slot_key(it) != tasks::slot_key(task)
                || tasks::created(it) <= tasks::created(task)
        })
    };
    running.extend(own().filter(|it| it.state() == TaskState::Complete && is_last(it)));
    let wanted = service.spec.as_ref().and_then(replicas).unwrap_or(0);
    let wanted = wanted.max((running.len() + other.len()) as u64);
    let why = other
        .iter()
        .map(|it| tasks::task_error(it))
        .find(|it| !it.is_empty());
    let why = why.map(|why| format!(": {why}")).unwrap_or_default();
    ((running.len() as u64) < wanted).then(|| {
        format!(
            "service {} runs {} of {wanted} tasks{why}",
            service.name(),
            running.len()
        )
    })
}
