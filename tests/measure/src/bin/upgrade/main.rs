//! Upgrades a cluster to another build, node by node, under load. See `tests/upgrade`.

mod backups;
mod binds;
mod routes;
mod traffic;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Result, ensure};
use clap::Parser;
use swarm_lab::faults::parse_span;
use swarm_lab::{Lab, LabConfig, wait_until};
use swarm_proto::level::LEVEL;
use swarm_tests::cluster::{Cluster, TaskLine, WAIT_TIMEOUT, busybox, nginx};
use swarm_tests::load::{Fetcher, Writer, container_pid};

use self::traffic::Traffic;

/// Upgrades a cluster of three managers and a worker under load; fails if a client notices.
#[derive(Parser)]
#[command(name = "tests/upgrade")]
struct Args {
    /// Directory with the programs that the cluster begins with
    #[arg(long)]
    from: PathBuf,
    /// Directory with those that replace them
    #[arg(long)]
    to: PathBuf,
    /// Round-trip time between any two hosts, such as 40ms
    #[arg(long, value_parser = parse_span)]
    delay: Option<Duration>,
}

const MANAGERS: [&str; 3] = ["h1", "h2", "h3"];
const WORKER: &str = "h4";

/// Snapshot intervals in log entries: one to force snapshots, one to prevent them.
const OFTEN: u64 = 200;
const NEVER: u64 = 1_000_000;
/// More log entries than a leader keeps: 2,000 before its last snapshot.
const BEYOND_THE_LOG: u64 = 2_000 + 2 * OFTEN;

/// The `probe` service: logs a line, and exits with status 0 on its stop signal only.
const PROBE: &str = "trap 'exit 0' USR1; echo started; while :; do sleep 1000 & wait; done";
/// Prints everything that confines a process.
const CONFINEMENT: &str =
    "id -u; id -G; pwd; grep -E '^(Cap|Seccomp:|NoNewPrivs)' /proc/self/status";

fn main() -> Result<()> {
    let args = Args::parse();
    let to = args.to.canonicalize()?;
    let config = LabConfig {
        hosts: 4,
        managers: MANAGERS.len(),
        bin_dir: args.from.canonicalize()?,
        form: false,
        short_names: false,
        nat: Vec::new(),
        links: Vec::new(),
        public: false,
    };
    routes::check(&config, &to)?;
    let mut cluster = Cluster::of(Lab::up(&config.apart(args.delay.unwrap_or_default()))?);
    form(&cluster)?;
    create_services(&cluster)?;
    let has_volume = create_database(&cluster)?;
    let has_backup = has_volume && backups::write(&cluster)?;
    let was_bound = has_volume.then(|| binds::create(&cluster)).transpose()?;
    extend_heartbeat(&cluster, &to)?;
    create_history(&cluster)?;
    let before = containers(&cluster)?;
    let confined = confinement(&cluster, &before)?;

    let fetcher = Fetcher::start(&cluster, WORKER, "client.1", "http://web")?;
    let traffic = Traffic::start(&cluster, "h2", WORKER)?;
    let writer = Writer::start(&cluster, &MANAGERS);
    writer.wait_for(10)?;
    // The worker in the middle: for a while its manager is older, then newer than it is.
    for host in ["h1", WORKER, "h2", "h3"] {
        upgrade(&mut cluster, host, &to)?;
        writer.wait_for(10)?;
        if host == "h1" {
            catch_up_by_snapshot(&mut cluster, "h1")?;
            println!("an upgraded follower installed the snapshot of an old leader");
        } else if host == "h2" {
            catch_up_by_snapshot(&mut cluster, "h3")?;
            println!("an old follower installed the snapshot of an upgraded leader");
            check_old_follower(&cluster, "h3")?;
        }
    }
    let written = writer.stop()?;
    for host in MANAGERS {
        written.check(&cluster, host)?;
    }
    let (good, bad, why) = fetcher.stop(&cluster, WORKER)?;
    // First, because a replaced container would explain failed requests.
    check_old_containers(&cluster, &before, &confined)?;
    ensure!(
        bad == 0 && good > 100,
        "{good} requests were answered, {bad} failed: {why}"
    );
    check_new_features(&cluster)?;
    match traffic {
        Some(traffic) => traffic.finish(&cluster)?,
        None => println!("the old build has no encrypted networks"),
    }
    if has_volume {
        check_adopted_volume(&cluster)?
    } else {
        println!("the old build has no volumes to adopt")
    }
    if let Some(was_bound) = was_bound {
        binds::check(&cluster, was_bound)?;
    }
    if has_backup {
        backups::restore(&cluster)?
    } else {
        println!("the old build does not back up volumes")
    }
    remove_old_containers(&cluster, &before)?;
    println!(
        "{} writes kept, the longest time without one {:.2} s; {good} requests, none failed; no container restarted",
        written.services.len(),
        written.gap.as_secs_f64(),
    );
    Ok(())
}

fn form(cluster: &Cluster) -> Result<()> {
    let addr = cluster.addr("h1")?;
    cluster.swarm("h1", &["init", "--advertise-addr", addr])?;
    for (host, role) in [("h2", "manager"), ("h3", "manager"), (WORKER, "worker")] {
        let token = cluster.swarm("h1", &["join-token", "-q", role])?;
        let manager = format!("{addr}:2377");
        cluster.swarm(host, &["join", "--token", token.trim(), &manager])?;
    }
    cluster.wait_ready(WAIT_TIMEOUT)
}

/// The first upgrade step of the manual, with the new CLI against the old manager: gives the nodes time to restart.
fn extend_heartbeat(cluster: &Cluster, to: &Path) -> Result<()> {
    let swarm = to.join("swarm");
    let update = "cluster update --dispatcher-heartbeat 10s";
    cluster.host_sh("h1", &format!("'{}' {update}", swarm.display()))?;
    Ok(())
}

fn create_services(cluster: &Cluster) -> Result<()> {
    cluster.swarm("h1", &["network", "create", "--driver", "overlay", "net"])?;
    // h1 and h3 are stopped for long enough to lose their tasks.
    let placed = [
        "--constraint=node.hostname!=h1",
        "--constraint=node.hostname!=h3",
    ];
    let create = |name, count, args: &[&str]| {
        cluster.service("h1", name, count, &[placed.as_slice(), args].concat())
    };
    create("web", 4, &["--network", "net", "--replicas", "4", &nginx()])?;
    cluster.client("h1", "client", WORKER, "net")?;
    let probe = [
        "--user=1000",
        "--workdir=/tmp",
        "--stop-signal=USR1",
        "--health-cmd=echo >>checks",
        "--health-interval=2s",
        &busybox(),
        "sh",
        "-c",
        PROBE,
    ];
    create("probe", 1, &probe)?;
    create("spare", 1, &[&nginx()])?;
    Ok(())
}

/// Creates a service with a file in a volume. Returns false if the build has no volumes.
fn create_database(cluster: &Cluster) -> Result<bool> {
    if cluster.swarm(WORKER, &["volume", "ls"]).is_err() {
        return Ok(false);
    }
    let args = [
        "--constraint=node.hostname!=h1",
        "--constraint=node.hostname!=h3",
        "--mount=source=data,target=/data",
        "--init",
        &busybox(),
        "sleep",
        "1000000",
    ];
    let task = cluster.service("h1", "db", 1, &args)?.remove(0);
    cluster.sh(&task.node, &task.name, "echo kept >/data/file")?;
    Ok(true)
}

/// Checks that the old build's volume gets a record with its slot, and moves with its task and hostname.
fn check_adopted_volume(cluster: &Cluster) -> Result<()> {
    wait_until(WAIT_TIMEOUT, "the volume is recorded for its slot", || {
        let listing = cluster.swarm("h1", &["volume", "ls", "--all-nodes"])?;
        Ok(listing.contains("db.1").then_some(()))
    })?;
    let source = cluster.wait_running("h1", "db", 1)?.remove(0).node;
    let target = if source == WORKER { "h2" } else { WORKER };
    let hostname = cluster.sh(&source, "db.1", "hostname")?;
    cluster.swarm("h1", &["volume", "move", "data", target])?;
    let found = cluster.sh(target, "db.1", "cat /data/file; hostname")?;
    ensure!(
        found == format!("kept\n{hostname}"),
        "after the move, {hostname:?} finds {found:?}"
    );
    println!("a volume of the old build was adopted and moved");
    Ok(())
}

/// Gives every manager a snapshot, followed by log entries that promote a node.
fn create_history(cluster: &Cluster) -> Result<()> {
    cluster.set_snapshot_intervals("h1", 1..5)?;
    for host in MANAGERS {
        wait_until(WAIT_TIMEOUT, &format!("{host} has a snapshot"), || {
            cluster.newest_snapshot(host).map(Some)
        })?;
    }
    cluster.set_snapshot_intervals("h1", [NEVER])?;
    cluster.swarm("h1", &["node", "demote", "h3"])?;
    wait_until(WAIT_TIMEOUT, "h3 is a worker", || {
        let output = cluster.run("h3", &["test", "-e", "/var/lib/swarm/raft/member"])?;
        Ok((!output.status.success()).then_some(()))
    })?;
    cluster.swarm("h1", &["node", "promote", "h3"])?;
    cluster.wait_ready(WAIT_TIMEOUT)
}

fn upgrade(cluster: &mut Cluster, host: &str, to: &Path) -> Result<()> {
    cluster.upgrade(host, to)?;
    cluster.wait_ready(WAIT_TIMEOUT)?;
    println!("{host} upgraded");
    Ok(())
}

/// Stops a manager until the leader's log has moved on, so that it needs the leader's snapshot.
fn catch_up_by_snapshot(cluster: &mut Cluster, host: &str) -> Result<()> {
    let others: Vec<&str> = MANAGERS.into_iter().filter(|name| *name != host).collect();
    cluster.stop(host)?;
    // In batches: an election on a busy machine fails a write, and only its batch is repeated.
    let write = |intervals: &[u64]| {
        wait_until(WAIT_TIMEOUT, "the log has moved on", || {
            let leader = cluster.leader(others[0])?;
            let written = cluster.set_snapshot_intervals(&leader, intervals.iter().copied());
            written.map(Some)
        })
    };
    let intervals: Vec<u64> = (0..BEYOND_THE_LOG).map(|entry| OFTEN - entry % 2).collect();
    intervals.chunks(100).try_for_each(write)?;
    write(&[NEVER])?;
    cluster.start(host)?;
    wait_until(
        WAIT_TIMEOUT,
        &format!("{host} has the leader's snapshot"),
        || {
            let own = cluster.newest_snapshot(host)?;
            let is_copy =
                |other: &&str| cluster.newest_snapshot(other).is_ok_and(|name| name == own);
            Ok(others.iter().any(is_copy).then_some(()))
        },
    )?;
    cluster.wait_ready(WAIT_TIMEOUT)
}

/// Checks that a manager of the old build applies the decisions of an upgraded leader.
fn check_old_follower(cluster: &Cluster, host: &str) -> Result<()> {
    cluster.swarm("h1", &["service", "scale", "--detach", "spare=0"])?;
    cluster.wait_running(host, "spare", 0).map(drop)
}

/// Tasks with the first process of each, by task ID.
type Containers = BTreeMap<String, (TaskLine, String)>;

fn containers(cluster: &Cluster) -> Result<Containers> {
    let mut found = BTreeMap::new();
    for service in ["web", "client", "probe"] {
        for task in cluster.tasks("h1", service)? {
            let pid = container_pid(cluster, &task.node, &task.name)?;
            found.insert(task.id.clone(), (task, pid));
        }
    }
    Ok(found)
}

/// The user, directory and capabilities that `exec` gets in each container.
fn confinement(cluster: &Cluster, containers: &Containers) -> Result<Vec<String>> {
    let tasks = containers.values();
    tasks
        .map(|(task, _)| cluster.sh(&task.node, &task.name, CONFINEMENT))
        .collect()
}

/// Checks `exec`, logs and health checks of containers that the old build created.
fn check_old_containers(cluster: &Cluster, before: &Containers, confined: &[String]) -> Result<()> {
    let after = containers(cluster)?;
    ensure!(
        *before == after,
        "containers were replaced: {before:#?} {after:#?}"
    );
    let now = confinement(cluster, before)?;
    ensure!(confined == now, "exec has changed: {confined:#?} {now:#?}");
    for (task, _) in before.values() {
        let log = cluster.swarm(&task.node, &["logs", &task.name])?;
        if task.name == "probe.1" {
            ensure!(log == "started\n", "the log of {}: {log}", task.name);
            cluster.sh(&task.node, &task.name, "rm checks")?;
            wait_until(WAIT_TIMEOUT, "a health check has run", || {
                cluster.sh(&task.node, &task.name, "ls checks").map(Some)
            })?;
        }
    }
    Ok(())
}

/// Checks that every manager knows that every node is upgraded.
fn check_new_features(cluster: &Cluster) -> Result<()> {
    for host in MANAGERS {
        wait_until(WAIT_TIMEOUT, &format!("{host} has level {LEVEL}"), || {
            let info = cluster.swarm(host, &["info"])?;
            let level = format!("Feature Level: {LEVEL}\n");
            Ok(info.contains(&level).then_some(()))
        })?;
    }
    cluster.host_sh("h3", "echo kept | swarm secret create new -")?;
    let new = ["--mode=global", "--secret=new", &nginx()];
    cluster.service("h3", "new", 4, &new).map(drop)
}

/// Replaces the old containers, and checks that they stop by their signal and leave nothing behind.
fn remove_old_containers(cluster: &Cluster, old: &Containers) -> Result<()> {
    cluster.swarm("h2", &["service", "update", "--env-add", "NEW=1", "web"])?;
    cluster.wait_running("h3", "web", 4)?;
    cluster.swarm("h2", &["service", "update", "--force", "probe"])?;
    for (id, _) in old.iter().filter(|(_, (task, _))| task.name == "probe.1") {
        let status = "{{.Status.State}} {{.Status.ContainerStatus.ExitCode}}";
        let status = cluster.swarm("h2", &["inspect", "--format", status, id])?;
        ensure!(status == "shutdown 0\n", "probe.1 has ended as {status}");
    }
    cluster.swarm("h1", &["service", "rm", "web", "client", "probe", "new"])?;
    for (id, (task, _)) in old {
        let gone = format!(
            "! test -e /var/lib/swarm/runtime/containers/{id} && ! test -e /run/swarm/netns/{id}"
        );
        wait_until(WAIT_TIMEOUT, &format!("{} is removed", task.name), || {
            cluster.host_sh(&task.node, &gone).map(Some)
        })?;
    }
    Ok(())
}
