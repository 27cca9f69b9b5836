//! Computes an overlay's FDB and neighbour entries from its endpoint table, without any I/O.

use std::collections::BTreeMap;
use std::net::IpAddr;

use swarm_proto::v1::EndpointEntry;

use crate::host::family::Family;
use crate::host::route::Mac;
use crate::model::endpoint_addr;
use crate::naming::mac_of;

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
        // If two endpoints have the same primary address, keep only one. Discard the other's IPv6
        // address too, because its MAC address is derived from the primary address.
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
        // Insert the preferred endpoints last, so that they win if a secondary address is shared.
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

    /// Records a change that has been written to the kernel.
    pub(super) fn record(&mut self, step: Step) {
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

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn endpoint(addr: u8, vtep: u8, ready: bool, draining: bool) -> EndpointEntry {
        EndpointEntry {
            addr: format!("10.0.1.{addr}/24"),
            vtep: format!("192.0.2.{vtep}"),
            vni: 4096,
            ready,
            draining,
            ..Default::default()
        }
    }

    fn here() -> IpAddr {
        [192, 0, 2, 1].into()
    }

    fn rows() -> impl Strategy<Value = Vec<EndpointEntry>> {
        proptest::collection::vec(
            (0u8..8, 0u8..8, 0..3, 1u8..4, any::<[bool; 2]>()).prop_map(
                |(addr, addr6, families, vtep, [ready, draining])| {
                    let (row, addr6) = (
                        endpoint(addr, vtep, ready, draining),
                        format!("fd00::{addr6}/64"),
                    );
                    match families {
                        0 => row,
                        1 => EndpointEntry { addr6, ..row },
                        _ => EndpointEntry { addr: addr6, ..row },
                    }
                },
            ),
            0..12,
        )
    }

    proptest! {
        #[test]
        fn steps_lead_from_the_old_table_to_the_new(old in rows(), new in rows()) {
            let (old, new) = (Forwarding::plan(&old, here()), Forwarding::plan(&new, here()));
            let mut now = old.clone();
            for step in old.changes(&new) {
                now.record(step);
            }
            prop_assert_eq!(&now, &new);
            prop_assert!(new.changes(&new).is_empty());
        }

        #[test]
        fn nothing_is_sent_to_this_node_itself(rows in rows()) {
            let plan = Forwarding::plan(&rows, here());
            prop_assert!(plan.0.values().all(|(vtep, _)| *vtep != here()));
        }
    }

    #[test]
    fn removing_the_old_row_of_a_moved_address_changes_nothing() {
        let (old, new) = (endpoint(5, 2, false, true), endpoint(5, 3, true, false));
        let both = Forwarding::plan([&old, &new], here());
        assert_eq!(both, Forwarding::plan([&new, &old], here()));
        assert!(both.changes(&Forwarding::plan([&new], here())).is_empty());
    }

    #[test]
    fn the_old_rows_ipv6_address_does_not_redirect_a_moved_endpoint() {
        let with = |addr6: &str, row| EndpointEntry {
            addr6: addr6.into(),
            ..row
        };
        let old = with("fd00::1/64", endpoint(5, 2, false, true));
        for vtep in [1, 3] {
            let new = with("fd00::2/64", endpoint(5, vtep, true, false));
            assert_eq!(
                Forwarding::plan([&old, &new], here()),
                Forwarding::plan([&new], here())
            );
        }
    }

    #[test]
    fn invalid_rows_are_skipped() {
        let mut bad = endpoint(1, 2, true, false);
        bad.addr = "nonsense".into();
        let mut far = endpoint(2, 2, true, false);
        far.vtep = "::1".into();
        assert_eq!(
            Forwarding::plan([&bad, &far], here()),
            Forwarding::default()
        );
    }
}
