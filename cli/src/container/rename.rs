//! `swarm rename`

use crate::engine::{ApiRequest, Engine};
use crate::failure::Result;

/// Rename a container on this node
#[derive(clap::Args, Clone, Debug)]
pub struct Rename {
    /// Container name or ID
    container: String,
    /// New name of the container
    new_name: String,
}

impl Rename {
    /// Renames the container.
    pub async fn run(self, engine: &Engine) -> Result {
        let call = ApiRequest::post(&["containers", &self.container, "rename"]);
        engine.call(call.with("name", &self.new_name)).await?;
        Ok(())
    }
}
