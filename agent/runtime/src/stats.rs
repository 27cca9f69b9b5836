//! Reads a container's resource usage from its cgroup (v1 or v2) and network namespace, and lists
//! its processes. All functions block, and none modifies the container.

use std::collections::BTreeMap;
use std::process::{Command, Stdio};
use std::time::SystemTime;
use std::{fs, io};

use super::cgroup;
use super::standalone::{
    ContainerStats, CpuStats, DiskStats, LinkStats, MemoryStats, ProcessTable,
};

/// Nanoseconds per clock tick (`USER_HZ` is 100).
const TICK: u64 = 10_000_000;

/// Reads all statistics. `pid` is any process in the container.
pub(super) fn read(group: &str, pid: i32) -> io::Result<ContainerStats> {
    let of = |file: &str| cgroup::read(group, file);
    let network = read_of(pid, "dev");
    Ok(ContainerStats {
        read_at: SystemTime::now(),
        cpu: cpu(of, &fs::read_to_string("/proc/stat")?),
        memory: memory(of, &fs::read_to_string("/proc/meminfo")?),
        pids: number(of("pids.current")),
        // The value "max" is not a number and becomes 0, which means unlimited.
        pids_limit: number(of("pids.max")),
        disks: disks(of),
        connections: established(&read_of(pid, "snmp")),
        links: links(&network),
    })
}

/// Reads only the total CPU time, the memory usage with its details, and the links. That takes four
/// files, where [`read`] takes about twenty.
pub(super) fn usage(group: &str, pid: i32) -> ContainerStats {
    let of = |file: &str| cgroup::read(group, file);
    let total = match of("cpuacct.usage") {
        Some(nanoseconds) => number(Some(nanoseconds)),
        None => table(of("cpu.stat"))
            .get("usage_usec")
            .map_or(0, |micros| micros * 1000),
    };
    ContainerStats {
        read_at: SystemTime::now(),
        cpu: CpuStats {
            total,
            ..CpuStats::default()
        },
        memory: MemoryStats {
            usage: number(of("memory.usage_in_bytes").or_else(|| of("memory.current"))),
            details: table(of("memory.stat")),
            ..MemoryStats::default()
        },
        pids: 0,
        pids_limit: 0,
        disks: Vec::new(),
        connections: 0,
        links: links(&read_of(pid, "dev")),
    }
}

/// Reads `/proc/PID/net/FILE`. Returns an empty string if the process has exited.
fn read_of(pid: i32, file: &str) -> String {
    fs::read_to_string(format!("/proc/{pid}/net/{file}")).unwrap_or_default()
}

/// Returns the number of established TCP connections from `/proc/PID/net/snmp`, which has a line of
/// names and a line of values per protocol.
fn established(text: &str) -> u64 {
    let mut lines = text.lines().filter_map(|line| line.strip_prefix("Tcp: "));
    let (Some(names), Some(numbers)) = (lines.next(), lines.next()) else {
        return 0;
    };
    let at = names.split(' ').position(|name| name == "CurrEstab");
    let number = at.and_then(|at| numbers.split(' ').nth(at));
    number.and_then(|number| number.parse().ok()).unwrap_or(0)
}

fn number(text: Option<String>) -> u64 {
    text.and_then(|text| text.trim().parse().ok()).unwrap_or(0)
}

/// Parses lines of the form "name number".
fn table(text: Option<String>) -> BTreeMap<String, u64> {
    let text = text.unwrap_or_default();
    let lines = text.lines().filter_map(|line| {
        let (name, number) = line.split_once(' ')?;
        Some((
            name.trim_end_matches(':').to_owned(),
            number.trim().parse().ok()?,
        ))
    });
    lines.collect()
}

fn cpu(of: impl Fn(&str) -> Option<String>, stat: &str) -> CpuStats {
    let numbers = table(of("cpu.stat"));
    let get = |name: &str| numbers.get(name).copied().unwrap_or(0);
    let lines = stat.lines().filter(|line| line.starts_with("cpu"));
    let whole = lines.clone().next().unwrap_or_default();
    // Skip the guest columns, which are already included in user time.
    let ticks = whole.split_whitespace().skip(1).take(7);
    let machine: u64 = ticks.filter_map(|ticks| ticks.parse::<u64>().ok()).sum();
    let common = CpuStats {
        periods: get("nr_periods"),
        throttled_periods: get("nr_throttled"),
        machine: machine * TICK,
        processors: u32::try_from(lines.count().saturating_sub(1)).unwrap_or(0),
        ..CpuStats::default()
    };
    if let Some(total) = of("cpuacct.usage") {
        let ticks = table(of("cpuacct.stat"));
        let each = of("cpuacct.usage_percpu").unwrap_or_default();
        return CpuStats {
            total: number(Some(total)),
            user: ticks.get("user").copied().unwrap_or(0) * TICK,
            system: ticks.get("system").copied().unwrap_or(0) * TICK,
            each: each.split_whitespace().flat_map(str::parse).collect(),
            throttled: get("throttled_time"),
            ..common
        };
    }
    CpuStats {
        total: get("usage_usec") * 1000,
        user: get("user_usec") * 1000,
        system: get("system_usec") * 1000,
        throttled: get("throttled_usec") * 1000,
        ..common
    }
}

fn memory(of: impl Fn(&str) -> Option<String>, meminfo: &str) -> MemoryStats {
    let line = meminfo
        .lines()
        .find_map(|line| line.strip_prefix("MemTotal:"));
    let kilobytes = line.and_then(|line| line.split_whitespace().next()?.parse::<u64>().ok());
    let machine = kilobytes.unwrap_or(0) * 1024;
    let details = table(of("memory.stat"));
    let old = of("memory.usage_in_bytes");
    let (usage, most, limit, failures) = match old {
        Some(usage) => (
            Some(usage),
            of("memory.max_usage_in_bytes"),
            of("memory.limit_in_bytes"),
            number(of("memory.failcnt")),
        ),
        None => (
            of("memory.current"),
            of("memory.peak"),
            of("memory.max"),
            table(of("memory.events")).get("max").copied().unwrap_or(0),
        ),
    };
    MemoryStats {
        usage: number(usage),
        max_usage: number(most),
        // The kernel reports "no limit" as "max" or as a huge number.
        limit: match number(limit) {
            0 => machine,
            limit => limit.min(machine),
        },
        failures,
        details,
    }
}

fn disks(of: impl Fn(&str) -> Option<String>) -> Vec<DiskStats> {
    let mut disks: BTreeMap<(u64, u64), DiskStats> = BTreeMap::new();
    let mut add = |device: &str, name: &str, value: &str| {
        let numbers = device.split_once(':').and_then(|(major, minor)| {
            Some((
                (major.parse().ok()?, minor.parse().ok()?),
                value.parse().ok()?,
            ))
        });
        let Some((device, value)) = numbers else {
            return;
        };
        let disk = disks.entry(device).or_default();
        disk.device = device;
        match name {
            "rbytes" => disk.read = value,
            "wbytes" => disk.written = value,
            "rios" => disk.reads = value,
            "wios" => disk.writes = value,
            _ => {}
        }
    };
    // In cgroup v2, lines have the form "8:0 rbytes=1 wbytes=2 rios=3 wios=4 …".
    for line in of("io.stat").unwrap_or_default().lines() {
        let mut words = line.split(' ');
        let device = words.next().unwrap_or_default();
        for (name, value) in words.filter_map(|word| word.split_once('=')) {
            add(device, name, value);
        }
    }
    // In cgroup v1, lines have the form "8:0 Read 1".
    for (file, read, write) in [
        (
            "blkio.throttle.io_service_bytes_recursive",
            "rbytes",
            "wbytes",
        ),
        ("blkio.throttle.io_serviced_recursive", "rios", "wios"),
    ] {
        for line in of(file).unwrap_or_default().lines() {
            match line.split(' ').collect::<Vec<_>>()[..] {
                [device, "Read", value] => add(device, read, value),
                [device, "Write", value] => add(device, write, value),
                _ => {}
            }
        }
    }
    disks.into_values().collect()
}

/// Parses `/proc/PID/net/dev`: two header lines, then "eth0: …" with eight counters per direction.
fn links(text: &str) -> BTreeMap<String, LinkStats> {
    let lines = text.lines().skip(2).filter_map(|line| {
        let (name, numbers) = line.split_once(':')?;
        let numbers = numbers.split_whitespace().map(|number| number.parse().ok());
        let numbers: Vec<u64> = numbers.collect::<Option<_>>()?;
        let stats = LinkStats {
            received: numbers.get(..4)?.try_into().ok()?,
            sent: numbers.get(8..12)?.try_into().ok()?,
        };
        Some((name.trim().to_owned(), stats))
    });
    lines.filter(|(name, _)| name != "lo").collect()
}

/// Why a container's processes cannot be listed. The messages are Docker's.
#[derive(Debug, thiserror::Error)]
pub(super) enum PsError {
    #[error("error running ps: {0}")]
    Run(std::io::Error),
    /// Has the standard error of `ps`.
    #[error("error running ps: {0}")]
    Failed(String),
    #[error(transparent)]
    Cgroup(std::io::Error),
    #[error("Couldn't find PID field in ps output")]
    NoPidColumn,
}

/// Runs `ps` and returns the rows for the processes in this cgroup.
pub(super) fn processes(group: &str, arguments: &[String]) -> Result<ProcessTable, PsError> {
    let default = ["-ef".to_owned()];
    let arguments = match arguments {
        [] => &default[..],
        given => given,
    };
    let output = Command::new("ps")
        .args(arguments)
        .stdin(Stdio::null())
        .output();
    let output = output.map_err(PsError::Run)?;
    if !output.status.success() {
        let why = String::from_utf8_lossy(&output.stderr).trim().to_owned();
        return Err(PsError::Failed(why));
    }
    let pids = cgroup::processes(group).map_err(PsError::Cgroup)?;
    rows(&String::from_utf8_lossy(&output.stdout), |pid| {
        pids.contains(&pid)
    })
}

fn rows(text: &str, is_ours: impl Fn(i32) -> bool) -> Result<ProcessTable, PsError> {
    let words =
        |line: &str| -> Vec<String> { line.split_whitespace().map(str::to_owned).collect() };
    let mut lines = text.lines();
    let titles = words(lines.next().unwrap_or_default());
    let at = titles.iter().position(|title| title == "PID");
    let at = at.ok_or(PsError::NoPidColumn)?;
    let mut processes = Vec::new();
    for line in lines {
        let mut row = words(line);
        let pid = row.get(at).and_then(|pid| pid.parse().ok());
        if pid.is_some_and(&is_ours) && row.len() >= titles.len() {
            // The last column is the command line, which may contain spaces.
            let last = row.split_off(titles.len() - 1);
            row.push(last.join(" "));
            processes.push(row);
        }
    }
    Ok(ProcessTable { titles, processes })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_are_those_that_are_established() {
        let text =
            "Ip: Forwarding\nIp: 1\nTcp: RtoMin CurrEstab InSegs\nTcp: 200 7 9\nUdp: X\nUdp: 1\n";
        assert_eq!(established(text), 7);
        assert_eq!(established("Tcp: CurrEstab\n"), 0);
    }

    const STAT: &str = "cpu  10 0 20 70 0 0 0 0 5 0\ncpu0 5 0 10 35\ncpu1 5 0 10 35\nintr 1\n";

    fn files(all: &'static [(&str, &str)]) -> impl Fn(&str) -> Option<String> + Copy {
        move |name| {
            let found = all.iter().find(|(file, _)| *file == name);
            found.map(|(_, text)| (*text).to_owned())
        }
    }

    #[test]
    fn both_versions_of_control_groups_are_read() {
        let old = files(&[
            ("cpuacct.usage", "5000\n"),
            ("cpuacct.usage_percpu", "2000 3000 \n"),
            ("cpuacct.stat", "user 2\nsystem 1\n"),
            (
                "cpu.stat",
                "nr_periods 4\nnr_throttled 2\nthrottled_time 900\n",
            ),
            ("memory.usage_in_bytes", "100\n"),
            ("memory.limit_in_bytes", "9223372036854771712\n"),
            ("memory.stat", "cache 7\n"),
            (
                "blkio.throttle.io_service_bytes_recursive",
                "8:0 Read 11\n8:0 Write 12\nTotal 23\n",
            ),
        ]);
        let new = files(&[
            (
                "cpu.stat",
                "usage_usec 5\nuser_usec 3\nsystem_usec 2\nnr_periods 4\nnr_throttled 2\nthrottled_usec 1\n",
            ),
            ("memory.current", "100\n"),
            ("memory.max", "max\n"),
            (
                "io.stat",
                "8:0 rbytes=11 wbytes=12 rios=1 wios=2 dbytes=0 dios=0\n",
            ),
        ]);
        let (one, other) = (cpu(old, STAT), cpu(new, STAT));
        assert_eq!((one.total, other.total), (5000, 5000));
        assert_eq!((one.machine, one.processors), (1_000_000_000, 2));
        assert_eq!((one.throttled, other.throttled), (900, 1000));
        assert_eq!(one.each, [2000, 3000]);
        for files in [memory(old, "MemTotal: 2 kB"), memory(new, "MemTotal: 2 kB")] {
            assert_eq!((files.usage, files.limit), (100, 2048));
        }
        for disks in [disks(old), disks(new)] {
            assert_eq!(
                (disks[0].device, disks[0].read, disks[0].written),
                ((8, 0), 11, 12)
            );
        }
    }

    #[test]
    fn all_interfaces_except_loopback_are_counted() {
        let text = "Inter-|\n face |\n    lo: 1 1 0 0 0 0 0 0 1 1 0 0 0 0 0 0\n  eth0: 10 2 0 1 0 0 0 0 20 3 0 4 0 0 0 0\n";
        let links = links(text);
        let eth0 = LinkStats {
            received: [10, 2, 0, 1],
            sent: [20, 3, 0, 4],
        };
        assert_eq!(links, [("eth0".to_owned(), eth0)].into());
    }

    #[test]
    fn only_processes_of_the_container_are_listed() {
        let text = "UID   PID CMD\nroot    1 init\nweb     7 sh -c  x y\n";
        let table = rows(text, |pid| pid == 7).unwrap();
        assert_eq!(table.processes, [["web", "7", "sh -c x y"]]);
        assert!(rows("UID CMD\n", |_| true).is_err());
    }
}
