//! Keeps memory and process IDs free for `swarmd` and the host, by limiting the containers' parent cgroup.
//!
//! A container that takes everything then meets that limit, instead of making the host thrash until
//! its node is marked down. The limit follows what the rest of the host uses. It never falls below
//! what the containers have, so it evicts nothing. All functions block.

use std::path::Path;
use std::{fs, io};

use parking_lot::Mutex;
use swarm_proto::v1::{Pressure, ScarceResource as Resource};

use crate::cgroup;

/// Usage of a limit, in percent, from which it is reported.
const PRESSURE_PERCENT: u64 = 85;
/// Cgroup v1 shows the absence of a limit as a number above this.
const UNLIMITED: u64 = 1 << 62;

/// The use of one resource, in bytes or threads. Memory that the kernel can reclaim is left out.
#[derive(Clone, Copy, Debug)]
struct Usage {
    capacity: u64,
    host: u64,
    containers: u64,
}

/// Returns the amount that stays free: for the code and caches of the host's programs, or for new processes.
fn reserve(resource: Resource, capacity: u64) -> u64 {
    let (least, most) = match resource {
        Resource::Memory => (128 << 20, 2 << 30),
        Resource::Processes => (1024, 8192),
    };
    (capacity / 16).clamp(least, most).min(capacity / 4)
}

/// Returns the limit that follows `current`.
fn next_limit(resource: Resource, usage: Usage, current: Option<u64>) -> u64 {
    let reserve = reserve(resource, usage.capacity);
    let others = usage.host.saturating_sub(usage.containers);
    let spare = usage.capacity.saturating_sub(others + reserve);
    // Without the old limit, a leak would raise this floor step by step.
    let floor = (usage.containers + reserve / 4).min(current.unwrap_or(u64::MAX));
    let wanted = spare.max(floor);
    let is_close = |current: &u64| current.abs_diff(wanted) < reserve / 16;
    current.filter(is_close).unwrap_or(wanted)
}

/// Sums the last number of each line of `text` that begins with one of `keys`.
fn sum(text: &str, keys: &[&str]) -> u64 {
    let value = |line: &str| {
        let mut words = line.split_whitespace();
        words
            .next()
            .filter(|key| keys.contains(&key.trim_end_matches(':')))?;
        words.rev().find_map(|word| word.parse::<u64>().ok())
    };
    text.lines().filter_map(value).sum()
}

fn number(group: &str, file: &str) -> Option<u64> {
    cgroup::read(group, file)?.trim().parse().ok()
}

fn used_by(resource: Resource, group: &str) -> Option<u64> {
    if resource == Resource::Processes {
        return number(group, "pids.current");
    }
    let (all, reclaimable): (_, &[&str]) = match number(group, "memory.current") {
        Some(all) => (all, &["active_file", "inactive_file", "slab_reclaimable"]),
        None => (
            number(group, "memory.usage_in_bytes")?,
            &["total_active_file", "total_inactive_file"],
        ),
    };
    Some(all.saturating_sub(sum(&cgroup::read(group, "memory.stat")?, reclaimable)))
}

/// Returns the host's memory, and how much of it cannot be reclaimed. That includes the kernel's
/// watermarks, which are large on a small host.
fn host_memory(meminfo: &str, zfs_cache: &str) -> (u64, u64) {
    let [total, available] = ["MemTotal", "MemAvailable"].map(|key| sum(meminfo, &[key]) << 10);
    // ZFS shrinks its cache under pressure, but the kernel counts it as used.
    let shrinkable = sum(zfs_cache, &["size"]).saturating_sub(sum(zfs_cache, &["c_min"]));
    (total, total.saturating_sub(available + shrinkable))
}

fn usage(resource: Resource, group: &str) -> Option<Usage> {
    let containers = used_by(resource, group)?;
    let read = |path: &str| fs::read_to_string(path).ok();
    let (capacity, host) = match resource {
        Resource::Memory => {
            let cache = read("/proc/spl/kstat/zfs/arcstats").unwrap_or_default();
            host_memory(&read("/proc/meminfo")?, &cache)
        }
        Resource::Processes => {
            let setting = |name| {
                read(&format!("/proc/sys/kernel/{name}"))?
                    .trim()
                    .parse::<u64>()
                    .ok()
            };
            let load = read("/proc/loadavg")?;
            let threads = load.split_once('/')?.1.split(' ').next()?.parse().ok()?;
            (setting("pid_max")?.min(setting("threads-max")?), threads)
        }
    };
    Some(Usage {
        capacity,
        host,
        containers,
    })
}

/// Returns the cgroup's file with the limit, and the limit if there is one.
fn limit(resource: Resource, group: &str) -> (&'static str, Option<u64>) {
    let file = match resource {
        Resource::Processes => "pids.max",
        Resource::Memory if cgroup::unified(group).is_some() => "memory.max",
        Resource::Memory => "memory.limit_in_bytes",
    };
    (file, number(group, file).filter(|it| *it < UNLIMITED))
}

/// Updates the limits of `group`, and notes them in the directory `run`. Leaves alone a limit that
/// an admin has set, and a group that contains this process.
pub(crate) fn keep(group: &str, run: &Path) -> io::Result<()> {
    // A limit that differs from its note would pass for an admin's.
    static WRITING: Mutex<()> = Mutex::new(());
    let _guard = WRITING.lock();
    let (own, parent) = (
        fs::read_to_string("/proc/self/cgroup")?,
        Path::new("/").join(group),
    );
    let mut groups = own.lines().filter_map(|line| line.splitn(3, ':').nth(2));
    if groups.any(|it| Path::new(it).starts_with(&parent)) {
        return Ok(());
    }
    for resource in [Resource::Memory, Resource::Processes] {
        let ((file, current), usage) = (limit(resource, group), usage(resource, group));
        let note = run.join(file);
        let noted = fs::read_to_string(&note).unwrap_or_default();
        let is_ours = current.is_none_or(|it| noted.split(' ').any(|own| own == it.to_string()));
        let Some(usage) = usage.filter(|_| is_ours) else {
            continue;
        };
        let mut wanted = next_limit(resource, usage, current);
        if resource == Resource::Memory {
            wanted -= wanted % rustix::param::page_size() as u64;
        }
        if current != Some(wanted) {
            // Note both, because this process may end between the two writes.
            fs::write(&note, format!("{} {wanted}", current.unwrap_or(0)))?;
            cgroup::write(group, file, &wanted.to_string())?;
        }
    }
    Ok(())
}

/// Returns the limits of `group` that are nearly used, each with the container that uses most.
pub(crate) fn pressure(group: &str) -> Vec<Pressure> {
    let of = |resource| {
        let (limit, used) = (limit(resource, group).1?, used_by(resource, group)?);
        if used.saturating_mul(100) < limit.saturating_mul(PRESSURE_PERCENT) {
            return None;
        }
        let each = cgroup::children(group)
            .into_iter()
            .filter_map(|id| Some((used_by(resource, &format!("{group}/{id}"))?, id)));
        let (largest_used, largest) = each.max()?;
        Some(Pressure {
            resource: resource.into(),
            limit,
            used,
            largest,
            largest_used,
        })
    };
    let resources = [Resource::Memory, Resource::Processes].into_iter();
    resources.filter_map(of).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mebibytes(capacity: u64, host: u64, containers: u64, current: Option<u64>) -> u64 {
        let [capacity, host, containers] = [capacity, host, containers].map(|it| it << 20);
        let usage = Usage {
            capacity,
            host,
            containers,
        };
        next_limit(Resource::Memory, usage, current.map(|it| it << 20)) >> 20
    }

    #[test]
    fn the_limit_leaves_a_reserve_beside_what_the_host_uses() {
        assert_eq!(mebibytes(512, 100, 0, None), 512 - 100 - 128);
        assert_eq!(mebibytes(8192, 3000, 2000, Some(500)), 8192 - 1000 - 512);
        assert_eq!(mebibytes(256 << 10, 0, 0, None), 254 << 10);
    }

    #[test]
    fn the_host_uses_what_is_neither_available_nor_a_cache_of_zfs() {
        let meminfo =
            "MemTotal:  1000 kB\nMemFree:  500 kB\nMemAvailable:  400 kB\nAnonPages:  30 kB";
        assert_eq!(host_memory(meminfo, ""), (1000 << 10, 600 << 10));
        let zfs = "name  type data\nc_min  4  1024\nsize  4  103424\ndata_size  4  9999";
        assert_eq!(host_memory(meminfo, zfs), (1000 << 10, 500 << 10));
    }

    #[test]
    fn a_full_node_keeps_its_containers_but_a_leak_gains_nothing() {
        let first = mebibytes(8192, 8000, 7700, None);
        assert!(first > 7700);
        assert_eq!(mebibytes(8192, first + 300, first, Some(first)), first);
    }
}
