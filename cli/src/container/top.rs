//! `swarm top`

use swarm_docker_api::engine::container::ProcessList;

use crate::engine::{ApiRequest, Engine};
use crate::failure::Result;
use crate::output;
use crate::output::list;

/// Display the running processes of a container on this node
#[derive(clap::Args, Clone, Debug)]
pub struct Top {
    /// Container name or ID
    container: String,
    /// Options to pass to ps
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    ps_options: Vec<String>,
}

impl Top {
    /// Prints the process table.
    pub async fn run(self, engine: &Engine) -> Result {
        let options = self.ps_options.join(" ");
        let options = Some(options.as_str()).filter(|options| !options.is_empty());
        let call =
            ApiRequest::get(&["containers", &self.container, "top"]).some("ps_args", options);
        let found: ProcessList = engine.fetch(call).await?;
        let mut rows = vec![found.titles];
        rows.extend(found.processes);
        output::print(&list::table(rows))
    }
}
