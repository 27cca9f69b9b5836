//! `swarm diff CONTAINER`. The command's flags are in `insight::diff`.

use serde_json::json;
use swarm_docker_api::engine::container::FilesystemChange;

use crate::engine::{ApiRequest, Engine};
use crate::failure::Result;
use crate::output;

/// Prints the files of a container that differ from its image.
pub async fn changes(container: &str, is_json: bool, engine: &Engine) -> Result {
    let found: Vec<FilesystemChange> = engine
        .fetch(ApiRequest::get(&["containers", container, "changes"]))
        .await?;
    let lines = found.iter().map(|change| {
        let kind = match change.kind {
            FilesystemChange::MODIFIED => 'C',
            FilesystemChange::ADDED => 'A',
            _ => 'D',
        };
        if is_json {
            json!({"Kind": kind, "Path": change.path}).to_string()
        } else {
            format!("{kind} {}", change.path)
        }
    });
    output::lines(lines)
}
