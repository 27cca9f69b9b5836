//! Reads the resource counters of the whole host from `/proc`.

use std::path::Path;
use std::time::Instant;
use std::{fs, io};

use super::counters::Counters;

/// Nanoseconds per clock tick (`USER_HZ` is 100).
const TICK: u64 = 10_000_000;

/// Reads the host's counters. Blocks the thread.
pub(super) fn read() -> io::Result<Counters> {
    let has_device = |link: &str| Path::new(&format!("/sys/class/net/{link}/device")).exists();
    let (received, sent) = traffic(&fs::read_to_string("/proc/net/dev")?, has_device);
    Ok(Counters {
        at: Instant::now(),
        cpu_nanos: busy_nanos(&fs::read_to_string("/proc/stat")?),
        memory_bytes: used_memory(&fs::read_to_string("/proc/meminfo")?),
        received,
        sent,
    })
}

/// Returns the user, nice, system, IRQ and soft IRQ time of all CPUs from `/proc/stat`.
fn busy_nanos(stat: &str) -> u64 {
    let ticks = numbers(stat.lines().next().unwrap_or_default());
    let busy = [0, 1, 2, 5, 6].into_iter().filter_map(|at| ticks.get(at));
    busy.sum::<u64>().saturating_mul(TICK)
}

/// Returns the bytes that are not available to new programs, from `/proc/meminfo`.
fn used_memory(meminfo: &str) -> u64 {
    let kilobytes = |name: &str| {
        let line = meminfo.lines().find_map(|line| line.strip_prefix(name));
        line.and_then(|line| numbers(line).pop()).unwrap_or(0)
    };
    kilobytes("MemTotal:").saturating_sub(kilobytes("MemAvailable:")) * 1024
}

/// Returns the bytes (received, sent) by the network cards, from `/proc/net/dev`. Bridges, VLANs
/// and veth pairs would count the same packets again. A host that is itself a container has no
/// cards, so its `ethN` interfaces count instead.
fn traffic(dev: &str, has_device: impl Fn(&str) -> bool) -> (u64, u64) {
    let links = dev.lines().filter_map(|line| line.split_once(':'));
    let links = links.map(|(name, counters)| (name.trim(), counters));
    let (mut counted, others): (Vec<_>, Vec<_>) = links.partition(|(name, _)| has_device(name));
    if counted.is_empty() {
        let number = |name: &str| name.strip_prefix("eth")?.parse::<u32>().ok();
        counted.extend(others.iter().filter(|(name, _)| number(name).is_some()));
    }
    let sum = |column: usize| {
        let each = counted.iter();
        each.filter_map(|(_, counters)| numbers(counters).get(column).copied())
            .fold(0, u64::saturating_add)
    };
    (sum(0), sum(8))
}

fn numbers(line: &str) -> Vec<u64> {
    line.split_whitespace().flat_map(str::parse).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn idle_time_and_reclaimable_memory_are_not_usage() {
        assert_eq!(
            busy_nanos("cpu  1 2 3 900 90 4 5 9 1 0\ncpu0 1\n"),
            15 * TICK
        );
        let meminfo = "MemTotal:  10 kB\nMemFree: 1 kB\nMemAvailable:   6 kB\n";
        assert_eq!(used_memory(meminfo), 4096);
        assert_eq!((busy_nanos(""), used_memory("")), (0, 0));
    }

    #[test]
    fn each_packet_is_counted_on_one_interface() {
        let line = |(name, bytes)| format!("{name:>7}: {bytes} 0 0 0 0 0 0 0 {bytes}0 0\n");
        let links = [("lo", 1), ("ens3", 2), ("eth0", 4), ("eth0.7", 8)];
        let dev = format!("Inter-|\n face |\n{}", links.map(line).concat());
        assert_eq!(traffic(&dev, |name| name == "ens3"), (2, 20));
        assert_eq!(traffic(&dev, |_| false), (4, 40));
    }
}
