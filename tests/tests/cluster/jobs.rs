//! Jobs: each task of a run completes once, and the history of runs is kept.

use anyhow::{Result, ensure};
use swarm_lab::wait_until;
use swarm_tests::cluster::{Cluster, WAIT_TIMEOUT, busybox};

use crate::support::{Commands as _, quote};

/// Runs `swarm service create` on h1, and returns its exit code and both output streams.
fn create(cluster: &Cluster, name: &str, args: &str) -> Result<(Option<i32>, String)> {
    cluster.try_cli_merged("h1", &format!("service create --name {name} {args}"))
}

fn mode_and_replicas(cluster: &Cluster, name: &str) -> Result<String> {
    let format = "{{.Mode}}|{{.Replicas}}";
    let filter = format!("name={name}");
    let line = cluster.cli(
        "h1",
        &format!("service ls --filter {filter} --format '{format}'"),
    )?;
    Ok(line.trim().to_owned())
}

#[test]
fn replicated_job_respects_max_concurrent_until_complete() -> Result<()> {
    let cluster = Cluster::up(2, 1)?;
    let image = busybox();
    // The shared log shows that two of the five tasks run at a time.
    let script = "echo in >>/log; sleep 0.3; echo out >>/log";
    cluster.host_sh("h2", "touch /run/swarm/log")?;
    let args = format!(
        "--mode replicated-job --replicas 5 --max-concurrent 2 \
         --constraint node.hostname==h2 \
         --mount type=bind,source=/run/swarm/log,target=/log {image} sh -c {}",
        quote(script)
    );
    let (code, output) = create(&cluster, "five", &args)?;
    ensure!(
        code == Some(0) && output.contains("job complete"),
        "{output}"
    );
    ensure!(
        mode_and_replicas(&cluster, "five")? == "replicated job|0/2 (5/5 completed)",
        "{}",
        mode_and_replicas(&cluster, "five")?
    );
    let log = cluster.host_sh("h2", "cat /run/swarm/log")?;
    let (mut inside, mut most) = (0, 0);
    for line in log.lines() {
        inside += if line == "in" { 1 } else { -1 };
        most = most.max(inside);
    }
    ensure!(
        log.lines().count() == 10 && most == 2,
        "{most} at once: {log}"
    );

    // A forced update runs the job again.
    let (code, report) = cluster.try_cli_merged("h1", "service update --force five")?;
    ensure!(
        code == Some(0) && report.contains("job complete"),
        "{report}"
    );
    let runs = cluster.cli(
        "h1",
        "service runs five --format '{{.Run}} {{.State}} {{.Completed}}'",
    )?;
    ensure!(runs == "2 complete 5\n1 complete 5\n", "{runs}");
    Ok(())
}

#[test]
fn global_job_runs_on_late_nodes_and_failed_jobs_report_the_cause() -> Result<()> {
    let cluster = Cluster::up(3, 1)?;
    let image = busybox();
    cluster.cli("h1", "node update --availability pause h3")?;
    let args = format!("--mode global-job {image} true");
    let (code, output) = create(&cluster, "everywhere", &args)?;
    ensure!(
        code == Some(0) && output.contains("job complete"),
        "{output}"
    );
    ensure!(mode_and_replicas(&cluster, "everywhere")?.contains("(2/2 completed)"));
    cluster.cli("h1", "node update --availability active h3")?;
    wait_until(WAIT_TIMEOUT, "it has run on the third node", || {
        let now = mode_and_replicas(&cluster, "everywhere")?;
        Ok(now.contains("(3/3 completed)").then_some(()))
    })?;

    let args = format!("--mode replicated-job --restart-condition none {image} sh -c 'exit 7'");
    let (code, output) = create(&cluster, "broken", &args)?;
    ensure!(
        code == Some(1) && output.contains("job failed") && output.contains('7'),
        "{output}"
    );
    // A failed task is retried until it succeeds.
    let script = "test -e /run/swarm/second && exit 0; touch /run/swarm/second; exit 1";
    let args = format!(
        "--mode replicated-job --restart-delay 100ms --constraint node.hostname==h1 \
         --mount type=bind,source=/run/swarm,target=/run/swarm {image} sh -c {}",
        quote(script)
    );
    let (code, output) = create(&cluster, "stubborn", &args)?;
    ensure!(code == Some(0), "{output}");
    // Invalid flags are rejected with an example.
    for (args, reason) in [
        ("--mode global-job --schedule often", "*/5 * * * *"),
        ("--schedule '0 3 * * *'", "only jobs have a schedule"),
        ("--mode replicated-job --update-delay 1s", "jobs"),
        ("--max-concurrent 2", "replicated-job"),
    ] {
        let (code, output) = create(&cluster, "refused", &format!("{args} {image}"))?;
        ensure!(
            code == Some(1) && output.contains(reason),
            "{args:?}: {output}"
        );
    }
    let args = format!(
        "--mode replicated-job --schedule '0 3 * * *' --schedule-zone Europe/Berlin \
         {image} true"
    );
    let (code, output) = create(&cluster, "nightly", &args)?;
    ensure!(
        code == Some(0) && output.contains("waiting for the first run: 0 3 * * * (Europe/Berlin)"),
        "{output}"
    );
    Ok(())
}
