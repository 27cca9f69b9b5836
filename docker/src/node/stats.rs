//! `docker stats`: containers' resource usage.

use std::time::{Duration, UNIX_EPOCH};

use bytes::Bytes;
use futures::StreamExt as _;
use serde_json::{Map, Value, json};
use swarm_engine::{ContainerView, Containers};
use swarm_runtime::standalone::{ContainerStats, CpuStats};

use crate::request::ApiRequest;
use crate::response::{self, ApiResult, ok};

/// Interval between samples.
const INTERVAL: Duration = Duration::from_secs(1);
const NEVER: &str = "0001-01-01T00:00:00Z";

fn cpu(cpu: &CpuStats) -> Value {
    let mut usage = json!({
        "total_usage": cpu.total,
        "usage_in_kernelmode": cpu.system,
        "usage_in_usermode": cpu.user,
    });
    if !cpu.each.is_empty() {
        usage["percpu_usage"] = json!(cpu.each);
    }
    json!({
        "cpu_usage": usage,
        "system_cpu_usage": cpu.machine,
        "online_cpus": cpu.processors,
        "throttling_data": {
            "periods": cpu.periods,
            "throttled_periods": cpu.throttled_periods,
            "throttled_time": cpu.throttled,
        },
    })
}

fn read_at(stats: &ContainerStats) -> String {
    let at = stats.read_at.duration_since(UNIX_EPOCH).unwrap_or_default();
    let nanos = i128::try_from(at.as_nanos()).unwrap_or_default();
    jiff::Timestamp::from_nanosecond(nanos)
        .unwrap_or_default()
        .to_string()
}

/// Converts a sample and its predecessor to Docker's JSON. Clients compute rates from the two.
fn to_json(
    view: &ContainerView,
    stats: Option<&ContainerStats>,
    before: Option<&ContainerStats>,
) -> Value {
    let head = json!({"name": format!("/{}", view.container.name), "id": view.docker_id});
    let empty = json!({"cpu_usage": {"total_usage": 0, "usage_in_kernelmode": 0, "usage_in_usermode": 0},
        "throttling_data": {"periods": 0, "throttled_periods": 0, "throttled_time": 0}});
    let body = match stats {
        None => json!({
            "read": NEVER, "preread": NEVER, "pids_stats": {}, "blkio_stats": {}, "num_procs": 0,
            "storage_stats": {}, "cpu_stats": empty, "precpu_stats": empty, "memory_stats": {},
        }),
        Some(stats) => {
            let disks = |read: fn(&swarm_runtime::standalone::DiskStats) -> (u64, u64)| {
                let entries = stats.disks.iter().flat_map(|disk| {
                    let (major, minor) = disk.device;
                    let (read, written) = read(disk);
                    [("read", read), ("write", written)]
                        .map(|(op, value)| json!({"major": major, "minor": minor, "op": op, "value": value}))
                });
                entries.collect::<Vec<_>>()
            };
            let links = stats.links.iter().map(|(name, link)| {
                let ([rx, rx_packets, rx_errors, rx_dropped], [tx, tx_packets, tx_errors, tx_dropped]) =
                    (link.received, link.sent);
                let link = json!({
                    "rx_bytes": rx, "rx_packets": rx_packets, "rx_errors": rx_errors, "rx_dropped": rx_dropped,
                    "tx_bytes": tx, "tx_packets": tx_packets, "tx_errors": tx_errors, "tx_dropped": tx_dropped,
                });
                (name.clone(), link)
            });
            let memory = &stats.memory;
            json!({
                "read": read_at(stats),
                "preread": before.map_or_else(|| NEVER.to_owned(), read_at),
                "pids_stats": {"current": stats.pids, "limit": stats.pids_limit},
                "blkio_stats": {
                    "io_service_bytes_recursive": disks(|disk| (disk.read, disk.written)),
                    "io_serviced_recursive": disks(|disk| (disk.reads, disk.writes)),
                },
                "num_procs": 0,
                "storage_stats": {},
                "cpu_stats": cpu(&stats.cpu),
                "precpu_stats": before.map_or(empty, |before| cpu(&before.cpu)),
                "memory_stats": {
                    "usage": memory.usage, "max_usage": memory.max_usage, "stats": memory.details,
                    "failcnt": memory.failures, "limit": memory.limit,
                },
                "networks": links.collect::<Map<_, _>>(),
            })
        }
    };
    let mut all = head;
    if let (Some(all), Value::Object(body)) = (all.as_object_mut(), body) {
        all.extend(body);
    }
    all
}

/// Returns one sample, or streams one per second until the container is removed.
pub async fn stats(req: ApiRequest) -> ApiResult {
    let handle = super::containers(&req.api)?.clone();
    let view = handle.find(req.variable("id"))?;
    // Streaming is the default.
    let stream = req.query.get("stream").is_empty() || req.query.flag("stream");
    let first = handle.stats(&view.docker_id).await?;
    if !stream {
        let before = match req.query.flag("one-shot") {
            true => None,
            false => {
                tokio::time::sleep(INTERVAL).await;
                first.clone()
            }
        };
        let now = match before {
            Some(_) => handle.stats(&view.docker_id).await?,
            None => first,
        };
        return ok(&to_json(&view, now.as_ref(), before.as_ref()));
    }
    let readings = futures::stream::unfold(None, move |before: Option<Option<ContainerStats>>| {
        next(handle.clone(), view.clone(), before)
    });
    Ok(response::stream("application/json", readings.boxed()))
}

async fn next(
    handle: Containers,
    view: ContainerView,
    before: Option<Option<ContainerStats>>,
) -> Option<(Bytes, Option<Option<ContainerStats>>)> {
    if before.is_some() {
        tokio::time::sleep(INTERVAL).await;
    }
    let now = handle.stats(&view.docker_id).await.ok()?;
    let line = to_json(&view, now.as_ref(), before.flatten().as_ref());
    Some((format!("{line}\n").into(), Some(now)))
}
