//! Benchmarks that measure lab clusters and print tables.
//!
//! Each benchmark ("part") is a function that adds sections to a [`Report`]; [`PARTS`] lists them.
//! These are not tests: a slow result is never a failure.

mod ageing;
pub mod api;
mod backups;
pub mod baseline;
mod distance;
mod docker;
mod engines;
mod failover;
mod first_site;
mod health;
mod https;
mod idle;
mod layer;
mod leaders;
mod lifecycle;
pub mod load;
pub mod machine;
pub mod overlay;
mod polls;
mod published;
mod release;
pub mod report;
mod runc;
mod services;
mod standbys;
mod streams;
mod takeover;
mod updates;
mod volumes;
mod wireguard_go;
mod writes;

use std::fs;
use std::path::PathBuf;
use std::process::Child;
use std::time::Duration;

use anyhow::{Context as _, Result};
use swarm_tests::cluster::Cluster;

use report::Report;

/// Settings shared by all benchmarks.
#[derive(Clone, Debug)]
pub struct Bench {
    /// Number of samples per measurement.
    pub rounds: usize,
    /// Number of deployments in `ageing`.
    pub ageing_rounds: usize,
    /// The file for the chart of `ageing`.
    pub plot: Option<PathBuf>,
    /// Number of leader kills; `None` uses the benchmark's default.
    pub kills: Option<usize>,
    /// Duration of one write load, in seconds.
    pub seconds: f64,
    /// Duration of the phase with busy cores and packet loss.
    pub stress: Duration,
    /// Size of the database that `backups` measures, in MB. `standbys` takes a quarter of it, and ten times that.
    pub database_megabytes: u64,
    /// Whether to also measure Docker Swarm, if it is installed.
    pub with_docker: bool,
    /// The directory with the programs of another build, which `updates`, `release` and `takeover` also measure.
    pub against: Option<PathBuf>,
}

/// A named benchmark.
#[derive(Clone, Copy, Debug)]
pub struct Part {
    /// Name on the command line.
    pub name: &'static str,
    /// Description for `--list`.
    pub about: &'static str,
    /// Runs the benchmark.
    pub run: fn(&Bench, &mut Report) -> Result<()>,
}

/// All benchmarks, in execution order.
pub const PARTS: &[Part] = &[
    Part {
        name: "services",
        about: "services start and end, published ports, workers die",
        run: services::run,
    },
    Part {
        name: "lifecycle",
        about: "a cluster forms, 60 replicas start and a worker dies, against another build with --against",
        run: lifecycle::run,
    },
    Part {
        name: "updates",
        about: "rolling updates with and without a route, against another build with --against",
        run: updates::run,
    },
    Part {
        name: "release",
        about: "an update with a download, health checks and a busy disk, with --against and --with-docker",
        run: release::run,
    },
    Part {
        name: "takeover",
        about: "a worker dies under a connection pool, against another build with --against",
        run: takeover::run,
    },
    Part {
        name: "engines",
        about: "run --rm, exec and pull, against Docker Engine",
        run: engines::run,
    },
    Part {
        name: "health",
        about: "CPU time of HTTP health checks, against Docker Engine with curl",
        run: health::run,
    },
    Part {
        name: "idle",
        about: "CPU time, wake-ups and memory of idle nodes, against Docker with --with-docker; the size of the programs",
        run: idle::run,
    },
    Part {
        name: "leaders",
        about: "leader failover and leadership transfer",
        run: leaders::run,
    },
    Part {
        name: "writes",
        about: "writes, against etcd",
        run: writes::run,
    },
    Part {
        name: "distance",
        about: "writes, failover and transfers at 150 ms, against etcd and one TCP stream",
        run: distance::run,
    },
    Part {
        name: "overlay",
        about: "the overlay, in each of its kinds, against VXLAN between the bare hosts",
        run: overlay::run,
    },
    Part {
        name: "https",
        about: "requests through a route, against Traefik and nginx",
        run: https::run,
    },
    Part {
        name: "first-site",
        about: "from fresh machines to an HTTPS site, and an update of one file",
        run: first_site::run,
    },
    Part {
        name: "failover",
        about: "requests that fail when a node or a path is lost, with and without a quorum",
        run: failover::run,
    },
    Part {
        name: "streams",
        about: "exec and logs throughput, compared with Docker with --with-docker",
        run: streams::run,
    },
    Part {
        name: "volumes",
        about: "moves of a busy PostgreSQL and of a million files, against rsync",
        run: volumes::run,
    },
    Part {
        name: "backups",
        about: "backups of a busy PostgreSQL to S3, on XFS and ext4, against tar, zstd, age and rclone",
        run: backups::run,
    },
    Part {
        name: "standbys",
        about: "rounds and a promotion of a busy PostgreSQL, on XFS and ext4",
        run: standbys::run,
    },
    Part {
        name: "polls",
        about: "200 docker clients polling a service",
        run: polls::run,
    },
    Part {
        name: "docker",
        about: "the same services with Docker Swarm (with --with-docker)",
        run: docker::run,
    },
    Part {
        name: "ageing",
        about: "memory, threads, disk, kernel objects and latency over 2,000 deployments",
        run: ageing::run,
    },
];

/// A child process that is killed on drop.
#[derive(Debug)]
pub(crate) struct Background(pub Child);

impl Drop for Background {
    fn drop(&mut self) {
        // It may have ended by itself.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Returns the host of the Raft leader.
pub(crate) fn leader(cluster: &Cluster) -> Result<String> {
    swarm_lab::wait_until(
        swarm_tests::cluster::WAIT_TIMEOUT,
        "there is a leader",
        || {
            let format = "{{.Hostname}} {{.ManagerStatus}}";
            for host in cluster.hosts().iter().take(cluster.managers()) {
                if cluster.swarmd(host).is_err() {
                    continue;
                }
                let listing = cluster.swarm(host, &["node", "ls", "--format", format])?;
                let leads = |line: &str| line.strip_suffix(" Leader").map(str::to_owned);
                return Ok(listing.lines().find_map(leads));
            }
            Ok(None)
        },
    )
}

/// Returns the total CPU time of the processes, in seconds.
pub(crate) fn cpu_of(pids: &[i32]) -> Result<f64> {
    // `USER_HZ`, which is independent of the kernel's timer frequency.
    const TICKS: f64 = 100.0;
    let mut ticks = 0;
    for pid in pids {
        let stat = fs::read_to_string(format!("/proc/{pid}/stat"))?;
        let (_, fields) = stat.rsplit_once(") ").context("a line of /proc/PID/stat")?;
        let fields = fields.split(' ').skip(11).take(2);
        ticks += fields
            .filter_map(|field| field.parse::<u64>().ok())
            .sum::<u64>();
    }
    Ok(ticks as f64 / TICKS)
}

/// Returns a value of a process's memory map summary, such as "Rss:", in MiB.
pub(crate) fn memory_of(pid: i32, key: &str) -> Result<f64> {
    let text = fs::read_to_string(format!("/proc/{pid}/smaps_rollup"))?;
    let line = text.lines().find_map(|line| line.strip_prefix(key));
    let kib = line.and_then(|rest| rest.split_whitespace().next());
    Ok(kib.context("a size")?.parse::<f64>()? / 1024.0)
}

/// Returns a size in a process's status, such as its peak "VmHWM:", in MB.
pub(crate) fn resident_megabytes(pid: i32, key: &str) -> Result<f64> {
    let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
    let line = status.lines().find_map(|line| line.strip_prefix(key));
    let kibibytes = line.and_then(|line| line.split_whitespace().next());
    Ok(kibibytes.context("a size")?.parse::<f64>()? * 1024.0 / 1e6)
}

/// Runs an async measurement to completion on a new runtime.
pub(crate) fn block_on<T>(measuring: impl Future<Output = Result<T>>) -> Result<T> {
    tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()
        .context("starting a runtime")?
        .block_on(measuring)
}
