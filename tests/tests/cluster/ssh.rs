//! `node add` and `-H ssh://` against hosts that have only `sshd`. The host h4 is the user's laptop.

use std::collections::BTreeMap;
use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use swarm_lab::wait_until;
use swarm_tests::acme_ca::Ca;
use swarm_tests::cluster::{WAIT_TIMEOUT, busybox};
use swarm_tests::engine::Engine;
use swarm_tests::machines::Machines;
use swarm_tests::visitor::Visitor;

use crate::support::Commands as _;
use crate::tutorial::{LAPTOP, TUTORIAL, commands};

const DEPLOY: &str = "swarm deploy";
const DEPLOY_BROKEN: &str = r#"swarm deploy; echo "exit status $?""#;

/// Runs the laptop's commands of the tutorial, with `add_flags` for `node add`, and checks the site.
/// Returns the CA and the laptop's Docker.
pub(crate) fn follow_tutorial(lab: &mut Machines, add_flags: &str) -> Result<(Ca, Engine)> {
    let ca = Ca::start(&lab.cluster, "h2", 86_400)?;
    let docker = Engine::start(&lab.cluster, "h4")?;
    docker.docker(&["pull", &busybox()])?;
    docker.docker(&["tag", &busybox(), "busybox"])?;
    lab.env += &format!(
        "; export DOCKER_HOST=unix://{} CURL_CA_BUNDLE={}",
        docker.socket().display(),
        ca.root()
    );
    let file = TUTORIAL
        .split("```yaml\n")
        .nth(1)
        .and_then(|rest| rest.split("```").next());
    std::fs::write(
        format!("{}/compose.yaml", lab.dir),
        file.context("no Compose file")?,
    )?;
    let steps: Vec<_> = commands(TUTORIAL)?
        .into_iter()
        .filter(|(host, _)| *host == LAPTOP)
        .map(|it| it.1)
        .collect();
    let mut outputs = BTreeMap::new();
    let mut visitor = None;
    for step in steps {
        if step == DEPLOY {
            lab.run(&format!("swarm cluster update {}", ca.flags()))?;
        } else if step == DEPLOY_BROKEN {
            visitor = Some(Visitor::start(&lab.cluster, "h4", "h3", &ca.root())?);
        }
        let output = lab.run(&step.replace("node add", &format!("node add {add_flags}")))?;
        ensure!(
            !step.starts_with("curl") || output.ends_with("Hello"),
            "{output}"
        );
        outputs.insert(step, output);
    }
    let seen = visitor.context("no broken release")?.stop()?;
    ensure!(
        seen == "1 1",
        "numbers of certificates and releases: {seen}"
    );
    let (good, broken) = (&outputs[DEPLOY], &outputs[DEPLOY_BROKEN]);
    ensure!(good.ends_with("https://shop.example"), "{good}");
    for text in [
        "cannot reach the database",
        "rolled back",
        "non-zero exit (3)",
    ] {
        ensure!(broken.contains(text), "{broken}");
    }
    ensure!(broken.ends_with("exit status 1"), "{broken}");
    let history = &outputs["swarm stack history shop"];
    ensure!(
        history.lines().all(|it| it.chars().count() <= 100),
        "{history}"
    );
    let logs = &outputs["swarm stack logs shop"];
    ensure!(logs.contains("| cannot reach the database"), "{logs}");
    lab.run("sed -i '$d' site/Dockerfile")?;
    Ok((ca, docker))
}

#[test]
fn the_tutorial_leads_from_fresh_machines_to_an_https_site() -> Result<()> {
    let mut lab = Machines::up()?;
    let (ca, _docker) = follow_tutorial(&mut lab, "")?;
    let deploy = "swarm -H ssh://root@a.example stack deploy -c compose.yaml shop";
    lab.prints(
        "swarm -H ssh://b.example node ls | grep -cE 'Ready.*(Leader|Reachable)'",
        "3",
    )?;
    lab.prints(deploy, "Nothing to change.")?;
    let dry_run = deploy.replace(" -c compose", " --dry-run -c other");
    lab.prints(
        &format!("cp compose.yaml other.yaml; {dry_run}"),
        "unless a build",
    )?;
    let typo = format!("sed -i s/x-routes/x-route/ other.yaml; {dry_run}");
    lab.prints(&typo, "x-route: is ignored")?;

    // A changed file costs one layer, and no request.
    let visitor = Visitor::start(&lab.cluster, "h4", "h3", &ca.root())?;
    lab.run("echo Again >site/index.html")?;
    lab.prints(&deploy.replace(" -c", " --detach=false -c"), "Sent 1 of ")?;
    lab.prints("curl -fsS https://shop.example", "Again")?;
    ensure!(visitor.stop()? == "1 2");

    // The names of failed builds and missing files are reported.
    lab.prints(
        &format!("echo BAD >site/Dockerfile; ! {deploy}"),
        "services.web.build: `docker build` failed",
    )?;
    lab.prints(&format!("rm -r site; ! {deploy}"), "--no-build")?;
    lab.prints(
        &deploy.replace(" -c", " --no-build -c"),
        "Nothing to change.",
    )?;
    lab.prints(
        "! swarm -H ssh://a.example image push absent",
        "`docker save` failed",
    )?;
    the_context_outlives_its_first_manager(&lab)
}

fn the_context_outlives_its_first_manager(lab: &Machines) -> Result<()> {
    lab.prints("swarm volume ls", "Showing only h1, one of 3 nodes")?;
    lab.cluster.script(
        "h1",
        "cd /run/swarm; for s in *.sock; do mv $s $s.hidden; done",
    )?;
    lab.prints("! swarm node ps", "pass `-H ssh://")?;
    lab.cluster.script(
        "h1",
        "cd /run/swarm; for s in *.hidden; do mv $s ${s%.hidden}; done",
    )?;
    // The machine does not refuse connections, so they time out.
    lab.cluster.script("h1", "ip link set eth0 down")?;
    let started = Instant::now();
    let output = lab.prints("swarm stack ls", "shop")?;
    ensure!(started.elapsed().as_secs() < 25, "{:?}", started.elapsed());
    ensure!(
        output.contains("Cannot connect to ssh://root@a.example"),
        "{output}"
    );
    lab.cluster
        .script("h2", &format!("swarm create --name box {}", busybox()))?;
    // On a busy machine, the login to the second manager may time out too.
    wait_until(WAIT_TIMEOUT, "the container's node is named", || {
        let advice = "box is a standalone container on ssh://";
        lab.prints("! swarm cp compose.yaml box:/", advice)
            .map(Some)
    })
    .map(drop)
}

#[test]
fn node_add_checks_first_and_changes_nothing_the_second_time() -> Result<()> {
    let lab = Machines::up()?;
    let add = "swarm node add root@a.example b.example";
    lab.prints(
        "! swarm -H ssh://a.example info",
        "swarm is not installed there",
    )?;
    lab.prints("! swarm node add a.example:23", "check that sshd runs")?;
    lab.prints("! swarm node add a.example root@a.example", "listed twice")?;
    lab.prints(
        &format!("mv user kept; cp other user; mv user.pub kept.pub; ! {add}"),
        "b.example: the machine refused your SSH key",
    )?;
    lab.run("mv kept user; mv kept.pub user.pub")?;
    lab.cluster.script(
        "h2",
        "ip link add taken type vxlan id 1 dstport 4789; ip link set taken up",
    )?;
    lab.prints(&format!("! {add}"), "b.example: UDP port 4789 is in use")?;
    lab.cluster.script("h1", "[ ! -e /usr/local/bin/swarmd ]")?;
    lab.cluster.script("h2", "ip link del taken")?;

    // A second address does not keep the first machine from choosing one.
    lab.cluster
        .script("h1", "ip addr add 192.0.2.9/24 dev eth0")?;
    let added = lab.prints(add, "b.example: joined the swarm as a worker")?;
    ensure!(added.contains("Next, run `swarm deploy`"), "{added}");
    lab.prints("swarm context show", "a.example")?;
    // A child of swarmd has the same command line until it executes its program.
    let state = "stat -c '%n %i %s %z' /usr/local/bin /usr/local/bin/*; pgrep --oldest --ns $$ --nslist net -f '^swarmd$'";
    let before = lab.cluster.script("h1", state)?;
    let again = "root@a.example: is already a manager of the swarm\nb.example: is already a worker of the swarm";
    for _ in 0..2 {
        assert_eq!(lab.run(&format!("{add} 2>/dev/null"))?.trim(), again);
        assert_eq!(lab.cluster.script("h1", state)?, before);
    }
    lab.prints(
        "! swarm --context default node add b.example c.example",
        "list a running manager",
    )?;

    lab.run("swarm context create prod ssh://root@a.example; swarm context use prod")?;
    lab.prints(
        "swarm node add --role manager c.example",
        "joined the swarm as a manager",
    )?;
    lab.prints("swarm context ls", "prod *")?;
    assert_eq!(
        lab.run("swarm context ls --format '{{.Name}} {{json .Hosts}}' | tail -n 2")?,
        "a.example [\"ssh://root@a.example\",\"ssh://c.example\"]\nprod [\"ssh://root@a.example\"]"
    );
    lab.prints(
        "! swarm --context default node ls",
        "unix:///run/swarm/swarm.sock",
    )?;
    lab.prints(
        "! swarm node ls --socket /run/swarm/swarm.sock",
        "unix:///run/swarm/swarm.sock",
    )?;
    let image = busybox();
    lab.prints(
        &format!("echo abc | swarm run -i --rm {image} tr a-c A-C"),
        "ABC",
    )?;
    lab.prints(&format!("swarm service create -q --update-monitor 0s --init --name far --constraint node.hostname==h2 {image} sleep 600; swarm exec far.1 echo there"), "there")?;
    lab.run("swarm node demote h3; swarm node rm --force h3")?;
    lab.prints(
        "! swarm node add c.example",
        "run `swarm -H ssh://c.example leave --force`",
    )?;
    lab.prints("! swarm -H root@a.example ps", "ssh://root@a.example")?;
    lab.run("swarm context rm prod")?;
    lab.prints("swarm context show", "default")?;

    // Docker's client does not tolerate output from login scripts.
    lab.cluster.script("h1", "rm /root/.bashrc")?;
    lab.prints("docker -H ssh://root@a.example service ls", "far")?;
    lab.prints("! ssh a.example docker ps", "Docker is not installed")?;
    Ok(())
}
