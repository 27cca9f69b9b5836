//! `swarm diff CONTAINER`. The command's flags are in `insight::diff`.

use crate::engine::{ApiRequest, Engine};
use crate::failure::Result;
use crate::output;

/// Prints the files of a container that differ from its image.
pub async fn changes(container: &str, engine: &Engine) -> Result {
    let found = engine
        .call(ApiRequest::get(&["containers", container, "changes"]))
        .await?;
    let lines = found.as_array().into_iter().flatten().map(|change| {
        let kind = match change["Kind"].as_u64() {
            Some(0) => 'C',
            Some(1) => 'A',
            _ => 'D',
        };
        format!("{kind} {}", change["Path"].as_str().unwrap_or_default())
    });
    output::lines(lines)
}
