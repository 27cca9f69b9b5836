//! `swarm network connect` and `disconnect`, for standalone containers on this node.

use swarm_docker_api::engine::endpoint::{ConnectRequest, EndpointSettings};
use swarm_docker_api::serialize::non_default;
use swarm_flag_values::key_values;

use crate::container::endpoint_settings;
use crate::engine::{ApiRequest, Engine};
use crate::failure::Result;

/// Connect a container on this node to a network
#[derive(clap::Args, Clone, Debug)]
pub struct Connect {
    /// Add network-scoped alias for the container
    #[arg(long)]
    alias: Vec<String>,
    /// Driver options for the network
    #[arg(long, value_name = "KEY=VALUE")]
    driver_opt: Vec<String>,
    /// The network with the highest priority provides the default gateway
    #[arg(long, default_value_t = 0, allow_negative_numbers = true)]
    gw_priority: i64,
    /// IPv4 address (e.g., "172.30.100.104")
    #[arg(long, default_value = "")]
    ip: String,
    /// IPv6 address (e.g., "2001:db8::33")
    #[arg(long, default_value = "")]
    ip6: String,
    /// Network name or ID
    network: String,
    /// Container name or ID
    container: String,
}

/// Disconnect a container on this node from a network
#[derive(clap::Args, Clone, Debug)]
pub struct Disconnect {
    /// Force the container to disconnect from a network
    #[arg(short, long)]
    force: bool,
    /// Network name or ID
    network: String,
    /// Container name or ID
    container: String,
}

/// Connects the container to the network.
pub async fn connect(flags: Connect, engine: &Engine) -> Result {
    let body = ConnectRequest {
        container: flags.container,
        endpoint_config: Some(EndpointSettings {
            driver_opts: non_default(key_values(&flags.driver_opt)?),
            gw_priority: flags.gw_priority,
            ..endpoint_settings(&flags.ip, &flags.ip6, &flags.alias)
        }),
        force: false,
    };
    let call = ApiRequest::post(&["networks", &flags.network, "connect"]);
    engine.call_json(call, &body).await.map(drop)
}

/// Disconnects the container from the network.
pub async fn disconnect(flags: Disconnect, engine: &Engine) -> Result {
    let body = ConnectRequest {
        container: flags.container,
        endpoint_config: None,
        force: flags.force,
    };
    let call = ApiRequest::post(&["networks", &flags.network, "disconnect"]);
    engine.call_json(call, &body).await.map(drop)
}
