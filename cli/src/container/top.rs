//! `swarm top`

use serde_json::Value;
use swarm_docker_api::engine::container::ProcessList;

use crate::engine::{ApiRequest, Engine};
use crate::failure::Result;
use crate::locate::{self, Container};
use crate::output::{self, JsonFlag, list};

/// Display the running processes of a container, or of a task on any node
#[derive(clap::Args, Clone, Debug)]
pub struct Top {
    #[command(flatten)]
    json: JsonFlag,
    /// Container, task or service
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
        let Container { engine, reference } =
            locate::container(&self.container, engine.target()).await?;
        let call = ApiRequest::get(&["containers", &reference, "top"]).some("ps_args", options);
        let found: ProcessList = engine.fetch(call).await?;
        if self.json.is_set() {
            let object = |process| Value::from_iter(found.titles.iter().zip(process)).to_string();
            return output::lines(found.processes.into_iter().map(object));
        }
        let mut rows = vec![found.titles];
        rows.extend(found.processes);
        output::print(&list::table(rows))
    }
}
