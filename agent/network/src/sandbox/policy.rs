//! Enforces network policies with nftables rules in the namespace of the receiving container, where
//! a client cannot change them.
//!
//! The rules match the client's source address, which the overlay protects from spoofing.
//! They apply to packets that the container receives and to packets that it forwards.
//! They check every client packet, so revoking a rule also ends the connections it allowed.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::time::Duration;

use swarm_proto::policy::CONTAINER;
use swarm_proto::v1::{Denial, EndpointEntry, PortProtocol};
use swarm_sys::owner::Owner;

use crate::NetworkView;
use crate::host::family::{Family, address};
use crate::host::nft::{Batch, Hook, Nft, POLICY_TABLE, address_protocol_and_port};

const CHAIN: &str = "callers";
const FORWARDED: &str = "forwarded";
const ANSWERS: &str = "answers";
const DENIED: &str = "denied";
/// Maximum denial counters (client, protocol, port) per container. Further denials are not counted.
const DENIED_MAX: u32 = 1024;
/// How long a denial counter is kept after its last packet.
const DENIED_LIFE: Duration = Duration::from_secs(3600);
const TCP: u8 = libc::IPPROTO_TCP as u8;
const UDP: u8 = libc::IPPROTO_UDP as u8;

/// The peers and ports that one policy rule allows.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Allowance {
    /// The addresses of the remote endpoints.
    peers: BTreeSet<IpAddr>,
    ports: Option<(PortProtocol, RangeInclusive<u16>)>,
}

impl Allowance {
    fn udp_ports(&self) -> Option<RangeInclusive<u16>> {
        match &self.ports {
            None => Some(0..=u16::MAX),
            Some((protocol, ports)) => (*protocol == PortProtocol::Udp).then(|| ports.clone()),
        }
    }
}

/// The network policy of one container interface.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Filter {
    inbound: Vec<Allowance>,
    /// The servers and ports to which the container may send UDP requests.
    outbound: Vec<Allowance>,
    /// The container's addresses on this network.
    own: BTreeSet<IpAddr>,
    /// All endpoint addresses on the network. Denied TCP connections from them are reset. Other
    /// denied packets are dropped, so a new client retransmits until this node learns its address.
    known: BTreeSet<IpAddr>,
}

/// The filters of a sandbox, by interface name.
pub type Filters = BTreeMap<String, Filter>;

/// Returns the name by which policy rules refer to an endpoint.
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

/// Computes a container's filter; `own` is its IP address. Returns `None` if there is no policy.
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
    let allowance = |is_peer: &dyn Fn(&str) -> bool, ports| {
        let peers = named.iter().filter(|(name, _)| is_peer(name));
        Allowance {
            peers: peers.flat_map(|(_, addrs)| addrs).copied().collect(),
            ports,
        }
    };
    let to_it = policy.rules().filter(|rule| rule.is_to(&own));
    let from_it = policy.rules().filter(|rule| rule.is_from(&own));
    Some(Filter {
        inbound: to_it
            .map(|rule| allowance(&|name| rule.is_from(name), rule.ports.clone()))
            .collect(),
        outbound: from_it
            .map(|rule| allowance(&|name| rule.is_to(name), rule.ports.clone()))
            .filter(|allowed| allowed.udp_ports().is_some())
            .collect(),
        own: row.into_iter().flat_map(|row| row.addrs()).collect(),
        known: named.values().flatten().copied().collect(),
    })
}

/// Returns a batch that replaces the policy rules of one address family and keeps the counters.
pub fn rules(family: Family, filters: &Filters) -> Batch {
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
    for (chain, hook) in [
        (CHAIN, libc::NF_INET_LOCAL_IN),
        (FORWARDED, libc::NF_INET_FORWARD),
    ] {
        batch.add_chain(chain, Some(Hook::filter(hook, 0)));
        batch.flush_chain(chain);
    }
    limit_requests(&mut batch, filters, Path::Local);
    limit_udp_responses(&mut batch, filters);
    limit_forwarded_udp_responses(&mut batch, filters);
    limit_requests(&mut batch, filters, Path::Forwarded);
    batch
}

/// Where a request goes after it has arrived in the container's namespace.
#[derive(Clone, Copy, Debug)]
enum Path {
    /// To one of the container's sockets.
    Local,
    /// To a server behind the container. Rules match the port that the client connected to.
    Forwarded,
}

/// Adds rules that accept responses and allowed requests, and count and deny all other packets.
fn limit_requests(batch: &mut Batch, filters: &Filters, path: Path) {
    let family = batch.family;
    let chain = match path {
        Path::Local => CHAIN,
        Path::Forwarded => FORWARDED,
    };
    batch.add_rule(chain, |rule| {
        rule.is_original_direction(false).accept();
    });
    batch.add_rule(chain, |rule| {
        rule.is_related_icmp().accept();
    });
    for (link, filter) in filters {
        for Allowance { peers, ports } in &filter.inbound {
            let set = batch.add_addresses(peers);
            batch.add_rule(chain, |rule| {
                if let Some((protocol, ports)) = ports {
                    let is_udp = *protocol == PortProtocol::Udp;
                    rule.protocol(if is_udp { UDP } else { TCP });
                    match path {
                        Path::Local => rule.destination_ports(ports),
                        Path::Forwarded => rule.original_ports(ports),
                    };
                }
                rule.arrives_by(link, true).source_among(set).accept();
            });
        }
        let may_ping = batch.add_addresses(
            &filter
                .inbound
                .iter()
                .flat_map(|allowance| &allowance.peers)
                .copied()
                .collect(),
        );
        batch.add_rule(chain, |rule| {
            rule.arrives_by(link, true)
                .protocol(family.icmp())
                .source_among(may_ping)
                .accept();
        });
        // Drop invalid packets, such as a late response, without counting them as denials.
        batch.add_rule(chain, |rule| {
            rule.arrives_by(link, true).is_invalid().drop();
        });
        for protocol in [TCP, UDP, family.icmp()] {
            batch.add_rule(chain, |rule| {
                rule.arrives_by(link, true).protocol(protocol);
                match (path, protocol != family.icmp()) {
                    (Path::Forwarded, true) => rule.load_original_client(),
                    (_, has_port) => rule.load_client(has_port),
                }
                .count_in(DENIED);
            });
        }
        let known = batch.add_addresses(&filter.known);
        batch.add_rule(chain, |rule| {
            rule.arrives_by(link, true)
                .source_among(known)
                .protocol(TCP)
                .reset();
        });
        batch.add_rule(chain, |rule| {
            rule.arrives_by(link, true).drop();
        });
    }
}

/// Like [`limit_udp_responses`], for the responses of servers behind the container.
fn limit_forwarded_udp_responses(batch: &mut Batch, filters: &Filters) {
    for (link, filter) in filters {
        for allowance in &filter.inbound {
            let Some(ports) = allowance.udp_ports() else {
                continue;
            };
            let peers = batch.add_addresses(&allowance.peers);
            batch.add_rule(FORWARDED, |rule| {
                rule.protocol(UDP)
                    .is_original_direction(false)
                    .leaves_by(link, true)
                    .original_ports(&ports)
                    .destination_among(peers)
                    .accept();
            });
        }
        batch.add_rule(FORWARDED, |rule| {
            rule.protocol(UDP)
                .is_original_direction(false)
                .leaves_by(link, true)
                .drop();
        });
    }
}

/// Adds rules that send UDP responses only to clients that the policy still allows. TCP needs no
/// such rules, because a connection ends when its client's packets are denied.
fn limit_udp_responses(batch: &mut Batch, filters: &Filters) {
    const OUTPUT: u32 = 3;
    let hook = Hook {
        kind: "filter",
        hook: OUTPUT,
        priority: 0,
    };
    batch.add_chain(ANSWERS, Some(hook));
    batch.flush_chain(ANSWERS);
    batch.add_rule(ANSWERS, |rule| {
        rule.is_original_direction(true).accept();
    });
    for filter in filters.values() {
        // Also accept the container's own allowed requests. Conntrack classifies them as replies if
        // the peer sent the first packet between the same two ports.
        for (inbound, is_call) in [(&filter.inbound, false), (&filter.outbound, true)] {
            for allowance in inbound {
                let Some(ports) = allowance.udp_ports() else {
                    continue;
                };
                let peers = batch.add_addresses(&allowance.peers);
                batch.add_rule(ANSWERS, |rule| {
                    rule.protocol(UDP);
                    if is_call {
                        rule.destination_ports(&ports)
                    } else {
                        rule.source_ports(&ports)
                    };
                    rule.destination_among(peers).accept();
                });
            }
        }
    }
    for (link, filter) in filters {
        // Drop all other UDP responses, with two exceptions. Responses from published ports leave
        // by another interface or from an address outside `filter.own`. Late responses to a removed
        // client, which is not in `filter.known`, pass because dropping them would make the
        // server's send call fail.
        let (own, known) = (
            batch.add_addresses(&filter.own),
            batch.add_addresses(&filter.known),
        );
        batch.add_rule(ANSWERS, |rule| {
            rule.protocol(UDP)
                .is_original_direction(false)
                .leaves_by(link, true)
                .source_among(own)
                .destination_among(known)
                .drop();
        });
    }
}

/// Returns the counts of denied connections to the container whose IP address is `own`.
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
