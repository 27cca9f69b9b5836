//! `--prefer-backends`, judged by which nodes answer.

use anyhow::{Result, ensure};
use swarm_tests::cluster::{Cluster, WAIT_TIMEOUT, busybox};
use swarm_tests::lab::wait_until;
use swarm_tests::visitor::Visitor;

use crate::https::{create_certificate, curl};
use crate::support::{Commands as _, quote};

/// Waits until exactly `nodes` answer on h2: at the virtual IP, the published port and the route.
fn wait_answers(cluster: &Cluster, root: &str, nodes: &str) -> Result<()> {
    let repeat = |get: &str| {
        format!("for _ in 1 2 3 4 5 6; do {get} || echo failed; done | sort -u | xargs")
    };
    let vip = quote(&repeat("wget -qO- http://web"));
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

#[test]
fn the_nearest_tasks_answer_and_others_take_over_without_a_manager() -> Result<()> {
    let mut cluster = Cluster::up(3, 1)?;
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

    let visitor = Visitor::start(&cluster, "h1", "h2", &root)?;
    cluster.cli("h1", "service update --force web")?;
    visitor.stop()?;
    wait_answers(&cluster, &root, "h2")?;

    cluster.kill("h1")?;
    for (failing, next) in [("h2", "h3"), ("h3", "h1")] {
        // The command may end with its container.
        cluster.script(failing, "swarm exec web kill 1 || true")?;
        wait_answers(&cluster, &root, next)?;
    }
    Ok(())
}
