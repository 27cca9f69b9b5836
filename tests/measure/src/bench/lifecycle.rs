//! Times a cluster's formation, a large start and a failover, in turns with another build.

use std::path::Path;
use std::time::Instant;

use anyhow::{Context as _, Result};
use swarm_lab::{Lab, LabConfig, bin_dir};
use swarm_tests::cluster::{Cluster, nginx};

use super::Bench;
use super::machine::Conditions;
use super::report::{Goal, Report, Samples, Section};
use super::services::started;

const REPLICAS: usize = 60;
const STEPS: [&str; 3] = [
    "three managers formed",
    "60 replicas running on a new overlay",
    "worker powered off → its replacement answers",
];
/// The goal for each step, as a multiple of the other build's time.
const RATIO_MAX: f64 = 1.1;

/// Runs the benchmark.
///
/// # Errors
/// Fails if a cluster operation fails.
pub fn run(bench: &Bench, report: &mut Report) -> Result<()> {
    let mut conditions = Conditions::default();
    conditions.sample()?;
    let mut ours = <[Samples; 3]>::default();
    let mut others = <[Samples; 3]>::default();
    for _ in 0..bench.rounds {
        round(&bin_dir()?, &mut ours)?;
        if let Some(build) = &bench.against {
            round(build, &mut others)?;
        }
    }
    let mut section = Section::with_percentiles("Formation, start and failover, in s");
    for ((name, ours), others) in STEPS.iter().zip(&ours).zip(&others) {
        section.add_samples(name, ours, None);
        if !others.is_empty() {
            section.add_samples(&format!("{name}: the other build"), others, None);
            let name = format!("time / the other build's, {name}");
            section.headline(name, ours.ratio_to(others), Goal::AtMost(RATIO_MAX));
        }
    }
    section.note(
        "Each build has its default settings. Every host has the image. The replacement starts on a node that was not on the overlay.",
    );
    conditions.sample()?;
    section.set_conditions(conditions);
    report.add(section);
    Ok(())
}

fn round(build: &Path, [formed, start, failover]: &mut [Samples; 3]) -> Result<()> {
    let cluster = cluster_of(build, 3)?;
    formed.push(cluster.formed_in().context("a cluster")?.as_secs_f64());
    let create = format!(
        "swarm service create --detach --name web --network net --replicas {REPLICAS} {}",
        nginx()
    );
    start.push(started(REPLICAS, || {
        cluster.host_sh("h1", &create).map(drop)
    })?);
    drop(cluster);
    failover.push(fail_over(&mut cluster_of(build, 1)?)?);
    Ok(())
}

/// Forms a cluster of three hosts that have the image, with the unused network `net`.
fn cluster_of(build: &Path, managers: usize) -> Result<Cluster> {
    let cluster = Cluster::of(Lab::up(&LabConfig {
        bin_dir: build.canonicalize()?,
        ..LabConfig::new(3, managers)?
    })?);
    for host in cluster.hosts() {
        cluster.swarm(&host, &["pull", &nginx()])?;
    }
    cluster.swarm("h1", &["network", "create", "--driver", "overlay", "net"])?;
    Ok(cluster)
}

/// Returns the seconds from the loss of a service's only task until a client reaches its replacement.
fn fail_over(cluster: &mut Cluster) -> Result<f64> {
    let args = ["--network=net", "--constraint=node.role==worker", &nginx()];
    let task = cluster.service("h1", "web", 1, &args)?.remove(0);
    cluster.client("h1", "client", "h1", "net")?;
    let fetch = "until timeout 0.2 wget -qO /dev/null web; do sleep 0.02; done";
    cluster.sh("h1", "client.1", fetch)?;
    cluster.power_off(&task.node)?;
    let start = Instant::now();
    cluster.sh("h1", "client.1", fetch)?;
    Ok(start.elapsed().as_secs_f64())
}
