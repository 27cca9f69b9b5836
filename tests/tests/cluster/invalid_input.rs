//! Input that only a real registry or host shows to be invalid is refused, and changes nothing.

use anyhow::{Result, ensure};
use swarm_lab::{REGISTRY, wait_until};
use swarm_tests::cluster::{Cluster, WAIT_TIMEOUT, busybox};

use crate::support::Commands as _;

#[test]
fn a_missing_image_and_the_subnet_of_a_host_are_refused() -> Result<()> {
    let cluster = Cluster::up(2, 1)?;
    cluster.cli(
        "h1",
        "network create --driver overlay --subnet 10.50.0.0/24 taken",
    )?;
    cluster.create_service(
        "h1",
        "web",
        1,
        &format!("--network taken {} sleep 1000000", busybox()),
    )?;
    let before = everything(&cluster)?;
    let missing = format!("{REGISTRY}/nothing-here:1");
    let cases: &[(&str, &str)] = &[
        (&format!("service create {missing}"), "no such image: "),
        (
            &format!("service update --image {missing} web"),
            "no such image: ",
        ),
        (
            "network create --driver overlay --subnet 172.30.99.0/24 n",
            "172.30.99.0/24",
        ),
    ];
    for (args, expected) in cases {
        let output = cluster.cli_output("h1", args)?;
        let stderr = String::from_utf8_lossy(&output.stderr);
        ensure!(
            stderr.contains(expected),
            "{args:?} should say {expected:?}, but says {stderr:?}"
        );
        ensure!(
            output.status.code() == Some(1),
            "{args:?} exits with {}",
            output.status
        );
        ensure!(!stderr.contains("panicked"), "{args:?}: {stderr}");
    }
    ensure!(
        everything(&cluster)? == before,
        "a refused command changed something"
    );

    // With `--no-resolve-image`, the node detects the missing image and the task reports it.
    let output = cluster.cli_output(
        "h1",
        &format!(
            "service create --detach --name absent --restart-condition none \
         --no-resolve-image {missing}"
        ),
    )?;
    ensure!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    wait_until(WAIT_TIMEOUT, "the task reports the missing image", || {
        Ok(cluster
            .cli("h1", "service ps --no-trunc absent")?
            .contains("No such image")
            .then_some(()))
    })?;
    Ok(())
}

/// Returns the cluster state that users can see.
fn everything(cluster: &Cluster) -> Result<String> {
    let mut text = String::new();
    for args in [
        "service ls",
        "network ls --no-trunc",
        "node ls",
        "service inspect web",
        "network inspect taken",
    ] {
        text += &cluster.cli("h1", args)?;
    }
    Ok(text)
}
