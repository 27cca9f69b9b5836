//! Computes a sandbox's MTU and routes on one network, without any I/O.
//!
//! A low path MTU is set on the routes, not on the interface, which must still accept larger
//! packets from other nodes.

use std::net::IpAddr;

use ipnet::IpNet;
use swarm_proto::network::{Driver, IPV6_MTU_MIN};

use crate::error::NetworkError;
use crate::host::route::NewRoute;
use crate::model::NetworkView;
use crate::overlay::OverlayConfig;
use crate::underlay::Underlay;

/// The packet size that every IPv4 host accepts (RFC 791). Route MTUs never go below it, so that
/// one faulty path cannot force tiny packets on a whole network.
const IPV4_MTU_MIN: u32 = 576;

/// The values from which a sandbox's interface MTU and routes on one network are computed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Routed {
    /// All subnets of the network.
    pub subnets: Vec<IpNet>,
    /// The interface MTU.
    pub mtu: u32,
    /// The lowest path MTU to the network's other nodes. `u32::MAX` if no path has a lower MTU than
    /// this node's interface, and `None` until all paths are measured.
    pub path_mtu: Option<u32>,
    /// Whether packets for the subnets must never take the default route.
    pub fails_closed: bool,
    /// Whether the MTU and all routes were written to the kernel.
    pub written: bool,
}

impl Routed {
    /// Computes the MTU and subnets for a network. `measured` is its lowest path MTU, if known.
    pub fn plan(
        view: &NetworkView,
        underlay: Underlay,
        measured: Option<u32>,
    ) -> Result<Self, NetworkError> {
        let mtu = OverlayConfig::parse(view, underlay)?.mtu;
        // The configured MTU may exceed what this node's underlay can carry.
        let max_payload = Some(underlay.max_payload_of(&view.network))
            .filter(|max_payload| view.network.kind() == Driver::Overlay && *max_payload < mtu);
        Ok(Self {
            subnets: view.network.cidrs().collect(),
            mtu,
            path_mtu: measured.into_iter().chain(max_payload).min(),
            fails_closed: view.network.has_tunnel(),
            written: true,
        })
    }

    /// Returns a route via `link` to each subnet that has the same address family as the sandbox's
    /// address, `own`.
    pub fn routes(&self, link: u32, own: IpNet) -> impl Iterator<Item = NewRoute> {
        let ipv4 = own.addr().is_ipv4();
        let floor = if ipv4 { IPV4_MTU_MIN } else { IPV6_MTU_MIN };
        let restricted = self.path_mtu.filter(|mtu| *mtu < self.mtu);
        let subnets = self
            .subnets
            .iter()
            .filter(move |subnet| subnet.addr().is_ipv4() == ipv4);
        subnets.map(move |&destination| NewRoute {
            link,
            destination,
            gateway: None,
            source: ipv4.then_some(own.addr()),
            mtu: restricted.map_or(0, |mtu| mtu.max(floor)),
            connected: destination == own.trunc(),
        })
    }
}

/// Returns the network's gateway addresses that are in the subnet of a sandbox address in `own`.
pub fn routers(view: &NetworkView, own: &[IpNet]) -> Vec<IpAddr> {
    let pools = view
        .network
        .subnets
        .iter()
        .filter_map(|subnet| subnet.pool.as_ref());
    let gateways = pools.filter_map(|pool| pool.gateway.parse::<IpAddr>().ok());
    gateways
        .filter(|gateway| own.iter().any(|net| net.contains(gateway)))
        .collect()
}

#[cfg(test)]
mod tests {
    use swarm_proto::v1::NetworkSpec;

    use super::*;
    use crate::testing::{underlay, view};

    /// Returns the MTU of the interface and of its only route.
    fn mtus(configured: u32, measured: Option<u32>) -> (u32, u32) {
        let mut view = view("n1", NetworkSpec::default(), &[]);
        view.network.mtu = configured;
        let routed = Routed::plan(&view, underlay(), measured).unwrap();
        let routes: Vec<_> = routed.routes(2, "10.0.1.2/24".parse().unwrap()).collect();
        assert!(routes.len() == 1 && routes[0].connected);
        (routed.mtu, routes[0].mtu)
    }

    #[test]
    fn a_low_path_mtu_limits_the_route_but_not_the_interface() {
        assert_eq!(mtus(0, None), (1450, 0));
        assert_eq!(mtus(0, Some(u32::MAX)), (1450, 0));
        assert_eq!(mtus(0, Some(1300)), (1450, 1300));
        assert_eq!(mtus(0, Some(100)), (1450, IPV4_MTU_MIN));
    }

    #[test]
    fn routes_never_exceed_what_the_underlay_carries() {
        assert_eq!(mtus(9000, None), (9000, 1450));
    }
}
