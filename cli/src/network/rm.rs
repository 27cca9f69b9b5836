//! `swarm network rm`

use swarm_proto::v1::RemoveNetworkRequest;

use crate::daemon::Daemon;
use crate::failure::Result;
use crate::output::list;

/// Remove one or more networks
#[derive(clap::Args, Debug)]
pub struct Rm {
    /// Do not error if the network does not exist
    #[arg(short, long)]
    force: bool,
    /// Network names or IDs
    #[arg(required = true)]
    networks: Vec<String>,
}

/// Removes each network, continuing after errors.
pub async fn run(flags: Rm, daemon: &Daemon) -> Result {
    list::each(&flags.networks, async |name| {
        let request = RemoveNetworkRequest { r#ref: name.into() };
        match daemon.control().remove_network(request).await {
            Err(status) if flags.force && status.code() == tonic::Code::NotFound => Ok(()),
            other => other.map(drop).map_err(Into::into),
        }
    })
    .await
}
