//! Runs the service benchmarks against Docker Swarm, with three engines on lab hosts.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::Result;
use swarm_lab::time_until;
use swarm_tests::cluster::{Cluster, nginx};
use swarm_tests::engine::Engine;

use super::Bench;
use super::machine::Conditions;
use super::report::{Report, Samples, Section};

const HOSTS: [&str; 3] = ["h1", "h2", "h3"];

/// Three Docker Engines on lab hosts, all of them managers of one swarm. h1 leads.
pub(super) struct DockerSwarm {
    /// By host. They come first, so that they end before their hosts do.
    pub engines: BTreeMap<&'static str, Engine>,
    pub cluster: Cluster,
    formed_in: Duration,
}

impl DockerSwarm {
    pub(super) fn up() -> Result<Self> {
        let mut cluster = Cluster::unformed(HOSTS.len())?;
        let mut engines = BTreeMap::new();
        for host in HOSTS {
            cluster.stop(host)?;
            engines.insert(host, Engine::start(&cluster, host)?);
        }
        let start = Instant::now();
        let addr = cluster.addr("h1")?;
        engines["h1"].docker(&["swarm", "init", "--advertise-addr", addr])?;
        let token = engines["h1"].docker(&["swarm", "join-token", "-q", "manager"])?;
        for host in ["h2", "h3"] {
            let leader = format!("{addr}:2377");
            engines[host].docker(&["swarm", "join", "--token", token.trim(), &leader])?;
        }
        Ok(Self {
            engines,
            cluster,
            formed_in: start.elapsed(),
        })
    }
}

/// Runs the benchmark.
///
/// # Errors
/// Fails if an engine does not start, or a service does not run.
pub fn run(bench: &Bench, report: &mut Report) -> Result<()> {
    let mut section = Section::with_percentiles("Docker Swarm, in s");
    if !bench.with_docker {
        section.note("Not measured: `--with-docker` was not given.");
        report.add(section);
        return Ok(());
    }
    let version = std::process::Command::new("dockerd")
        .arg("--version")
        .output();
    let Ok(version) = version else {
        section.note("Not measured: `dockerd` is not installed.");
        report.add(section);
        return Ok(());
    };
    let mut conditions = Conditions::default();
    conditions.sample()?;
    let swarm = DockerSwarm::up()?;
    let docker = |host: &str, args: &[&str]| swarm.engines[host].docker(args);
    let mut formed = Samples::default();
    formed.push(swarm.formed_in.as_secs_f64());
    section.add_samples("three managers formed, from running engines", &formed, None);
    docker("h1", &["network", "create", "--driver", "overlay", "net"])?;
    for host in HOSTS {
        docker(host, &["pull", "-q", &nginx()])?;
    }
    let warm = [
        "service",
        "create",
        "-q",
        "--name",
        "warm",
        "--mode",
        "global",
        "--network",
        "net",
    ];
    let image = nginx();
    docker("h1", &[&warm[..], &[&image]].concat())?;
    for replicas in [1_usize, 20, 60] {
        let (mut creates, mut removals) = (Samples::default(), Samples::default());
        for _ in 0..bench.rounds.min(3) {
            let count = replicas.to_string();
            let start = Instant::now();
            let create = [
                "service",
                "create",
                "-q",
                "-d",
                "--name",
                "web",
                "--network",
                "net",
            ];
            docker(
                "h1",
                &[&create[..], &["--replicas", &count, &image]].concat(),
            )?;
            time_until(Duration::from_secs(120), "the tasks run", || {
                let format = "{{.CurrentState}}";
                let text = docker("h1", &["service", "ps", "web", "--format", format])?;
                let running = text.lines().filter(|line| line.starts_with("Running"));
                Ok((running.count() == replicas).then_some(()))
            })?;
            creates.push(start.elapsed().as_secs_f64());
            let start = Instant::now();
            docker("h1", &["service", "rm", "web"])?;
            time_until(Duration::from_secs(120), "the containers are gone", || {
                for host in HOSTS {
                    let left = docker(host, &["ps", "-aq", "--filter", "name=web"])?;
                    if !left.trim().is_empty() {
                        return Ok(None);
                    }
                }
                Ok(Some(()))
            })?;
            removals.push(start.elapsed().as_secs_f64());
        }
        section.add_samples(
            &format!("service create, {replicas} → Running"),
            &creates,
            None,
        );
        section.add_samples(&format!("service rm, {replicas} → gone"), &removals, None);
    }
    section.note(String::from_utf8_lossy(&version.stdout).trim().to_owned());
    drop(swarm);
    conditions.sample()?;
    section.set_conditions(conditions);
    report.add(section);
    Ok(())
}
