//! Upgrades a cluster to another build under load. See `tests/upgrade`.

mod backups;
mod data;
mod hosts;
mod live;
mod routes;
mod stopped;
mod traffic;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Result, ensure};
use clap::Parser;
use swarm_lab::faults::parse_span;
use swarm_lab::{Lab, LabConfig, wait_until};
use swarm_proto::level::{LEVEL, PREVIOUS};
use swarm_tests::capture::Capture;
use swarm_tests::cluster::{Cluster, TaskLine, WAIT_TIMEOUT, busybox, nginx};
use swarm_tests::load::{Fetcher, container_pid};

use self::hosts::{MANAGERS, NEVER, WORKER};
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
        disks: Vec::new(),
        public: false,
    };
    let level = level_of(&args.from)?;
    if level >= PREVIOUS {
        routes::check(&config, &to)?;
    }
    let mut cluster = Cluster::of(Lab::up(&config.apart(args.delay.unwrap_or_default()))?);
    form(&cluster)?;
    create_services(&cluster)?;
    let has_volume = create_database(&cluster)?;
    let has_backup = has_volume && backups::write(&cluster)?;
    if has_volume {
        data::create(&cluster)?;
    }
    let has_secret = create_keyholder(&cluster)?;
    create_history(&cluster)?;
    let before = containers(&cluster)?;
    let confined = confinement(&cluster, &before)?;

    let fetcher = Fetcher::start(&cluster, WORKER, "client.1", "http://web")?;
    let traffic = Traffic::start(&cluster, "h2", WORKER)?;
    if level >= PREVIOUS {
        live::run(&mut cluster, &to)?;
    } else {
        let affected = if has_volume {
            data::affected(level)
        } else {
            &[]
        };
        stopped::run(&mut cluster, &to, affected)?;
    }
    check_encryption(&cluster)?;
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
        data::check(&cluster)?;
        check_adopted_volume(&cluster)?
    } else {
        println!("the old build has no volumes to adopt")
    }
    if has_secret {
        check_secret(&cluster)?;
    }
    if has_backup {
        backups::restore(&cluster)?
    } else {
        println!("the old build does not back up volumes")
    }
    remove_old_containers(&cluster, &before)?;
    println!("{good} requests, none failed; no container restarted");
    Ok(())
}

/// Waits until the cluster has encrypted its overlays by itself, and checks that on the switch.
fn check_encryption(cluster: &Cluster) -> Result<()> {
    wait_until(WAIT_TIMEOUT, "the overlays are encrypted", || {
        let info = cluster.swarm("h1", &["info"])?;
        ensure!(info.contains("Overlay Encryption: on"), "{info}");
        Ok(Some(()))
    })?;
    let capture = Capture::start(cluster, &["Welcome to nginx"])?;
    cluster.sh(
        WORKER,
        "client.1",
        "wget -qO /dev/null web web web web web web web web",
    )?;
    let found = capture.finish(cluster)?;
    ensure!(found.is_empty(), "cleartext on the switch: {found:?}");
    println!("the overlays have switched to encryption");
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

/// Creates a service with a secret. Returns false if the build has no secrets.
fn create_keyholder(cluster: &Cluster) -> Result<bool> {
    if cluster.swarm("h1", &["secret", "ls"]).is_err() {
        return Ok(false);
    }
    cluster.host_sh("h1", "echo sesame | swarm secret create old -")?;
    cluster.service("h1", "keyholder", 1, &["--secret=old", &nginx()])?;
    Ok(true)
}

/// Checks that a new task gets the old build's secret.
fn check_secret(cluster: &Cluster) -> Result<()> {
    cluster.swarm("h1", &["service", "update", "--force", "keyholder"])?;
    let task = cluster.wait_running("h1", "keyholder", 1)?.remove(0);
    let found = cluster.sh(&task.node, &task.name, "cat /run/secrets/old")?;
    ensure!(found == "sesame\n", "the secret has {found:?}");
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

/// Returns the feature level of the programs in `dir`. The first release lacks the flag.
fn level_of(dir: &Path) -> Result<u32> {
    let output = Command::new(dir.join("swarmd"))
        .arg("--feature-level")
        .output()?;
    if output.status.success() {
        Ok(String::from_utf8(output.stdout)?.trim().parse()?)
    } else {
        Ok(1)
    }
}

/// Tasks with the first process of each, by task ID.
type Containers = BTreeMap<String, (TaskLine, String)>;

fn containers(cluster: &Cluster) -> Result<Containers> {
    let mut found = BTreeMap::new();
    let listed = cluster.swarm("h1", &["service", "ls"])?;
    let with_data = ["db", "bound", "writer"].into_iter();
    let with_data = with_data.filter(|_| listed.contains(" writer "));
    for service in ["web", "client", "probe"].into_iter().chain(with_data) {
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
