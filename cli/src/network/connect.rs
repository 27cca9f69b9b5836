//! `swarm network connect` and `disconnect`: people's own containers of this node.

use serde_json::json;

use crate::container::endpoint_json;
use crate::engine::{Call, Engine};
use crate::failure::Result;

/// Connect a container of this node to a network
#[derive(clap::Args, Clone, Debug)]
pub struct Connect {
    /// Add network-scoped alias for the container
    #[arg(long)]
    alias: Vec<String>,
    /// IPv4 address (e.g., "172.30.100.104")
    #[arg(long, default_value = "")]
    ip: String,
    /// IPv6 address (e.g., "2001:db8::33")
    #[arg(long, default_value = "")]
    ip6: String,
    /// The network
    network: String,
    /// The container
    container: String,
}

/// Disconnect a container of this node from a network
#[derive(clap::Args, Clone, Debug)]
pub struct Disconnect {
    /// Force the container to disconnect from a network
    #[arg(short, long)]
    force: bool,
    /// The network
    network: String,
    /// The container
    container: String,
}

/// Connects it.
pub async fn connect(flags: Connect, engine: &Engine) -> Result {
    let body = json!({
        "Container": flags.container,
        "EndpointConfig": endpoint_json(&flags.ip, &flags.ip6, &flags.alias),
    });
    let call = Call::post(&["networks", &flags.network, "connect"]);
    engine.tell(call, &body).await.map(drop)
}

/// Disconnects it.
pub async fn disconnect(flags: Disconnect, engine: &Engine) -> Result {
    let body = json!({"Container": flags.container, "Force": flags.force});
    let call = Call::post(&["networks", &flags.network, "disconnect"]);
    engine.tell(call, &body).await.map(drop)
}
