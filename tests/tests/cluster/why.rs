//! The cluster explains itself: `swarm why`, `status`, `whatif`, `events`, `diff`, `show`.

use std::io::{BufRead as _, BufReader, Write as _};
use std::process::{Child, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use swarm_tests::cluster::{Cluster, busybox, nginx};
use swarm_tests::lab::{REGISTRY, wait_until};

/// For the managers and agents to find out what is wrong.
const PATIENCE: Duration = Duration::from_secs(40);

/// The page of h1 in a browser.
struct Page(Child);

impl Page {
    fn open(cluster: &Cluster) -> Result<Self> {
        let script = concat!(env!("CARGO_MANIFEST_DIR"), "/clients/causes.py");
        let mut python = cluster.command("h1", "/var/cache/swarm-lab/venv/bin/python")?;
        python.args(["-B", script]).stdin(Stdio::piped());
        Ok(Self(python.stdout(Stdio::piped()).spawn()?))
    }

    /// A click on the name shows the cause.
    fn shows(&mut self, name: &str, cause: &str) -> Result<()> {
        writeln!(self.0.stdin.as_mut().context("a pipe")?, "{name} {cause}")?;
        let mut answer = String::new();
        BufReader::new(self.0.stdout.as_mut().context("a pipe")?).read_line(&mut answer)?;
        ensure!(
            answer == "shown\n",
            "the page does not say {cause:?} of {name}"
        );
        Ok(())
    }
}

impl Drop for Page {
    fn drop(&mut self) {
        // This closes its input, at which it ends.
        let _ = self.0.wait();
    }
}

/// Returns when the explanation has the cause in its first line; the whole must fit on a screen.
fn why_says(cluster: &Cluster, host: &str, what: &[&str], cause: &str) -> Result<String> {
    let mut last = String::new();
    let found = wait_until(PATIENCE, &format!("{what:?} says {cause:?}"), || {
        last = cluster.swarm(host, &[&["why"], what].concat())?;
        let first = last.lines().next().unwrap_or_default();
        Ok(first.contains(cause).then(|| last.clone()))
    });
    let text = found.with_context(|| last.clone())?;
    ensure!(text.lines().count() <= 40, "more than a screen:\n{text}");
    Ok(text)
}

#[test]
fn ten_bad_situations_are_named_by_the_command_and_on_the_page() -> Result<()> {
    let mut cluster = Cluster::up(3, 3)?;
    let mut page = Page::open(&cluster)?;
    let mut explained = |cluster: &Cluster, host: &str, what: &[&str], cause: &str| {
        let text = why_says(cluster, host, what, cause)?;
        page.shows(what[what.len() - 1], cause).map(|()| text)
    };
    let create = |name: &str, flags: &[&str], image: &str, command: &[&str]| {
        let head = ["service", "create", "--detach", "--quiet", "--name", name];
        cluster.swarm("h1", &[&head, flags, &[image], command].concat())
    };
    let (nginx, busybox) = (nginx(), busybox());
    // No memory.
    create("fat", &["--reserve-memory", "900g"], &nginx, &[])?;
    let text = explained(
        &cluster,
        "h1",
        &["service", "fat"],
        "insufficient memory on 3 nodes",
    )?;
    ensure!(text.contains("each task reserves 900GiB"), "{text}");
    ensure!(text.contains("To do: add a node"), "{text}");
    // No node with the label.
    create(
        "picky",
        &["--constraint", "node.labels.zone==mars"],
        &nginx,
        &[],
    )?;
    let text = explained(
        &cluster,
        "h2",
        &["picky"],
        "constraint node.labels.zone==mars not met",
    )?;
    ensure!(text.contains("--label-add"), "{text}");
    // An image that is not there.
    create(
        "lost",
        &["--no-resolve-image"],
        &format!("{REGISTRY}/no-such-image"),
        &[],
    )?;
    explained(&cluster, "h1", &["service", "lost"], "No such image")?;
    // A registry that does not answer.
    create("mute", &["--no-resolve-image"], "127.0.0.1:9/nginx", &[])?;
    explained(
        &cluster,
        "h1",
        &["service", "mute"],
        "cannot pull 127.0.0.1:9/nginx",
    )?;
    // A port that a program has.
    create("front", &["--publish", "8080:80"], &nginx, &[])?;
    cluster.wait_running("h1", "front", 1)?;
    let ports = [
        "--publish",
        "mode=host,published=8080,target=80",
        "--constraint",
        "node.hostname==h1",
    ];
    create("second", &ports, &nginx, &[])
        .err()
        .context("the port is taken")?;
    cluster.host_sh("h1", "busybox nc -l -p 9090 >/dev/null 2>&1 & echo")?;
    let ports = [
        "--publish",
        "mode=host,published=9090,target=80",
        "--constraint",
        "node.hostname==h1",
    ];
    // Its agent may not have told of the program yet: then the task finds out.
    let made = create("late", &ports, &nginx, &[]);
    if made.is_ok() {
        explained(&cluster, "h1", &["service", "late"], "9090")?;
    }
    // A network without addresses.
    let subnet = [
        "network",
        "create",
        "--driver",
        "overlay",
        "--subnet",
        "10.77.0.0/29",
        "tiny",
    ];
    cluster.swarm("h1", &subnet)?;
    create(
        "many",
        &["--network", "tiny", "--replicas", "12"],
        &nginx,
        &[],
    )?;
    explained(
        &cluster,
        "h1",
        &["service", "many"],
        "no free address on network tiny",
    )?;
    let text = explained(&cluster, "h1", &["network", "tiny"], "has no address left")?;
    ensure!(text.contains("waiting for an address"), "{text}");
    // A program that ends again and again.
    create(
        "crash",
        &[],
        &busybox,
        &["sh", "-c", "echo no database; exit 3"],
    )?;
    let text = explained(&cluster, "h1", &["service", "crash"], "exit code 3")?;
    ensure!(text.contains("| no database"), "{text}");
    // One that ends although it should go on.
    create("brief", &[], &busybox, &["true"])?;
    let text = explained(
        &cluster,
        "h1",
        &["brief"],
        "exited with code 0",
    )?;
    ensure!(text.contains("--mode replicated-job"), "{text}");
    // An update to what is not there. The tasks before run on.
    create("kept", &["--replicas", "2"], &nginx, &[])?;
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
    let check = [
        "--health-cmd",
        "echo too slow; false",
        "--health-interval",
        "500ms",
        "--health-retries",
        "2",
    ];
    create("sick", &check, &busybox, &["sleep", "1000"])?;
    let text = explained(&cluster, "h1", &["service", "sick"], "health check")?;
    ensure!(text.contains("too slow"), "{text}");
    // A node that is down.
    cluster.stop("h3")?;
    let text = explained(&cluster, "h1", &["node", "h3"], "h3 is down")?;
    ensure!(text.contains("systemctl start swarmd"), "{text}");
    let page = cluster.host_sh("h1", "swarm status; echo status $?")?;
    ensure!(page.ends_with("status 2\n"), "{page}");
    for said in [
        "node h3: down",
        "service crash",
        "network tiny",
        "Survives the loss of any one node: no",
    ] {
        ensure!(page.contains(said), "{said}:\n{page}");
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
fn what_would_happen_is_told_and_what_has_happened_is_remembered() -> Result<()> {
    let mut cluster = Cluster::up(3, 3)?;
    let swarm = |args: &[&str]| cluster.swarm("h1", args);
    let image = nginx();
    swarm(&[
        "service",
        "create",
        "--quiet",
        "--name",
        "web",
        "--replicas",
        "3",
        &image,
    ])?;
    cluster.wait_running("h1", "web", 3)?;
    let page = swarm(&["status"])?;
    ensure!(
        page.contains("Survives the loss of any one node: yes"),
        "{page}"
    );
    ensure!(
        page.lines().count() < 12,
        "nearly empty when all is well:\n{page}"
    );

    let told = swarm(&["whatif", "--down", "h2"])?;
    ensure!(told.contains("web: 3 would be running"), "{told}");
    ensure!(told.contains("would move from h2 to"), "{told}");
    let told = swarm(&["whatif", "--down", "h2,h3"])?;
    ensure!(told.contains("1 of 3 managers would be left"), "{told}");
    let told = swarm(&["whatif", "--scale", "web=5"])?;
    ensure!(
        told.contains("5 would be running (3 now)"),
        "{told}"
    );
    let tasks = cluster.tasks("h1", "web")?;
    ensure!(tasks.len() == 3, "asking changes nothing: {tasks:?}");

    let before = cluster.host_sh("h1", "date -u +%Y-%m-%dT%H:%M:%S.%NZ")?;
    let before = before.trim();
    swarm(&["service", "scale", "--detach", "web=4"])?;
    cluster.wait_running("h1", "web", 4)?;
    swarm(&["node", "update", "--availability", "drain", "h3"])?;
    // Each manager has its own journal, also after a restart.
    cluster.stop("h2")?;
    cluster.start("h2")?;
    for host in ["h1", "h2"] {
        let past = wait_until(PATIENCE, "the journal has it", || {
            let past = cluster.swarm(
                host,
                &["events", "--since", "10m", "--filter", "service=web"],
            )?;
            Ok(past.contains("replicas 3 → 4").then_some(past))
        })?;
        ensure!(past.contains("task web.4 running on"), "{past}");
        let changed = cluster.swarm(host, &["diff", "--from", before])?;
        ensure!(changed.contains("Replicas 3 → 4"), "{changed}");
        ensure!(changed.contains("Availability active → drain"), "{changed}");
        let then = [
            "show",
            "--at",
            before,
            "--format",
            "{{.Spec.Mode.Replicated.Replicas}}",
            "service",
            "web",
        ];
        ensure!(cluster.swarm(host, &then)?.trim() == "3");
    }
    Ok(())
}

#[test]
fn a_rollback_and_a_global_service_without_a_node_have_their_causes() -> Result<()> {
    let cluster = Cluster::up(1, 1)?;
    let typed = |line: &str| cluster.host_sh("h1", line);
    typed("swarm service create -d --name each --mode global --constraint node.labels.x==y nginx")?;
    let text = why_says(&cluster, "h1", &["each"], "no node is eligible")?;
    ensure!(text.contains("h1: node.labels.x==y"), "{text}");

    typed("swarm service create -q --name web --stop-signal KILL busybox sleep 1000")?;
    let first = cluster.tasks("h1", "web")?.remove(0).id;
    let before = typed("date -u +%Y-%m-%dT%H:%M:%S.%NZ")?;
    let update =
        "--update-order start-first --update-failure-action rollback --rollback-monitor 1ms";
    typed(&format!(
        "! swarm service update -q {update} --args 'sh -c \"exit 7\"' web"
    ))?;
    let text = typed("swarm why web")?;
    ensure!(text.contains("rolled back: exit code 7"), "{text}");
    // The first that is told of this name afterwards is that another task has got it.
    let then = typed(&format!(
        "swarm show -f '{{{{.ID}}}}' task web.1 --at {before}"
    ))?;
    ensure!(then.trim() == first, "{then}");
    Ok(())
}
