//! Computes an overlay's FDB and neighbour entries from its endpoint table, without any I/O.

use std::collections::BTreeMap;
use std::net::IpAddr;

use swarm_proto::v1::EndpointEntry;

use super::{endpoint_addr, mac_of};
use crate::host::family::Family;
use crate::host::route::Mac;

/// The remote endpoints of a network: (VNI, IP address) → (VTEP, MAC address). It defines both the
/// neighbour table and the FDB. An endpoint's MAC address is derived from its primary address.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Forwarding(pub(super) BTreeMap<(u32, IpAddr), (IpAddr, Mac)>);

/// A change to one forwarding entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// Adds an endpoint, or moves it to another VTEP.
    Set {
        /// The VXLAN network identifier.
        vni: u32,
        /// The endpoint's IP address.
        addr: IpAddr,
        /// The tunnel address of the endpoint's node.
        vtep: IpAddr,
        /// The endpoint's MAC address.
        mac: Mac,
    },
    /// Removes an endpoint that is gone or has moved to this node.
    Remove {
        /// The VXLAN network identifier.
        vni: u32,
        /// The endpoint's IP address.
        addr: IpAddr,
    },
}

impl Forwarding {
    /// Computes the entries for the node whose VTEP is `here`.
    ///
    /// While an address moves between tasks, two endpoints may have it. The one that is not
    /// draining is used, so removing the other changes nothing. Local endpoints get no entry.
    #[must_use]
    pub fn plan<'a>(endpoints: impl IntoIterator<Item = &'a EndpointEntry>, here: IpAddr) -> Self {
        // An endpoint that loses a conflict over its primary address is dropped entirely, because
        // its MAC address is derived from that address.
        let mut best = BTreeMap::new();
        for endpoint in endpoints {
            let (Some(addr), Ok(vtep)) = (endpoint_addr(endpoint), endpoint.vtep.parse()) else {
                continue;
            };
            // Both ends of a tunnel must use the same address family.
            if Family::of(vtep) != Family::of(here) {
                continue;
            }
            let rank = (!endpoint.draining, endpoint.ready);
            let found = (rank, vtep, endpoint);
            let row = best.entry((endpoint.vni, addr)).or_insert(found);
            if rank > row.0 {
                *row = found;
            }
        }
        // Insert higher-ranked endpoints last, so that they win conflicts over secondary addresses.
        let mut rows: Vec<_> = best.into_iter().collect();
        rows.sort_by_key(|(_, (rank, ..))| *rank);
        let mut entries = BTreeMap::new();
        for ((vni, first), (_, vtep, endpoint)) in rows {
            entries.extend(
                endpoint
                    .addrs()
                    .map(|addr| ((vni, addr), (vtep, mac_of(first)))),
            );
        }
        entries.retain(|_, (vtep, _)| *vtep != here);
        Self(entries)
    }

    /// Drops the IPv6 entries. Ingress endpoints have IPv6 addresses, but ingress does not use NDP.
    #[must_use]
    pub fn of_ipv4(mut self) -> Self {
        self.0.retain(|(_, addr), _| addr.is_ipv4());
        self
    }

    /// Returns the changes that turn `self` into `new`, removals first.
    #[must_use]
    pub fn changes(&self, new: &Self) -> Vec<Step> {
        let removed = self
            .0
            .keys()
            .filter(|key| !new.0.contains_key(key))
            .map(|&(vni, addr)| Step::Remove { vni, addr });
        let set = new
            .0
            .iter()
            .filter(|(key, vtep)| self.0.get(key) != Some(vtep))
            .map(|(&(vni, addr), &(vtep, mac))| Step::Set {
                vni,
                addr,
                vtep,
                mac,
            });
        removed.chain(set).collect()
    }

    /// Applies one change to the entries.
    pub(super) fn take(&mut self, step: Step) {
        match step {
            Step::Set {
                vni,
                addr,
                vtep,
                mac,
            } => {
                self.0.insert((vni, addr), (vtep, mac));
            }
            Step::Remove { vni, addr } => {
                self.0.remove(&(vni, addr));
            }
        }
    }
}
