//! Measures what an idle cluster costs: CPU time, wake-ups, memory and the size of the programs.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs;
use std::time::Duration;

use anyhow::{Context as _, Result};
use swarm_lab::bin_dir;
use swarm_tests::cluster::{Cluster, nginx};

use super::docker::DockerSwarm;
use super::machine::Conditions;
use super::report::{Goal, Report, Section, number};
use super::{Bench, leader, memory_of};

const WORKER: &str = "h4";
/// Duration of one measurement, which spans several rounds of each periodic check.
const DURATION: Duration = Duration::from_secs(30);
/// Time before a measurement in which the work of the last change subsides.
const SETTLING: Duration = Duration::from_secs(30);
/// The goal for a manager, in percent of a core.
const CPU_MAX: f64 = 0.5;

/// Runs the benchmark.
///
/// # Errors
/// Fails if a cluster operation fails.
pub fn run(bench: &Bench, report: &mut Report) -> Result<()> {
    let mut conditions = Conditions::default();
    conditions.sample()?;
    let header = ["", "% of a core", "wake-ups/s", "MiB resident"];
    let mut section = Section::new("Idle nodes", &header);
    let cluster = Cluster::up(4, 3)?;
    let leader = leader(&cluster)?;
    let follower = if leader == "h1" { "h2" } else { "h1" };
    let pid = |host| anyhow::Ok(cluster.swarmd(host)?.as_raw());
    let pids = [pid(leader.as_str())?, pid(follower)?, pid(WORKER)?];
    let [leading, following, worker] = measure(pids)?;
    let ten_each = [
        "--replicas",
        "30",
        "--constraint",
        "node.role==manager",
        &nginx(),
    ];
    cluster.service("h1", "web", 30, &ten_each)?;
    let [loaded, ..] = measure(pids)?;
    drop(cluster);
    for (name, usage, goal) in [
        ("leader", leading, Some(CPU_MAX)),
        ("follower", following, Some(CPU_MAX)),
        ("leader with 10 tasks", loaded, Some(CPU_MAX)),
        ("worker", worker, None),
    ] {
        let cells = [usage.cpu, usage.wake_ups, usage.resident].map(number);
        section.row([&[name.to_owned()], &cells[..]].concat());
        if let Some(goal) = goal {
            section.headline(
                format!("idle {name}, % of a core"),
                usage.cpu,
                Goal::AtMost(goal),
            );
        }
    }
    if bench.with_docker {
        let names = ["leader", "follower", "leader with 10 tasks"];
        let pairs = [leading, following, loaded].into_iter().zip(of_docker()?);
        for (name, (ours, theirs)) in names.into_iter().zip(pairs) {
            let cells = [theirs.cpu, theirs.wake_ups, theirs.resident].map(number);
            section.row([&[format!("Docker: {name}")], &cells[..]].concat());
            let name = format!("CPU of an idle {name} / Docker's");
            section.headline(name, ours.cpu / theirs.cpu, Goal::AtMost(1.0));
        }
    }
    section.headline(
        "idle leader, MiB resident",
        leading.resident,
        Goal::AtMost(35.0),
    );
    section.headline(
        "idle worker, MiB resident",
        worker.resident,
        Goal::AtMost(20.0),
    );
    for (program, goal) in [("swarmd", 30.0), ("swarm-shim", 5.0)] {
        let size = fs::metadata(bin_dir()?.join(program))?.len() as f64 / 1e6;
        section.headline(format!("{program}, MB"), size, Goal::AtMost(goal));
    }
    section.note("Three managers and a worker. Only `swarmd` itself is counted, without shims and the DNS server, and only `dockerd`, without containerd.");
    conditions.sample()?;
    section.set_conditions(conditions);
    report.add(section);
    Ok(())
}

/// Measures Docker's leader, a follower, and the leader with ten tasks.
fn of_docker() -> Result<[Usage; 3]> {
    let swarm = DockerSwarm::up()?;
    let leader = &swarm.engines["h1"];
    let pids = [leader.pid()?, swarm.engines["h2"].pid()?];
    let [leading, following] = measure(pids)?;
    leader.docker(&["service", "create", "-q", "--replicas=30", &nginx()])?;
    let [loaded, _] = measure(pids)?;
    Ok([leading, following, loaded])
}

/// The resource usage of one daemon.
#[derive(Clone, Copy, Debug, Default)]
struct Usage {
    /// Percent of a core.
    cpu: f64,
    /// Voluntary context switches per second.
    wake_ups: f64,
    /// MiB.
    resident: f64,
}

fn measure<const N: usize>(pids: [i32; N]) -> Result<[Usage; N]> {
    std::thread::sleep(SETTLING);
    let mut before = Vec::new();
    for pid in pids {
        before.push((pid, cpu_time(pid)?, switches(pid)?));
    }
    std::thread::sleep(DURATION);
    let mut all = [Usage::default(); N];
    for (usage, (pid, cpu, switched)) in all.iter_mut().zip(before) {
        *usage = Usage {
            cpu: 100.0 * (cpu_time(pid)? - cpu).div_duration_f64(DURATION),
            wake_ups: switches(pid)?.since(&switched) as f64 / DURATION.as_secs_f64(),
            resident: memory_of(pid, "Rss:")?,
        };
    }
    Ok(all)
}

/// Returns the exact CPU time of a process. `/proc` has it only in hundredths of a second.
fn cpu_time(pid: i32) -> Result<Duration> {
    let clock = nix::time::clock_getcpuclockid(nix::unistd::Pid::from_raw(pid))?;
    Ok(clock.now()?.into())
}

/// The number of voluntary context switches of each thread.
struct Switches(BTreeMap<OsString, u64>);

impl Switches {
    /// Counts the switches since `before`, except those of threads that have ended.
    fn since(&self, before: &Self) -> u64 {
        let new = |(thread, count): (_, &u64)| count - before.0.get(thread).unwrap_or(&0);
        self.0.iter().map(new).sum()
    }
}

fn switches(pid: i32) -> Result<Switches> {
    let mut counts = BTreeMap::new();
    for thread in fs::read_dir(format!("/proc/{pid}/task"))? {
        let thread = thread?;
        let Ok(status) = fs::read_to_string(thread.path().join("status")) else {
            continue;
        };
        let count = status
            .lines()
            .find_map(|line| line.strip_prefix("voluntary_ctxt_switches:"));
        counts.insert(
            thread.file_name(),
            count.context("a count")?.trim().parse()?,
        );
    }
    Ok(Switches(counts))
}
