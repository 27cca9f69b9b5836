//! Delivers requests for published ports to a program that listens on only one of the container's
//! addresses.
//!
//! The kernel decides for the first packet of each connection. It can look up a socket only by the
//! packet's destination, so the rules write each address into the packet in turn, and DNAT to the
//! first one that has a listener. Loopback addresses are never tried.
//!
//! The rules have their own table, because they need the optional `nft_socket` module.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;

use swarm_proto::network::{GATEWAY_IPV6, INGRESS_IPV6, embed};

use super::plan::SandboxPlan;
use crate::host::family::Family;
use crate::host::nft::{Batch, Hook, Nft, TYPE_PROTO_PORT, Value};
use crate::ingress;

/// The nftables table of the listener lookup.
pub const TABLE: &str = "swarm-listeners";
const ARRIVE: &str = "arrive";
const REFUSE: &str = "refuse";
/// The nftables set of the target ports of host-mode ports.
const TARGETS: &str = "targets";
const TCP: u8 = libc::IPPROTO_TCP as u8;
const UDP: u8 = libc::IPPROTO_UDP as u8;

/// An address at which requests for published ports arrive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Entrance {
    addr: IpAddr,
    /// The address at which a wildcard listener receives these requests.
    default: IpAddr,
    /// Whether the requests come from the ingress network, whose rules admit only published ports.
    is_ingress: bool,
}

/// The addresses at which a sandbox's published ports arrive, and those that they may lead to.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Listeners {
    entrances: Vec<Entrance>,
    /// The protocols and target ports of the host-mode ports.
    host_targets: BTreeSet<(u8, u16)>,
    /// The sandbox's addresses, in the order in which they are tried.
    addrs: Vec<IpAddr>,
}

/// A sandbox's addresses on the host's bridges.
#[derive(Clone, Debug, Default)]
pub struct BridgeAddrs {
    /// The address on the gateway bridge.
    pub gateway: Option<IpAddr>,
    /// The address that host-mode ports lead to.
    pub published: Option<IpAddr>,
    /// The addresses on bridge networks.
    pub networks: Vec<IpAddr>,
}

impl Listeners {
    /// Computes the listener lookup of a sandbox.
    pub fn plan(plan: &SandboxPlan, bridges: &BridgeAddrs) -> Self {
        let ingress = plan.ingress.as_ref().map(|(_, addr)| addr.addr());
        let published = bridges.published.filter(|_| !plan.host_ports.is_empty());
        let mut entrances = Vec::new();
        let mut add =
            |ingress: Option<IpAddr>, gateway: Option<IpAddr>, published: Option<IpAddr>| {
                entrances.extend(ingress.map(|addr| Entrance {
                    addr,
                    default: gateway.unwrap_or(addr),
                    is_ingress: true,
                }));
                entrances.extend(published.map(|addr| Entrance {
                    addr,
                    default: addr,
                    is_ingress: false,
                }));
            };
        add(ingress, bridges.gateway, published);
        if plan.ipv6().next().is_some() {
            let gateway = bridges.gateway.map(|addr| embed(GATEWAY_IPV6, addr).addr());
            let ingress = ingress.map(|addr| embed(INGRESS_IPV6, addr).addr());
            add(ingress, gateway, published.and(gateway));
        }
        let addrs = plan
            .networks()
            .flat_map(|network| plan.addrs(network))
            .map(|addr| addr.addr())
            .chain(bridges.networks.iter().copied());
        let ports = plan.host_ports.iter();
        Self {
            entrances,
            host_targets: ports.map(|port| (port.protocol, port.target)).collect(),
            addrs: addrs.collect(),
        }
    }

    /// Returns the addresses to try if nothing listens on an entrance's default address.
    fn candidates(&self, entrance: Entrance) -> impl Iterator<Item = IpAddr> {
        let addrs = self.addrs.iter().copied().chain([entrance.addr]);
        addrs.filter(move |addr| {
            *addr != entrance.default && Family::of(*addr) == Family::of(entrance.addr)
        })
    }

    /// Replaces the rules in a sandbox. Fails if the kernel lacks the `nft_socket` module.
    pub fn install(&self, nft: &Nft) -> io::Result<()> {
        Family::BOTH.into_iter().try_for_each(|family| {
            let entrances: Vec<Entrance> = self
                .entrances
                .iter()
                .copied()
                .filter(|entrance| Family::of(entrance.addr) == family)
                .filter(|entrance| self.candidates(*entrance).next().is_some())
                .collect();
            let mut batch = Batch::of(family, TABLE);
            if !entrances.is_empty() {
                batch.replace_table();
                self.add_rules(&mut batch, &entrances);
            } else if !nft.rules(family.number(), TABLE)?.is_empty() {
                batch.remove_table();
            }
            nft.commit(batch)
        })
    }

    fn add_rules(&self, batch: &mut Batch, entrances: &[Entrance]) {
        batch.add_set(TARGETS, (TYPE_PROTO_PORT, 8), None);
        let element = |(protocol, port): &(u8, u16)| {
            let [high, low] = port.to_be_bytes();
            (vec![*protocol, 0, 0, 0, high, low, 0, 0], Value::None)
        };
        let targets: Vec<_> = self.host_targets.iter().map(element).collect();
        batch.add_elements(TARGETS, &targets);
        for (chain, hook) in [
            (ARRIVE, libc::NF_INET_PRE_ROUTING),
            (REFUSE, libc::NF_INET_LOCAL_IN),
        ] {
            batch.add_chain(chain, Some(Hook::nat(hook, Hook::AFTER_CONTAINER_NAT)));
        }
        for entrance in entrances {
            let chain = if entrance.is_ingress {
                "ingress"
            } else {
                "host"
            };
            self.add_lookup(batch, chain, *entrance);
            batch.add_rule(ARRIVE, |rule| {
                rule.destination(entrance.addr);
                if entrance.is_ingress {
                    rule.arrives_by(ingress::LINK, true)
                } else {
                    rule.load_protocol_and_port().is_in(TARGETS)
                }
                .jump(chain);
            });
            // Reject a datagram without a listener before conntrack saves its flow. Otherwise the
            // flow would stay with the default address after the program has bound another.
            batch.add_rule(REFUSE, |rule| {
                rule.destination(entrance.default)
                    .protocol(UDP)
                    .has_socket()
                    .accept();
            });
            batch.add_rule(REFUSE, |rule| {
                rule.destination(entrance.default).protocol(UDP).reject();
            });
        }
    }

    /// Adds a chain that DNATs a request to the first candidate with a listener, unless the default
    /// address has one. Every exit from the chain restores the packet.
    fn add_lookup(&self, batch: &mut Batch, chain: &str, entrance: Entrance) {
        batch.add_chain(chain, None);
        // A socket in TIME_WAIT would pass for a listener if the client reuses its port.
        batch.add_rule(chain, |rule| {
            rule.protocol(TCP).clear_source_port();
        });
        batch.add_rule(chain, |rule| {
            rule.overwrite_destination(entrance.default)
                .has_socket()
                .restore_source_port()
                .overwrite_destination(entrance.addr)
                .accept();
        });
        for addr in self.candidates(entrance) {
            batch.add_rule(chain, |rule| {
                rule.overwrite_destination(addr)
                    .has_socket()
                    .restore_source_port()
                    .overwrite_destination(entrance.addr)
                    .load_target(addr, None)
                    .dnat(false);
            });
        }
        batch.add_rule(chain, |rule| {
            rule.overwrite_destination(entrance.addr)
                .protocol(TCP)
                .restore_source_port();
        });
    }
}

#[cfg(test)]
mod tests {
    use swarm_proto::v1::PortConfig;
    use swarm_sys::owner::Owner;

    use super::*;
    use crate::model::SandboxAttachment;
    use crate::testing::sandbox;

    /// Returns "ENTRANCE: CANDIDATES" for each entrance of a task on an IPv4 and an IPv6 network.
    fn lookups(has_ingress: bool, has_host_port: bool) -> Vec<String> {
        let networks = [("a", "10.0.1.2/24"), ("b", "fd00::2/64")];
        let mut spec = sandbox(Owner::Task("t1".into()), &networks);
        spec.ingress = has_ingress.then(|| SandboxAttachment::new("i".into(), "10.255.0.9/16"));
        spec.host_ports.extend(has_host_port.then(|| PortConfig {
            target_port: 80,
            ..PortConfig::default()
        }));
        let gateway = Some(IpAddr::from([172, 18, 0, 2]));
        let bridges = BridgeAddrs {
            gateway,
            published: gateway,
            networks: Vec::new(),
        };
        let plan = Listeners::plan(&SandboxPlan::parse(&spec, |_| false).unwrap(), &bridges);
        let describe = |entrance: &Entrance| {
            let candidates: Vec<_> = plan.candidates(*entrance).collect();
            format!("{}: {candidates:?}", entrance.addr)
        };
        plan.entrances.iter().map(describe).collect()
    }

    #[test]
    fn each_published_address_leads_to_the_addresses_of_its_family() {
        assert!(lookups(false, false).is_empty());
        let ingress = "fd73:7761:726d:1::aff:9";
        assert_eq!(
            lookups(true, false),
            [
                "10.255.0.9: [10.0.1.2, 10.255.0.9]",
                &format!("{ingress}: [fd00::2, {ingress}]")
            ]
        );
        assert_eq!(
            lookups(false, true),
            [
                "172.18.0.2: [10.0.1.2]",
                "fd73:7761:726d::ac12:2: [fd00::2]"
            ]
        );
    }
}
