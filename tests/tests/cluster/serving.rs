//! When a task serves, as its peers and the waiting commands see it.

use anyhow::Result;
use swarm_tests::cluster::{Cluster, busybox};

use crate::support::Commands as _;

#[test]
fn members_reach_each_other_under_their_service_names_before_they_are_healthy() -> Result<()> {
    let mut cluster = Cluster::up(2, 1)?;
    let member = |name: &str, peer: &str, host: &str| {
        serde_json::json!({
            "image": busybox(), "hostname": name, "init": true,
            "command": ["sh", "-c", "hostname >index.html; exec httpd -f"],
            "healthcheck": {"test": format!("timeout 2 wget -qO- {peer} | grep {peer}")},
            "deploy": {
                "placement": {"constraints": [format!("node.hostname=={host}")]},
                "update_config": {"monitor": "1s"},
            },
        })
    };
    let file = serde_json::json!({"services": {"n1": member("n1", "n2", "h1"), "n2": member("n2", "n1", "h2")}});
    cluster.script(
        "h1",
        &format!("echo '{file}' | swarm stack deploy --detach=false --timeout 60s -c - pair"),
    )?;

    cluster.kill("h2")?;
    let removal = "timeout 60 swarm stack rm --detach=false pair 2>/run/said; grep 'node h2 is down' /run/said";
    cluster.script("h1", removal).map(drop)
}

#[test]
fn a_successor_serves_once_it_listens_where_its_predecessor_did() -> Result<()> {
    let cluster = Cluster::up(1, 1)?;
    let server = "sh -c 'hostname >index.html; until [ -e /gate/open ]; do sleep 0.1; done; exec httpd -f -p 81'";
    cluster.script("h1", &format!(
        "mkdir /run/gate; touch /run/gate/open; swarm network create -d overlay net
        swarm service create --name web --network net --init --update-order start-first --update-monitor 1s \
            --mount type=bind,src=/run/gate,dst=/gate,readonly {} {server}",
        busybox()
    ))?;
    cluster.client("h1", "user", "h1", "net")?;
    let answers = "swarm exec user sh -ec 'for n in $(seq 8); do wget -qO- web:81; done' >/run/answers; sort -u /run/answers";
    let first = cluster.script("h1", answers)?;

    cluster.script(
        "h1",
        "rm /run/gate/open; swarm service update -d --force web",
    )?;
    cluster.wait_running("h1", "web", 2)?;
    anyhow::ensure!(cluster.script("h1", answers)? == first);

    let overridden = "{ until swarm service inspect web | grep -q V=2; do sleep 0.1; done
            swarm service update -d --env-add V=3 web; } &
        swarm service update --env-add V=2 --update-monitor 1m web";
    cluster.script_fails(
        "h1",
        overridden,
        "another command has replaced this version",
    )?;
    let relabelled = "{ until swarm service inspect web | grep -q first; do sleep 0.1; done
            swarm service update -d --label-add a=second web; } &
        swarm service update --label-add a=first web";
    cluster.script_fails("h1", relabelled, "another command has changed its label a")?;
    let activated = "{ until swarm node ls | grep -q Drain; do sleep 0.1; done
            swarm node update --availability active h1; } &
        swarm node drain --wait h1";
    cluster.script_fails("h1", activated, "another command has ended the drain of h1")
}
