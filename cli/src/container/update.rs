//! `swarm update`

use swarm_docker_api::engine::host_config::HostConfig;

use super::body;
use super::flags::Limits;
use crate::engine::{ApiRequest, Engine};
use crate::failure::Result;
use crate::node_choice::OneNode;
use crate::output::list;

/// Update configuration of one or more containers on this node
#[derive(clap::Args, Clone, Debug)]
pub struct Update {
    #[command(flatten)]
    node: OneNode,
    #[command(flatten)]
    limits: Limits,
    /// Restart policy to apply when a container exits
    #[arg(long)]
    restart: Option<String>,
    /// Container names or IDs
    #[arg(required = true, value_name = "CONTAINER")]
    containers: Vec<String>,
}

impl Update {
    /// Updates the settings named by the flags in each container.
    pub async fn run(self, engine: &Engine) -> Result {
        let mut change = body::limits(&self.limits);
        change.restart_policy = self.restart.as_deref().map(body::restart).transpose()?;
        if change == HostConfig::default() {
            return Err("you must provide one or more flags when using this command".into());
        }
        let engine = &self.node.engine(engine.target()).await?;
        list::each(&self.containers, async |container| {
            let call = ApiRequest::post(&["containers", container, "update"]);
            engine.call_json(call, &change).await
        })
        .await
    }
}
