//! Runs a task's health check, as defined by its spec or its image. Unless that is a command, the
//! task also waits for the ports of its [`routes`]. A task without a check has its [`ports`] watched.

pub(super) mod listening;
mod pace;
mod ports;
mod routes;

use std::sync::Arc;

use swarm_engine::probe::Prober;
use swarm_proto::v1::{HealthResult, Listening, Task, TaskStatus};
use swarm_runtime::health::{HealthCheck, Test, health_check};
use tokio::time::Instant;

use self::pace::Pace;
use super::machine::Event;

/// Number of health check results retained, as in Docker.
const RESULTS: usize = 5;
/// Number of different failures reported during startup. The first is often only a closed port, and
/// each report costs the managers a write.
const REPORTS: usize = 3;

/// Runs the health check until the task becomes healthy or has failed too often. If `passed` has
/// the status of a task that is already healthy, the check runs until it turns unhealthy. Calls `notify`
/// with what the task waits for. `assigned` returns the latest form of the task.
pub(crate) async fn watch(
    prober: Prober<'_>,
    assigned: impl Fn() -> Arc<Task> + Send,
    passed: Option<TaskStatus>,
    notify: impl Fn(Event) + Send + Sync,
) -> Event {
    let task = assigned();
    let spec = task.container();
    let image = match spec {
        Some(spec) => prober.runtime.image_health(&spec.image).await,
        None => Ok(None),
    };
    let image = image.unwrap_or_else(|error| {
        tracing::warn!(%error, "cannot read the image's health check");
        None
    });
    let check = health_check(
        spec.and_then(|spec| spec.healthcheck.as_ref()),
        image.as_ref(),
    );
    match (check, passed) {
        (Some(check), Some(_)) => stay_healthy(prober, &check).await,
        (Some(check), None) => match become_healthy(prober, &task, &check, &notify).await {
            Event::Healthy if matches!(check.test, Test::Port(_)) => {
                routes::wait_until_listening(prober.dataplane, assigned, notify).await
            }
            event => event,
        },
        (None, Some(status)) => {
            ports::watch(prober, &task, &status, notify).await;
            std::future::pending().await
        }
        (None, None) => {
            let listening = if routes::routed_ports(&task).is_empty() {
                listening::begin(prober, &task).await
            } else {
                match routes::wait_until_listening(prober.dataplane, assigned, notify).await {
                    Event::Healthy => Listening::Unknown,
                    event => return event,
                }
            };
            let readiness = ports::Watch::of(prober.runtime, &task).await.readiness();
            Event::HealthyUnchecked(listening, readiness)
        }
    }
}

/// Probes more often than at the regular interval, so that the container gets traffic soon. Counts at most
/// one failure per regular interval, so that frequent probes do not use up the retries early.
async fn become_healthy(
    prober: Prober<'_>,
    task: &Task,
    check: &HealthCheck,
    notify: impl Fn(Event) + Send,
) -> Event {
    let mut reported = Vec::new();
    let mut counts_from = Instant::now() + check.start_period + check.interval;
    let mut results = Results::default();
    let mut failures = 0;
    let mut pace = Pace::new(prober, task, check).await;
    loop {
        pace.wait().await;
        let result = prober.probe(check).await;
        let output = result.output.clone();
        if results.add(result) {
            return Event::Healthy;
        }
        if reported.len() < REPORTS && !reported.contains(&output) {
            reported.push(output);
            notify(Event::NotHealthyYet(results.0.clone()));
        }
        let now = Instant::now();
        if now >= counts_from {
            failures += 1;
            counts_from = now + check.interval;
            if failures >= check.retries {
                return Event::Unhealthy(results.0);
            }
        }
    }
}

async fn stay_healthy(prober: Prober<'_>, check: &HealthCheck) -> Event {
    let mut results = Results::default();
    let mut failures = 0;
    loop {
        tokio::time::sleep(check.interval).await;
        if results.add(prober.probe(check).await) {
            failures = 0;
            continue;
        }
        failures += 1;
        if failures >= check.retries {
            return Event::Unhealthy(results.0);
        }
    }
}

/// The latest results, oldest first.
#[derive(Default)]
struct Results(Vec<HealthResult>);

impl Results {
    /// Adds a result and returns whether it is a success.
    fn add(&mut self, result: HealthResult) -> bool {
        let passed = result.exit_code == 0;
        if self.0.len() == RESULTS {
            self.0.remove(0);
        }
        self.0.push(result);
        passed
    }
}
