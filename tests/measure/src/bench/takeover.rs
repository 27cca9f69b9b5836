//! Measures how soon a dead worker's task runs elsewhere and serves a connection pool, optionally
//! against another build.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use swarm_lab::{Lab, LabConfig, bin_dir, time_until, wait_until};
use swarm_tests::cluster::{Cluster, WAIT_TIMEOUT};

use super::api::Api;
use super::machine::Conditions;
use super::report::{Goal, Report, Samples, Section};
use super::{Bench, block_on};

/// The time after which a round stops waiting for the client, and records that time.
const PATIENCE: Duration = Duration::from_secs(30);
const ROWS: [&str; 2] = [
    "power cut → the task RUNNING elsewhere",
    "from then until its client is served",
];

/// The client keeps one connection, has no timeout, and connects again after an error.
const DEPLOY: &str = "set -e; swarm network create -d overlay net
    swarm service create --name db --network net --constraint node.role==worker --constraint node.hostname==h2 redis redis-server --protected-mode no
    swarm service update --constraint-rm node.hostname==h2 db
    swarm service create --name app --network net --constraint node.hostname==h1 --init redis \
        sh -c 'while sleep 0.05; do redis-cli -h db -r -1 -i 0.05 set served yes >/dev/null; done'";

/// Runs the benchmark.
pub(super) fn run(bench: &Bench, report: &mut Report) -> Result<()> {
    let mut conditions = Conditions::default();
    conditions.sample()?;
    let (mut ours, mut others): ([Samples; 2], [Samples; 2]) = Default::default();
    for _ in 0..bench.rounds {
        round(&bin_dir()?, &mut ours)?;
        if let Some(build) = &bench.against {
            round(build, &mut others)?;
        }
    }
    let mut section = Section::with_percentiles("A worker dies under a connection pool, in s");
    for ((name, ours), others) in ROWS.iter().zip(&ours).zip(&others) {
        section.add_samples(name, ours, Some(Goal::AtMost(5.0)));
        if !others.is_empty() {
            section.add_samples(&format!("{name}: the other build"), others, None);
        }
    }
    section.note(format!(
        "One manager and two workers. The client uses the virtual IP, and has no timeout; a round waits {PATIENCE:?} for it."
    ));
    conditions.sample()?;
    section.set_conditions(conditions);
    report.add(section);
    Ok(())
}

fn round(build: &Path, [moved, served]: &mut [Samples; 2]) -> Result<()> {
    let mut config = LabConfig::new(3, 1)?;
    config.bin_dir = build.canonicalize()?;
    let mut cluster = Cluster::of(Lab::up(&config)?);
    cluster.host_sh("h1", DEPLOY)?;
    let is_served = |cluster: &Cluster, host| {
        ensure!(cluster.sh(host, "db", "redis-cli get served")?.trim() == "yes");
        Ok(Some(()))
    };
    wait_until(WAIT_TIMEOUT, "the client is served", || {
        is_served(&cluster, "h2")
    })?;
    let other = cluster.swarm("h1", &["node", "inspect", "--format", "{{.ID}}", "h3"])?;
    let took = block_on(async {
        let mut tasks = Api::local("h1").tasks().await?;
        let start = Instant::now();
        cluster.power_off("h2")?;
        let runs = tasks.until("db", |nodes| nodes.iter().any(|node| *node == other.trim()));
        runs.await?;
        Ok(start.elapsed())
    })?;
    moved.push(took.as_secs_f64());
    let start = Instant::now();
    let _ = time_until(PATIENCE, "the client is served", || {
        is_served(&cluster, "h3")
    });
    served.push(start.elapsed().as_secs_f64());
    Ok(())
}
