//! Waits for the new hosts of a restored cluster, and gives them the settings of their namesakes.

use swarm_proto::v1::{Node, NodeRole, NodeSpec, ObjectKind};

use crate::daemon::Daemon;
use crate::failure::Result;
use crate::volume::inventory;
use crate::{node, output, retry};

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
        let labels = old
            .spec
            .iter()
            .flat_map(|it| &it.annotations)
            .flat_map(|it| &it.labels);
        let labels = Vec::from_iter(labels.map(|(key, value)| format!("{key}={value}")));
        if !labels.is_empty() && nodes.values().all(|it| it.hostname() != old.hostname()) {
            output::warn(&format!(
                "WARNING: no node is called {}; add its labels ({}) to another with `swarm node update --label-add`",
                old.hostname(),
                labels.join(", ")
            ));
        }
    }
    Ok(())
}

/// Promotes the Ready nodes whose namesakes were managers.
pub(super) async fn promote(daemon: &Daemon, former: &[Node]) -> Result {
    let is_manager = |spec: &NodeSpec| spec.desired_role() == NodeRole::Manager;
    let nodes = inventory::nodes(daemon).await?;
    for node in nodes
        .values()
        .filter(|it| it.is_ready() && namesake(former, it).is_some_and(is_manager))
    {
        let promoted = |spec: &NodeSpec| {
            let mut new = spec.clone();
            new.set_desired_role(NodeRole::Manager);
            Ok((new != *spec).then_some(new))
        };
        if retry::across_failover(async || node::change(daemon, &node.id, promoted).await).await? {
            output::line(&format!("Node {} promoted to a manager.", node.hostname()))?;
        }
    }
    Ok(())
}
