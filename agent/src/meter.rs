//! Measures the CPU, memory and request rate of this node's containers between two readings.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use swarm_engine::{ContainerView, Containers};
use swarm_network::request_counter;
use swarm_proto::v1::{ServiceUsage, Usage};
use swarm_runtime::standalone::MemoryStats;

#[derive(Clone, Copy, Debug)]
struct Reading {
    at: Instant,
    cpu_nanos: u64,
    requests: Option<u64>,
}

/// The last reading of each container.
#[derive(Debug, Default)]
pub struct Meter(BTreeMap<String, Reading>);

impl Meter {
    /// Returns the usage since the last call, keyed by service ID ("" for standalone containers).
    ///
    /// A container is included from its second reading on. Requests are counted only for the
    /// services in `count_requests`.
    pub async fn read(
        &mut self,
        containers: &Containers,
        count_requests: &[String],
    ) -> BTreeMap<String, ServiceUsage> {
        let last = std::mem::take(&mut self.0);
        let mut used: BTreeMap<String, ServiceUsage> = BTreeMap::new();
        for view in containers
            .list()
            .into_iter()
            .filter(ContainerView::is_running)
        {
            let Ok(stats) = containers.stats_of(&view.owner).await else {
                continue;
            };
            let service = view
                .task
                .as_ref()
                .map(|task| task.service_id.clone())
                .unwrap_or_default();
            let requests = match view
                .container
                .progress
                .as_ref()
                .filter(|_| count_requests.contains(&service))
            {
                Some(progress) => requests_of(progress.pid).await,
                None => None,
            };
            let now = Reading {
                at: Instant::now(),
                cpu_nanos: stats.cpu.total,
                requests,
            };
            if let Some(before) = last.get(&view.docker_id) {
                let span = now.at - before.at;
                let sum = Some(Usage {
                    nano_cpus: per_second(before.cpu_nanos, now.cpu_nanos, span),
                    memory_bytes: working_set(&stats.memory),
                    requests: before
                        .requests
                        .zip(requests)
                        .map_or(0, |(before, now)| per_second(before, now, span)),
                });
                used.entry(service)
                    .or_default()
                    .include(&ServiceUsage { containers: 1, sum });
            }
            self.0.insert(view.docker_id, now);
        }
        used
    }
}

async fn requests_of(pid: i32) -> Option<u64> {
    let counted = tokio::task::spawn_blocking(move || request_counter::count(pid))
        .await
        .ok()?;
    counted
        .inspect_err(|error| tracing::warn!(pid, %error, "cannot count a task's requests"))
        .ok()
}

fn per_second(before: u64, now: u64, span: Duration) -> u64 {
    let millis = span.as_millis().max(1);
    u64::try_from((u128::from(now.saturating_sub(before)) * 1000 + millis / 2) / millis)
        .unwrap_or(u64::MAX)
}

/// Returns memory usage without inactive page cache, as `docker stats` does, for cgroup v1 or v2.
fn working_set(memory: &MemoryStats) -> u64 {
    let idle = ["total_inactive_file", "inactive_file"]
        .iter()
        .find_map(|key| memory.details.get(*key));
    memory.usage.saturating_sub(idle.copied().unwrap_or(0))
}
