//! `swarm inspect`: looks up an object of any type by name or ID.

use serde_json::Value;
use swarm_proto::v1::Cause;

use crate::engine::{ApiRequest, Engine};
use crate::failure::{Failure, Result};
use crate::output::list;

/// Object types in lookup order, each with the prefix and suffix of its API path.
const KINDS: [(&str, &str, &str); 8] = [
    ("container", "containers", "/json"),
    ("image", "images", "/json"),
    ("node", "nodes", ""),
    ("network", "networks", ""),
    ("volume", "volumes", ""),
    ("service", "services", ""),
    ("task", "tasks", ""),
    ("plugin", "plugins", "/json"),
];

/// Return low-level information on containers, images and other objects
#[derive(clap::Args, Clone, Debug)]
pub struct Inspect {
    /// Format output using a Go template, or 'json'
    #[arg(short, long)]
    format: Option<String>,
    /// Display total file sizes if the type is container
    #[arg(short, long)]
    size: bool,
    /// Only inspect objects of the given type
    #[arg(long, default_value = "")]
    r#type: String,
    /// Names or IDs
    #[arg(required = true, value_name = "NAME|ID")]
    names: Vec<String>,
}

impl Inspect {
    /// Prints each object, then an error for each name that was not found.
    pub async fn run(self, engine: &Engine) -> Result {
        if !self.r#type.is_empty() && !KINDS.iter().any(|(kind, ..)| *kind == self.r#type) {
            return Err(format!("unknown type: {:?}", self.r#type).into());
        }
        let (mut found, mut missing) = (Vec::new(), Vec::new());
        for name in &self.names {
            match self.find(name, engine).await {
                Ok(one) => found.push(one),
                Err(failure) => missing.push(failure),
            }
        }
        list::inspected(self.format.as_deref(), &found, &missing)
    }

    async fn find(&self, name: &str, engine: &Engine) -> Result<Value> {
        let wanted = KINDS
            .iter()
            .filter(|(kind, ..)| self.r#type.is_empty() || self.r#type == *kind);
        let mut no_leader = None;
        for (kind, collection, end) in wanted {
            // Each of these would wait for a leader again.
            if no_leader.is_some() && ["service", "task"].contains(kind) {
                continue;
            }
            let path = [*collection, name, end.trim_start_matches('/')];
            let path = &path[..if end.is_empty() { 2 } else { 3 }];
            match engine
                .call(
                    ApiRequest::get(path)
                        .flag("size", self.size)
                        .flag(
                            "task",
                            self.r#type == "container" && swarm_proto::id::is_id(name),
                        )
                        .flag("insertDefaults", *collection == "services"),
                )
                .await
            {
                Ok(found) => return Ok(found),
                Err(failure) if failure.cause() == Cause::NoLeader => no_leader = Some(failure),
                // Try the next object type. A worker or a node outside a swarm returns 503 for
                // swarm objects.
                Err(Failure::Engine { status, .. })
                    if [404, 501, 503].contains(&status.as_u16()) => {}
                Err(failure) => return Err(failure),
            }
        }
        let kind = match self.r#type.as_str() {
            "" => "object",
            kind => kind,
        };
        Err(no_leader.unwrap_or_else(|| Failure::Missing(format!("Error: No such {kind}: {name}"))))
    }
}
