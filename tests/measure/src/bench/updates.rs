//! Measures rolling updates of ten replicas that start at once, optionally against another build.

use std::path::Path;
use std::time::Instant;

use anyhow::Result;
use swarm_lab::{Lab, LabConfig, bin_dir, wait_until};
use swarm_proto::defaults::UPDATE_MONITOR;
use swarm_tests::cluster::{Cluster, WAIT_TIMEOUT, nginx};

use super::api::Api;
use super::https::create_certificate;
use super::machine::Conditions;
use super::report::{Goal, Report, Samples, Section};
use super::{Bench, block_on};

const ROUTE: &str = "--route=host=shop.example,port=80,tls-secret=pem";
const CHECK: &str = "--health-cmd=wget -qO- http://127.0.0.1/";
const START_FIRST: &str = "--update-order=start-first";
/// The services, with their flags. A route gives every node a proxy, so those with one come last.
const SERVICES: [(&str, &[&str]); 6] = [
    ("stop-first", &[]),
    ("start-first", &[START_FIRST]),
    ("health check, stop-first", &[CHECK]),
    ("health check, start-first", &[CHECK, START_FIRST]),
    ("routed, stop-first", &[ROUTE]),
    ("routed, start-first", &[ROUTE, START_FIRST]),
];
/// The seconds that the replacements may take: a fifth of Docker Swarm's time.
const REPLACEMENTS_MAX: f64 = 2.8;

/// The seconds of each update, in the order of [`SERVICES`].
type Times = [Samples; SERVICES.len()];

/// Runs the benchmark.
///
/// # Errors
/// Fails if a cluster operation fails.
pub fn run(bench: &Bench, report: &mut Report) -> Result<()> {
    let mut conditions = Conditions::default();
    conditions.sample()?;
    let (mut ours, mut others) = (Times::default(), Times::default());
    for _ in 0..bench.rounds {
        round(&bin_dir()?, &mut ours)?;
        if let Some(build) = &bench.against {
            round(build, &mut others)?;
        }
    }
    let mut section = Section::with_percentiles("Rolling update of 10 replicas, in s");
    for (((name, flags), ours), others) in SERVICES.iter().zip(&ours).zip(&others) {
        let has_check = flags.contains(&CHECK);
        // Without a health check, the first task must survive the monitor period.
        let monitor = if has_check {
            0.0
        } else {
            UPDATE_MONITOR.as_secs_f64()
        };
        let goal = Goal::AtMost(REPLACEMENTS_MAX + monitor);
        section.add_samples(name, ours, Some(goal));
        if others.is_empty() {
            continue;
        }
        section.add_samples(&format!("{name}: the other build"), others, None);
        if has_check {
            let name = format!("update time / the other build's, {name}");
            section.headline(name, ours.ratio_to(others), Goal::AtMost(1.0));
        }
    }
    section.note(
        "Three hosts, all of them managers. The update replaces one task after the other, from the start of \
         `swarm service update --detach` to the last new task RUNNING; without a route, stop-first took Docker Swarm 14.1 s. \
         Without a health check, that includes the first task's monitor period of 5 s. The health check is a command. \
         Each round has a new cluster for each build.",
    );
    conditions.sample()?;
    section.set_conditions(conditions);
    report.add(section);
    Ok(())
}

/// Updates each service once, on a cluster of the programs in `build`.
fn round(build: &Path, times: &mut Times) -> Result<()> {
    let cluster = Cluster::of(Lab::up(&LabConfig {
        bin_dir: build.canonicalize()?,
        ..LabConfig::new(3, 3)?
    })?);
    create_certificate(&cluster)?;
    cluster.swarm("h1", &["network", "create", "--driver", "overlay", "net"])?;
    let image = nginx();
    for ((_, flags), samples) in SERVICES.into_iter().zip(times) {
        let mut args = flags.to_vec();
        args.extend(["--network=net", "--replicas=10", image.as_str()]);
        cluster.service("h1", "web", 10, &args)?;
        if flags.contains(&ROUTE) {
            wait_on_hosts(&cluster, "ss -lnt | grep ':443 '")?;
        }
        samples.push(update(&cluster)?);
        cluster.swarm("h1", &["service", "rm", "web"])?;
        wait_on_hosts(&cluster, r#"[ -z "$(swarm ps -q)" ]"#)?;
    }
    Ok(())
}

/// Returns the seconds from the call of `service update` until all tasks have been replaced.
fn update(cluster: &Cluster) -> Result<f64> {
    block_on(async {
        let mut tasks = Api::local("h1").tasks().await?;
        let start = Instant::now();
        cluster.swarm(
            "h1",
            &["service", "update", "--detach", "--env-add", "A=1", "web"],
        )?;
        tasks.until_replaced("web").await?;
        Ok(start.elapsed().as_secs_f64())
    })
}

/// Waits until a script has succeeded on every host.
fn wait_on_hosts(cluster: &Cluster, script: &str) -> Result<()> {
    for host in cluster.hosts() {
        wait_until(WAIT_TIMEOUT, script, || {
            cluster.host_sh(&host, script).map(Some)
        })?;
    }
    Ok(())
}
