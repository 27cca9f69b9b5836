//! Invalid input gets one clear error and exit status 1, and changes nothing.

use anyhow::{Result, ensure};

use crate::cluster::Cluster;

#[test]
fn bad_input_is_refused_with_one_sentence_and_changes_nothing() -> Result<()> {
    let cluster = Cluster::up(2)?;
    cluster.cli(
        "h1",
        "network create --driver overlay --subnet 10.50.0.0/24 taken",
    )?;
    cluster.cli(
        "h1",
        "service create -d --name web --network taken busybox sleep 1000000",
    )?;
    cluster.wait_running("h1", "web", 1)?;
    let before = everything(&cluster)?;
    let cases: &[(&str, &str)] = &[
        ("service create --nonsense busybox", "--nonsense"),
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
            "service create --detach --name s --network missing busybox",
            "network missing not found",
        ),
        (
            "service create --detach --name s 'UPPER/case image'",
            "is not a valid repository/tag",
        ),
        (
            "service create --detach --name s --constraint nonsense busybox",
            "nonsense",
        ),
        (
            "service create --detach --name s --constraint node.color==red busybox",
            "node.color",
        ),
        (
            "service create --detach --name web busybox",
            "name conflicts with an existing object: service web already exists",
        ),
        (
            "service create --detach --name not_dns! busybox",
            "name must be valid as a DNS name component",
        ),
        (
            "service create --detach --name s --publish here:8080:80 busybox",
            "invalid published address",
        ),
        (
            "service create --detach --name s --publish mode=host,published=99999,target=80 \
         busybox",
            "99999",
        ),
        (
            "service create --detach --name s --limit-memory 1 busybox",
            "Must be at least 4MiB",
        ),
        (
            "service create --detach --name s --mode global --replicas 2 busybox",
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
