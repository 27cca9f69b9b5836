//! Invalid input gets one clear error and exit status 1, and changes nothing.

use anyhow::{Result, ensure};
use swarm_tests::cluster::{Cluster, WAIT_TIMEOUT, busybox};
use swarm_tests::lab::{REGISTRY, wait_until};

use crate::support::Commands as _;

#[test]
fn bad_input_is_refused_with_one_sentence_and_changes_nothing() -> Result<()> {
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
    let image = busybox();
    let before = everything(&cluster)?;
    let missing = format!("{REGISTRY}/nothing-here:1");
    let cases: &[(&str, &str)] = &[
        (&format!("service create --nonsense {image}"), "--nonsense"),
        (&format!("service create {missing}"), "no such image: "),
        (
            &format!("service update --image {missing} web"),
            "no such image: ",
        ),
        (
            "network create --driver overlay --subnet foo n",
            "invalid subnet foo: invalid CIDR block notation",
        ),
        (
            "network create --driver overlay --subnet 10.50.1.5/24 n",
            "invalid subnet 10.50.1.5/24: it should be 10.50.1.0/24",
        ),
        (
            "network create --driver overlay --subnet 10.50.0.128/25 n",
            "taken",
        ),
        (
            "network create --driver overlay --subnet 172.30.99.0/24 n",
            "172.30.99.0/24",
        ),
        (
            "network create --driver overlay --subnet 10.60.0.0/24 --gateway 10.61.0.1 n",
            "no matching subnet for gateway 10.61.0.1",
        ),
        (
            "network create --driver overlay taken",
            "network with name taken already exists",
        ),
        ("network create --driver nonsense n", "nonsense"),
        ("network rm taken", "is in use by service"),
        ("network rm missing", "network missing not found"),
        (
            &format!("service create --detach --name s --network missing {image}"),
            "network missing not found",
        ),
        (
            "service create --detach --name s 'UPPER/case image'",
            "is not a valid repository/tag",
        ),
        (
            &format!("service create --detach --name s --constraint nonsense {image}"),
            "nonsense",
        ),
        (
            &format!("service create --detach --name s --constraint node.color==red {image}"),
            "node.color",
        ),
        (
            &format!("service create --detach --name web {image}"),
            "name conflicts with an existing object: service web already exists",
        ),
        (
            &format!("service create --detach --name not_dns! {image}"),
            "name must be valid as a DNS name component",
        ),
        (
            &format!("service create --detach --name s --publish here:8080:80 {image}"),
            "invalid published address",
        ),
        (
            &format!(
                "service create --detach --name s --publish mode=host,published=99999,target=80 \
         {image}"
            ),
            "99999",
        ),
        (
            &format!("service create --detach --name s --limit-memory 1 {image}"),
            "Must be at least 4MiB",
        ),
        (
            &format!("service create --detach --name s --mode global --replicas 2 {image}"),
            "replicas can only be used with replicated",
        ),
        (
            "service scale --detach missing=2",
            "service missing not found",
        ),
        ("service scale --detach web=many", "many"),
        ("service rm missing", "service missing not found"),
        ("service inspect missing", "no such service: missing"),
        ("node rm h2", "is not down and can't be removed"),
        (
            "node demote h1",
            "attempting to demote the last manager of the swarm",
        ),
        ("node update --availability sleepy h2", "sleepy"),
        ("init", "This node is already part of a swarm"),
        ("leave", "Use `--force`"),
        ("exec web.7 true", "web.7"),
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

    // On a worker.
    let output = cluster.cli_output("h2", "service ls")?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(
        !output.status.success()
            && stderr.contains("Worker nodes can't be used to view or modify cluster state"),
        "{stderr}"
    );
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
