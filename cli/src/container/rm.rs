//! `swarm rm`

use serde_json::Value;

use crate::engine::{ApiRequest, Engine};
use crate::failure::Result;
use crate::node_choice::OneNode;
use crate::output;
use crate::output::list;

/// Remove one or more containers from this node
#[derive(clap::Args, Clone, Debug)]
pub struct Rm {
    #[command(flatten)]
    node: OneNode,
    /// Force the removal of a running container (uses SIGKILL)
    #[arg(short, long)]
    force: bool,
    /// Remove anonymous volumes associated with the container
    #[arg(short, long)]
    volumes: bool,
    /// Container names or IDs
    #[arg(required = true, value_name = "CONTAINER")]
    containers: Vec<String>,
}

impl Rm {
    /// Removes each container.
    pub async fn run(self, engine: &Engine) -> Result {
        let engine = &self.node.engine(engine.target()).await?;
        list::each(&self.containers, async |container| {
            let call = ApiRequest::delete(&["containers", container])
                .flag("force", self.force)
                .flag("v", self.volumes);
            match engine.call(call).await {
                Err(failure) if self.force && failure.is_missing() => {
                    output::warn(&failure.text().unwrap_or_default());
                    Ok(Value::Null)
                }
                other => other,
            }
        })
        .await
    }
}
