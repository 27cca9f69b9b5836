//! `--prefer-backends`, judged by which nodes answer.

use anyhow::{Result, ensure};
use swarm_lab::wait_until;
use swarm_tests::cluster::{Cluster, WAIT_TIMEOUT, busybox};
use swarm_tests::visitor::Visitor;

use crate::https::{create_certificate, curl};
use crate::support::{Commands as _, quote};

/// Waits until exactly `nodes` answer on h2: at the virtual IP, the published port and the route.
fn wait_answers(cluster: &Cluster, root: &str, nodes: &str) -> Result<()> {
    let repeat = |get: &str| {
        format!("for _ in 1 2 3 4 5 6; do {get} || echo failed; done | sort -u | xargs")
    };
    let vip = quote(&repeat("timeout 5 wget -qO- http://web"));
    for script in [
        format!("swarm exec client sh -c {vip}"),
        format!("swarm exec alone sh -c {vip}"),
        repeat(&format!("curl -sm 5 http://{}:8080", cluster.addr("h2")?)),
        repeat(&format!(
            "{} https://shop.example",
            curl(cluster, "h2", root)?
        )),
    ] {
        wait_until(WAIT_TIMEOUT, &script, || {
            let found = cluster.script("h2", &script)?;
            ensure!(found == nodes, "{found} answered instead of {nodes}");
            Ok(Some(()))
        })?;
    }
    Ok(())
}

/// Starts `web` on three nodes, and its clients on h2. Also returns the root certificate.
fn deploy() -> Result<(Cluster, String)> {
    let cluster = Cluster::up(3, 1)?;
    let (root, image) = (create_certificate(&cluster, "create")?, busybox());
    cluster.cli("h1", "network create --driver overlay --attachable net")?;
    let flags = "--init --mode global --network net --prefer-backends node --publish 8080:80 \
        --route host=shop.example,port=80,tls-secret=pem --env NODE={{.Node.Hostname}} \
        --update-monitor 1s --restart-delay 10m";
    let serve = quote("echo $NODE >/tmp/index.html; exec httpd -f -h /tmp");
    cluster.create_service("h1", "web", 3, &format!("{flags} {image} sh -c {serve}"))?;
    let idle = format!("--init --network net {image} sleep 600");
    cluster.create_service(
        "h1",
        "client",
        1,
        &format!("--constraint node.hostname==h2 {idle}"),
    )?;
    cluster.cli("h2", &format!("run -d --name alone {idle}"))?;
    wait_answers(&cluster, &root, "h2")?;
    Ok((cluster, root))
}

#[test]
fn an_update_fails_no_request_and_an_unreachable_site_is_skipped() -> Result<()> {
    let (mut cluster, root) = deploy()?;
    let check = "--health-cmd 'wget -qO- 127.0.0.1' --health-interval 1s";
    let port = format!("curl -fsSm 5 http://{}:8080", cluster.addr("h2")?);
    let script = format!(
        "touch /run/visiting; while [ -e /run/visiting ]; do
            {port} || echo failed; swarm exec alone timeout 5 wget -qO- http://web || echo failed
        done >/run/answers 2>&1 </dev/null &"
    );
    cluster.script("h2", &script)?;
    let visitor = Visitor::start(&cluster, "h1", "h2", &root)?;
    cluster.script("h1", &format!("swarm service update {check} web"))?;
    visitor.stop()?;
    let answers = cluster.script("h2", "rm /run/visiting; sort -u /run/answers")?;
    ensure!(
        answers.contains("h2") && !answers.contains("failed"),
        "{answers}"
    );
    wait_answers(&cluster, &root, "h2")?;

    cluster.script(
        "h1",
        "for n in h2 h3; do swarm node update --label-add site=a $n; done",
    )?;
    cluster.script("h2", "swarm exec web kill 1 || true")?;
    wait_answers(&cluster, &root, "h3")?;
    // No manager marks h3 down.
    cluster.kill("h1")?;
    cluster.cut("h3", "h1")?;
    cluster.cut("h3", "h2")?;
    wait_answers(&cluster, &root, "h1")?;
    cluster.heal()?;
    wait_answers(&cluster, &root, "h3")
}

#[test]
fn the_nearest_tasks_answer_and_others_take_over_without_a_manager() -> Result<()> {
    let (mut cluster, root) = deploy()?;
    cluster.wait_script(
        "h2",
        "[ $(swarm exec client nslookup -type=a tasks.web. | grep -c ^Name) = 3 ]",
    )?;

    let tasks = cluster.script("h1", "swarm service ps -q web | sort")?;
    for (change, nodes) in [
        (
            "docker service update -d --label-add swarm.prefer-backends=any web",
            "h1 h2 h3",
        ),
        ("swarm service update -d --prefer-backends site web", "h2"),
        (
            "for n in h2 h3; do swarm node update --label-add site=a $n; done",
            "h2 h3",
        ),
        ("swarm service update -d --prefer-backends node web", "h2"),
    ] {
        cluster.script("h1", change)?;
        wait_answers(&cluster, &root, nodes)?;
    }
    ensure!(cluster.script("h1", "swarm service ps -q web | sort")? == tasks);
    cluster.script("h1", "docker service update -d --label-add a=b web")?;
    cluster.script(
        "h1",
        "swarm service inspect --format '{{.Spec.PreferBackends}}' web | grep -x node",
    )?;
    cluster.cli_fails("h1", "service update --prefer-backends rack web", "site")?;

    cluster.kill("h1")?;
    for (failing, next) in [("h2", "h3"), ("h3", "h1")] {
        // The command may end with its container.
        cluster.script(failing, "swarm exec web kill 1 || true")?;
        wait_answers(&cluster, &root, next)?;
    }
    Ok(())
}
