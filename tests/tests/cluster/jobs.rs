//! Jobs: each task of a run ends well once, and runs are kept for people.

use anyhow::{Result, ensure};
use swarm_tests::cluster::{Cluster, PATIENCE, busybox};
use swarm_tests::lab::wait_until;

/// The exit status of a command, and all that it has said.
fn typed(cluster: &Cluster, args: &[&str]) -> Result<(Option<i32>, String)> {
    let head = ["sh", "-c", "exec swarm \"$@\" >&2", "sh"];
    cluster.attempt("h1", &[&head[..], args].concat())
}

fn create(cluster: &Cluster, name: &str, args: &[&str]) -> Result<(Option<i32>, String)> {
    let head = ["service", "create", "--name", name];
    typed(cluster, &[&head[..], args].concat())
}

fn shown(cluster: &Cluster, name: &str) -> Result<String> {
    let format = "{{.Mode}}|{{.Replicas}}";
    let filter = format!("name={name}");
    let line = cluster.swarm(
        "h1",
        &["service", "ls", "--filter", &filter, "--format", format],
    )?;
    Ok(line.trim().to_owned())
}

#[test]
fn a_job_runs_so_many_tasks_at_once_until_all_have_ended_well() -> Result<()> {
    let cluster = Cluster::up(2, 1)?;
    let image = busybox();
    // Two of five at once, by what they see of each other on the one node.
    let script = "echo in >>/log; sleep 0.3; echo out >>/log";
    cluster.host_sh("h2", "touch /run/swarm/log")?;
    let args = [
        "--mode",
        "replicated-job",
        "--replicas",
        "5",
        "--max-concurrent",
        "2",
        "--constraint",
        "node.hostname==h2",
        "--mount",
        "type=bind,source=/run/swarm/log,target=/log",
        &image,
        "sh",
        "-c",
        script,
    ];
    let (code, said) = create(&cluster, "five", &args)?;
    ensure!(code == Some(0) && said.contains("job complete"), "{said}");
    ensure!(
        shown(&cluster, "five")? == "replicated job|0/2 (5/5 completed)",
        "{}",
        shown(&cluster, "five")?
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

    // Again, on demand.
    let (code, told) = typed(&cluster, &["service", "update", "--force", "five"])?;
    ensure!(code == Some(0) && told.contains("job complete"), "{told}");
    let runs = cluster.swarm(
        "h1",
        &[
            "service",
            "runs",
            "five",
            "--format",
            "{{.Run}} {{.State}} {{.Completed}}",
        ],
    )?;
    ensure!(runs == "2 complete 5\n1 complete 5\n", "{runs}");
    Ok(())
}

#[test]
fn a_job_on_every_node_also_runs_where_one_comes_later_and_a_failed_one_says_why() -> Result<()> {
    let cluster = Cluster::up(3, 1)?;
    let image = busybox();
    cluster.swarm("h1", &["node", "update", "--availability", "pause", "h3"])?;
    let args = ["--mode", "global-job", &image, "true"];
    let (code, said) = create(&cluster, "everywhere", &args)?;
    ensure!(code == Some(0) && said.contains("job complete"), "{said}");
    ensure!(shown(&cluster, "everywhere")?.contains("(2/2 completed)"));
    cluster.swarm("h1", &["node", "update", "--availability", "active", "h3"])?;
    wait_until(PATIENCE, "it has run on the third node", || {
        let now = shown(&cluster, "everywhere")?;
        Ok(now.contains("(3/3 completed)").then_some(()))
    })?;

    let args = [
        "--mode",
        "replicated-job",
        "--restart-condition",
        "none",
        &image,
        "sh",
        "-c",
        "exit 7",
    ];
    let (code, said) = create(&cluster, "broken", &args)?;
    ensure!(
        code == Some(1) && said.contains("job failed") && said.contains('7'),
        "{said}"
    );
    // A task that fails is tried again until it ends well.
    let script = "test -e /run/swarm/second && exit 0; touch /run/swarm/second; exit 1";
    let args = [
        "--mode",
        "replicated-job",
        "--restart-delay",
        "100ms",
        "--constraint",
        "node.hostname==h1",
        "--mount",
        "type=bind,source=/run/swarm,target=/run/swarm",
        &image,
        "sh",
        "-c",
        script,
    ];
    let (code, said) = create(&cluster, "stubborn", &args)?;
    ensure!(code == Some(0), "{said}");
    // What makes no sense is refused with an example.
    for (args, why) in [
        (
            &["--mode", "global-job", "--schedule", "often", &image][..],
            "*/5 * * * *",
        ),
        (
            &["--schedule", "0 3 * * *", &image],
            "only jobs have a schedule",
        ),
        (
            &["--mode", "replicated-job", "--update-delay", "1s", &image],
            "jobs",
        ),
        (&["--max-concurrent", "2", &image], "replicated-job"),
    ] {
        let (code, said) = create(&cluster, "refused", args)?;
        ensure!(code == Some(1) && said.contains(why), "{args:?}: {said}");
    }
    let args = [
        "--mode",
        "replicated-job",
        "--schedule",
        "0 3 * * *",
        "--schedule-zone",
        "Europe/Berlin",
        &image,
        "true",
    ];
    let (code, said) = create(&cluster, "nightly", &args)?;
    ensure!(
        code == Some(0) && said.contains("waiting for the first run: 0 3 * * * (Europe/Berlin)"),
        "{said}"
    );
    Ok(())
}
