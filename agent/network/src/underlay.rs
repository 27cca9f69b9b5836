//! The underlay: the host interface, address and port that carry traffic to other nodes.

mod nat;

use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use ipnet::IpNet;
use parking_lot::Mutex;
use swarm_proto::NodeId;
use swarm_proto::network::mesh_addr;
use swarm_proto::v1::Network;

use crate::NetworkView;
use crate::error::{NetworkError, failed_to};
use crate::host::Host;
use crate::host::family::Family;

/// VXLAN overhead in bytes, excluding the outer IP header.
const OVERHEAD: u32 = 30;

/// WireGuard overhead in bytes. It assumes an IPv6 header, because a peer may use either family.
const WIREGUARD_OVERHEAD: u32 = 80;

/// The host interface, address and port that carry traffic to other nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Underlay {
    /// The node's data-path address (`--data-path-addr`).
    pub addr: IpAddr,
    /// The VXLAN UDP port.
    pub port: u16,
    /// The index of the interface that has the address.
    pub link: u32,
    /// The MTU of that interface.
    pub mtu: u32,
    /// The node's IP address inside the WireGuard tunnels.
    pub mesh: Ipv4Addr,
}

impl Underlay {
    /// Returns the underlay of encrypted networks, which is the inside of the WireGuard tunnel.
    #[must_use]
    pub fn in_tunnel(self) -> Self {
        Self {
            addr: self.mesh.into(),
            mtu: self.mtu.saturating_sub(WIREGUARD_OVERHEAD),
            ..self
        }
    }

    /// Returns the underlay that `network` uses.
    #[must_use]
    pub fn of(self, network: &Network) -> Self {
        if network.is_encrypted() {
            self.in_tunnel()
        } else {
            self
        }
    }

    /// Returns the largest container packet that fits each path of `network`, in bytes.
    #[must_use]
    pub fn max_payload_of(self, network: &Network) -> u32 {
        if network.has_tunnel() {
            self.in_tunnel().max_payload()
        } else {
            self.max_payload()
        }
    }

    /// Returns the largest container packet that fits after VXLAN encapsulation, in bytes.
    #[must_use]
    pub fn max_payload(self) -> u32 {
        self.mtu
            .saturating_sub(OVERHEAD + Family::of(self.addr).header())
    }
}

/// The node's configured data-path address and port. The address may be on no host interface.
#[derive(Clone, Debug)]
struct Settings {
    node: NodeId,
    addr: IpAddr,
    port: u16,
}

/// The result of looking for the interface with the data-path address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Detection {
    /// The node has no data-path address yet.
    Unconfigured,
    /// No interface has this address. The previous interface stays in use, in case it returns.
    Missing(IpAddr),
    Unchanged,
    Changed,
}

/// Tracks the node's data-path address and the interface that has it.
#[derive(Debug)]
pub struct DataPath {
    host: Arc<Mutex<Host>>,
    settings: Mutex<Option<Settings>>,
    underlay: Mutex<Option<Underlay>>,
    /// The underlay's address with the prefix length of its subnet.
    subnet: Mutex<Option<IpNet>>,
}

impl DataPath {
    pub fn new(host: Arc<Mutex<Host>>) -> Self {
        Self {
            host,
            settings: Mutex::default(),
            underlay: Mutex::default(),
            subnet: Mutex::default(),
        }
    }

    /// Sets the node's ID, data-path address and VXLAN port. [`Self::detect`] applies them.
    pub fn configure(&self, node: NodeId, addr: IpAddr, port: u16) {
        *self.settings.lock() = Some(Settings { node, addr, port });
    }

    pub fn node(&self) -> Option<NodeId> {
        Some(self.settings.lock().as_ref()?.node.clone())
    }

    /// Returns the most recently detected underlay.
    pub fn underlay(&self) -> Option<Underlay> {
        *self.underlay.lock()
    }

    /// Returns `view` with the addresses at which this node reaches the nodes behind NAT.
    pub fn through_nat(&self, mut view: NetworkView) -> NetworkView {
        let subnet = *self.subnet.lock();
        if let Some((node, subnet)) = self.node().zip(subnet) {
            nat::choose_vteps(&mut view, node.as_str(), subnet);
        }
        view
    }

    /// Returns the underlay, or an error that explains why `step` cannot proceed without one.
    pub fn require(&self, step: &str) -> Result<Underlay, NetworkError> {
        self.underlay().ok_or_else(|| match &*self.settings.lock() {
            Some(settings) => failed_to(step)(no_data_path(settings.addr)),
            None => NetworkError::Invalid(
                "this node has no address for overlay networks: set --data-path-addr when joining the swarm".to_owned(),
            ),
        })
    }

    /// Finds the interface with the data-path address, and makes it the underlay.
    pub fn detect(&self) -> Result<Detection, NetworkError> {
        let Some(Settings { node, addr, port }) = self.settings.lock().clone() else {
            return Ok(Detection::Unconfigured);
        };
        let (addresses, links) = {
            let host = self.host.lock();
            let failed = || failed_to(format!("find the interface with address {addr}"));
            (
                host.route.addresses().map_err(failed())?,
                host.route.links().map_err(failed())?,
            )
        };
        let holder = addresses.iter().find(|(_, found)| found.addr() == addr);
        let link = holder.and_then(|(index, _)| links.iter().find(|link| link.index == *index));
        let Some(link) = link else {
            return Ok(Detection::Missing(addr));
        };
        *self.subnet.lock() = holder.map(|(_, subnet)| *subnet);
        let found = Underlay {
            addr,
            port,
            link: link.index,
            mesh: mesh_addr(&node),
            mtu: link.mtu.min(u32::from(u16::MAX)),
        };
        Ok(if self.underlay.lock().replace(found) == Some(found) {
            Detection::Unchanged
        } else {
            Detection::Changed
        })
    }
}

/// Returns the message for a host that has lost its data-path address.
pub fn no_data_path(addr: IpAddr) -> String {
    format!(
        "no interface of this node has its data-path address {addr}: restore the address, \
         or leave the swarm and rejoin with another --data-path-addr"
    )
}
