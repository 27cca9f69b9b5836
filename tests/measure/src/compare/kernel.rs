//! Detects leaks by comparing snapshots of a lab host's kernel resources.

use std::collections::BTreeSet;
use std::fs;
use std::time::Duration;

use anyhow::{Result, ensure};
use swarm_lab::wait_until;
use swarm_tests::cluster::Cluster;

/// Kernel resources, one line of text each.
pub type Resources = BTreeSet<String>;

/// Grace period for processes and cgroups, which disappear shortly after their container.
const WAIT_TIMEOUT: Duration = Duration::from_secs(5);

/// Script that lists a host's network resources and mounts.
const LIST_RESOURCES: &str = r"
ip -o link | sed -E 's/^[0-9]+: /link /; s/@.*//; s/: <.*//'
ip -o -4 addr | awk '{print $1, $2, $4}' | sed -E 's/^[0-9]+: /address /'
ip route | sed 's/^/route /; s/ linkdown *$//'
ip rule | sed 's/^/rule /'
awk '{print $5, $9}' /proc/self/mountinfo | sed 's/^/mount /'
ls /run/swarm/netns 2>/dev/null | sed 's/^/namespace /'
nft -s list ruleset | sed 's/^/nft /'
";

/// Lists a host's network resources, mounts, processes and cgroups.
///
/// # Errors
/// Fails if the host is gone.
pub fn snapshot(cluster: &Cluster, host: &str) -> Result<Resources> {
    let output = cluster.run(host, &["sh", "-c", LIST_RESOURCES])?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(stderr.trim().is_empty(), "looking at {host}: {stderr}");
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    let mut resources: Resources = text
        .lines()
        .map(|line| line.trim_end().to_owned())
        .collect();
    let group = swarm_lab::cgroup(host);
    let mounts = fs::read_link(format!("/proc/{}/ns/mnt", cluster.holder(host)?))?;
    for entry in fs::read_dir("/proc")? {
        let path = entry?.path();
        let read = |name: &str| fs::read_to_string(path.join(name)).unwrap_or_default();
        let here = fs::read_link(path.join("ns/mnt")).is_ok_and(|other| other == mounts)
            || read("cgroup")
                .lines()
                .any(|line| line.contains(&format!("{group}/")));
        if here {
            let pid = path.file_name().unwrap_or_default().to_string_lossy();
            let (name, arguments) = (read("comm"), read("cmdline").replace('\0', " "));
            resources.insert(format!("process {pid} {}: {arguments}", name.trim_end()));
        }
    }
    let groups = std::process::Command::new("find")
        .args([
            "/sys/fs/cgroup",
            "-type",
            "d",
            "-path",
            &format!("*{group}/*"),
        ])
        .output()?;
    let groups = String::from_utf8_lossy(&groups.stdout).into_owned();
    resources.extend(groups.lines().map(|line| format!("cgroup {line}")));
    Ok(resources)
}

/// Returns the resources that are not in `before` and still exist after the grace period.
///
/// # Errors
/// Fails if the host is gone.
pub fn leaked(cluster: &Cluster, host: &str, before: &Resources) -> Result<Vec<String>> {
    let mut more = Vec::new();
    let gone = wait_until(WAIT_TIMEOUT, "nothing is left", || {
        more = snapshot(cluster, host)?
            .difference(before)
            .cloned()
            .collect();
        Ok(more.is_empty().then_some(()))
    });
    match gone {
        Err(error) if more.is_empty() => Err(error),
        _ => Ok(more),
    }
}
