//! Options of services that reach the runtime: tmpfs options, security options and reserved GPUs.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};
use swarm_lab::wait_until;
use swarm_tests::cluster::{Cluster, WAIT_TIMEOUT, busybox};

use crate::support::Commands as _;

/// Waits until the service has logged `count` lines, and returns them.
fn logged(cluster: &Cluster, service: &str, count: usize) -> Result<BTreeSet<String>> {
    wait_until(WAIT_TIMEOUT, "the tasks have reported", || {
        let log = cluster.cli("h1", &format!("service logs --raw {service}"))?;
        Ok((log.lines().count() == count).then(|| log.lines().map(str::to_owned).collect()))
    })
}

#[test]
fn services_get_tmpfs_options_and_their_reserved_gpus() -> Result<()> {
    let mut cluster = Cluster::up(2, 1)?;
    let image = busybox();
    let args = format!(
        "--mount type=tmpfs,dst=/t,tmpfs-options=exec,tmpfs-options=uid=7 --init {image} sh \
         -c 'cp /bin/busybox /t/stat; /t/stat -c %u /t; sleep 1000000'"
    );
    cluster.create_service("h1", "scratch", 1, &args)?;
    let lines = logged(&cluster, "scratch", 1)?;
    ensure!(lines.contains("7"), "{lines:?}");

    let unknown = format!("service create --detach --security-opt fast {image} true");
    cluster.cli_fails("h1", &unknown, "invalid --security-opt")?;

    // Only one of the two GPUs has a CDI device.
    let settings = r#"mkdir -p /etc/swarm/cdi
        echo 'generic-resources = ["gpu=red", "gpu=blue"]
        cdi-spec-dirs = ["/etc/swarm/cdi"]' >>/etc/swarm/swarmd.toml
        cat >/etc/swarm/cdi/cards.yaml <<'END'
kind: example.com/gpu
devices:
- name: red
  containerEdits: {deviceNodes: [{path: /dev/red, hostPath: /dev/zero}]}
END"#;
    cluster.host_sh("h2", settings)?;
    cluster.stop("h2")?;
    cluster.start("h2")?;
    let args = format!(
        "--replicas 2 --generic-resource gpu=1 --init {image} sh \
         -c 'echo $DOCKER_RESOURCE_GPU $(ls /dev | grep ^red); sleep 1000000'"
    );
    cluster.create_service("h1", "before", 2, &args)?;
    let lines = logged(&cluster, "before", 2)?;
    ensure!(lines.iter().eq(["blue", "red"]), "{lines:?}");
    cluster.cli("h1", "service rm before")?;
    cluster.cli("h1", "cluster update --allow gpus")?;
    cluster.create_service("h1", "after", 2, &args)?;
    let lines = logged(&cluster, "after", 2)?;
    ensure!(lines.iter().eq(["blue", "red red"]), "{lines:?}");
    Ok(())
}
