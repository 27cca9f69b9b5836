//! Answers DNS queries from the records of a sandbox's networks, or decides to forward them.
//!
//! This module uses no socket and no clock, and never panics on input from a container.

use std::borrow::Cow;
use std::net::IpAddr;

use hickory_proto::op::{Message, MessageType, OpCode, Query, ResponseCode};
use hickory_proto::rr::rdata::PTR;
use hickory_proto::rr::{DNSClass, Name, RData, Record, RecordType};

use super::table::{Entry, Rank, Reserved, Table};
use super::wire::{DNS_ADDR, SandboxDns};

/// The TTL of our records, in seconds. It is short because tasks change often.
pub const TTL: u32 = 1;
/// Maximum UDP response size without EDNS, in bytes.
const UDP_MIN: usize = 512;
/// Maximum UDP response size with EDNS, in bytes. Networks often drop larger responses.
const UDP_MAX: usize = 4096;

/// The decision for one DNS packet.
#[derive(Debug)]
pub enum Outcome {
    /// Send this response.
    Answer(Message),
    /// Send this NXDOMAIN response: the name is the cluster's, and no task or container has it.
    Vacant(Message),
    /// Forward the query upstream.
    Forward {
        query: Message,
        /// Whether the name has addresses in the cluster, so that the response cannot be NXDOMAIN.
        name_exists: bool,
    },
    /// Drop the packet, which is not a query.
    Ignore,
}

/// Decides how to handle one DNS packet. `turn` is a counter that rotates the order of addresses.
#[must_use]
pub fn decide<'a>(
    packet: &[u8],
    sandbox: &SandboxDns,
    tables: impl IntoIterator<Item = &'a Table>,
    turn: usize,
) -> Outcome {
    let query = match Message::from_vec(packet) {
        Ok(message) if message.metadata.message_type == MessageType::Query => message,
        Ok(_) => return Outcome::Ignore,
        Err(_) => {
            // Reply FORMERR if the packet has a full header and is not marked as a response.
            return match packet {
                [a, b, flags, ..] if packet.len() >= 12 && flags & 0x80 == 0 => {
                    Outcome::Answer(Message::error_msg(
                        u16::from_be_bytes([*a, *b]),
                        OpCode::Query,
                        ResponseCode::FormErr,
                    ))
                }
                _ => Outcome::Ignore,
            };
        }
    };
    if query.metadata.op_code != OpCode::Query {
        let mut answer = respond(&query, ResponseCode::NotImp);
        answer.queries.clear();
        return Outcome::Answer(answer);
    }
    let [question] = query.queries.as_slice() else {
        // Do not echo the questions: they could exceed the response size limit.
        let mut answer = respond(&query, ResponseCode::FormErr);
        answer.queries.clear();
        return Outcome::Answer(answer);
    };
    if question.query_class() != DNSClass::IN {
        return Outcome::Answer(respond(&query, ResponseCode::NotImp));
    }
    let tables: Vec<&Table> = tables.into_iter().collect();
    let kind = question.query_type();
    if let Some(addr) = reverse_address(question) {
        return reverse(addr, query, sandbox, &tables);
    }
    let name = question.name().to_lowercase().to_ascii();
    let name = name.trim_end_matches('.');
    let is_ours = |may_be_domain: bool| !may_be_domain || leads_to_addresses(kind);
    let entry = match look_up(name, sandbox, &tables) {
        Some(entry) if is_ours(entry.may_be_domain) => entry,
        None if reserved(name, sandbox, &tables).is_some_and(|it| is_ours(it.may_be_domain)) => {
            return Outcome::Vacant(respond(&query, ResponseCode::NXDomain));
        }
        entry => {
            let name_exists = entry.is_some();
            return Outcome::Forward { query, name_exists };
        }
    };
    let wanted = |addr: &IpAddr| match kind {
        RecordType::A => addr.is_ipv4(),
        RecordType::AAAA => addr.is_ipv6(),
        kind => kind == RecordType::ANY,
    };
    // A known name without a record of this type gets an empty response.
    let mut addrs: Vec<IpAddr> = entry.addrs.iter().copied().filter(wanted).collect();
    let mut answer = respond(&query, ResponseCode::NoError);
    if !addrs.is_empty() {
        let middle = turn % addrs.len();
        addrs.rotate_left(middle);
    }
    for addr in addrs {
        let record = Record::from_rdata(question.name().clone(), TTL, addr.into());
        answer.add_answer(record);
    }
    Outcome::Answer(answer)
}

/// Whether a client can learn a name's addresses from records of this type. CNAME, HTTPS and SVCB
/// records name another host, and the last two also carry address hints.
fn leads_to_addresses(kind: RecordType) -> bool {
    use RecordType::{A, AAAA, ANY, CNAME, HTTPS, SVCB};
    matches!(kind, A | AAAA | ANY | CNAME | HTTPS | SVCB)
}

/// Looks up a lowercase name for a sandbox. Returns `None` if the name is unknown.
fn look_up<'a>(name: &str, sandbox: &SandboxDns, tables: &[&'a Table]) -> Option<Cow<'a, Entry>> {
    let mut links = sandbox.links.iter();
    match links.find(|(link, _)| link.eq_ignore_ascii_case(name)) {
        Some((_, target)) => {
            let mut entry = look_up_unlinked(&target.to_lowercase(), sandbox, tables)?;
            entry.to_mut().may_be_domain = name.contains('.');
            Some(entry)
        }
        None => look_up_unlinked(name, sandbox, tables),
    }
}

/// Looks up a lowercase name among those that stay the cluster's without a task or container.
fn reserved(name: &str, sandbox: &SandboxDns, tables: &[&Table]) -> Option<Reserved> {
    let mut links = sandbox.links.iter();
    if links.any(|(link, _)| link.eq_ignore_ascii_case(name)) {
        return Some(Reserved {
            may_be_domain: name.contains('.'),
        });
    }
    tables.iter().find_map(|table| table.reserved(name))
}

/// Returns the entry of the highest rank, from the first network that has one.
fn look_up_unlinked<'a>(
    name: &str,
    sandbox: &SandboxDns,
    tables: &[&'a Table],
) -> Option<Cow<'a, Entry>> {
    let of_rank = |rank| tables.iter().find_map(|table| table.get(rank, name));
    let known = Rank::ALL.into_iter().find_map(of_rank);
    if known.is_some_and(|entry| !entry.addrs.is_empty()) {
        return known.map(Cow::Borrowed);
    }
    let is_among = |names: &[String]| names.iter().any(|own| own.eq_ignore_ascii_case(name));
    let is_alias = is_among(&sandbox.aliases);
    if !is_alias && !is_among(&sandbox.own) {
        return known.map(Cow::Borrowed);
    }
    // A container resolves its own names even before it appears in the network's table.
    let first = |is_family: fn(&IpAddr) -> bool| sandbox.addrs.iter().copied().find(is_family);
    let addrs = [first(IpAddr::is_ipv4), first(IpAddr::is_ipv6)];
    Some(Cow::Owned(Entry {
        addrs: addrs.into_iter().flatten().collect(),
        may_be_domain: is_alias && name.contains('.'),
    }))
}

/// Returns the address that a reverse lookup asks about; `None` for any other question.
fn reverse_address(question: &Query) -> Option<IpAddr> {
    if question.query_type() != RecordType::PTR {
        return None;
    }
    let net = question.name().parse_arpa_name().ok()?;
    (net.prefix_len() == net.max_prefix_len()).then(|| net.addr())
}

/// Decides a reverse lookup of `addr`. No upstream server knows the cluster's own subnets, so an
/// address without a name in one of them gets NXDOMAIN.
fn reverse(addr: IpAddr, query: Message, sandbox: &SandboxDns, tables: &[&Table]) -> Outcome {
    let own = || {
        sandbox
            .own
            .first()
            .filter(|_| sandbox.addrs.contains(&addr))
    };
    let name = tables.iter().find_map(|table| table.name_of(addr));
    let name = name.or_else(|| own().map(String::as_str));
    if let Some(mut name) = name.and_then(|name| Name::from_ascii(name).ok())
        && let Some(question) = query.queries.first()
    {
        name.set_fqdn(true);
        let mut answer = respond(&query, ResponseCode::NoError);
        let data = RData::PTR(PTR(name));
        answer.add_answer(Record::from_rdata(question.name().clone(), TTL, data));
        return Outcome::Answer(answer);
    }
    let of_networks = tables.iter().flat_map(|table| table.subnets());
    let mut subnets = of_networks.chain(&sandbox.subnets);
    // BusyBox's `nslookup` looks up the name of the DNS server before each query.
    if addr == DNS_ADDR || subnets.any(|subnet| subnet.contains(addr)) {
        Outcome::Answer(respond(&query, ResponseCode::NXDomain))
    } else {
        Outcome::Forward {
            query,
            name_exists: false,
        }
    }
}

/// Creates a response to `query` with no records.
#[must_use]
pub fn respond(query: &Message, code: ResponseCode) -> Message {
    let mut answer = Message::response(query.metadata.id, query.metadata.op_code);
    answer.metadata.recursion_desired = query.metadata.recursion_desired;
    answer.metadata.recursion_available = true;
    answer.metadata.response_code = code;
    answer.add_queries(query.queries.iter().cloned());
    if query.edns.is_some() {
        let mut edns = hickory_proto::op::Edns::new();
        edns.set_max_payload(UDP_MAX as u16);
        answer.set_edns(edns);
    }
    answer
}

/// Encodes a response. With a UDP `limit`, drops answers that do not fit and sets the TC flag.
#[must_use]
pub fn encode(mut answer: Message, limit: Option<usize>) -> Option<Vec<u8>> {
    let mut bytes = answer.to_vec().ok()?;
    if let Some(limit) = limit {
        if bytes.len() > limit {
            // Drop the optional sections first.
            answer.authorities.clear();
            answer.additionals.clear();
            bytes = answer.to_vec().ok()?;
        }
        while bytes.len() > limit && !answer.answers.is_empty() {
            answer.metadata.truncation = true;
            let keep = answer.answers.len() * limit / bytes.len();
            let keep = keep.min(answer.answers.len() - 1);
            answer.answers.truncate(keep);
            bytes = answer.to_vec().ok()?;
        }
    }
    Some(bytes)
}

/// Returns the largest UDP response that the client accepts, in bytes.
#[must_use]
pub fn udp_limit(packet: &[u8]) -> usize {
    // A query without additional records has no EDNS, so skip parsing it.
    if packet.get(10..12) == Some(&[0, 0]) {
        return UDP_MIN;
    }
    Message::from_vec(packet)
        .ok()
        .and_then(|query| query.edns)
        .map_or(UDP_MIN, |edns| {
            usize::from(edns.max_payload()).clamp(UDP_MIN, UDP_MAX)
        })
}

#[cfg(test)]
mod tests;
