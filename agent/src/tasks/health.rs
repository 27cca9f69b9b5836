//! Runs a task's health check, as defined by its spec or its image.

use swarm_engine::tasks::spec::container_spec;
use swarm_proto::v1::{HealthResult, Task};
use swarm_runtime::Runtime;
use swarm_runtime::health::{HealthCheck, health_check, probe};
use swarm_sys::owner::Owner;
use tokio::time::Instant;

use super::machine::Event;

/// Number of health check results retained, as in Docker.
const RESULTS: usize = 5;

/// Runs the health check until the task becomes healthy or has failed too often. If `passed` is
/// set, the task is already healthy, and the check runs until it turns unhealthy. Calls `notify`
/// once if a check fails before the first success.
pub(crate) async fn watch(
    runtime: &dyn Runtime,
    task: &Task,
    passed: bool,
    notify: impl FnOnce(Event) + Send,
) -> Event {
    let owner = task.into();
    let spec = container_spec(task).ok();
    let image = match spec {
        Some(spec) => runtime.image_health(&spec.image).await,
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
    let Some(check) = check else {
        if passed {
            std::future::pending::<()>().await;
        }
        return Event::Healthy;
    };
    if passed {
        stay_healthy(runtime, &owner, &check).await
    } else {
        become_healthy(runtime, &owner, &check, notify).await
    }
}

/// Probes at the shorter start interval, so that the container gets traffic soon. Counts at most
/// one failure per regular interval, so that frequent probes do not use up the retries early.
async fn become_healthy(
    runtime: &dyn Runtime,
    owner: &Owner,
    check: &HealthCheck,
    notify: impl FnOnce(Event) + Send,
) -> Event {
    let mut notify = Some(notify);
    let mut counts_from = Instant::now() + check.start_period + check.interval;
    let mut results = Results::default();
    let mut failures = 0;
    loop {
        tokio::time::sleep(check.start_interval).await;
        if results.add(probe(runtime, owner, check).await) {
            return Event::Healthy;
        }
        if let Some(notify) = notify.take() {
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

async fn stay_healthy(runtime: &dyn Runtime, owner: &Owner, check: &HealthCheck) -> Event {
    let mut results = Results::default();
    let mut failures = 0;
    loop {
        tokio::time::sleep(check.interval).await;
        if results.add(probe(runtime, owner, check).await) {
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
