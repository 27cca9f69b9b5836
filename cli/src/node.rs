//! `swarm node …`

pub mod add;
mod address;
mod departures;
mod drain;
mod halts;
mod inspect;
mod ls;
mod members;
mod promote;
mod ps;
mod restore;
mod rm;
mod update;

pub use departures::wait_until_gone;
use swarm_proto::v1::{GetNodeRequest, Node, NodeSpec, UpdateNodeRequest};
use tonic::Code;
pub use update::availability;

use crate::daemon::Daemon;
use crate::failure::Result;

/// Manage swarm nodes
#[derive(clap::Subcommand, Debug)]
pub enum Command {
    Add(add::Add),
    /// Demote one or more nodes from manager in the swarm
    Demote(promote::Nodes),
    Drain(drain::Drain),
    Inspect(inspect::Inspect),
    #[command(alias = "list")]
    Ls(ls::Ls),
    /// Promote one or more nodes to manager in the swarm
    Promote(promote::Nodes),
    Ps(ps::Ps),
    Restore(restore::Restore),
    #[command(alias = "remove")]
    Rm(rm::Rm),
    SetAddress(address::SetAddress),
    Update(update::Update),
}

/// Runs the subcommand.
pub async fn run(command: Command, daemon: &Daemon) -> Result {
    match command {
        Command::Add(flags) => add::run(flags, daemon.engine().target()).await,
        Command::Demote(nodes) => promote::demote(nodes, daemon).await,
        Command::Drain(flags) => drain::run(flags, daemon).await,
        Command::SetAddress(flags) => address::run(flags, daemon).await,
        Command::Inspect(flags) => inspect::run(flags, daemon).await,
        Command::Ls(flags) => ls::run(flags, daemon).await,
        Command::Promote(nodes) => promote::promote(nodes, daemon).await,
        Command::Ps(flags) => ps::run(flags, daemon).await,
        Command::Restore(flags) => restore::run(flags, daemon).await,
        Command::Rm(flags) => rm::run(flags, daemon).await,
        Command::Update(flags) => update::run(flags, daemon).await,
    }
}

/// Maximum number of attempts when an update conflicts with a concurrent change.
const ATTEMPTS: u32 = 5;

/// Fetches a node by name or ID; "self" is the node that the CLI is connected to.
pub async fn get(daemon: &Daemon, reference: &str) -> Result<Node> {
    let reference = match reference {
        "self" => daemon.info().await?.node_id,
        other => other.to_owned(),
    };
    let request = GetNodeRequest { r#ref: reference };
    Ok(daemon.control().get_node(request).await?.into_inner())
}

/// Updates a node's spec by read-modify-write, retrying on a version conflict. Writes nothing if
/// `new` returns `None`. Returns whether the spec was written.
pub async fn change(
    daemon: &Daemon,
    reference: &str,
    new: impl Fn(&NodeSpec) -> std::result::Result<Option<NodeSpec>, String>,
) -> Result<bool> {
    let mut attempt = 1;
    loop {
        let node = get(daemon, reference).await?;
        let Some(spec) = new(&node.spec.clone().unwrap_or_default())? else {
            return Ok(false);
        };
        let request = UpdateNodeRequest {
            version: node.version(),
            node_id: node.id,
            spec: Some(spec),
        };
        match daemon.control().update_node(request).await {
            Ok(_) => return Ok(true),
            Err(status) if status.code() == Code::Aborted && attempt < ATTEMPTS => attempt += 1,
            Err(status) => return Err(status.into()),
        }
    }
}
