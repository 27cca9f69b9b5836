//! The cluster port rejects invalid join tokens, missing certificates and stalled handshakes.

use anyhow::{Context as _, Result, ensure};
use swarm_lab::{host_dir, wait_until};
use swarm_tests::cluster::{Cluster, WAIT_TIMEOUT};

use crate::support::Commands as _;

#[test]
fn outsiders_and_workers_are_refused_and_named_in_the_log() -> Result<()> {
    let cluster = Cluster::up(2, 1)?;
    let before = cluster.cli("h1", "node ls")?;
    // Half-open connections: one never starts its handshake, and one stalls in it.
    let mut half_open = [
        cluster.half_open("h2", "172.30.99.1", "")?,
        cluster.half_open("h2", "172.30.99.1", "\\x16\\x03\\x01\\x02")?,
    ];
    let sources = concat!(env!("CARGO_MANIFEST_DIR"), "/..");
    let output = cluster.run(
        "h2",
        &[
            "/var/cache/swarm-lab/venv/bin/python",
            &format!("{sources}/tests/python/outsider.py"),
            "172.30.99.1:2377",
            "/var/lib/swarm/certificates/swarm-node.pem",
            &format!("{sources}/proto/proto"),
        ],
    )?;
    ensure!(
        output.status.success(),
        "{}{}",
        String::from_utf8_lossy(&output.stdout),
        String::from_utf8_lossy(&output.stderr)
    );
    wait_until(WAIT_TIMEOUT, "half-open handshakes are dropped", || {
        let mut ended = 0;
        for child in &mut half_open {
            ended += usize::from(child.try_wait()?.is_some());
        }
        Ok((ended == half_open.len()).then_some(()))
    })?;
    let log = cluster.log("h1")?;
    for expected in [
        "/swarm.v1.Control/ListNodes requires a client certificate issued by this cluster",
        "/swarm.v1.Control/CreateNetwork is restricted to managers and the local socket; access denied for",
        "TLS handshake timed out after",
        "172.30.99.2",
    ] {
        ensure!(log.contains(expected), "the log lacks {expected:?}");
    }
    ensure!(cluster.cli("h1", "node ls")? == before);
    let overlays = "network ls -q --filter scope=swarm";
    ensure!(cluster.cli("h1", overlays)?.is_empty());
    Ok(())
}

#[test]
fn invalid_join_tokens_are_rejected() -> Result<()> {
    let cluster = Cluster::unformed(2)?;
    cluster.cli("h1", "init --advertise-addr 172.30.99.1")?;
    let token = cluster.cli("h1", "join-token -q worker")?;
    let token = token.trim();
    let join = |token: &str| -> Result<String> {
        let output = cluster.cli_output("h2", &format!("join --token {token} 172.30.99.1:2377"))?;
        ensure!(
            output.status.code() == Some(1),
            "a join with {token} exits with {}",
            output.status
        );
        Ok(String::from_utf8_lossy(&output.stderr).into_owned())
    };
    // A wrong secret, a wrong CA digest, nonsense, an old token.
    let (head, secret) = token.rsplit_once('-').context("a token")?;
    let wrong_secret = format!("{head}-{}", "0".repeat(secret.len()));
    ensure!(join(&wrong_secret)?.contains("invalid join token"));
    let digest = head.rsplit_once('-').context("a token")?.1;
    let wrong_digest = token.replace(digest, &"1".repeat(digest.len()));
    ensure!(join(&wrong_digest)?.contains("fingerprint"));
    ensure!(join("nonsense")?.contains("token"));
    cluster.cli("h1", "join-token --rotate worker")?;
    ensure!(join(token)?.contains("invalid join token"));
    let nodes = cluster.cli("h1", "node ls -q")?;
    ensure!(
        nodes.lines().count() == 1,
        "a refused node is in the list: {nodes}"
    );
    ensure!(
        cluster
            .cli("h2", "info")?
            .to_lowercase()
            .contains("inactive")
    );

    // A half-open connection blocks no other client, and times out.
    let mut silent = cluster.half_open("h2", "172.30.99.1", "")?;
    let fresh = cluster.cli("h1", "join-token -q worker")?;
    cluster.cli(
        "h2",
        &format!("join --token {} 172.30.99.1:2377", fresh.trim()),
    )?;
    wait_until(WAIT_TIMEOUT, "the silent connection is ended", || {
        Ok(silent.try_wait()?.map(drop))
    })?;
    let nodes = cluster.cli("h1", "node ls -q")?;
    ensure!(nodes.lines().count() == 2, "{nodes}");
    let log = std::fs::read_to_string(host_dir("h1").join("swarmd.log"))?;
    ensure!(
        log.contains("join token"),
        "the refused token is not in the log"
    );
    Ok(())
}
