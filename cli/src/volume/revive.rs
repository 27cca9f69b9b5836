//! `swarm volume revive`

use swarm_docker_api::engine::system::Info;

use super::all_nodes::with_location;
use crate::engine::{ApiRequest, Target};
use crate::failure::Result;
use crate::node_choice::OneNode;
use crate::output;

/// Make a superseded copy or a standby on this node an ordinary volume, without the later changes
#[derive(clap::Args, Clone, Debug)]
pub struct Revive {
    #[command(flatten)]
    node: OneNode,
    /// Volume name
    volume: String,
}

/// Revives the copy, and says how to make tasks use it.
pub async fn run(flags: Revive, target: &Target) -> Result {
    let (engine, name) = (flags.node.engine(target).await?, &flags.volume);
    let Info { name: host, .. } = engine.fetch(ApiRequest::get(&["info"])).await?;
    let call = ApiRequest::post(&["volumes", name, "revive"]);
    if let Err(failure) = engine.call(call).await {
        return Err(with_location(failure, name, target).await);
    }
    output::line(&format!(
        "Volume {name} on {host} is now an ordinary volume. Later changes to the original are absent."
    ))?;
    output::line(&format!(
        "To make tasks use it instead of another volume, run on a manager: swarm volume adopt {name} {host}"
    ))
}
