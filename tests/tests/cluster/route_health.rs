//! The health of routes as visitors see it: findings, `route ls` and `route logs`.

use std::process::Stdio;

use anyhow::Result;
use swarm_tests::cluster::{Cluster, busybox, nginx};

use crate::https::{create_certificate, curl};
use crate::support::{Commands as _, quote};

#[test]
fn a_closed_port_and_sustained_errors_are_findings() -> Result<()> {
    let cluster = Cluster::up(2, 1)?;
    let root = create_certificate(&cluster, "create")?;
    let script = r"mkdir -p /w/cgi-bin
        printf '#!/bin/sh\necho Status: $QUERY_STRING X; echo' >/w/cgi-bin/a; chmod +x /w/cgi-bin/a
        exec httpd -f -p 8080 -h /w";
    // With a health check, a task is ready although a routed port is closed.
    let flags = "--health-cmd true --health-interval 1s --route host=shop.example,port=8080,tls-secret=pem --route shop.example/admin:5000";
    let server = format!("{flags} --init {} sh -c {}", busybox(), quote(script));
    cluster.create_service("h1", "web", 1, &server)?;
    let [h1, h2] = ["h1", "h2"].map(|via| curl(&cluster, via, &root));
    let (h1, h2, page) = (h1?, h2?, "https://shop.example/cgi-bin/a");
    for curl in [&h1, &h2] {
        cluster.wait_script("h1", &format!("{curl} -f '{page}?200'"))?;
    }
    let has = |code: &str| format!("swarm service ls | grep {code}");
    // The nodes' periods are not aligned, so errors that have only just become sustained may cease to be.
    let while_failing = |check: &str| {
        cluster.wait_script(
            "h1",
            &format!("{h1} '{page}?500'; {h2} '{page}?500'; {check}"),
        )
    };
    while_failing(&has("route-errors"))?;
    cluster.wait_script("h1", &has("route-refused"))?;
    while_failing("{ swarm status || true; } | grep '^      1. see which requests fail'")?;
    while_failing(
        "swarm route ls --format '{{.Route}}:{{.State}}:{{.Certificate}}' | xargs |
        grep -Fx 'shop.example:failing:valid shop.example/admin:refused:valid'",
    )?;
    let last =
        "swarm route logs --format json --status 2xx -n 2 shop.example | jq -r .Node | xargs";
    cluster.expect("h1", &[(last, 0, "h1 h2")])?;
    cluster.cli_fails(
        "h1",
        "route logs other.example",
        "no route has the host name",
    )?;

    let recover = format!("{h2} '{page}?200'; swarm route ls | grep 'web:8080  *ok'");
    cluster.wait_script("h1", &recover)?;
    Ok(())
}

const SITE: &str =
    "--route host=shop.example,port=80,tls-secret=pem --constraint node.role==manager";

#[test]
fn a_hung_proxy_is_replaced() -> Result<()> {
    let cluster = Cluster::up(1, 1)?;
    let root = create_certificate(&cluster, "create")?;
    cluster.create_service("h1", "web", 1, &format!("{SITE} {}", nginx()))?;
    let get = format!("{} -f https://shop.example", curl(&cluster, "h1", &root)?);
    cluster.wait_script("h1", &get)?;
    let swarmd = cluster.swarmd("h1")?;
    let owners = "ss -lntpH 'sport = 443' | grep -o 'pid=[0-9]*' | cut -c5-";
    cluster.script("h1", &format!("kill -STOP $({owners} | grep -vx {swarmd})"))?;
    // The request waits in the listening socket, which the next process inherits.
    cluster.script("h1", &format!("{get} --max-time 60"))?;
    Ok(())
}

#[test]
fn a_followed_log_has_each_request_to_a_node_that_joins_or_returns() -> Result<()> {
    let mut cluster = Cluster::up(2, 1)?;
    cluster.cli("h2", "leave")?;
    cluster.wait_script("h1", "swarm node rm --force h2")?;
    let root = create_certificate(&cluster, "create")?;
    cluster.create_service("h1", "web", 1, &format!("{SITE} {}", nginx()))?;
    let get = |cluster: &Cluster, via: &str, path: &str| {
        let curl = curl(cluster, via, &root)?;
        cluster.wait_script(
            "h1",
            &format!("{curl} https://shop.example{path} | grep nginx"),
        )
    };
    let expect = |cluster: &Cluster, paths: &str| {
        let logged = "jq -r .Path /run/followed | xargs";
        cluster.wait_script("h1", &format!("{logged} | grep -x '{paths}'"))
    };
    let follow = "exec swarm route logs --follow --status 404 --format json >/run/followed";
    let mut command = cluster.command("h1", "sh")?;
    let mut follower = command.args(["-c", follow]).stderr(Stdio::null()).spawn()?;
    get(&cluster, "h1", "/first")?;
    expect(&cluster, "/first")?;

    let token = cluster.cli("h1", "join-token --quiet worker")?;
    cluster.cli(
        "h2",
        &format!("join --token {} {}", token.trim(), cluster.addr("h1")?),
    )?;
    get(&cluster, "h2", "/joined")?;
    expect(&cluster, "/first /joined")?;

    cluster.stop("h2")?;
    get(&cluster, "h2", "/stopped")?;
    cluster.start("h2")?;
    expect(&cluster, "/first /joined /stopped")?;
    follower.kill()?;
    follower.wait()?;
    Ok(())
}

#[test]
fn a_node_without_its_certificate_is_reported_without_a_quorum() -> Result<()> {
    let mut cluster = Cluster::up(2, 2)?;
    let root = create_certificate(&cluster, "create")?;
    cluster.create_service("h1", "web", 1, &format!("{SITE} {}", nginx()))?;
    let get = format!("{} -f https://shop.example", curl(&cluster, "h1", &root)?);
    cluster.wait_script("h1", &get)?;
    cluster.kill("h2")?;
    cluster.reboot("h1")?;
    cluster.wait_script("h1", "{ swarm status || true; } | grep route-not-served")?;
    Ok(())
}
