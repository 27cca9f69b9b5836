//! Measures the resource usage of this host and its containers between two readings.

mod counters;
pub mod history;
mod host;
pub mod report;

use std::collections::BTreeMap;
use std::time::Instant;

use swarm_engine::{ContainerView, Containers};
use swarm_network::request_counter;
use swarm_proto::v1::{ServiceUsage, Usage};
use swarm_runtime::standalone::{ContainerStats, MemoryStats};

use self::counters::{Counters, per_second};
use self::history::{Load, TaskLoad};

/// One reading of a container.
#[derive(Clone, Copy, Debug)]
struct Reading {
    counters: Counters,
    requests: Option<u64>,
}

impl Reading {
    fn usage_since(&self, before: &Self) -> Usage {
        let (from, to) = (before.counters, self.counters);
        let span = to.at - from.at;
        let requests = before.requests.zip(self.requests);
        Usage {
            nano_cpus: per_second(from.cpu_nanos, to.cpu_nanos, span),
            memory_bytes: to.memory_bytes,
            requests: requests.map_or(0, |(from, to)| per_second(from, to, span)),
        }
    }
}

/// The usage between two calls of [`Meter::read`].
#[derive(Debug, Default)]
pub struct Measurement {
    /// The usage of the whole host.
    pub host: Option<Load>,
    /// The usage of each task.
    pub tasks: Vec<TaskLoad>,
    /// The usage by service ID ("" for standalone containers), as the managers need it.
    pub services: BTreeMap<String, ServiceUsage>,
}

/// The last reading of the host and of each container.
#[derive(Debug, Default)]
pub struct Meter {
    host: Option<Counters>,
    containers: BTreeMap<String, Reading>,
}

impl Meter {
    /// Returns the usage since the last call.
    ///
    /// The host and each container are included from their second reading on. Requests are counted
    /// only for the services in `count_requests`.
    pub async fn read(
        &mut self,
        containers: &Containers,
        count_requests: &[String],
    ) -> Measurement {
        let mut measured = Measurement {
            host: self.read_host().await,
            ..Measurement::default()
        };
        let last = std::mem::take(&mut self.containers);
        let running = containers.list().into_iter();
        for view in running.filter(ContainerView::is_running) {
            let Ok(stats) = containers.usage_of(&view.owner).await else {
                continue;
            };
            // The usage of a one-off task must not scale its service.
            let replica = view.task.as_ref().filter(|task| !task.is_one_off());
            let service = replica.map(|task| task.service_id.clone());
            let service = service.unwrap_or_default();
            let progress = view.container.progress.as_ref();
            let requests = match progress.filter(|_| count_requests.contains(&service)) {
                Some(progress) => requests_of(progress.pid).await,
                None => None,
            };
            let counters = counters_of(&view, &stats);
            let now = Reading { counters, requests };
            if let Some(before) = last.get(&view.docker_id) {
                measured.tasks.extend(view.task.iter().map(|task| TaskLoad {
                    task_id: task.id.clone(),
                    service_id: service.clone(),
                    load: counters.load_since(&before.counters),
                }));
                let sum = Some(now.usage_since(before));
                let total = measured.services.entry(service).or_default();
                total.include(&ServiceUsage { containers: 1, sum });
            }
            self.containers.insert(view.docker_id, now);
        }
        measured
    }

    async fn read_host(&mut self) -> Option<Load> {
        let read = tokio::task::spawn_blocking(host::read).await.ok()?;
        let now = read
            .inspect_err(|error| tracing::debug!(%error, "cannot read the host's resource usage"))
            .ok()?;
        let before = self.host.replace(now)?;
        Some(now.load_since(&before))
    }
}

fn counters_of(view: &ContainerView, stats: &ContainerStats) -> Counters {
    // With host networking, the interfaces carry the traffic of the whole host.
    let has_own_links = !view.task.as_deref().is_some_and(|it| it.in_host_network());
    let links = stats.links.values().filter(|_| has_own_links);
    Counters {
        at: Instant::now(),
        cpu_nanos: stats.cpu.total,
        memory_bytes: working_set(&stats.memory),
        received: links
            .clone()
            .fold(0, |sum, link| link.received[0].saturating_add(sum)),
        sent: links.fold(0, |sum, link| link.sent[0].saturating_add(sum)),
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

/// Returns memory usage without inactive page cache, as `docker stats` does, for cgroup v1 or v2.
fn working_set(memory: &MemoryStats) -> u64 {
    let idle = ["total_inactive_file", "inactive_file"]
        .iter()
        .find_map(|key| memory.details.get(*key));
    memory.usage.saturating_sub(idle.copied().unwrap_or(0))
}
