//! Measures the time to start, remove and reschedule services, and their memory use.

use std::fs;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use swarm_lab::{Lab, LabConfig, host_dir, wait_until};
use swarm_proto::v1::ResolveImageRequest;
use swarm_proto::v1::node_local_client::NodeLocalClient;
use swarm_tests::cluster::{Cluster, WAIT_TIMEOUT, nginx};

use super::api::{Api, service};
use super::machine::Conditions;
use super::report::{Goal, Report, Samples, Section};
use super::runc::Bundles;
use super::{Bench, block_on, memory_of, published};

const HOSTS: [&str; 3] = ["h1", "h2", "h3"];

/// Numbers of replicas, with the goal for their start as a multiple of `runc`'s time.
const STARTS: [(usize, Option<f64>); 3] = [(1, Some(1.2)), (20, None), (60, Some(0.8))];
/// The OCI runtimes that start the same containers without a cluster.
const RUNTIMES: [&str; 2] = ["runc", "crun"];
/// Goals for removal time in seconds, in the order of [`STARTS`].
const ENDS: [f64; 3] = [1.5, 1.9, 2.8];

/// Runs the benchmark.
///
/// # Errors
/// Fails if a cluster operation fails.
pub fn run(bench: &Bench, report: &mut Report) -> Result<()> {
    let mut conditions = Conditions::default();
    conditions.sample()?;
    let mut section = Section::with_percentiles("Services, in s");
    let measured = starts(bench, &mut section).and_then(|()| workers(bench, &mut section));
    section.note(
        "Three hosts, all of them managers, except where a worker dies. A start is from the start of `swarm service create \
         --detach` (which asks the registry for the digest) to the last task RUNNING in a watch of the API; every \
         host has the image, the overlay is there. An end is from the start of `swarm service rm` to the last sandbox gone. \
         Goals of an end are a quarter of what Docker Swarm 29.7.2 took on such a machine (5.9, 7.6, 11.3 s); \
         a killed worker's tasks took it 14.7 s, three managers 1.6 s. In the same rounds, `runc` and `crun` start the same containers from \
         layers that are unpacked, on one host, two at a time, without network, logs, seccomp filter or cluster.",
    );
    conditions.sample()?;
    section.set_conditions(conditions);
    // Report partial results even if a step failed.
    report.add(section);
    measured.and_then(|()| published::run(bench, report))
}

fn starts(bench: &Bench, section: &mut Section) -> Result<()> {
    let mut formed = Samples::default();
    for _ in 1..bench.rounds.min(3) {
        let lab = Lab::up(&LabConfig::new(3, 3)?)?;
        let took = lab.formed_in();
        lab.down()?;
        formed.push(took.context("a cluster")?.as_secs_f64());
    }
    let cluster = Cluster::up(3, 3)?;
    formed.push(cluster.formed_in().context("a cluster")?.as_secs_f64());
    section.add_samples(
        "three managers formed, from no swarmd running",
        &formed,
        Some(Goal::AtMost(0.4)),
    );
    cluster.swarm("h1", &["network", "create", "--driver", "overlay", "net"])?;
    let warm = ["--mode", "global", "--network", "net", &nginx()];
    let tasks = cluster.service("h1", "warm", 3, &warm)?;
    let model = tasks.iter().find(|task| task.node == "h1");
    let most = STARTS.iter().map(|(replicas, _)| *replicas).max();
    let bundles = Bundles::new(
        &cluster,
        "h1",
        &model.context("a task")?.id,
        most.unwrap_or(1),
    )?;

    let mut creates: Vec<Samples> = vec![Samples::default(); STARTS.len()];
    let mut removals = creates.clone();
    let mut bare = RUNTIMES.map(|_| creates.clone());
    let mut api_creates = Samples::default();
    let mut shims = Samples::default();
    for _ in 0..bench.rounds {
        for (index, &(replicas, ..)) in STARTS.iter().enumerate() {
            let (count, image) = (replicas.to_string(), nginx());
            let args = [
                "service",
                "create",
                "--detach",
                "--name",
                "web",
                "--network",
                "net",
            ];
            let args = [&args[..], &["--replicas", &count, &image]].concat();
            creates[index].push(started(replicas, || cluster.swarm("h1", &args).map(drop))?);
            if replicas == 60 {
                shims.push(shim_memory(&cluster)?);
            }
            let start = Instant::now();
            cluster.swarm("h1", &["service", "rm", "web"])?;
            wait_gone(1)?;
            removals[index].push(start.elapsed().as_secs_f64());
            for (runtime, samples) in RUNTIMES.iter().zip(&mut bare) {
                samples[index].push(bundles.start(runtime, replicas)?);
            }
        }
        api_creates.push(by_api()?);
        cluster.swarm("h1", &["service", "rm", "web"])?;
        wait_gone(1)?;
    }
    for (index, &(replicas, goal)) in STARTS.iter().enumerate() {
        let name = format!("service create, {replicas} → RUNNING");
        section.add_samples(&name, &creates[index], None);
        for (runtime, samples) in RUNTIMES.iter().zip(&bare) {
            let name = format!("{runtime} alone, {replicas} → started");
            section.add_samples(&name, &samples[index], None);
        }
        if let Some(goal) = goal {
            let ratio = creates[index].ratio_to(&bare[0][index]);
            let name = format!("start time / runc's, replicas: {replicas}");
            section.headline(name, ratio, Goal::AtMost(goal));
        }
    }
    section.add_samples(
        "the same by the API, 1, image given by digest",
        &api_creates,
        None,
    );
    for (index, &(replicas, ..)) in STARTS.iter().enumerate() {
        section.add_samples(
            &format!("service rm, {replicas} → gone"),
            &removals[index],
            Some(Goal::AtMost(ENDS[index])),
        );
    }
    section.add_samples(
        "MiB resident, manager after the load",
        &one(memory_of(cluster.swarmd("h1")?.as_raw(), "Rss:")?),
        None,
    );
    section.add_samples(
        "MiB (PSS) per container, its shim",
        &shims,
        Some(Goal::AtMost(1.0)),
    );
    Ok(())
}

fn one(value: f64) -> Samples {
    let mut samples = Samples::default();
    samples.push(value);
    samples
}

/// Returns the seconds from calling `create` until `count` tasks of `web` run.
pub(super) fn started(count: usize, create: impl FnOnce() -> Result<()>) -> Result<f64> {
    block_on(async {
        let mut tasks = Api::local("h1").tasks().await?;
        let start = Instant::now();
        create()?;
        tasks.until("web", |nodes| nodes.len() == count).await?;
        Ok(start.elapsed().as_secs_f64())
    })
}

fn by_api() -> Result<f64> {
    block_on(async {
        let mut api = Api::local("h1");
        let mut local = NodeLocalClient::new(Api::channel("h1"));
        let request = ResolveImageRequest {
            image: nginx(),
            ..ResolveImageRequest::default()
        };
        let image = local.resolve_image(request).await?.into_inner().image;
        let network = api.network("net").await?;
        let mut tasks = api.tasks().await?;
        let start = Instant::now();
        api.create(service("web", 1, &image, &[&network])).await?;
        tasks.until("web", |nodes| nodes.len() == 1).await?;
        Ok(start.elapsed().as_secs_f64())
    })
}

/// Waits until each host has at most `left` sandboxes.
fn wait_gone(left: usize) -> Result<()> {
    let end = Instant::now() + WAIT_TIMEOUT;
    loop {
        let mut most = 0;
        for host in HOSTS {
            most = most.max(sandboxes(host)?);
        }
        if most <= left {
            return Ok(());
        }
        anyhow::ensure!(Instant::now() < end, "sandboxes stay: {most} on a host");
        std::thread::sleep(Duration::from_millis(2));
    }
}

fn sandboxes(host: &str) -> Result<usize> {
    let names = match fs::read_dir(host_dir(host).join("run/netns")) {
        Ok(names) => names,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(0),
        Err(error) => return Err(error.into()),
    };
    let mut count = 0;
    for name in names {
        count += usize::from(!name?.file_name().to_string_lossy().starts_with("net-"));
    }
    Ok(count)
}

fn workers(bench: &Bench, section: &mut Section) -> Result<()> {
    let mut cluster = Cluster::up(3, 1)?;
    let constraint = "node.hostname!=h1";
    let image = nginx();
    let args = ["--replicas", "2", "--constraint", constraint, &image];
    cluster.service("h1", "web", 2, &args)?;
    let mut moved = Samples::default();
    for round in 0..bench.rounds.min(5) {
        let (victim, other) = if round % 2 == 0 {
            ("h2", "h3")
        } else {
            ("h3", "h2")
        };
        // Scale up and down so that both workers have a task again.
        for replicas in ["4", "2"] {
            let update = [
                "service",
                "update",
                "--detach",
                "--replicas",
                replicas,
                "web",
            ];
            cluster.swarm("h1", &update)?;
            cluster.wait_running("h1", "web", replicas.parse()?)?;
        }
        let other = cluster.swarm("h1", &["node", "inspect", "--format", "{{.ID}}", other])?;
        let other = other.trim();
        let took = block_on(async {
            let mut tasks = Api::local("h1").tasks().await?;
            let start = Instant::now();
            cluster.kill(victim)?;
            tasks
                .until("web", |nodes| {
                    nodes.len() == 2 && nodes.iter().all(|node| *node == other)
                })
                .await?;
            Ok(start.elapsed().as_secs_f64())
        })?;
        moved.push(took);
        cluster.start(victim)?;
        cluster.wait_ready(WAIT_TIMEOUT)?;
    }
    section.add_samples(
        "worker killed → its tasks RUNNING elsewhere",
        &moved,
        Some(Goal::AtMost(5.0)),
    );
    Ok(())
}

/// Proportional memory of the shims of h1, per container, in MiB.
fn shim_memory(cluster: &Cluster) -> Result<f64> {
    let pids = wait_until(WAIT_TIMEOUT, "there are shims", || {
        let text = cluster.host_sh("h1", "pgrep -f '[s]him-sealed' || true")?;
        let pids: Vec<i32> = text.lines().filter_map(|line| line.parse().ok()).collect();
        Ok((!pids.is_empty()).then_some(pids))
    })?;
    let each = pids
        .iter()
        .map(|&pid| memory_of(pid, "Pss:").unwrap_or(0.0));
    Ok(each.sum::<f64>() / pids.len() as f64)
}
