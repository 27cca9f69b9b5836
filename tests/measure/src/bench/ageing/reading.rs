//! Reads the resources that a node holds: those of its processes, on disk and in the kernel.

use std::collections::BTreeMap;
use std::fs;

use anyhow::{Context as _, Result};
use swarm_lab::cgroup;
use swarm_tests::cluster::Cluster;

use crate::bench::memory_of;

/// Values by their [`key`].
pub(super) type Reading = BTreeMap<String, f64>;

pub(super) const MEMORY: &str = "anonymous MiB";
pub(super) const THREADS: &str = "threads";

/// Each kind of kernel object, with a command that prints one line for each.
const KERNEL_OBJECTS: [(&str, &str); 9] = [
    ("mounts", "cat /proc/mounts"),
    ("network namespaces", "ls /run/swarm/netns"),
    ("links", "everywhere ip -o link"),
    ("routes", "everywhere ip -o route show table all"),
    ("routing rules", "everywhere ip -o rule"),
    ("neighbours", "everywhere ip -o neigh show nud permanent"),
    ("forwarding entries", "everywhere bridge fdb"),
    ("nftables lines", "everywhere nft list ruleset"),
    ("cgroups", "find /sys/fs/cgroup -type d -path \"*$group/*\""),
];
/// A shell function that runs a command on the host and in each of its network namespaces.
const EVERYWHERE: &str =
    r#"everywhere() { "$@"; for it in /run/swarm/netns/*; do nsenter --net="$it" "$@"; done; }"#;

pub(super) fn key(role: &str, subject: &str, quantity: &str) -> String {
    format!("{role}, {subject}: {quantity}")
}

pub(super) fn of_node(cluster: &Cluster, role: &str, host: &str) -> Result<Reading> {
    let mut reading = Reading::new();
    let mut add = |subject: &str, quantity: &str, value: f64| {
        *reading.entry(key(role, subject, quantity)).or_default() += value;
    };
    let swarmd = cluster.swarmd(host)?.as_raw();
    for (quantity, value) in of_process(swarmd).context("swarmd has ended")? {
        add("swarmd", quantity, value);
    }
    for (pid, name) in helpers(cluster, host, swarmd)? {
        // The shim of the crash loop may have exited meanwhile.
        for (quantity, value) in of_process(pid).into_iter().flatten() {
            add(&name, quantity, value);
        }
        add(&name, "processes", 1.0);
    }
    let count = |command: &str| -> Result<f64> {
        let script = format!("{EVERYWHERE}; group={}; {command} | wc -l", cgroup(host));
        Ok(cluster.host_sh(host, &script)?.trim().parse()?)
    };
    for (kind, command) in KERNEL_OBJECTS {
        add("kernel", kind, count(command)?);
    }
    add("disk", "files", count("find /var/lib/swarm /run/swarm")?);
    // `du` fails if a file vanishes, but still prints the sums.
    let sizes = cluster.host_sh(host, "cd /var/lib/swarm; du -skx */ || true")?;
    for (kibibytes, dir) in sizes.lines().filter_map(|line| line.split_once('\t')) {
        let size = kibibytes.parse::<f64>()? / 1024.0;
        add("disk", &format!("MiB in {dir}"), size);
    }
    Ok(reading)
}

/// Returns the shims and servers of a host, each with its first argument, which names its job.
fn helpers(cluster: &Cluster, host: &str, swarmd: i32) -> Result<Vec<(i32, String)>> {
    let jobs = "names|https|proxy|tunnel|(exec-)?shim-sealed";
    let list = format!("pgrep --ns {swarmd} --nslist uts -af '^[^ ]+ ({jobs})( |$)'");
    let helper = |line: &str| {
        let mut words = line.split(' ');
        let (pid, job) = (words.next()?.parse().ok()?, words.nth(1)?);
        Some((pid, format!("helper {}", job.trim_end_matches("-sealed"))))
    };
    let lines = cluster.host_sh(host, &list)?;
    Ok(lines.lines().filter_map(helper).collect())
}

/// Returns the anonymous memory of a process, in MiB.
pub(super) fn memory(pid: i32) -> Result<f64> {
    memory_of(pid, "Anonymous:")
}

fn of_process(pid: i32) -> Result<[(&'static str, f64); 4]> {
    let count = |dir: &str| fs::read_dir(format!("/proc/{pid}/{dir}")).map(|it| it.count() as f64);
    Ok([
        (MEMORY, memory(pid)?),
        ("resident MiB", memory_of(pid, "Rss:")?),
        (THREADS, count("task")?),
        ("descriptors", count("fd")?),
    ])
}
