//! `swarm network inspect`

use std::time::Duration;

use swarm_docker_api::common::read;
use swarm_docker_api::swarm::network::Network;
use swarm_proto::v1::LocalNetwork;
use tokio::time::timeout;
use tonic::Code;

use crate::daemon::Daemon;
use crate::engine::ApiRequest;
use crate::failure::{Failure, Result};
use crate::output::list;

/// How long to wait for the list of attached containers.
const CONTAINERS_TIMEOUT: Duration = Duration::from_secs(4);

/// Display detailed information on one or more networks
#[derive(clap::Args, Debug)]
pub struct Inspect {
    /// Format output using a Go template
    #[arg(short, long)]
    format: Option<String>,
    /// Verbose output for diagnostics: services, tasks, peers
    #[arg(short, long)]
    verbose: bool,
    /// Network names or IDs
    #[arg(required = true)]
    networks: Vec<String>,
}

/// Prints the networks found, then an error for each missing one. Searches this node's local
/// networks if the node is a worker, or if the cluster has no matching network.
pub async fn run(flags: Inspect, daemon: &Daemon) -> Result {
    let mut found: Vec<Network> = Vec::new();
    let mut missing = Vec::new();
    let held = super::local(daemon).await?;
    let worker = daemon.is_worker().await?;
    for reference in &flags.networks {
        if !worker {
            match daemon.network(reference, flags.verbose).await {
                Ok(detail) => {
                    let network = if flags.verbose {
                        Network::extended_verbose(&detail)
                    } else {
                        Network::extended(&detail.network.unwrap_or_default())
                    };
                    found.push(with_containers(network, daemon).await);
                    continue;
                }
                Err(failure) if failure.has_code(Code::NotFound) => {}
                Err(failure) => return Err(failure),
            }
        }
        match pick(&held, reference) {
            Some(LocalNetwork {
                network: Some(network),
                ..
            }) => found.push(with_containers(Network::extended(network), daemon).await),
            Some(local) => found.push(local.into()),
            None => missing.push(Failure::Missing(format!(
                "Error response from daemon: network {reference} not found"
            ))),
        }
    }
    list::inspected(flags.format.as_deref(), &found, &missing)
}

/// Adds the peers, and the containers attached on this node, to a swarm network's `inspect` output. The list comes
/// from the Docker API, and is left out if that API is unavailable.
async fn with_containers(mut network: Network, daemon: &Daemon) -> Network {
    let request = ApiRequest::get(&["networks", &network.id]);
    if let Ok(Ok(response)) = timeout(CONTAINERS_TIMEOUT, daemon.engine().call(request)).await
        && let Ok(here) = read::<Network>(response)
    {
        network.containers = here.containers;
        if network.peers.is_empty() {
            network.peers = here.peers;
        }
    }
    network
}

/// Finds a network by full ID, name, or unique ID prefix.
fn pick<'a>(all: &'a [LocalNetwork], reference: &str) -> Option<&'a LocalNetwork> {
    let exact = all
        .iter()
        .find(|local| local.id == reference)
        .or_else(|| all.iter().find(|local| local.name == reference));
    exact.or_else(|| {
        let mut prefixed = all.iter().filter(|local| local.id.starts_with(reference));
        match (prefixed.next(), prefixed.next()) {
            (Some(only), None) => Some(only),
            _ => None,
        }
    })
}
