//! Waits for the nodes after `swarm cluster update --encrypt-overlays`.

use std::time::Duration;

use swarm_proto::backoff::Backoff;
use swarm_proto::v1::{Cluster, EncryptionStage, ListNodesRequest, NodeState, ObjectKind};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::daemon::Daemon;
use crate::failure::{Failure, Result};
use crate::output;

/// How long a path may stay broken. A node that has just restarted needs a new handshake first.
const BLOCKED_TIMEOUT: Duration = Duration::from_secs(12);
/// How long one stage may take otherwise.
const STAGE_TIMEOUT: Duration = Duration::from_secs(120);

/// Returns once the nodes follow the setting `on`. Fails if the change is stuck, or if a node that
/// is down may still send cleartext.
pub(super) async fn wait(on: bool, daemon: &Daemon) -> Result {
    let (latest, seen) = watch::channel(Cluster::default());
    tokio::select! {
        followed = follow(on, daemon, &latest) => followed?,
        cluster = stuck(seen) => return Err(explain(on, cluster)),
    }
    let nodes = daemon
        .nodes(ListNodesRequest::default())
        .await
        .unwrap_or_default();
    for node in nodes.iter().filter(|node| node.state() == NodeState::Down) {
        output::warn(&format!(
            "node {} is down, and follows the setting when it returns",
            node.hostname()
        ));
    }
    output::line(if on {
        "All overlay traffic is encrypted."
    } else {
        "Only networks with the option `encrypted` are encrypted."
    })
}

/// Passes each state of the cluster to `latest` until the change is complete, across elections.
async fn follow(on: bool, daemon: &Daemon, latest: &watch::Sender<Cluster>) -> Result {
    let kinds = [ObjectKind::Cluster, ObjectKind::Node, ObjectKind::Task];
    let mut backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(2));
    loop {
        match daemon
            .follow(&kinds, false, async || progress(on, daemon, latest).await)
            .await
        {
            Err(failure) if failure.is_transient() => sleep(backoff.next_delay()).await,
            result => return result,
        }
    }
}

/// Returns a progress line, or none once the change is complete.
async fn progress(
    on: bool,
    daemon: &Daemon,
    latest: &watch::Sender<Cluster>,
) -> Result<Vec<String>> {
    let cluster = daemon.cluster().await?;
    if cluster.encrypt_overlays() != Some(on) {
        return Err("another update has changed --encrypt-overlays back".into());
    }
    if !cluster.is_switching_encryption() && cluster.encryption_waits.is_empty() {
        return Ok(Vec::new());
    }
    let is_flipped = (cluster.encryption_stage() >= EncryptionStage::Sending) == on;
    let line = match (is_flipped, cluster.is_switching_encryption()) {
        (false, _) => "testing the new paths between the nodes",
        (true, true) => "moving the traffic",
        (true, false) => "closing the old paths",
    };
    latest.send_replace(cluster);
    Ok(vec![line.to_owned()])
}

/// Returns the cluster once it has made no progress for too long.
async fn stuck(mut seen: watch::Receiver<Cluster>) -> Cluster {
    let position = |cluster: &Cluster| {
        (
            cluster.encryption,
            cluster.encryption_waits.iter().any(|wait| wait.blocked),
        )
    };
    loop {
        let (step, is_blocked) = position(&seen.borrow());
        let limit = if is_blocked {
            BLOCKED_TIMEOUT
        } else {
            STAGE_TIMEOUT
        };
        let moved = seen.wait_for(|now| position(now) != (step, is_blocked));
        let has_moved = timeout(limit, moved).await.is_ok_and(|moved| moved.is_ok());
        if !has_moved {
            return Cluster::clone(&seen.borrow());
        }
    }
}

fn explain(on: bool, cluster: Cluster) -> Failure {
    let word = if on { "on" } else { "off" };
    let mut lines = vec![if cluster.is_switching_encryption() {
        format!("the encryption of all overlays is not {word} yet")
    } else {
        format!("encryption is {word}, but not on every node")
    }];
    lines.extend(cluster.encryption_waits.into_iter().map(|wait| wait.text));
    lines.push(format!(
        "The change completes once all nodes are ready, and `swarm status` shows it. Repeat this command to wait for that, or cancel with --encrypt-overlays={}.",
        !on
    ));
    Failure::Lines(lines)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_switch_that_has_only_left_a_node_behind_is_described_as_in_status() {
        for (stage, expected) in [
            (EncryptionStage::Accepting, "is not on yet"),
            (EncryptionStage::On, "is on, but not on every node"),
        ] {
            let mut cluster = Cluster::default();
            cluster.spec.get_or_insert_default().encrypt_overlays = Some(true);
            cluster.encryption.get_or_insert_default().set_stage(stage);
            let Failure::Lines(lines) = explain(true, cluster) else {
                panic!("the failure has no lines");
            };
            assert!(lines[0].ends_with(expected), "{lines:?}");
        }
    }
}
