//! `swarm network prune`

use swarm_proto::v1::{ListNetworksRequest, RemoveNetworkRequest};
use tonic::Code;

use crate::daemon::Daemon;
use crate::failure::Result;
use crate::filter::ParsedFilters;
use crate::output;

/// Remove all unused networks
#[derive(clap::Args, Debug)]
pub struct Prune {
    /// Do not prompt for confirmation
    #[arg(short, long)]
    force: bool,
    /// Provide filter values (e.g. "label=<key>=<value>")
    #[arg(long)]
    filter: Vec<String>,
}

/// Prompts for confirmation, then removes every unused network.
pub async fn run(flags: Prune, daemon: &Daemon) -> Result {
    let given = ParsedFilters::parse(&flags.filter, &["label"])?;
    if !flags.force
        && !output::confirmed(
            "WARNING! This will remove all custom networks not used by at least one service.",
        )?
    {
        return Ok(());
    }
    let request = ListNetworksRequest {
        filters: Some(given.common()),
        ..ListNetworksRequest::default()
    };
    let all = daemon.networks(request).await?;
    let mut removed = Vec::new();
    for network in all {
        let request = RemoveNetworkRequest {
            r#ref: network.id.clone(),
        };
        match daemon.control().remove_network(request).await {
            Ok(_) => {
                removed.push(network.name().to_owned());
            }
            // Skip a network that is in use or was already removed.
            Err(status) if matches!(status.code(), Code::FailedPrecondition | Code::NotFound) => {}
            Err(status) => return Err(status.into()),
        }
    }
    if !removed.is_empty() {
        output::line("Deleted Networks:")?;
        output::lines(removed)?;
        output::line("")?;
    }
    Ok(())
}
