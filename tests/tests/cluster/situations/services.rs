//! Situations in which one service has one fault.

use anyhow::Result;
use swarm_tests::cluster::busybox;

use super::{IDLE, ONCE, cluster, create, expect};
use crate::support::Commands as _;

#[test]
fn each_fault_of_a_service_is_one_finding() -> Result<()> {
    let cluster = cluster(1, 1)?;
    create(&cluster, "good", IDLE)?;
    let missing = format!("--no-resolve-image {}:none", busybox());
    let sick = "--health-cmd false --health-interval 200ms --health-retries 1";
    let third = "--replicas 3 --env SLOT={{.Task.Slot}} --stop-signal KILL busybox sh -c '[ $SLOT != 2 ] && exec sleep 1000'";
    for (situation, code, line) in [
        (
            "one of three replicas has failed",
            "non-zero-exit",
            format!("{ONCE} {third}"),
        ),
        (
            "a global service has failed, and is not restarted",
            "non-zero-exit",
            format!("--mode global {ONCE} busybox false"),
        ),
        (
            "a task runs for a while between crashes",
            "non-zero-exit",
            // With its own network, each task would add a link, and Chromium would abort its requests.
            "--network host --restart-delay 100ms busybox sh -c 'sleep 2; exit 1'".to_owned(),
        ),
        (
            "a program does not exist",
            "create-failed",
            format!("--replicas 2 {ONCE} busybox /no-such-program"),
        ),
        (
            "an image does not exist",
            "image-not-found",
            format!("--replicas 2 {missing}"),
        ),
        (
            "a service is too large for every node",
            "no-suitable-node",
            format!("--replicas 2 --reserve-memory 900g {IDLE}"),
        ),
        (
            "a health check fails",
            "unhealthy",
            format!("--replicas 2 {ONCE} {sick} {IDLE}"),
        ),
    ] {
        create(&cluster, "bad", &line)?;
        let finding = format!("error {code} service bad");
        expect(
            &cluster,
            situation,
            &[&finding],
            &[("bad", code), ("good", "")],
        )?;
        cluster.cli("h1", "service rm bad")?;
    }
    Ok(())
}

#[test]
fn failed_updates_are_findings_until_the_next_deploy() -> Result<()> {
    let cluster = cluster(1, 1)?;
    create(
        &cluster,
        "web",
        &format!("--update-monitor 1s --rollback-monitor 1s {IDLE}"),
    )?;
    cluster.wait_running("h1", "web", 1)?;
    let update = format!(
        "service update -d --no-resolve-image --image {}:none",
        busybox()
    );

    cluster.cli(
        "h1",
        &format!("{update} --update-failure-action rollback web"),
    )?;
    expect(
        &cluster,
        "an update was rolled back",
        &["note rolled-back service web"],
        &[("web", "")],
    )?;
    cluster.cli("h1", "service update -d --env-add A=1 web")?;
    expect(
        &cluster,
        "a later deploy has succeeded",
        &[],
        &[("web", "")],
    )?;

    cluster.cli("h1", &format!("{update} web"))?;
    expect(
        &cluster,
        "an update was paused, and the old task runs",
        &["warning update-stopped service web"],
        &[("web", "update-stopped")],
    )?;
    cluster.cli("h1", "service rm web")?;

    create(
        &cluster,
        "agent",
        &format!("--mode global --constraint node.labels.a==b {IDLE}"),
    )?;
    expect(
        &cluster,
        "no node is eligible for a global service",
        &["warning no-suitable-node service agent"],
        &[("agent", "no-suitable-node")],
    )
    .map(drop)
}
