//! The readiness of routed tasks, and the HTTP and TCP health checks that nodes perform.

use anyhow::{Result, ensure};
use swarm_tests::cluster::{Cluster, busybox};
use swarm_tests::visitor::Visitor;

use crate::https::{create_certificate, curl};
use crate::support::{Commands as _, quote};

/// Returns the image and the command of a web server that listens on `$AT` once `$GATE` exists.
fn server() -> String {
    let script = "mkdir -p /w/dir; hostname >/w/index.html
        until [ -e ${GATE:-/} ]; do sleep 0.1; done; exec httpd -f -p ${AT:-80} -h /w";
    format!("--init {} sh -c {}", busybox(), quote(script))
}

#[test]
fn a_routed_task_replaces_its_predecessor_only_once_it_listens() -> Result<()> {
    let mut cluster = Cluster::up(1, 1)?;
    let root = create_certificate(&cluster, "create")?;
    let flags = "--route host=shop.example,port=80,tls-secret=pem --update-order start-first \
        --update-monitor 1s --update-failure-action rollback --rollback-order start-first --rollback-monitor 1s";
    cluster.create_service("h1", "web", 1, &format!("{flags} {}", server()))?;
    let curl = curl(&cluster, "h1", &root)?;
    cluster.wait_script("h1", &format!("{curl} -f https://shop.example"))?;
    let visitor = Visitor::start(&cluster, "h1", "h1", &root)?;
    let state = "service inspect --format {{.UpdateStatus.State}} web";

    cluster.cli(
        "h1",
        "service update -d --env-add GATE=/go --container-label-add slow=1 web",
    )?;
    cluster.wait_output(
        "h1",
        "service ps --no-trunc web",
        "waiting for port 80 to accept connections within 300s",
    )?;
    cluster.wait_output("h1", "status", "waiting for port 80")?;
    cluster.kill("h1")?;
    cluster.start("h1")?;
    cluster.wait_output("h1", state, "updating")?;
    cluster.wait_script("h1", "docker exec $(docker ps -qf label=slow) touch /go")?;
    cluster.wait_output("h1", state, "completed")?;

    let loopback =
        "--env-rm GATE --env-add AT=127.0.0.1:80 --health-interval 1s --health-retries 2";
    cluster.cli("h1", &format!("service update -d {loopback} web"))?;
    cluster.wait_output("h1", state, "rollback_completed")?;
    cluster.wait_output(
        "h1",
        "service ps --no-trunc web",
        "port 80 accepted no connection within 2s",
    )?;
    ensure!(visitor.stop()? == "1 2");
    Ok(())
}

#[test]
fn a_route_keeps_its_port_until_a_task_listens_on_the_new_one() -> Result<()> {
    let cluster = Cluster::up(1, 1)?;
    let root = create_certificate(&cluster, "create")?;
    let route = "host=shop.example,tls-secret=pem,port";
    let flags = format!(
        "--route {route}=80 --health-http 80 --health-interval 1s --update-order start-first \
        --update-monitor 1s --update-failure-action rollback --rollback-monitor 1s {}",
        server()
    );
    cluster.create_service("h1", "web", 1, &flags)?;
    let curl = curl(&cluster, "h1", &root)?;
    cluster.wait_script("h1", &format!("{curl} -f https://shop.example"))?;
    let visitor = Visitor::start(&cluster, "h1", "h1", &root)?;

    let update = format!("service update --route-add {route}=81");
    cluster.cli("h1", &format!("{update} -d web"))?;
    let state = "service inspect --format {{.UpdateStatus.State}} web";
    cluster.wait_output("h1", state, "rollback_completed")?;
    cluster.cli(
        "h1",
        &format!("{update} --env-add AT=81 --health-http 81 web"),
    )?;
    ensure!(visitor.stop()? == "1 2");
    Ok(())
}

/// GoogleContainerTools/distroless#183: a health check needed a program in the image.
#[test]
fn the_node_performs_http_and_tcp_checks() -> Result<()> {
    let cluster = Cluster::up(1, 1)?;
    let with = |check: &str| {
        format!(
            "{check} --health-interval 300ms --health-start-period 1m {}",
            server()
        )
    };
    cluster.create_service("h1", "web", 1, &with("--health-http 80/index.html"))?;
    cluster.script("h1", "docker service update -d --label-add a=b web")?;
    cluster.wait_output("h1", "service inspect --pretty web", "80/index.html")?;
    cluster.cli("h1", "exec web.1 rm /w/index.html")?;
    cluster.wait_output("h1", "service ps --no-trunc web", "returned 404")?;

    for (name, check, why) in [
        (
            "moved",
            "--health-http 80/dir",
            "redirects are not followed",
        ),
        // The node's own swarmd listens on this port, but the task does not.
        ("closed", "--health-tcp 2377", "cannot connect to port 2377"),
    ] {
        cluster.cli(
            "h1",
            &format!("service create -d --name {name} {}", with(check)),
        )?;
        cluster.wait_output("h1", &format!("service ps --no-trunc {name}"), why)?;
    }
    cluster.cli("h1", "service update -d --health-tcp '' closed")?;
    cluster.wait_running("h1", "closed", 1)?;

    cluster.cli(
        "h1",
        &format!("run -d {}", with("--name alone --health-tcp 80")),
    )?;
    cluster.wait_script(
        "h1",
        "docker inspect -f '{{.State.Health.Status}}' alone | grep -x healthy",
    )?;
    for command in ["service create", "run"] {
        let line = format!("{command} -d {}", with("--network host --health-tcp 80"));
        cluster.cli_fails("h1", &line, "use a health check command")?;
    }
    Ok(())
}
