//! Diagnostic commands: `swarm why`, `status`, `whatif`, `events`, `diff` and `show`.

use std::io::{BufRead as _, BufReader, Write as _};
use std::process::{Child, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use swarm_lab::{REGISTRY, wait_until};
use swarm_tests::cluster::{Cluster, busybox, nginx};

use crate::support::Commands as _;

/// Time for the managers and agents to detect a problem.
const WAIT_TIMEOUT: Duration = Duration::from_secs(40);

/// h1's dashboard in a browser.
struct Dashboard(Child);

impl Dashboard {
    fn open(cluster: &Cluster) -> Result<Self> {
        let script = concat!(env!("CARGO_MANIFEST_DIR"), "/clients/causes.py");
        let mut python = cluster.command("h1", "/var/cache/swarm-lab/venv/bin/python")?;
        python.args(["-B", script]).stdin(Stdio::piped());
        Ok(Self(python.stdout(Stdio::piped()).spawn()?))
    }

    /// Checks that clicking `name` shows `cause`.
    fn shows(&mut self, name: &str, cause: &str) -> Result<()> {
        writeln!(self.0.stdin.as_mut().context("a pipe")?, "{name} {cause}")?;
        let mut answer = String::new();
        BufReader::new(self.0.stdout.as_mut().context("a pipe")?).read_line(&mut answer)?;
        ensure!(
            answer == "shown\n",
            "the dashboard does not show {cause:?} of {name}"
        );
        Ok(())
    }
}

impl Drop for Dashboard {
    fn drop(&mut self) {
        // Waiting closes the script's stdin, which makes it exit.
        let _ = self.0.wait();
    }
}

/// Waits until the first line of `swarm why` contains `cause`. The output must fit on a screen.
fn wait_cause(cluster: &Cluster, host: &str, what: &[&str], cause: &str) -> Result<String> {
    let mut last = String::new();
    let found = wait_until(WAIT_TIMEOUT, &format!("{what:?} says {cause:?}"), || {
        last = cluster.swarm(host, &[&["why"], what].concat())?;
        let first = last.lines().next().unwrap_or_default();
        Ok(first.contains(cause).then(|| last.clone()))
    });
    let text = found.with_context(|| last.clone())?;
    ensure!(text.lines().count() <= 40, "more than a screen:\n{text}");
    Ok(text)
}

#[test]
fn why_and_the_dashboard_explain_ten_failures() -> Result<()> {
    let mut cluster = Cluster::up(3, 3)?;
    let mut page = Dashboard::open(&cluster)?;
    let mut explained = |cluster: &Cluster, host: &str, what: &[&str], cause: &str| {
        let text = wait_cause(cluster, host, what, cause)?;
        page.shows(what[what.len() - 1], cause).map(|()| text)
    };
    let create = |name: &str, flags: &str, image: &str, command: &str| {
        let create = format!("service create --detach --quiet --name {name}");
        cluster.cli("h1", &format!("{create} {flags} {image} {command}"))
    };
    let (nginx, busybox) = (nginx(), busybox());
    // No memory.
    create("fat", "--reserve-memory 900g", &nginx, "")?;
    let text = explained(
        &cluster,
        "h1",
        &["service", "fat"],
        "insufficient memory on 3 nodes",
    )?;
    ensure!(text.contains("each task reserves 900GiB"), "{text}");
    ensure!(text.contains("To do: add a node"), "{text}");
    // No node with the label.
    create("picky", "--constraint node.labels.zone==mars", &nginx, "")?;
    let text = explained(
        &cluster,
        "h2",
        &["picky"],
        "constraint node.labels.zone==mars not met",
    )?;
    ensure!(text.contains("--label-add"), "{text}");
    // A missing image.
    create(
        "lost",
        "--no-resolve-image",
        &format!("{REGISTRY}/no-such-image"),
        "",
    )?;
    explained(&cluster, "h1", &["service", "lost"], "No such image")?;
    // An unreachable registry.
    create("mute", "--no-resolve-image", "127.0.0.1:9/nginx", "")?;
    explained(
        &cluster,
        "h1",
        &["service", "mute"],
        "cannot pull 127.0.0.1:9/nginx",
    )?;
    // A port that is in use.
    create("front", "--publish 8080:80", &nginx, "")?;
    cluster.wait_running("h1", "front", 1)?;
    let ports = "--publish mode=host,published=8080,target=80 --constraint node.hostname==h1";
    create("second", ports, &nginx, "")
        .err()
        .context("the port is taken")?;
    cluster.host_sh("h1", "busybox nc -l -p 9090 >/dev/null 2>&1 & echo")?;
    let ports = "--publish mode=host,published=9090,target=80 --constraint node.hostname==h1";
    // If the agent has not reported the listening program yet, the task detects the conflict.
    let made = create("late", ports, &nginx, "");
    if made.is_ok() {
        explained(&cluster, "h1", &["service", "late"], "9090")?;
    }
    // A network without free addresses.
    let subnet = "network create --driver overlay --subnet 10.77.0.0/29 tiny";
    cluster.cli("h1", subnet)?;
    create("many", "--network tiny --replicas 12", &nginx, "")?;
    explained(
        &cluster,
        "h1",
        &["service", "many"],
        "no free address on network tiny",
    )?;
    let text = explained(&cluster, "h1", &["network", "tiny"], "has no address left")?;
    ensure!(text.contains("waiting for an address"), "{text}");
    // A program that keeps crashing.
    create("crash", "", &busybox, "sh -c 'echo no database; exit 3'")?;
    let text = explained(&cluster, "h1", &["service", "crash"], "exit code 3")?;
    ensure!(text.contains("| no database"), "{text}");
    // A program that exits although it should keep running.
    create("brief", "", &busybox, "true")?;
    let text = explained(&cluster, "h1", &["brief"], "exited with code 0")?;
    ensure!(text.contains("--mode replicated-job"), "{text}");
    // An update to a missing image. The old tasks keep running.
    create("kept", "--replicas 2", &nginx, "")?;
    cluster.wait_running("h1", "kept", 2)?;
    let image = format!("{REGISTRY}/no-such-image");
    let update = ["service", "update", "--detach", "--no-resolve-image"];
    cluster.swarm("h1", &[&update[..], &["--image", &image, "kept"]].concat())?;
    let text = explained(
        &cluster,
        "h1",
        &["kept"],
        "update was paused: No such image",
    )?;
    ensure!(text.contains("swarm service rollback kept"), "{text}");
    // A health check that fails.
    let check = "--health-cmd 'echo too slow; false' --health-interval 500ms --health-retries 2";
    create("sick", check, &busybox, "sleep 1000")?;
    let text = explained(&cluster, "h1", &["service", "sick"], "health check")?;
    ensure!(text.contains("too slow"), "{text}");
    // A node that is down. A stop would announce a restart, and keep the tasks there.
    cluster.kill("h3")?;
    let text = explained(&cluster, "h1", &["node", "h3"], "h3 is down")?;
    ensure!(text.contains("systemctl start swarmd"), "{text}");
    // If it ran on h3, its replacement has yet to fail.
    cluster.wait_output("h1", "status", "service crash")?;
    let page = cluster.host_sh("h1", "swarm status; echo status $?")?;
    ensure!(page.ends_with("status 2\n"), "{page}");
    for expected in [
        "node h3: down",
        "service crash",
        "network tiny",
        "Survives the loss of any one node: no",
    ] {
        ensure!(page.contains(expected), "{expected}:\n{page}");
    }
    // No quorum.
    cluster.stop("h2")?;
    let text = explained(
        &cluster,
        "h1",
        &["service", "front"],
        "lost their quorum: 1 of 3 reachable",
    )?;
    ensure!(text.contains("unreachable: h2, h3"), "{text}");
    Ok(())
}

#[test]
fn whatif_predicts_changes_and_the_journal_records_them() -> Result<()> {
    let mut cluster = Cluster::up(3, 3)?;
    // A full disk on the test machine would show in the status.
    for host in ["h1", "h2", "h3"] {
        cluster.use_own_disk(host, "2g")?;
        cluster.wait_ready(WAIT_TIMEOUT)?;
    }
    let image = nginx();
    cluster.cli(
        "h1",
        &format!("service create --quiet --name web --replicas 3 {image}"),
    )?;
    cluster.wait_running("h1", "web", 3)?;
    let page = cluster.cli("h1", "status")?;
    ensure!(
        page.contains("Survives the loss of any one node: yes"),
        "{page}"
    );
    ensure!(
        page.lines().count() < 12,
        "nearly empty when all is well:\n{page}"
    );

    let report = cluster.cli("h1", "whatif --down h2")?;
    ensure!(report.contains("web: 3 would be running"), "{report}");
    ensure!(report.contains("would move from h2 to"), "{report}");
    let report = cluster.cli("h1", "whatif --down h2,h3")?;
    ensure!(report.contains("1 of 3 managers would be left"), "{report}");
    let report = cluster.cli("h1", "whatif --scale web=5")?;
    ensure!(report.contains("5 would be running (3 now)"), "{report}");
    let tasks = cluster.tasks("h1", "web")?;
    ensure!(tasks.len() == 3, "whatif changed the tasks: {tasks:?}");

    let before = cluster.host_sh("h1", "date -u +%Y-%m-%dT%H:%M:%S.%NZ")?;
    let before = before.trim();
    cluster.cli("h1", "service scale --detach web=4")?;
    cluster.wait_running("h1", "web", 4)?;
    cluster.cli("h1", "node update --availability drain h3")?;
    // Each manager has its own journal, also after a restart.
    cluster.stop("h2")?;
    cluster.start("h2")?;
    for host in ["h1", "h2"] {
        let past = wait_until(WAIT_TIMEOUT, "the journal has it", || {
            let past = cluster.cli(host, "events --since 10m --filter service=web")?;
            Ok(past.contains("replicas 3 → 4").then_some(past))
        })?;
        ensure!(past.contains("task web.4 running on"), "{past}");
        let changed = cluster.cli(host, &format!("diff --from {before}"))?;
        ensure!(changed.contains("Replicas 3 → 4"), "{changed}");
        ensure!(changed.contains("Availability active → drain"), "{changed}");
        let then = format!(
            "show --at {before} --format {{{{.Spec.Mode.Replicated.Replicas}}}} service web"
        );
        ensure!(cluster.cli(host, &then)?.trim() == "3");
    }
    Ok(())
}

#[test]
fn why_explains_a_rollback_and_a_global_service_without_nodes() -> Result<()> {
    let cluster = Cluster::up(1, 1)?;
    let shell = |line: &str| cluster.host_sh("h1", line);
    shell("swarm service create -d --name each --mode global --constraint node.labels.x==y nginx")?;
    let text = wait_cause(&cluster, "h1", &["each"], "no node is eligible")?;
    ensure!(
        text.contains("h1: constraint node.labels.x==y is not met"),
        "{text}"
    );

    shell("swarm service create -q --name web --stop-signal KILL busybox sleep 1000")?;
    let first = cluster.tasks("h1", "web")?.remove(0).id;
    let before = shell("date -u +%Y-%m-%dT%H:%M:%S.%NZ")?;
    let update =
        "--update-order start-first --update-failure-action rollback --rollback-monitor 1ms";
    shell(&format!(
        "! swarm service update -q {update} --args 'sh -c \"exit 7\"' web"
    ))?;
    let text = shell("swarm why web")?;
    ensure!(text.contains("rolled back: exit code 7"), "{text}");
    // The first event for this name after `before` is that another task has taken it.
    let then = shell(&format!(
        "swarm show -f '{{{{.ID}}}}' task web.1 --at {before}"
    ))?;
    ensure!(then.trim() == first, "{then}");
    Ok(())
}
