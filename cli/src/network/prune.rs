//! `swarm network prune`

use std::collections::HashSet;

use swarm_proto::confirmation::outdated_message;
use swarm_proto::level::Gate;
use swarm_proto::v1::{ListNetworksRequest, Network, RemoveNetworkRequest};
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

/// Removes the unused networks. After a prompt, removes only those that it has listed.
pub async fn run(flags: Prune, daemon: &Daemon) -> Result {
    let given = ParsedFilters::parse(&flags.filter, &["label"])?;
    let request = ListNetworksRequest {
        filters: Some(given.common()),
        unused: true,
        ..ListNetworksRequest::default()
    };
    let all = daemon.networks(request.clone()).await?;
    if !flags.force {
        if daemon.check_level().await?.lacks(Gate::ConfirmedPlans) {
            return Err("a manager is too old to list the unused networks: finish the upgrade, or use --force".into());
        }
        let names: Vec<&str> = all.iter().map(Network::name).collect();
        let warning =
            "WARNING! This will remove all custom networks not used by at least one service.";
        if !output::confirmed_list(warning, &names)? {
            return Ok(());
        }
        let current = daemon.networks(request).await?;
        let unused: HashSet<&String> = current.iter().map(|it| &it.id).collect();
        if let Some(changed) = all.iter().find(|it| !unused.contains(&it.id)) {
            return Err(outdated_message(&format!("network {}", changed.name())).into());
        }
    }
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
