//! `--node` and `--all-nodes`, with which a command for one node reaches others through a manager,
//! and the notice that a list has only one node.

use std::time::Duration;

use futures::{StreamExt as _, stream};
use serde::de::DeserializeOwned;
use swarm_proto::v1::{InfoResponse, ListNodesRequest};

use crate::daemon::Daemon;
use crate::engine::{ApiRequest, Engine, Target};
use crate::failure::Result;
use crate::output;
use crate::output::list::{self, Row};
use crate::volume::locations::Locations;

/// Timeout for a request whose result only adds a hint.
pub const HINT_TIMEOUT: Duration = Duration::from_secs(2);
/// How long one of several nodes has for its part of a list.
const LIST_TIMEOUT: Duration = Duration::from_secs(15);
/// Maximum number of nodes that are asked at the same time.
const REQUESTS_MAX: usize = 64;

/// The flag that selects the node on which a command acts.
#[derive(clap::Args, Clone, Debug, Default)]
pub struct OneNode {
    /// Act on this node, by name or ID, instead of the connected one (through a manager)
    #[arg(long)]
    node: Option<String>,
}

impl OneNode {
    /// Returns a client for the Docker API of the selected node.
    pub async fn engine(&self, target: &Target) -> Result<Engine> {
        let Some(node) = &self.node else {
            return Ok(Engine::of(target));
        };
        let daemon = Daemon::connect(target).await?;
        let known = Locations::local(&daemon).await?;
        let id = known.resolve(&daemon, node).await?;
        Ok(engine_of(&id, &known.own, target))
    }

    /// Whether the flag is given.
    pub fn is_given(&self) -> bool {
        self.node.is_some()
    }
}

fn engine_of(node_id: &str, own: &InfoResponse, target: &Target) -> Engine {
    Engine::of(&Target {
        forwarded_node: (node_id != own.node_id).then(|| node_id.to_owned()),
        ..target.clone()
    })
}

/// The flags that select the nodes of a list.
#[derive(clap::Args, Clone, Debug)]
pub struct Nodes {
    /// Show those of all nodes (through a manager)
    #[arg(long, conflicts_with = "node")]
    pub all_nodes: bool,
    /// Show those of this node, by name or ID (through a manager)
    #[arg(long)]
    pub node: Option<String>,
}

/// An object of a list.
pub struct Listed<T> {
    pub object: T,
    /// The client for its node.
    pub engine: Engine,
    /// The hostname of its node, in a list of all nodes.
    pub hostname: Option<String>,
}

/// Adds the field `Node` to a row of a list of all nodes.
pub fn with_node(row: Row, hostname: Option<&str>) -> Row {
    match hostname {
        Some(hostname) => row.with("Node", hostname.into()),
        None => row,
    }
}

impl Nodes {
    /// Whether either flag is given.
    pub fn are_given(&self) -> bool {
        self.all_nodes || self.node.is_some()
    }

    /// Returns `columns`, after a column for the node if the list has all nodes.
    pub fn columns(&self, columns: list::Columns) -> Vec<list::Column> {
        let node = self.all_nodes.then_some(("Node", "NODE"));
        node.into_iter().chain(columns.iter().copied()).collect()
    }

    /// Sends a request for a list to the selected nodes. Of all nodes, one that does not respond is
    /// left out with a warning.
    pub async fn list<T: DeserializeOwned>(
        &self,
        call: &ApiRequest,
        target: &Target,
    ) -> Result<Vec<Listed<T>>> {
        if !self.all_nodes {
            let node = self.node.clone();
            return list_of(OneNode { node }.engine(target).await?, None, call).await;
        }
        let daemon = Daemon::connect(target).await?;
        let own = &daemon.info().await?;
        let mut nodes = daemon.nodes(ListNodesRequest::default()).await?;
        nodes.sort_by(|a, b| a.hostname().cmp(b.hostname()));
        let lists = stream::iter(&nodes).map(|node| async move {
            let engine = engine_of(&node.id, own, target);
            let list = list_of(engine, Some(node.hostname()), call);
            let list = tokio::time::timeout(LIST_TIMEOUT, list).await;
            list.unwrap_or_else(|_| Err("it does not respond".into()))
        });
        let lists: Vec<_> = lists.buffered(REQUESTS_MAX).collect().await;
        let has_any = lists.iter().any(Result::is_ok);
        let mut all = Vec::new();
        for (node, list) in nodes.iter().zip(lists) {
            match list {
                Ok(list) => all.extend(list),
                Err(failure) if !has_any => return Err(failure),
                Err(failure) => output::warn_once(&format!(
                    "WARNING: node {} is left out: {}",
                    node.hostname(),
                    failure.reason()
                )),
            }
        }
        Ok(all)
    }

    /// Returns the notice that `command` shows only the connected node, if that is so.
    pub async fn partial_view(&self, command: &str, target: &Target) -> Option<String> {
        if self.are_given() {
            return None;
        }
        one_node_notice(&format!("`swarm {command} --all-nodes` shows all"), target).await
    }

    /// Prints the [`Self::partial_view`] to standard error.
    pub async fn note_partial_view(&self, command: &str, target: &Target) {
        if let Some(notice) = self.partial_view(command, target).await {
            output::warn(&notice);
        }
    }
}

async fn list_of<T: DeserializeOwned>(
    engine: Engine,
    hostname: Option<&str>,
    call: &ApiRequest,
) -> Result<Vec<Listed<T>>> {
    let objects: Vec<T> = engine.fetch(call.clone()).await?;
    let listed = objects.into_iter().map(|object| Listed {
        object,
        engine: engine.clone(),
        hostname: hostname.map(str::to_owned),
    });
    Ok(listed.collect())
}

/// Returns the notice that the output covers only the connected node, if its cluster has more.
/// `remedy` names the command for the others.
pub async fn one_node_notice(remedy: &str, target: &Target) -> Option<String> {
    let info = async { Daemon::connect(target).await?.info().await };
    let info = tokio::time::timeout(HINT_TIMEOUT, info).await.ok()?.ok()?;
    let (hostname, count) = (&info.hostname, info.node_count);
    if info.control_available {
        (count > 1).then(|| format!("Showing only {hostname}, one of {count} nodes: {remedy}."))
    } else {
        let is_member = !info.node_id.is_empty();
        is_member.then(|| format!("Showing only the node {hostname}: on a manager, {remedy}."))
    }
}
