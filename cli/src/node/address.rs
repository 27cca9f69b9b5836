//! `swarm node set-address`

use swarm_proto::v1::NodeAddresses;

use crate::daemon::Daemon;
use crate::failure::Result;
use crate::output;

/// Change the address of this node; it keeps its identity and its running containers
#[derive(clap::Args, Debug)]
pub struct SetAddress {
    /// Listen address (format: "<ip|interface>[:port]")
    #[arg(long)]
    listen_addr: Option<String>,
    /// Address or interface to use for data path traffic
    #[arg(long)]
    data_path_addr: Option<String>,
    /// Advertised address (format: "<ip|interface>[:port]")
    address: String,
}

pub async fn run(flags: SetAddress, daemon: &Daemon) -> Result {
    let request = NodeAddresses {
        advertise_addr: flags.address,
        listen_addr: flags.listen_addr.unwrap_or_default(),
        data_path_addr: flags.data_path_addr.unwrap_or_default(),
    };
    let now = daemon.recovery().set_addresses(request).await?.into_inner();
    output::line(&format!(
        "This node's address is now {}.",
        now.advertise_addr
    ))
}
