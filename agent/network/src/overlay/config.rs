//! Validates a network and computes the parameters of its devices, without any I/O.

use ipnet::IpNet;
use swarm_proto::NetworkId;
use swarm_proto::network::{Driver, IPV6_MTU_MIN};

use crate::error::NetworkError;
use crate::model::NetworkView;
use crate::underlay::Underlay;

/// One of the two sets of VXLAN devices that an overlay can have at the same time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DeviceSet {
    /// The devices on the path that the network's own options ask for.
    Own,
    /// The devices in the tunnel that the cluster's setting asks for.
    Cluster,
}

impl DeviceSet {
    pub fn other(self) -> Self {
        match self {
            Self::Own => Self::Cluster,
            Self::Cluster => Self::Own,
        }
    }

    /// Returns the name of the device with this VNI.
    pub fn name(self, vni: u32) -> String {
        match self {
            Self::Own => format!("vx{vni:06x}"),
            Self::Cluster => format!("vt{vni:06x}"),
        }
    }
}

/// The validated parameters of a network's devices.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OverlayConfig {
    /// The network's ID.
    pub id: NetworkId,
    /// The VNIs, each of which gets a VXLAN device.
    pub vnis: Vec<u32>,
    /// The set that these devices belong to.
    pub set: DeviceSet,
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
        // A switch of the encryption lowers only the MTU of routes. A smaller interface would drop
        // the packets of connections that agreed on their segment size before the change.
        let has_switched = network.encryption.is_some_and(|now| now.step > 0);
        let payload = if has_switched {
            underlay.max_payload()
        } else {
            underlay.of(network).max_payload()
        };
        let set = if network.is_encrypted() && network.follows_cluster_encryption() {
            DeviceSet::Cluster
        } else {
            DeviceSet::Own
        };
        let mtu = match (network.mtu, network.kind()) {
            // Never go below the IPv6 minimum MTU, even if the VXLAN packets must be fragmented.
            (0, Driver::Overlay) if ipv6 => payload.max(IPV6_MTU_MIN),
            (0, Driver::Overlay) => payload,
            (0, _) => underlay.mtu,
            (mtu, _) => mtu,
        };
        if !(68..=65535).contains(&mtu) {
            return Err(wrong(format!("invalid MTU {mtu}: use 68 to 65535 bytes")));
        }
        Ok(Self {
            id: network.id.clone().into(),
            vnis: segments.into_iter().map(|(vni, _)| vni).collect(),
            set,
            ipv6,
            mtu,
        })
    }
}
