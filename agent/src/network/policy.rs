//! Who may call a container: packet rules in its own namespace, so that no caller can lift them.
//!
//! They go by the caller's address, which [`super::shortcut`] keeps anybody from forging. Every packet of a caller is checked,
//! so a rule that is taken back also ends the connections that it has let in.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::time::Duration;

use swarm_proto::policy::CONTAINER;
use swarm_proto::v1::{Denial, EndpointEntry, PortProtocol};

use super::NetworkView;
use super::host::family::{Family, address};
use super::host::nft::{Batch, Hook, Nft, POLICY_TABLE, address_protocol_and_port};
use crate::owner::Owner;

const CHAIN: &str = "callers";
const ANSWERS: &str = "answers";
const DENIED: &str = "denied";
/// Kinds of attempts (caller, protocol, port) that one container counts. More are refused without being counted.
const DENIED_MAX: u32 = 1024;
/// A count is forgotten so long after the last attempt.
const DENIED_LIFE: Duration = Duration::from_secs(3600);
const TCP: u8 = libc::IPPROTO_TCP as u8;
const UDP: u8 = libc::IPPROTO_UDP as u8;

/// What one rule allows.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Opening {
    /// Those at the other end.
    peers: BTreeSet<IpAddr>,
    ports: Option<(PortProtocol, RangeInclusive<u16>)>,
}

impl Opening {
    fn udp_ports(&self) -> Option<RangeInclusive<u16>> {
        match &self.ports {
            None => Some(0..=u16::MAX),
            Some((protocol, ports)) => (*protocol == PortProtocol::Udp).then(|| ports.clone()),
        }
    }
}

/// Who may call by one link, and be answered.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Filter {
    openings: Vec<Opening>,
    /// Whom the container may send datagrams to by itself.
    callees: Vec<Opening>,
    /// The container's addresses on this network.
    own: BTreeSet<IpAddr>,
    /// These are told when they are refused. Anybody else may be so new that its row is still on its way: it will try again.
    known: BTreeSet<IpAddr>,
}

/// By the name of the link.
pub type Filters = BTreeMap<String, Filter>;

/// What rules call an endpoint.
fn name_of(row: &EndpointEntry) -> String {
    match row.aliases.first() {
        Some(name) if row.service_id.is_empty() => format!("{CONTAINER}{name}"),
        _ => row.service_name.clone(),
    }
}

fn name_at(view: &NetworkView, addr: IpAddr) -> String {
    let name = view
        .holder(addr)
        .map(name_of)
        .filter(|name| !name.is_empty());
    name.unwrap_or_else(|| addr.to_string())
}

/// Who may call the container with this address; `None` = everybody.
pub fn plan(view: &NetworkView, owner: &Owner, own: IpAddr) -> Option<Filter> {
    let policy = view.network.policy()?;
    let row = match owner {
        Owner::Task(task) => view.endpoints.get(task).map(AsRef::as_ref),
        _ => view.holder(own).filter(|row| row.service_id.is_empty()),
    };
    let own = row.map(name_of).unwrap_or_default();
    let mut named: BTreeMap<String, Vec<IpAddr>> = BTreeMap::new();
    for row in view.endpoints.values() {
        named.entry(name_of(row)).or_default().extend(row.addrs());
    }
    let opening = |is_peer: &dyn Fn(&str) -> bool, ports| {
        let peers = named.iter().filter(|(name, _)| is_peer(name));
        Opening {
            peers: peers.flat_map(|(_, addrs)| addrs).copied().collect(),
            ports,
        }
    };
    let to_it = policy.rules().filter(|rule| rule.is_to(&own));
    let from_it = policy.rules().filter(|rule| rule.is_from(&own));
    Some(Filter {
        openings: to_it
            .map(|rule| opening(&|name| rule.is_from(name), rule.ports.clone()))
            .collect(),
        callees: from_it
            .map(|rule| opening(&|name| rule.is_to(name), rule.ports.clone()))
            .filter(|callee| callee.udp_ports().is_some())
            .collect(),
        own: row.into_iter().flat_map(|row| row.addrs()).collect(),
        known: named.values().flatten().copied().collect(),
    })
}

/// All rules for packets of a family, in place of those that are there. The counts stay.
pub fn rules(family: Family, filters: &Filters) -> Batch {
    const INPUT: u32 = 1;
    let mut batch = Batch::of(family, POLICY_TABLE);
    batch.add_table();
    if filters.is_empty() {
        batch.remove_table();
        return batch;
    }
    batch.add_counters(
        DENIED,
        address_protocol_and_port(family),
        DENIED_MAX,
        DENIED_LIFE,
    );
    batch.add_chain(
        CHAIN,
        Some(Hook {
            kind: "filter",
            hook: INPUT,
            priority: 0,
        }),
    );
    batch.flush_chain(CHAIN);
    batch.add_rule(CHAIN, |rule| {
        rule.is_from_opener(false).accept();
    });
    batch.add_rule(CHAIN, |rule| {
        rule.is_incidental().accept();
    });
    for (link, filter) in filters {
        for Opening { peers, ports } in &filter.openings {
            let set = batch.add_addresses(peers);
            batch.add_rule(CHAIN, |rule| {
                if let Some((protocol, ports)) = ports {
                    rule.protocol(if *protocol == PortProtocol::Udp {
                        UDP
                    } else {
                        TCP
                    })
                    .destination_ports(ports);
                }
                rule.arrives_by(link, true).source_among(set).accept();
            });
        }
        let may_ping = batch.add_addresses(
            &filter
                .openings
                .iter()
                .flat_map(|opening| &opening.peers)
                .copied()
                .collect(),
        );
        batch.add_rule(CHAIN, |rule| {
            rule.arrives_by(link, true)
                .protocol(family.icmp())
                .source_among(may_ping)
                .accept();
        });
        // Such as a late answer on a connection that is over: nobody has attempted anything.
        batch.add_rule(CHAIN, |rule| {
            rule.arrives_by(link, true).is_invalid().drop();
        });
        for protocol in [TCP, UDP, family.icmp()] {
            batch.add_rule(CHAIN, |rule| {
                rule.arrives_by(link, true)
                    .protocol(protocol)
                    .load_caller(protocol != family.icmp())
                    .count_in(DENIED);
            });
        }
        let known = batch.add_addresses(&filter.known);
        batch.add_rule(CHAIN, |rule| {
            rule.arrives_by(link, true)
                .source_among(known)
                .protocol(TCP)
                .reset();
        });
        batch.add_rule(CHAIN, |rule| {
            rule.arrives_by(link, true).drop();
        });
    }
    limit_answers(&mut batch, filters);
    batch
}

/// Answers by UDP go only to whom a rule still lets in. TCP needs no such rule: it ends when its caller is refused.
fn limit_answers(batch: &mut Batch, filters: &Filters) {
    const OUTPUT: u32 = 3;
    let hook = Hook {
        kind: "filter",
        hook: OUTPUT,
        priority: 0,
    };
    batch.add_chain(ANSWERS, Some(hook));
    batch.flush_chain(ANSWERS);
    batch.add_rule(ANSWERS, |rule| {
        rule.is_from_opener(true).accept();
    });
    for filter in filters.values() {
        // If the peer has sent first between the same two ports, the kernel takes an allowed call for an answer.
        for (openings, is_call) in [(&filter.openings, false), (&filter.callees, true)] {
            for opening in openings {
                let Some(ports) = opening.udp_ports() else {
                    continue;
                };
                let peers = batch.add_addresses(&opening.peers);
                batch.add_rule(ANSWERS, |rule| {
                    rule.protocol(UDP);
                    match is_call {
                        true => rule.destination_ports(&ports),
                        false => rule.source_ports(&ports),
                    };
                    rule.destination_among(peers).accept();
                });
            }
        }
    }
    for (link, filter) in filters {
        // Only from `own`, since answers at published ports have another source.
        // Only to `known`, since a late answer to a caller that has ended must not be an error for its sender.
        let (own, known) = (
            batch.add_addresses(&filter.own),
            batch.add_addresses(&filter.known),
        );
        batch.add_rule(ANSWERS, |rule| {
            rule.protocol(UDP)
                .is_from_opener(false)
                .leaves_by(link, true)
                .source_among(own)
                .destination_among(known)
                .drop();
        });
    }
}

/// What the container with this address has refused of its family, on this network.
pub fn denials(nft: &Nft, view: &NetworkView, own: IpAddr) -> io::Result<Vec<Denial>> {
    let to = name_at(view, own);
    let counts = nft
        .counts(Family::of(own), POLICY_TABLE, DENIED)?
        .into_iter()
        .filter_map(|(key, count)| {
            let (from, [protocol, _, _, _, high, low, _, _]) = key.split_last_chunk()?;
            let from = address(from)
                .filter(|from| view.network.cidrs().any(|subnet| subnet.contains(from)))?;
            let port = u16::from_be_bytes([*high, *low]);
            let port = match *protocol {
                TCP => format!("{port}/tcp"),
                UDP => format!("{port}/udp"),
                _ => "icmp".to_owned(),
            };
            Some(Denial {
                network: view.network.name().to_owned(),
                from: name_at(view, from),
                to: to.clone(),
                port,
                count,
            })
        });
    Ok(counts.collect())
}
