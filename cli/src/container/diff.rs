//! `swarm diff CONTAINER`. The command's flags are in `insight::diff`.

use swarm_docker_api::engine::container::FilesystemChange;

use crate::engine::{ApiRequest, Engine};
use crate::failure::Result;
use crate::output;

/// Prints the files of a container that differ from its image.
pub async fn changes(container: &str, engine: &Engine) -> Result {
    let found: Vec<FilesystemChange> = engine
        .fetch(ApiRequest::get(&["containers", container, "changes"]))
        .await?;
    let lines = found.iter().map(|change| {
        let kind = match change.kind {
            FilesystemChange::MODIFIED => 'C',
            FilesystemChange::ADDED => 'A',
            _ => 'D',
        };
        format!("{kind} {}", change.path)
    });
    output::lines(lines)
}
