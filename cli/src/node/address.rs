//! `swarm node set-address`

use std::time::Duration;

use swarm_proto::v1::NodeAddresses;

use crate::daemon::Daemon;
use crate::failure::Result;
use crate::{output, retry};

/// How long a manager may take to reach a quorum from its new address.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(10);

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
    ))?;
    if !daemon.is_worker().await? {
        let read = retry::across_failover(async || daemon.cluster().await);
        if !matches!(tokio::time::timeout(QUORUM_TIMEOUT, read).await, Ok(Ok(_))) {
            output::warn(&format!(
                "WARNING: no quorum of managers has recorded this address yet. If most managers have changed their addresses, run `swarm recover --advertise-addr {}` here, and the `swarm join` that it prints on every other node.",
                now.advertise_addr
            ));
        }
    }
    Ok(())
}
