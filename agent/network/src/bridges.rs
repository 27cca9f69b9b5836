//! The names and options of node-local bridge networks: Docker's default network `bridge` and
//! user-defined ones.

use std::collections::BTreeMap;

use swarm_proto::v1::BridgeNetwork;

/// ID and name of the default network of standalone containers.
pub const DEFAULT: &str = "bridge";

/// Interface name of the default bridge. It is not `docker0`, which Docker Engine may be using.
pub const DEFAULT_LINK: &str = "swarm0";

/// Docker's driver options for bridge networks.
pub mod option {
    /// The name of the bridge interface on the host.
    pub const LINK: &str = "com.docker.network.bridge.name";
    /// "false" blocks traffic between containers on the bridge.
    pub const ICC: &str = "com.docker.network.bridge.enable_icc";
    /// "false" disables source NAT for outbound traffic.
    pub const MASQUERADE: &str = "com.docker.network.bridge.enable_ip_masquerade";
    /// The default host address for published ports.
    pub const HOST_ADDRESS: &str = "com.docker.network.bridge.host_binding_ipv4";
    /// The MTU, in bytes.
    pub const MTU: &str = "com.docker.network.driver.mtu";
    /// "true" marks the default bridge network, [`super::DEFAULT`].
    pub const IS_DEFAULT: &str = "com.docker.network.bridge.default_bridge";
}

/// Returns the default network, named "bridge", to pass to [`super::Dataplane::ensure_bridge`].
/// The caller creates the network on first use, and stores it like any other bridge network.
#[must_use]
pub fn default_bridge() -> BridgeNetwork {
    let options = [
        (option::LINK, DEFAULT_LINK),
        (option::ICC, "true"),
        (option::MASQUERADE, "true"),
        (option::HOST_ADDRESS, "0.0.0.0"),
        (option::MTU, "1500"),
        (option::IS_DEFAULT, "true"),
    ];
    let options = options.map(|(name, value)| (name.to_owned(), value.to_owned()));
    BridgeNetwork {
        id: DEFAULT.to_owned(),
        name: DEFAULT.to_owned(),
        options: BTreeMap::from(options),
        ..BridgeNetwork::default()
    }
}
