//! What clients see while a service's outdated tasks leave.

use anyhow::Result;
use swarm_tests::cluster::Cluster;

use crate::https::{create_certificate, curl};
use crate::support::Commands as _;

/// A web server whose `/cgi-bin/slow` responds once the host has `/run/gate/open`.
const SITE: &str = r##"--name web --route host=shop.example,port=80,tls-secret=pem --init --update-monitor 1ms \
    --constraint node.hostname==h2 --mount type=bind,bind-create-src,src=/run/gate,dst=/gate busybox sh -c '
    mkdir -p /w/cgi-bin; cd /w; hostname | tee index.html >admin
    printf "#!/bin/sh\ntouch /gate/asked; until [ -e /gate/open ]; do sleep 0.1; done; echo; echo finished" >cgi-bin/slow
    chmod +x cgi-bin/slow; exec httpd -f'"##;

/// Returns a cluster with the site, and the `curl` command that reaches it.
fn site(flags: &str) -> Result<(Cluster, String)> {
    let cluster = Cluster::up(2, 1)?;
    let root = create_certificate(&cluster, "create")?;
    cluster.script(
        "h1",
        &format!("swarm network create -d overlay net; swarm service create {flags} {SITE}"),
    )?;
    let curl = curl(&cluster, "h1", &root)?;
    cluster.wait_script("h1", &format!("{curl} -f https://shop.example"))?;
    Ok((cluster, curl))
}

#[test]
fn a_kept_connection_does_not_delay_the_restart_of_a_sole_task() -> Result<()> {
    let cluster = Cluster::up(1, 1)?;
    cluster.script("h1", "swarm network create -d overlay net
        swarm service create --name db --network net --stop-grace-period 1h --update-monitor 1ms redis
        swarm service create -d --name user --network net --init busybox sh -c 'while echo PING; do sleep 0.1; done | nc db 6379'")?;
    cluster.wait_output("h1", "service logs user", "PONG")?;
    cluster
        .script("h1", "timeout 60 swarm service update --force db")
        .map(drop)
}

#[test]
fn a_sole_task_serves_new_clients_while_a_routed_request_finishes() -> Result<()> {
    let (cluster, curl) = site("--network net -p 8080:80 --stop-grace-period 1h")?;
    cluster.client("h1", "user", "h1", "net")?;
    cluster.script(
        "h1",
        &format!(
            "{curl} -m 300 -d x https://shop.example/cgi-bin/slow >/run/slow 2>&1 </dev/null &"
        ),
    )?;
    cluster.wait_script("h2", "[ -e /run/gate/asked ]")?;
    let old = cluster.wait_running("h1", "web", 1)?.remove(0).id;
    cluster.cli("h1", "service update -d --force web")?;
    cluster.wait_output("h1", &format!("inspect {old}"), "to close")?;
    let addr = cluster.addr("h1")?;
    cluster.script(
        "h1",
        &format!(
            "{curl} -f https://shop.example; curl -sSf {addr}:8080; swarm exec user wget -qO- web"
        ),
    )?;
    cluster.script("h2", "touch /run/gate/open")?;
    cluster.wait_script("h1", "grep finished /run/slow")?;
    cluster
        .wait_script(
            "h1",
            &format!("{curl} -f https://shop.example | grep -v {old:.12}"),
        )
        .map(drop)
}

#[test]
fn an_access_rule_stays_until_its_tasks_have_left() -> Result<()> {
    let (cluster, curl) = site("--route host=shop.example,path=/admin,port=80,allow=192.0.2.1")?;
    let expect = |path: &str, code: u16| {
        format!("{curl} -o /dev/null -w '%{{http_code}}' https://shop.example/{path} | grep {code}")
    };
    // The old task stays, because the new one has no node. The added route shows that the change has arrived.
    cluster.script("h1", "swarm node update --availability pause h2
        swarm service update -d --force --route-rm shop.example/admin --route-add host=shop.example,path=/new,port=80,allow=192.0.2.1 web")?;
    cluster.wait_script("h1", &expect("new", 403))?;
    cluster.script("h1", &expect("admin", 403))?;
    cluster.cli("h1", "node update --availability active h2")?;
    cluster.wait_script("h1", &expect("admin", 200))?;
    // A change that replaces no task applies at once.
    cluster.cli("h1", "service update -d --route-rm shop.example/new web")?;
    cluster.wait_script("h1", &expect("new", 404)).map(drop)
}
