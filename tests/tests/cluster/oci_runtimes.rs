//! External OCI runtimes, selected with the `oci-runtime` setting.

use anyhow::{Context as _, Result, ensure};
use swarm_lab::{host_dir, wait_until};
use swarm_tests::cluster::{Cluster, WAIT_TIMEOUT, busybox};

use crate::support::Commands as _;

#[test]
fn containers_run_with_runc_and_crun() -> Result<()> {
    let mut cluster = Cluster::up(2, 1)?;
    let config = host_dir("h2").join("etc/swarmd.toml");
    let plain = std::fs::read_to_string(&config)?;
    cluster.stop("h2")?;
    // A missing runtime fails the start of swarmd, rather than every task.
    std::fs::write(&config, format!("oci-runtime = \"/nowhere/crun\"\n{plain}"))?;
    let error = cluster
        .start("h2")
        .err()
        .context("swarmd started without it")?;
    ensure!(
        format!("{error:#}").contains("oci-runtime: /nowhere/crun: No such file or directory"),
        "{error:#}"
    );
    cluster.cli("h1", "network create --driver overlay net")?;
    for engine in ["/usr/sbin/runc", "/usr/bin/crun"] {
        std::fs::write(&config, format!("oci-runtime = \"{engine}\"\n{plain}"))?;
        cluster.start("h2")?;
        with_engine(&mut cluster, engine).with_context(|| format!("with {engine}"))?;
        cluster.stop("h2")?;
    }
    Ok(())
}

/// Tests the life cycle of a container on h2, whose OCI runtime is `engine`.
fn with_engine(cluster: &mut Cluster, engine: &str) -> Result<()> {
    let before = cluster.create_service(
        "h1",
        "box",
        1,
        &format!(
            "--network net --constraint node.hostname==h2 --limit-memory 64M --env A=b \
         --stop-grace-period 1s {} sh -c 'echo started; exec sleep 1000000'",
            busybox()
        ),
    )?;
    // The container belongs to this runtime.
    let list = format!("{engine} --root /run/swarm/runtime/engine list -q");
    // crun rejects hybrid cgroups, and here it runs outside swarmd's mount namespace.
    let list = format!("unshare -m sh -c 'umount /sys/fs/cgroup/unified 2>/dev/null; {list}'");
    let known = cluster.host_sh("h2", &list)?;
    ensure!(known.trim() == before[0].id, "the runtime lists {known}");
    let limit =
        "cat /sys/fs/cgroup/memory/memory.limit_in_bytes /sys/fs/cgroup/memory.max 2>/dev/null";
    ensure!(cluster.sh("h2", "box.1", &format!("{limit}; true"))?.trim() == "67108864");
    ensure!(
        cluster.sh(
            "h2",
            "box.1",
            "echo $A; ping -c 1 -W 2 box >/dev/null && echo pong"
        )? == "b\npong\n"
    );
    ensure!(cluster.cli("h2", "logs box.1")?.contains("started"));
    let output = cluster.cli_output("h2", "exec box.1 sh -c 'exit 5'")?;
    ensure!(output.status.code() == Some(5), "{}", output.status);
    // The container outlives swarmd, and ends with its task.
    cluster.kill("h2")?;
    cluster.start("h2")?;
    ensure!(cluster.wait_running("h1", "box", 1)? == before);
    cluster.sh("h2", "box.1", "true")?;
    cluster.cli("h1", "service rm box")?;
    wait_until(WAIT_TIMEOUT, "every trace of the container is gone", || {
        let left = cluster.host_sh(
            "h2",
            &format!("{list}; ls /run/swarm/netns /run/swarm/runtime/engine /var/lib/swarm/runtime/containers | grep -v -e : -e '^$' || true; find /sys/fs/cgroup -name {}", before[0].id),
        )?;
        Ok(left.trim().is_empty().then_some(()))
    })
}
