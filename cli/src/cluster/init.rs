//! `swarm init`

use std::time::Duration;

use swarm_proto::defaults::DATA_PATH_PORT;
use swarm_proto::v1::{InitRequest, NodeAddresses};

use crate::daemon::Daemon;
use crate::failure::Result;
use crate::node::availability;
use crate::output;
use crate::output::human::parse_duration;

/// Initialize a swarm
#[derive(clap::Args, Debug)]
pub struct Init {
    /// Advertised address (format: "<ip|interface>[:port]")
    #[arg(long, default_value = "")]
    advertise_addr: String,
    /// Listen address (format: "<ip|interface>[:port]")
    #[arg(long, default_value = "")]
    listen_addr: String,
    /// Address or interface to use for data path traffic
    #[arg(long, default_value = "")]
    data_path_addr: String,
    /// Port number to use for data path traffic (1024 - 49151) (default 4789, or another beside Docker Swarm)
    #[arg(long, default_value_t = 0, hide_default_value = true)]
    data_path_port: u32,
    /// Default address pool in CIDR format
    #[arg(long)]
    default_addr_pool: Vec<String>,
    /// Default address pool subnet mask length (default 24)
    #[arg(long, default_value_t = 0, hide_default_value = true)]
    default_addr_pool_mask_length: u32,
    /// Availability of the node ("active", "pause", "drain")
    #[arg(long, default_value = "active")]
    availability: String,
    /// Validity period for node certificates (ns|us|ms|s|m|h)
    #[arg(long, value_parser = parse_duration)]
    cert_expiry: Option<Duration>,
    /// Dispatcher heartbeat period (ns|us|ms|s|m|h)
    #[arg(long, value_parser = parse_duration)]
    dispatcher_heartbeat: Option<Duration>,
    /// Enable manager autolocking (requiring an unlock key to start a stopped manager)
    #[arg(long)]
    autolock: bool,
    /// Encrypt all overlay networks (default: true)
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    encrypt_overlays: Option<bool>,
    /// Force create a new cluster from this manager's state (same as `swarm recover --force`)
    #[arg(long, conflicts_with_all = [
        "data_path_port", "default_addr_pool", "default_addr_pool_mask_length", "availability",
        "cert_expiry", "dispatcher_heartbeat", "encrypt_overlays",
    ])]
    force_new_cluster: bool,
}

/// Makes this node the first manager of a new cluster.
pub async fn run(flags: Init, daemon: &Daemon) -> Result {
    if flags.force_new_cluster {
        let addresses = NodeAddresses {
            advertise_addr: flags.advertise_addr,
            listen_addr: flags.listen_addr,
            data_path_addr: flags.data_path_addr,
        };
        crate::recovery::recover::begin_epoch(addresses, true, daemon).await?;
        return if flags.autolock {
            super::update::lock(daemon).await
        } else {
            Ok(())
        };
    }
    let span = |given: Option<Duration>| given.and_then(|span| span.try_into().ok());
    let request = InitRequest {
        advertise_addr: flags.advertise_addr,
        listen_addr: flags.listen_addr,
        data_path_addr: flags.data_path_addr,
        default_addr_pool: flags.default_addr_pool,
        default_addr_pool_mask_length: flags.default_addr_pool_mask_length,
        availability: availability(&flags.availability)?.into(),
        node_cert_expiry: span(flags.cert_expiry),
        heartbeat_period: span(flags.dispatcher_heartbeat),
        data_path_port: flags.data_path_port,
        autolock: flags.autolock,
        encrypt_overlays: flags.encrypt_overlays,
    };
    let response = daemon.local().init(request).await?.into_inner();
    let token = response.tokens.unwrap_or_default().worker;
    let (id, addr) = (response.node_id, response.advertise_addr);
    output::lines([
        format!("Swarm initialized: current node ({id}) is now a manager.").as_str(),
        "",
        "To add a worker to this swarm, run the following command:",
        "",
        &format!("    swarm join --token {token} {addr}"),
        "",
        "To add a manager to this swarm, run 'swarm join-token manager' and follow the instructions.",
        "",
    ])?;
    let cluster = daemon.cluster().await;
    if let Ok(cluster) = &cluster
        && cluster.encrypt_overlays() == Some(true)
    {
        output::line(&format!(
            "Overlay traffic is encrypted: open UDP port {} between the nodes.",
            cluster.data_path_port + 1
        ))?;
    }
    if flags.data_path_port == 0
        && let Ok(cluster) = &cluster
        && cluster.data_path_port != u32::from(DATA_PATH_PORT)
    {
        let port = cluster.data_path_port;
        output::warn(&format!(
            "this host is in a Docker Swarm, so this cluster uses other ports: open TCP {} to the managers, and UDP {port} and {} between all nodes",
            addr.rsplit(':').next().unwrap_or_default(),
            port + 1
        ));
    }
    if flags.autolock {
        super::lock::key(Default::default(), daemon).await?;
    }
    Ok(())
}
