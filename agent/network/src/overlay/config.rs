//! Validates a network and computes the parameters of its devices, without any I/O.

use ipnet::IpNet;
use swarm_proto::NetworkId;
use swarm_proto::network::{Driver, IPV6_MTU_MIN};

use crate::error::NetworkError;
use crate::model::NetworkView;
use crate::underlay::Underlay;

/// The validated parameters of a network's devices.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OverlayConfig {
    /// The network's ID.
    pub id: NetworkId,
    /// The VNIs, each of which gets a VXLAN device.
    pub vnis: Vec<u32>,
    /// Whether endpoints have IPv6 addresses.
    pub ipv6: bool,
    /// The MTU of the bridge, the VXLAN devices and the endpoints.
    pub mtu: u32,
}

impl OverlayConfig {
    /// Validates a network from the managers, before any change to the kernel.
    pub fn parse(view: &NetworkView, underlay: Underlay) -> Result<Self, NetworkError> {
        let network = &view.network;
        let wrong = |what: String| NetworkError::Invalid(format!("network {}: {what}", network.id));
        let mut segments = Vec::new();
        for state in &network.subnets {
            let subnet = state.pool.as_ref().map_or("", |pool| pool.subnet.as_str());
            let subnet: IpNet = subnet
                .parse()
                .map_err(|_| wrong(format!("invalid subnet {subnet:?}")))?;
            if state.vni == 0 || state.vni >= 1 << 24 {
                return Err(wrong(format!("invalid VNI {}", state.vni)));
            }
            segments.push((state.vni, subnet.addr().is_ipv6()));
        }
        if segments.is_empty() {
            return Err(wrong(
                "the managers have not allocated a subnet to it".to_owned(),
            ));
        }
        let ipv6 = segments.iter().any(|(_, ipv6)| *ipv6);
        // Create VXLAN devices for one family only: a dual-stack endpoint sends both IPv4 and IPv6
        // through the device of its primary address.
        let first = segments.iter().map(|(_, ipv6)| *ipv6).min();
        segments.retain(|(_, ipv6)| Some(*ipv6) == first && network.kind() == Driver::Overlay);
        let mtu = match (network.mtu, network.kind()) {
            // Never go below the IPv6 minimum MTU, even if the VXLAN packets must be fragmented.
            (0, Driver::Overlay) if ipv6 => underlay.of(network).max_payload().max(IPV6_MTU_MIN),
            (0, Driver::Overlay) => underlay.of(network).max_payload(),
            (0, _) => underlay.mtu,
            (mtu, _) => mtu,
        };
        if !(68..=65535).contains(&mtu) {
            return Err(wrong(format!("invalid MTU {mtu}: use 68 to 65535 bytes")));
        }
        Ok(Self {
            id: network.id.clone().into(),
            vnis: segments.into_iter().map(|(vni, _)| vni).collect(),
            ipv6,
            mtu,
        })
    }
}
