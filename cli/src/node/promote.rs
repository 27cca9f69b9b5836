//! `swarm node promote` and `swarm node demote`

use std::time::Duration;

use swarm_proto::v1::{Node, NodeRole, Reachability};

use super::{change, get};
use crate::daemon::Daemon;
use crate::failure::Result;
use crate::{output, retry};

/// How long a change of role may take.
const TIMEOUT: Duration = Duration::from_secs(60);

/// The arguments of `promote` and `demote`.
#[derive(clap::Args, Debug)]
pub struct Nodes {
    /// Node names or IDs
    #[arg(required = true)]
    nodes: Vec<String>,
}

/// Promotes workers to managers.
pub async fn promote(nodes: Nodes, daemon: &Daemon) -> Result {
    set(nodes, daemon, NodeRole::Manager, |node, changed| {
        if changed {
            format!("Node {node} promoted to a manager in the swarm.")
        } else {
            format!("Node {node} is already a manager.")
        }
    })
    .await
}

/// Demotes managers to workers.
pub async fn demote(nodes: Nodes, daemon: &Daemon) -> Result {
    set(nodes, daemon, NodeRole::Worker, |node, changed| {
        if changed {
            format!("Manager {node} demoted in the swarm.")
        } else {
            format!("Node {node} is already a worker.")
        }
    })
    .await
}

async fn set(
    nodes: Nodes,
    daemon: &Daemon,
    role: NodeRole,
    sentence: impl Fn(&str, bool) -> String,
) -> Result {
    let (own, mut requested) = (daemon.info().await?.node_id, Vec::new());
    for node in &nodes.nodes {
        requested.push((node, get(daemon, node).await?));
    }
    // This node serves no request after its own demotion.
    requested.sort_by_key(|(_, found)| role == NodeRole::Worker && found.id == own);
    for (node, found) in requested {
        let changed = change(daemon, node, |spec| {
            Ok((spec.desired_role() != role).then(|| {
                let mut new = spec.clone();
                new.desired_role = role.into();
                new
            }))
        })
        .await?;
        wait_for_role(daemon, &found, role, &own).await?;
        output::line(&sentence(node, changed))?;
    }
    Ok(())
}

/// Waits until `node` has the role that was requested. `own` is the ID of the connected node.
pub(super) async fn wait_for_role(
    daemon: &Daemon,
    node: &Node,
    role: NodeRole,
    own: &str,
) -> Result {
    let name = node.hostname();
    if role == NodeRole::Manager && !node.is_ready() {
        output::warn(&format!(
            "{name} is not Ready, and joins the managers when it returns"
        ));
        return Ok(());
    }
    let waited = tokio::time::timeout(
        TIMEOUT,
        until_effective(daemon, &node.id, role, node.id == own),
    )
    .await;
    Ok(waited.map_err(|_| format!("the role of {name} has not changed yet, and the managers keep trying: see `swarm status`, and check that they reach each other on TCP port 2377"))?)
}

/// Waits until the node has joined or left the Raft group. No watch reports reachability, and a
/// manager that leaves ends its watches, so this polls.
async fn until_effective(daemon: &Daemon, id: &str, role: NodeRole, is_own: bool) {
    loop {
        let is_done = match role {
            NodeRole::Worker if is_own => daemon.is_worker().await,
            NodeRole::Worker => get(daemon, id)
                .await
                .map(|it| it.role() == role && it.manager_status.is_none()),
            NodeRole::Manager => get(daemon, id).await.map(|it| {
                it.manager_status
                    .is_some_and(|it| it.reachability() == Reachability::Reachable)
            }),
        };
        if is_done.unwrap_or(false) {
            return;
        }
        tokio::time::sleep(retry::PAUSE).await;
    }
}
