//! Notifications and heartbeats, as their receiver sees them.

use anyhow::{Result, ensure};
use serde_json::Value;
use swarm_lab::wait_until;
use swarm_tests::cluster::{Cluster, WAIT_TIMEOUT, busybox};
use swarm_tests::webhook::{Receiver, is_one_resolved_problem};

use crate::support::Commands as _;

const HOSTS: [&str; 3] = ["h1", "h2", "h3"];

/// Waits until the last message about `subject` has `status`, and returns all messages about it
/// after the first `skip` of any subject.
fn wait_for(receiver: &Receiver, skip: usize, subject: &str, status: &str) -> Result<Vec<Value>> {
    wait_until(WAIT_TIMEOUT, &format!("{subject} is {status}"), || {
        let all = receiver.messages();
        let about = all.iter().skip(skip).filter(|it| it["subject"] == subject);
        let about: Vec<Value> = about.cloned().collect();
        ensure!(
            about.last().is_some_and(|it| it["status"] == status),
            "received {all:#?}"
        );
        Ok(Some(about))
    })
}

#[test]
fn notifications_outlive_their_leader_their_receiver_and_the_quorum() -> Result<()> {
    let mut cluster = Cluster::up(3, 3)?;
    let receiver = Receiver::start(&cluster)?;
    let (url, image) = (&receiver.url, busybox());
    let leader = cluster.leader("h1")?;
    let others: Vec<&str> = HOSTS.into_iter().filter(|host| *host != leader).collect();
    let (console, third) = (others[0], others[1]);
    cluster.host_sh(
        console,
        &format!(
            "set -e; echo {url} | swarm notify add --after 3s ops -
            swarm notify heartbeat --every 1s {url}
            swarm cluster update --task-history-limit 4
            swarm notify test
            swarm notify ls --no-trunc | grep {url}"
        ),
    )?;
    wait_for(&receiver, 0, "swarm", "test")?;

    receiver.set_down(true);
    cluster.cli_fails(console, "notify test ops", "503")?;
    let stack = format!(
        r#"{{"services": {{"app": {{"image": "{image}", "deploy": {{"placement": {{"constraints": ["node.labels.a==b"]}}}}}}}}}}"#
    );
    cluster.host_sh(
        console,
        &format!(
            "set -e; swarm service create -d --name web --constraint node.labels.a==b {image}
            echo '{stack}' | swarm stack deploy -c - --detach --rollback-on-failure --timeout 1s shop"
        ),
    )?;
    cluster.wait_script(console, "swarm status | grep 'webhook ops'")?;
    cluster.kill(&leader)?;
    receiver.set_down(false);
    wait_for(&receiver, 0, "service web", "firing")?;
    cluster.wait_script(console, "swarm service rm web")?;
    let web = wait_for(&receiver, 0, "service web", "resolved")?;
    ensure!(is_one_resolved_problem(&web), "{web:#?}");
    let all = receiver.messages();
    let is_deployment = |it: &Value| it["text"].to_string().contains("deployment 1 failed");
    ensure!(all.iter().any(is_deployment), "{all:#?}");

    cluster.kill(third)?;
    wait_for(&receiver, all.len(), "managers", "firing")?;
    let heartbeats = receiver.heartbeats();
    ensure!(heartbeats > 0, "no heartbeat has arrived");
    cluster.cli(console, "notify test")?;
    cluster.stop(console)?;
    cluster.start(console)?;
    ensure!(
        receiver.heartbeats() == heartbeats,
        "heartbeats went on without a quorum"
    );
    cluster.start(third)?;
    let quorum = wait_for(&receiver, all.len(), "managers", "resolved")?;
    ensure!(is_one_resolved_problem(&quorum), "{quorum:#?}");
    wait_until(WAIT_TIMEOUT, "heartbeats resume", || {
        Ok((receiver.heartbeats() > heartbeats).then_some(()))
    })?;

    let mut shown = cluster.host_sh(
        console,
        "set -e; swarm notify ls; swarm audit --since 1h; swarm events --since 1h; swarm info
        swarm status --format json || true
        curl -sf --unix-socket /run/swarm/docker.sock http://docker/swarm",
    )?;
    for host in HOSTS {
        shown += &cluster.log(host)?;
    }
    ensure!(!shown.contains(Receiver::SECRET), "the URL is in:\n{shown}");
    Ok(())
}
