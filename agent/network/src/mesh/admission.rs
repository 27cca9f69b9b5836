//! Accepts unencrypted VXLAN only from the nodes that share a network with this node.
//!
//! The kernel's VXLAN socket listens on every address, and takes a frame from any sender. A table
//! in the host's namespace therefore drops the others' packets. It matches only our VNIs, because
//! other programs may have VXLAN devices on the same port.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::io;
use std::net::IpAddr;

use swarm_proto::NetworkId;
use swarm_proto::defaults::VNI_MAX;
use swarm_proto::level::Gate;
use swarm_proto::network::mesh_addr;

use crate::NetworkView;
use crate::host::family::{Family, octets};
use crate::host::firewall::Rule;
use crate::host::nft::{Batch, Hook, Nft, VXLAN_TABLE, Value};
use crate::underlay::Underlay;

/// The name of the set of addresses that may send.
const MEMBERS: &str = "members";

/// The VNIs to protect, and the addresses that may send to them.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Plan {
    family: Family,
    port: u16,
    vnis: BTreeSet<u32>,
    members: BTreeSet<IpAddr>,
}

impl Plan {
    fn of(view: &NetworkView, underlay: Underlay) -> Self {
        let family = Family::of(underlay.addr);
        let mut addresses = HashSet::new();
        for row in view.endpoints.values() {
            addresses.insert(&row.vtep);
            // A node behind one-to-one NAT may send from its private or its public address.
            addresses.extend(row.peer.iter().flat_map(|peer| &peer.tunnel_endpoints));
        }
        let members = addresses.into_iter().filter_map(|text| text.parse().ok());
        let members = members.filter(|addr| *addr != underlay.addr && Family::of(*addr) == family);
        let vnis = view.network.subnets.iter().map(|subnet| subnet.vni);
        Self {
            family,
            port: underlay.port,
            // The probes have the highest VNI.
            vnis: vnis.chain([VNI_MAX]).collect(),
            members: members.collect(),
        }
    }

    fn merge(mut self, other: Self) -> Self {
        self.vnis.extend(other.vnis);
        let family = self.family;
        let members = other.members.into_iter();
        self.members
            .extend(members.filter(|addr| Family::of(*addr) == family));
        self
    }

    fn add_members(&self, batch: &mut Batch) {
        batch.add_set(MEMBERS, self.family.address(), None);
        let members = self.members.iter().map(|addr| (octets(*addr), Value::None));
        batch.add_elements(MEMBERS, &members.collect::<Vec<_>>());
    }

    /// Returns a batch that adds the members, and drops nothing that was accepted before.
    fn extension(&self) -> Batch {
        let mut batch = Batch::of(self.family, VXLAN_TABLE);
        batch.add_table();
        self.add_members(&mut batch);
        batch
    }

    /// Returns a batch that replaces the table.
    fn table(&self) -> Batch {
        let mut batch = Batch::of(self.family, VXLAN_TABLE);
        batch.replace_table();
        self.add_members(&mut batch);
        batch.add_chain("vxlan", None);
        batch.add_rule("vxlan", |rule| {
            rule.load_source().is_in(MEMBERS).accept();
        });
        for vni in &self.vnis {
            batch.add_rule("vxlan", |rule| {
                rule.vni(*vni).drop();
            });
        }
        batch.add_chain("in", Some(Hook::filter(libc::NF_INET_LOCAL_IN, 0)));
        batch.add_rule("in", |rule| {
            rule.protocol(libc::IPPROTO_UDP as u8)
                .destination_port(self.port)
                .jump("vxlan");
        });
        batch
    }
}

/// The rules and the members of the table, as the kernel lists them.
type Listing = (Vec<Rule>, BTreeSet<Vec<u8>>);

fn list(nft: &Nft, family: Family) -> io::Result<Listing> {
    let rules = nft.rules(family.number(), VXLAN_TABLE)?;
    Ok((rules, nft.keys(family, VXLAN_TABLE, MEMBERS)?))
}

/// What this process knows about the table in the kernel.
#[derive(Debug, Default)]
enum Written {
    #[default]
    Unknown,
    Absent,
    Table(Plan, Listing),
}

/// The table that restricts the senders of VXLAN packets.
#[derive(Debug, Default)]
pub struct Admission {
    networks: BTreeMap<NetworkId, Plan>,
    /// False during the trial of an upgrade: the previous release would never update the table.
    is_enabled: bool,
    written: Written,
}

impl Admission {
    /// Records the members of an unencrypted network.
    pub fn set(&mut self, view: &NetworkView, underlay: Underlay) {
        self.is_enabled = self.is_enabled
            || view.endpoints.values().any(|row| {
                let level = row.peer.as_ref().map_or(0, |peer| peer.feature_level);
                Gate::PacketFilters.is_open(level) && mesh_addr(&row.node_id) == underlay.mesh
            });
        let id = NetworkId::from(&view.network.id);
        self.networks.insert(id, Plan::of(view, underlay));
    }

    /// Forgets a network that has no unencrypted devices on this node any more.
    pub fn remove(&mut self, network: &NetworkId) {
        self.networks.remove(network);
    }

    /// Returns true if another program has changed the table. The next sync then replaces it.
    pub fn detect_change(&mut self, nft: &Nft) -> io::Result<bool> {
        let Written::Table(plan, listing) = &self.written else {
            return Ok(false);
        };
        let is_changed = list(nft, plan.family)? != *listing;
        if is_changed {
            self.written = Written::Unknown;
        }
        Ok(is_changed)
    }

    /// Syncs the table with the recorded networks. Unless they are `complete`, only adds members.
    pub fn sync(&mut self, nft: &Nft, complete: bool) -> io::Result<()> {
        let plan = self.networks.values().cloned().reduce(Plan::merge);
        match (plan, &self.written) {
            (None, Written::Absent) => {}
            (Some(plan), Written::Table(old, _)) if plan == *old => {}
            (None, _) if complete => {
                nft.remove_tables(&[VXLAN_TABLE])?;
                self.written = Written::Absent;
            }
            (Some(plan), _) if self.is_enabled && complete => {
                nft.commit(plan.table())?;
                let listing = list(nft, plan.family)?;
                self.written = Written::Table(plan, listing);
            }
            (Some(plan), _) if self.is_enabled => {
                nft.commit(plan.extension())?;
                self.written = Written::Unknown;
            }
            _ => {}
        }
        Ok(())
    }
}
