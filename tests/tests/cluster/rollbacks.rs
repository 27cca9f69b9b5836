//! What real clients show of releases: kept digests, and rollbacks of jobs.

use anyhow::{Result, ensure};
use swarm_tests::cluster::{Cluster, busybox};

use crate::support::Commands as _;

#[test]
fn no_command_replaces_a_task_or_a_digest_because_the_registry_is_down() -> Result<()> {
    let (cluster, image) = (Cluster::up(1, 1)?, busybox());
    let file = format!(
        "version: '3.8'\nservices:\n  app: {{image: {image}, command: sleep 999, init: true}}\n"
    );
    std::fs::write(swarm_lab::host_dir("h1").join("run/app.yaml"), file)?;
    let deploy = "stack deploy -c /run/swarm/app.yaml";
    cluster.script(
        "h1",
        &format!("swarm {deploy} ours; docker {deploy} theirs"),
    )?;
    let describe = |service| {
        cluster.wait_running("h1", service, 1)?;
        let format =
            "{{json .Spec.TaskTemplate.Placement}} {{.Spec.TaskTemplate.ContainerSpec.Image}}";
        let script =
            format!("swarm service inspect -f '{format}' {service}; swarm service ps -q {service}");
        cluster.script("h1", &script)
    };
    let before = [describe("ours_app")?, describe("theirs_app")?];
    ensure!(
        before.iter().all(|it| it.contains("@sha256:")),
        "{before:?}"
    );
    cluster.stop_registry()?;
    for command in [
        format!("swarm {deploy} ours"),
        format!("swarm service update -d --image {image} ours_app"),
        format!("docker {deploy} theirs"),
        format!("docker service update -d --image {image} theirs_app"),
    ] {
        let output = cluster.script("h1", &format!("{command} 2>&1"))?;
        ensure!(
            output.contains("keeps the deployed image"),
            "{command}: {output}"
        );
        let after = [describe("ours_app")?, describe("theirs_app")?];
        ensure!(after == before, "{command}: {before:?} became {after:?}");
    }
    Ok(())
}

#[test]
fn a_docker_client_waits_for_scaling_and_not_for_a_job_that_is_rolled_back() -> Result<()> {
    let (cluster, image) = (Cluster::up(1, 1)?, busybox());
    let script = format!(
        "docker service create -q --name job --mode replicated-job {image} true
        docker service update -q --env-add RELEASE=2 job
        timeout 30 docker service rollback -q job
        [ $(swarm service ps -q job | wc -l) = 2 ]

        swarm service create -q --name web --init --update-monitor 1s --health-cmd 'test -e /ready' \
            --health-start-interval 200ms --health-start-period 1m {image} sh -c 'sleep 1; touch /ready; sleep 999'
        swarm service update -q --force web
        docker service scale web=2
        swarm service ls --filter name=web | grep 2/2"
    );
    cluster.script("h1", &script).map(drop)
}
