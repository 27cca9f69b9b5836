//! Compares the CPU cost of HTTP health checks with that of Docker's checks with `curl`.

use std::fs;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use swarm_lab::{host_dir, wait_until};
use swarm_tests::cluster::{Cluster, WAIT_TIMEOUT, nginx};
use swarm_tests::engine::Engine;

use super::Bench;
use super::machine::Conditions;
use super::report::{Goal, Report, Samples, Section};

const TASKS: usize = 50;
const INTERVAL: &str = "--health-interval=5s";
/// Duration of one sample: a multiple of the interval.
const DURATION: Duration = Duration::from_secs(10);

/// Runs the benchmark.
///
/// # Errors
/// Fails if an engine does not start, or a container is not healthy.
pub fn run(bench: &Bench, report: &mut Report) -> Result<()> {
    let mut conditions = Conditions::default();
    conditions.sample()?;
    let mut section = Section::with_percentiles("Health checks, in % of a core");
    let (ours, docker) = (with_swarm(bench)?, with_docker(bench)?);
    section.add_samples("swarm, --health-http", &ours, None);
    section.add_samples("Docker, --health-cmd with curl", &docker, None);
    let ratio = ours.ratio_to(&docker);
    section.headline(
        "health checks: our CPU / Docker's",
        ratio,
        Goal::AtMost(0.1),
    );
    section.note(format!(
        "{TASKS} nginx containers with `{INTERVAL}`, as tasks of a sole manager and then in Docker Engine. \
         The CPU time is that of the whole machine, so it includes the kernel and nginx."
    ));
    conditions.sample()?;
    section.set_conditions(conditions);
    report.add(section);
    Ok(())
}

fn with_swarm(bench: &Bench) -> Result<Samples> {
    let cluster = Cluster::up(1, 1)?;
    let replicas = format!("--replicas={TASKS}");
    let flags = [&replicas, INTERVAL, "--health-http=80", &nginx()];
    let before = cluster.service("h1", "web", TASKS, &flags)?;
    let samples = measure(bench)?;
    let after = cluster.wait_running("h1", "web", TASKS)?;
    ensure!(before == after, "tasks were replaced");
    Ok(samples)
}

fn with_docker(bench: &Bench) -> Result<Samples> {
    let mut cluster = Cluster::unformed(1)?;
    cluster.stop("h1")?;
    let engine = Engine::start(&cluster, "h1")?;
    // The image has no curl, so the containers get the host's with its libraries.
    let dir = host_dir("h1").join("curl").display().to_string();
    let copy =
        format!("mkdir {dir}; cp /usr/bin/curl $(ldd /usr/bin/curl | grep -o '/[^ ]*') {dir}");
    cluster.host_sh("h1", &copy)?;
    let volume = format!("--volume={dir}:/curl:ro");
    let check = "--health-cmd=LD_LIBRARY_PATH=/curl /curl/curl -fsS http://127.0.0.1";
    for _ in 0..TASKS {
        engine.docker(&["run", "--detach", &volume, check, INTERVAL, &nginx()])?;
    }
    wait_until(WAIT_TIMEOUT, "all containers are healthy", || {
        let healthy = engine.docker(&["ps", "--quiet", "--filter=health=healthy"])?;
        Ok((healthy.lines().count() == TASKS).then_some(()))
    })?;
    measure(bench)
}

fn measure(bench: &Bench) -> Result<Samples> {
    let mut samples = Samples::default();
    for _ in 0..bench.rounds {
        let before = busy_centiseconds()?;
        std::thread::sleep(DURATION);
        samples.push((busy_centiseconds()? - before) / DURATION.as_secs_f64());
    }
    Ok(samples)
}

/// Returns the time that all cores have spent in programs, in the kernel and in interrupts.
fn busy_centiseconds() -> Result<f64> {
    let stat = fs::read_to_string("/proc/stat")?;
    let fields = Vec::from_iter(stat.split_whitespace());
    let field = |at: &usize| Ok(fields.get(*at).context("a CPU time")?.parse::<f64>()?);
    [1, 2, 3, 6, 7].iter().map(field).sum()
}
