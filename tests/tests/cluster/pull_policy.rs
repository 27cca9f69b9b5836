//! When a task runs the node's own copy of its image.

use anyhow::Result;
use swarm_lab::REGISTRY;
use swarm_tests::cluster::{Cluster, busybox};

use crate::support::Commands as _;

#[test]
fn a_task_runs_an_image_that_only_its_node_has_unless_it_must_be_pulled() -> Result<()> {
    let cluster = Cluster::up(1, 1)?;
    // The registry answers, but does not have this name.
    let (base, own) = (busybox(), format!("{REGISTRY}/own:1"));
    cluster.script(
        "h1",
        &format!("docker pull {base}; docker tag {base} {own}"),
    )?;
    for (name, flags) in [("a", ""), ("b", "--pull missing"), ("c", "--pull never")] {
        cluster.create_service("h1", name, 1, &format!("{flags} {own} sleep 1000"))?;
    }
    let other_digest = format!("{own}@sha256:{}", "1".repeat(64));
    for (name, rest) in [
        ("always", format!("--pull always {own}")),
        ("absent", format!("--pull never {REGISTRY}/nginx")),
        ("pinned", other_digest),
    ] {
        let create =
            format!("service create -d --no-resolve-image --name {name} {rest} sleep 1000");
        cluster.cli("h1", &create)?;
        cluster.wait_output("h1", &format!("service ps {name}"), "Rejected")?;
    }
    Ok(())
}
