//! Updates the resource limits of a running container, for both cgroup v1 and v2. All functions
//! block.

use std::io;

use oci_spec::runtime::LinuxResources;

use super::cgroup;

/// One limit to change: its name for error messages, and the (cgroup file, value) pairs to try for
/// cgroup v1 and v2. The first file that exists is written.
type Change = (&'static str, Vec<(&'static str, String)>);

/// Applies the `linux.resources` of an OCI spec to the cgroup. Limits that it omits stay unchanged.
/// `swap` is the swap allowed in addition to memory, in bytes; `None` means unlimited.
pub(super) fn update(group: &str, resources: &LinuxResources, swap: Option<i64>) -> io::Result<()> {
    for (what, files) in changes(resources) {
        let mut known = false;
        for (file, value) in files {
            known = known || set(group, file, &value, resources, swap)?;
        }
        if !known {
            let text = format!(
                "cannot limit {what}: this node's kernel does not support that cgroup limit"
            );
            return Err(io::Error::other(text));
        }
    }
    if memory_limit(resources).is_some() {
        // The kernel reads the largest value as unlimited, which lifts an earlier limit.
        cgroup::limit_swap(group, swap.unwrap_or(i64::MAX)).map_err(io::Error::other)?;
    }
    Ok(())
}

/// Lifts the CPU quota and the PID limit, unless `resources` sets them. A limit that the kernel does
/// not support needs no lifting.
pub(super) fn lift_unset(group: &str, resources: &LinuxResources) -> io::Result<()> {
    for (file, value) in lifted(resources) {
        cgroup::write(group, file, value)?;
    }
    Ok(())
}

/// Returns the (cgroup file, value) pairs of [`lift_unset`], for both cgroup v1 and v2.
fn lifted(resources: &LinuxResources) -> Vec<(&'static str, &'static str)> {
    let mut files = Vec::new();
    if resources
        .cpu()
        .as_ref()
        .is_none_or(|cpu| cpu.quota().is_none())
    {
        files.extend([("cpu.cfs_quota_us", "-1"), ("cpu.max", "max")]);
    }
    if resources.pids().is_none() {
        files.push(("pids.max", "max"));
    }
    files
}

fn set(
    group: &str,
    file: &str,
    value: &str,
    resources: &LinuxResources,
    swap: Option<i64>,
) -> io::Result<bool> {
    match cgroup::write(group, file, value) {
        // Cgroup v1 rejects a memory limit above the current memory+swap limit, so raise the
        // memory+swap limit first and retry.
        Err(_) if file == "memory.limit_in_bytes" => {
            let memory = memory_limit(resources).unwrap_or(0);
            let both = swap.map_or(-1, |swap| memory.saturating_add(swap));
            cgroup::write(group, "memory.memsw.limit_in_bytes", &both.to_string())?;
            cgroup::write(group, file, value)
        }
        other => other,
    }
}

fn changes(resources: &LinuxResources) -> Vec<Change> {
    let mut changes: Vec<Change> = Vec::new();
    let cpu = resources.cpu().clone().unwrap_or_default();
    let memory = resources.memory().unwrap_or_default();
    if let Some(shares) = cpu.shares() {
        let files = vec![
            ("cpu.shares", shares.to_string()),
            ("cpu.weight", cpu_weight(shares).to_string()),
        ];
        changes.push(("CPU shares", files));
    }
    let (quota, period) = (cpu.quota(), cpu.period());
    if let Some(period) = period {
        let both = format!(
            "{} {period}",
            quota.map_or("max".to_owned(), |q| q.to_string())
        );
        changes.push((
            "CPU time",
            vec![("cpu.cfs_period_us", period.to_string()), ("cpu.max", both)],
        ));
    }
    if let Some(quota) = quota {
        let both = format!("{quota} {}", period.unwrap_or(100_000));
        changes.push((
            "CPU time",
            vec![("cpu.cfs_quota_us", quota.to_string()), ("cpu.max", both)],
        ));
    }
    let text = |value: Option<i64>| value.map(|value| value.to_string());
    let pids = resources.pids().map(|pids| pids.limit());
    for (value, what, older, newer) in [
        (
            cpu.cpus().clone(),
            "the CPU set",
            "cpuset.cpus",
            "cpuset.cpus",
        ),
        (
            cpu.mems().clone(),
            "the memory node set",
            "cpuset.mems",
            "cpuset.mems",
        ),
        (
            text(memory.limit()),
            "memory",
            "memory.limit_in_bytes",
            "memory.max",
        ),
        (
            text(memory.reservation()),
            "memory",
            "memory.soft_limit_in_bytes",
            "memory.low",
        ),
        (text(pids), "processes", "pids.max", "pids.max"),
    ] {
        if let Some(value) = value {
            changes.push((what, vec![(older, value.clone()), (newer, value)]));
        }
    }
    if let Some(weight) = resources.block_io().as_ref().and_then(|io| io.weight()) {
        // As in runc, write the v1 weight (10 to 1000) unchanged for the BFQ scheduler, and scale
        // it to the v2 range (1 to 10000) for `io.weight`.
        let scaled = 1 + (u32::from(weight.clamp(10, 1000)) - 10) * 9999 / 990;
        let files = vec![
            ("blkio.weight", weight.to_string()),
            ("io.bfq.weight", weight.to_string()),
            ("io.weight", scaled.to_string()),
        ];
        changes.push(("block I/O", files));
    }
    changes
}

/// Converts v1 CPU shares (2 to 262144) to a v2 weight (1 to 10000), on the curve that OCI runtimes
/// use when they create a container. It maps the default of 1024 to the default of 100.
fn cpu_weight(shares: u64) -> u64 {
    match shares {
        ..=2 => 1,
        262_144.. => 10_000,
        _ => {
            let log = (shares as f64).log2();
            let exponent = (log * log + 125.0 * log) / 612.0 - 7.0 / 34.0;
            10f64.powf(exponent).ceil() as u64
        }
    }
}

fn memory_limit(resources: &LinuxResources) -> Option<i64> {
    resources.memory().and_then(|memory| memory.limit())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_block_io_weight_is_scaled_for_cgroup_v2() {
        for (weight, scaled) in [(10, "1"), (500, "4950"), (1000, "10000")] {
            let resources = serde_json::json!({ "blockIO": { "weight": weight } });
            let changes = changes(&serde_json::from_value(resources).unwrap());
            assert!(changes[0].1.contains(&("blkio.weight", weight.to_string())));
            assert!(changes[0].1.contains(&("io.weight", scaled.to_owned())));
        }
    }

    #[test]
    fn only_the_given_limits_change() {
        let resources = serde_json::json!({
            "devices": [], "cpu": { "shares": 1024, "quota": 50_000, "period": 100_000 },
            "memory": { "limit": 1 << 30 }
        });
        let changes = changes(&serde_json::from_value(resources).unwrap());
        let files: Vec<String> = changes
            .iter()
            .flat_map(|(_, files)| files)
            .map(|(file, value)| format!("{file}={value}"))
            .collect();
        assert_eq!(
            files,
            [
                "cpu.shares=1024",
                "cpu.weight=100",
                "cpu.cfs_period_us=100000",
                "cpu.max=50000 100000",
                "cpu.cfs_quota_us=50000",
                "cpu.max=50000 100000",
                "memory.limit_in_bytes=1073741824",
                "memory.max=1073741824",
            ]
        );
    }

    #[test]
    fn cpu_shares_map_to_the_weights_that_a_new_container_gets() {
        let weights = [0, 2, 512, 1024, 2048, 262_144, u64::MAX].map(cpu_weight);
        assert_eq!(weights, [1, 1, 59, 100, 174, 10_000, 10_000]);
    }

    #[test]
    fn only_unset_limits_are_lifted() {
        let lifted = |resources| lifted(&serde_json::from_value(resources).unwrap());
        let quota = serde_json::json!({ "cpu": { "quota": 50_000 } });
        assert_eq!(lifted(quota), [("pids.max", "max")]);
        let pids = serde_json::json!({ "cpu": { "period": 50_000 }, "pids": { "limit": 9 } });
        assert_eq!(
            lifted(pids),
            [("cpu.cfs_quota_us", "-1"), ("cpu.max", "max")]
        );
    }
}
