//! Waits for the hosts of a restored cluster, and lets the new ones take the places of their namesakes.

use std::time::Duration;

use swarm_proto::v1::{Node, NodeRole, NodeSpec, NodeState, ObjectKind, RemoveNodeRequest};

use crate::daemon::Daemon;
use crate::failure::Result;
use crate::volume::inventory;
use crate::{node, output, retry};

/// How long a promoted node may take to join the managers.
const PROMOTION_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the number of Ready nodes.
pub(super) async fn ready(daemon: &Daemon) -> Result<usize> {
    Ok(inventory::nodes(daemon)
        .await?
        .values()
        .filter(|it| it.is_ready())
        .count())
}

/// Waits until `count` nodes are Ready.
pub(super) async fn wait(daemon: &Daemon, count: usize) -> Result {
    let pending = async || {
        let ready = ready(daemon).await?;
        let line = format!(
            "Waiting for nodes: {ready} of {count} are Ready. With fewer hosts, run this again with --nodes."
        );
        Ok(Vec::from_iter((ready < count).then_some(line)))
    };
    retry::across_failover(async || daemon.follow(&[ObjectKind::Node], false, &pending).await).await
}

/// Waits until each node of the backup has reconnected or is down, which takes at most 30 s.
pub(super) async fn settle(daemon: &Daemon, former: &[Node]) -> Result {
    let pending = async || {
        let nodes = inventory::nodes(daemon).await?;
        let awaited = former.iter().filter_map(|it| nodes.get(&it.id));
        let awaited = awaited.filter(|it| it.state() == NodeState::Unknown);
        Ok(Vec::from_iter(awaited.map(|it| {
            format!(
                "Waiting up to 30 seconds for {} to reconnect.",
                it.hostname()
            )
        })))
    };
    retry::across_failover(async || daemon.follow(&[ObjectKind::Node], false, &pending).await).await
}

/// Removes the nodes of the backup that are down: `all`, or those whose hostname a Ready node has. Slots
/// still wait for their volumes.
pub(super) async fn forget(daemon: &Daemon, former: &[Node], all: bool) -> Result {
    let nodes = retry::across_failover(async || inventory::nodes(daemon).await).await?;
    let lost = former.iter().filter_map(|it| nodes.get(&it.id));
    for node in lost.filter(|it| it.state() == NodeState::Down) {
        let is_replaced = nodes
            .values()
            .any(|it| it.is_ready() && it.hostname() == node.hostname());
        if !all && !is_replaced {
            continue;
        }
        let request = RemoveNodeRequest {
            r#ref: node.id.clone(),
            force: false,
        };
        let remove = async || Ok(daemon.control().remove_node(request.clone()).await?);
        // It fails if the node has just returned.
        if retry::across_failover(remove).await.is_ok() && !is_replaced {
            output::line(&format!(
                "Node {} has not returned, and is removed.",
                node.hostname()
            ))?;
        }
    }
    Ok(())
}

/// Returns the node in the backup that had this node's hostname; one that was Ready, if several had.
fn namesake<'a>(former: &'a [Node], node: &Node) -> Option<&'a NodeSpec> {
    let named = former.iter().filter(|it| it.hostname() == node.hostname());
    named.max_by_key(|it| it.is_ready())?.spec.as_ref()
}

/// Adds the labels of the former nodes to the Ready nodes with their hostnames.
pub(super) async fn label(daemon: &Daemon, former: &[Node]) -> Result {
    let nodes = inventory::nodes(daemon).await?;
    for node in nodes.values().filter(|it| it.is_ready()) {
        let Some(old) = namesake(former, node).and_then(|it| it.annotations.as_ref()) else {
            continue;
        };
        let labelled = |spec: &NodeSpec| {
            let mut new = spec.clone();
            for (key, value) in &old.labels {
                let labels = &mut new.annotations.get_or_insert_default().labels;
                labels.entry(key.clone()).or_insert_with(|| value.clone());
            }
            Ok((new != *spec).then_some(new))
        };
        node::change(daemon, &node.id, labelled).await?;
    }
    for old in former.iter().filter(|it| it.is_ready()) {
        let labels = Vec::from_iter(labels_of(old).map(|(key, value)| format!("{key}={value}")));
        let stands_in = |node: &Node| {
            node.hostname() == old.hostname()
                || labels_of(old).all(|label| labels_of(node).any(|own| own == label))
        };
        if !labels.is_empty() && !nodes.values().any(|it| it.is_ready() && stands_in(it)) {
            output::warn(&format!(
                "WARNING: no node is called {}; add its labels ({}) to another with `swarm node update --label-add`",
                old.hostname(),
                labels.join(", ")
            ));
        }
    }
    Ok(())
}

fn labels_of(node: &Node) -> impl Iterator<Item = (&String, &String)> {
    node.spec
        .iter()
        .flat_map(|it| &it.annotations)
        .flat_map(|it| &it.labels)
}

/// Promotes the Ready nodes whose namesakes were managers, and waits until they are. A change of role
/// renews a node's certificate and connections, so no volume is sent meanwhile.
pub(super) async fn promote(daemon: &Daemon, former: &[Node]) -> Result {
    let is_manager = |spec: &NodeSpec| spec.desired_role() == NodeRole::Manager;
    let (nodes, info) = tokio::try_join!(inventory::nodes(daemon), daemon.info())?;
    let mut awaited = Vec::new();
    for node in nodes
        .values()
        .filter(|it| it.is_ready() && namesake(former, it).is_some_and(is_manager))
    {
        if node
            .reported_level()
            .is_some_and(|level| level < info.feature_level)
        {
            let name = node.hostname();
            output::warn(&format!(
                "WARNING: the swarmd on {name} is too old to manage the restored swarm: upgrade it, and run `swarm node promote {name}`"
            ));
            continue;
        }
        let promoted = |spec: &NodeSpec| {
            let mut new = spec.clone();
            new.set_desired_role(NodeRole::Manager);
            Ok((new != *spec).then_some(new))
        };
        if retry::across_failover(async || node::change(daemon, &node.id, promoted).await).await? {
            output::line(&format!("Node {} promoted to a manager.", node.hostname()))?;
        }
        awaited.push(&node.id);
    }
    let pending = async || {
        let nodes = inventory::nodes(daemon).await?;
        let has_joined = |it: &Node| {
            it.role() == NodeRole::Manager && it.manager_status.is_some() && it.is_ready()
        };
        let late = awaited.iter().filter_map(|id| nodes.get(*id));
        let late = late.filter(|it| !has_joined(it));
        Ok(Vec::from_iter(late.map(|it| {
            format!("Waiting for {} to join the managers.", it.hostname())
        })))
    };
    let joined =
        retry::across_failover(async || daemon.follow(&[ObjectKind::Node], false, &pending).await);
    let waited = tokio::time::timeout(PROMOTION_TIMEOUT, joined).await;
    waited.map_err(|_| "a promoted node has not joined the managers: see `swarm status`, check that they reach each other on TCP port 2377, and run this again")?
}
