//! `swarm stats`: resource usage of containers.

use std::io::IsTerminal as _;
use std::time::Duration;

use futures::{StreamExt as _, stream};
use http::StatusCode;
use serde::de::IgnoredAny;
use swarm_docker_api::engine::container::ContainerSummary;
use swarm_docker_api::engine::stats::{self, CpuStats, MemoryStats};
use tonic::Code;

use crate::engine::{ApiRequest, Engine};
use crate::failure::Result;
use crate::locate::{self, Container};
use crate::node_choice::{Listed, Nodes, with_node};
use crate::output;
use crate::output::fit::{self, Step};
use crate::output::list::{self, Columns, Format, Row};
use crate::output::{human, shown_id};

/// Maximum number of concurrent requests, each of which needs a file descriptor.
const REQUESTS_MAX: usize = 512;
/// Delay after a round in which no task could be read.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

const COLUMNS: Columns = &[
    ("ID", "CONTAINER ID"),
    ("Name", "NAME"),
    ("CPUPerc", "CPU %"),
    ("MemUsage", "MEM USAGE / LIMIT"),
    ("MemPerc", "MEM %"),
    ("NetIO", "NET I/O"),
    ("BlockIO", "BLOCK I/O"),
    ("PIDs", "PIDS"),
];

const NARROWING: &[Step] = &[
    Step::Hide("ID"),
    Step::Hide("MemPerc"),
    Step::Below("BlockIO"),
    Step::Below("NetIO"),
    Step::Below("PIDs"),
    Step::Below("MemUsage"),
];

/// Display a live stream of resource usage statistics for containers or tasks
#[derive(clap::Args, Clone, Debug)]
pub struct Stats {
    #[command(flatten)]
    nodes: Nodes,
    /// Show all containers (default shows just running)
    #[arg(short, long)]
    all: bool,
    /// Disable streaming stats and only pull the first result
    #[arg(long)]
    no_stream: bool,
    /// Do not truncate output
    #[arg(long)]
    no_trunc: bool,
    /// Format output: 'table', 'table TEMPLATE', 'json', or a Go template
    #[arg(long)]
    format: Option<String>,
    /// Containers, tasks on any node, or services (default all running containers on this node)
    #[arg(value_name = "CONTAINER", conflicts_with_all = ["node", "all_nodes"])]
    containers: Vec<String>,
}

impl Stats {
    /// Prints the statistics repeatedly, or once with `--no-stream`.
    pub async fn run(self, engine: &Engine) -> Result {
        let format = Format {
            quiet: false,
            format: self.format.clone(),
        };
        let redraws = std::io::stdout().is_terminal() && self.format.as_deref() != Some("json");
        let notice = if self.containers.is_empty() {
            self.nodes.partial_view("stats", engine.target()).await
        } else {
            None
        };
        let mut has_begun = false;
        loop {
            let containers = self.select(engine, has_begun).await?;
            has_begun = true;
            // Send the requests in parallel: each takes a second, because the daemon waits that
            // long between two samples.
            let readings = containers.iter().map(|(one, _)| {
                let call = ApiRequest::get(&["containers", &one.reference, "stats"]);
                one.engine.fetch(call.with("stream", "0"))
            });
            let readings: Vec<_> = stream::iter(readings)
                .buffered(REQUESTS_MAX)
                .collect()
                .await;
            let (mut rows, mut skipped) = (Vec::new(), None);
            for ((container, hostname), reading) in containers.iter().zip(readings) {
                // Containers that the user has not named one by one come and go.
                let is_optional = !self.containers.contains(&container.reference);
                match reading {
                    Ok(reading) => rows.push(with_node(self.row(&reading), hostname.as_deref())),
                    Err(failure) if is_optional && failure.is_missing() => skipped = Some(failure),
                    // The task's node does not respond.
                    Err(failure)
                        if is_optional && failure.has_status(StatusCode::SERVICE_UNAVAILABLE) =>
                    {
                        output::warn_once(&failure.text().unwrap_or_default());
                        skipped = Some(failure);
                    }
                    Err(failure) => return Err(failure),
                }
            }
            if rows.is_empty() && !self.containers.is_empty() {
                if let Some(failure) = skipped.filter(|_| self.no_stream) {
                    return Err(failure);
                }
                tokio::time::sleep(RETRY_INTERVAL).await;
                continue;
            }
            let mut text = if redraws && !self.no_stream {
                output::Text::clear_screen()
            } else {
                output::Text::new()
            };
            let steps = fit::unless(self.no_trunc, NARROWING);
            let columns = self.nodes.columns(COLUMNS);
            text.append(&list::render_fitted(&format, &columns, steps, &rows)?);
            output::print(&text)?;
            if let Some(notice) = &notice {
                // Clearing the screen erases the notice.
                if redraws {
                    output::warn(notice);
                } else {
                    output::warn_once(notice);
                }
            }
            if self.no_stream {
                return Ok(());
            }
            if containers.is_empty() {
                self.wait_for_one(engine).await?;
            }
        }
    }

    /// Returns the containers to show, with their nodes' hostnames for `--all-nodes`. The tasks of
    /// a service change over time, so once the stream `has_begun`, a service may have none.
    async fn select(
        &self,
        engine: &Engine,
        has_begun: bool,
    ) -> Result<Vec<(Container, Option<String>)>> {
        let mut selected = Vec::new();
        if self.containers.is_empty() {
            let call = ApiRequest::get(&["containers", "json"]).flag("all", self.all);
            let found: Vec<Listed<ContainerSummary>> =
                self.nodes.list(&call, engine.target()).await?;
            selected.extend(found.into_iter().map(|one| {
                let (engine, reference) = (one.engine, one.object.id);
                (Container { engine, reference }, one.hostname)
            }));
        }
        for reference in &self.containers {
            match locate::containers(reference, engine.target()).await {
                Err(failure) if has_begun && failure.has_code(Code::FailedPrecondition) => {
                    output::warn_once(&failure.text().unwrap_or_default());
                }
                found => selected.extend(found?.into_iter().map(|one| (one, None))),
            }
        }
        Ok(selected)
    }

    /// Waits until a container starts.
    async fn wait_for_one(&self, engine: &Engine) -> Result {
        // The events are those of the connected node.
        if self.nodes.are_given() {
            tokio::time::sleep(RETRY_INTERVAL).await;
            return Ok(());
        }
        let filters = r#"{"type":["container"],"event":["start"]}"#;
        let events = engine
            .stream(ApiRequest::get(&["events"]).with("filters", filters))
            .await?;
        crate::engine::JsonLines::of(events)
            .next::<IgnoredAny>()
            .await?;
        Ok(())
    }

    fn row(&self, one: &stats::Stats) -> Row {
        let id = shown_id(&one.id, self.no_trunc);
        let (used, limit) = memory(&one.memory_stats);
        let percent = if limit > 0.0 {
            used / limit * 100.0
        } else {
            0.0
        };
        let links = || one.networks.iter().flatten().map(|(_, link)| link);
        let received = links().map(|link| link.rx_bytes).sum();
        let sent = links().map(|link| link.tx_bytes).sum();
        let disk = |op: &str| -> u64 {
            let entries = one.blkio_stats.io_service_bytes_recursive.iter().flatten();
            let entries = entries.filter(|entry| entry.op.eq_ignore_ascii_case(op));
            entries.map(|entry| entry.value).sum()
        };
        let binary = |bytes: f64| human::show_size(bytes as i64);
        let pair = |a, b| format!("{} / {}", human::show_bytes(a), human::show_bytes(b));
        Row::new([
            ("ID", id.to_owned()),
            ("Container", one.id.clone()),
            ("Name", one.name.trim_start_matches('/').to_owned()),
            ("CPUPerc", format!("{:.2}%", cpu_percent(one))),
            ("MemUsage", format!("{} / {}", binary(used), binary(limit))),
            ("MemPerc", format!("{percent:.2}%")),
            ("NetIO", pair(received, sent)),
            ("BlockIO", pair(disk("read"), disk("write"))),
            ("PIDs", one.pids_stats.current.unwrap_or(0).to_string()),
        ])
    }
}

/// Returns the memory used, excluding reclaimable page cache, and the limit, in bytes.
fn memory(memory: &MemoryStats) -> (f64, f64) {
    let cache = memory
        .stats
        .as_ref()
        .and_then(|all| all.get("inactive_file"));
    let used = memory
        .usage
        .unwrap_or(0)
        .saturating_sub(cache.copied().unwrap_or(0));
    (used as f64, memory.limit.unwrap_or(0) as f64)
}

/// Returns the CPU usage between the previous and the current sample, as a percentage of one CPU.
fn cpu_percent(one: &stats::Stats) -> f64 {
    let (now, before) = (&one.cpu_stats, &one.precpu_stats);
    let grown = |read: fn(&CpuStats) -> u64| read(now).saturating_sub(read(before)) as f64;
    let own = grown(|cpu| cpu.cpu_usage.total_usage);
    let machine = grown(|cpu| cpu.system_cpu_usage.unwrap_or(0));
    if machine > 0.0 {
        own / machine * f64::from(now.online_cpus.unwrap_or(1)) * 100.0
    } else {
        0.0
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn cpu_and_memory_usage_are_computed_from_samples() {
        let cpu = |own: u64, machine: u64| json!({"cpu_usage": {"total_usage": own}, "system_cpu_usage": machine, "online_cpus": 2});
        let one = json!({"cpu_stats": cpu(300, 2000), "precpu_stats": cpu(100, 1000)});
        assert_eq!(cpu_percent(&from_value(one).unwrap()), 40.0);
        assert_eq!(cpu_percent(&from_value(json!({})).unwrap()), 0.0);
        let stats = json!({"usage": 100, "limit": 400, "stats": {"inactive_file": 40}});
        assert_eq!(memory(&from_value(stats).unwrap()), (60.0, 400.0));
    }
}
