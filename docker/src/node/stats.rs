//! `docker stats`: containers' resource usage.

use std::time::{Duration, UNIX_EPOCH};

use bytes::Bytes;
use futures::StreamExt as _;
use swarm_docker_api::engine::stats::{
    BlkioEntry, BlkioStats, CpuStats, CpuUsage, MemoryStats, NetworkStats, PidsStats, Stats,
    ThrottlingData,
};
use swarm_docker_api::serialize::to_json;
use swarm_docker_api::time::time;
use swarm_engine::{ContainerView, Containers};
use swarm_runtime::standalone::{self, ContainerStats, DiskStats, LinkStats};

use crate::request::ApiRequest;
use crate::response::{self, ApiError, ApiResult, ok};
use crate::version::ApiVersion;

/// Interval between samples.
const INTERVAL: Duration = Duration::from_secs(1);
/// First API version that has the `one-shot` parameter.
const ONE_SHOT_SINCE: ApiVersion = ApiVersion(1, 41);

fn cpu(cpu: &standalone::CpuStats) -> CpuStats {
    CpuStats {
        cpu_usage: CpuUsage {
            total_usage: cpu.total,
            usage_in_kernelmode: cpu.system,
            usage_in_usermode: cpu.user,
            percpu_usage: cpu.each.clone(),
        },
        system_cpu_usage: Some(cpu.machine),
        online_cpus: Some(cpu.processors),
        throttling_data: ThrottlingData {
            periods: cpu.periods,
            throttled_periods: cpu.throttled_periods,
            throttled_time: cpu.throttled,
        },
    }
}

/// Returns a "read" and a "write" entry for each disk. `counters` returns those two values.
fn disk_entries(disks: &[DiskStats], counters: fn(&DiskStats) -> (u64, u64)) -> Vec<BlkioEntry> {
    let entries = disks.iter().flat_map(|disk| {
        let (major, minor) = disk.device;
        let (read, written) = counters(disk);
        [("read", read), ("write", written)].map(|(op, value)| BlkioEntry {
            major,
            minor,
            op: op.to_owned(),
            value,
        })
    });
    entries.collect()
}

fn network(link: &LinkStats) -> NetworkStats {
    let [rx_bytes, rx_packets, rx_errors, rx_dropped] = link.received;
    let [tx_bytes, tx_packets, tx_errors, tx_dropped] = link.sent;
    NetworkStats {
        rx_bytes,
        rx_packets,
        rx_errors,
        rx_dropped,
        tx_bytes,
        tx_packets,
        tx_errors,
        tx_dropped,
    }
}

fn read_at(stats: &ContainerStats) -> String {
    let at = stats.read_at.duration_since(UNIX_EPOCH).unwrap_or_default();
    let nanos = i128::try_from(at.as_nanos()).unwrap_or_default();
    jiff::Timestamp::from_nanosecond(nanos)
        .unwrap_or_default()
        .to_string()
}

/// Builds a `docker stats` response from the current and the previous sample. A container that is
/// not running has no samples.
fn convert(
    view: &ContainerView,
    sample: Option<&ContainerStats>,
    before: Option<&ContainerStats>,
) -> Stats {
    let empty = Stats {
        name: format!("/{}", view.container.name),
        id: view.docker_id.clone(),
        read: time(None),
        preread: time(None),
        ..Stats::default()
    };
    let Some(sample) = sample else {
        return empty;
    };
    let (disks, memory, links) = (&sample.disks, &sample.memory, sample.links.iter());
    Stats {
        read: read_at(sample),
        preread: before.map_or_else(|| time(None), read_at),
        pids_stats: PidsStats {
            current: Some(sample.pids),
            limit: Some(sample.pids_limit),
        },
        blkio_stats: BlkioStats {
            io_service_bytes_recursive: Some(disk_entries(disks, |disk| (disk.read, disk.written))),
            io_serviced_recursive: Some(disk_entries(disks, |disk| (disk.reads, disk.writes))),
            ..BlkioStats::default()
        },
        cpu_stats: cpu(&sample.cpu),
        precpu_stats: before.map(|before| cpu(&before.cpu)).unwrap_or_default(),
        memory_stats: MemoryStats {
            usage: Some(memory.usage),
            max_usage: Some(memory.max_usage),
            stats: Some(memory.details.clone()),
            failcnt: Some(memory.failures),
            limit: Some(memory.limit),
        },
        networks: Some(
            links
                .map(|(name, link)| (name.clone(), network(link)))
                .collect(),
        ),
        ..empty
    }
}

/// Returns one sample, or streams one per second until the container is removed.
pub async fn stats(req: ApiRequest) -> ApiResult {
    let handle = req.api.require_containers()?.clone();
    let view = handle.find(req.variable("id"))?;
    // Streaming is the default.
    let stream = req.query.get("stream").is_empty() || req.query.flag("stream");
    let is_one_shot = req.query.flag("one-shot") && req.version >= ONE_SHOT_SINCE;
    if stream && is_one_shot {
        return Err(ApiError::bad_request(
            "cannot have stream=true and one-shot=true",
        ));
    }
    let first = handle.stats(&view.docker_id).await?;
    if !stream {
        let before = if is_one_shot {
            None
        } else {
            tokio::time::sleep(INTERVAL).await;
            first.clone()
        };
        let now = match before {
            Some(_) => handle.stats(&view.docker_id).await?,
            None => first,
        };
        return ok(&convert(&view, now.as_ref(), before.as_ref()));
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
    let line = to_json(&convert(&view, now.as_ref(), before.flatten().as_ref()));
    Some((format!("{line}\n").into(), Some(now)))
}
