//! Answers DNS queries from the records of a sandbox's networks, or decides to forward them.
//!
//! This module uses no socket and no clock, and never panics on input from a container.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use hickory_proto::op::{Message, MessageType, OpCode, Query, ResponseCode};
use hickory_proto::rr::rdata::PTR;
use hickory_proto::rr::{DNSClass, Name, RData, Record, RecordType};

use super::wire::{NetworkRecords, SandboxDns};

/// The TTL of our records, in seconds. It is short because tasks change often.
pub const TTL: u32 = 1;
/// Length of a container's default hostname, which is a prefix of its task ID.
const SHORT: usize = 12;
/// Maximum UDP response size without EDNS, in bytes.
const UDP_MIN: usize = 512;
/// Maximum UDP response size with EDNS, in bytes. Networks often drop larger responses.
const UDP_MAX: usize = 4096;

/// The lookup tables of one network. Names are lowercase and have no trailing dot.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Table {
    forward: BTreeMap<String, BTreeSet<IpAddr>>,
    reverse: BTreeMap<IpAddr, String>,
}

impl Table {
    /// Builds the forward and reverse records of a network.
    #[must_use]
    pub fn build(network: &NetworkRecords) -> Self {
        let mut table = Self::default();
        let suffix = network.name.to_lowercase();
        let mut add = |name: &str, addrs: &[IpAddr]| {
            let name = name.to_lowercase();
            for name in [format!("{name}.{suffix}"), name] {
                table.forward.entry(name).or_default().extend(addrs);
            }
        };
        let mut ready: BTreeMap<&str, Vec<IpAddr>> = BTreeMap::new();
        for task in network.tasks.iter().filter(|task| task.ready) {
            ready
                .entry(task.service.as_str())
                .or_default()
                .push(task.addr);
        }
        for service in &network.services {
            let tasks = ready
                .get(service.id.as_str())
                .map_or(&[][..], Vec::as_slice);
            for name in &service.names {
                match service.vip {
                    Some(vip) => add(name, &[vip]),
                    None => add(name, tasks),
                }
                add(&format!("tasks.{name}"), tasks);
            }
        }
        let name_of: BTreeMap<&str, &str> = network
            .services
            .iter()
            .filter_map(|service| Some((service.id.as_str(), service.names.first()?.as_str())))
            .collect();
        let vip_of: BTreeMap<(&str, bool), IpAddr> = (network.services.iter())
            .filter_map(|service| {
                Some(((service.id.as_str(), service.vip?.is_ipv6()), service.vip?))
            })
            .collect();
        for task in &network.tasks {
            if let Some(service) = name_of.get(task.service.as_str()) {
                add(
                    &format!("{service}.{}.{}", task.slot, task.id),
                    &[task.addr],
                );
                // The container's default hostname.
                add(
                    &task.id.chars().take(SHORT).collect::<String>(),
                    &[task.addr],
                );
            }
            let vip = vip_of
                .get(&(task.service.as_str(), task.addr.is_ipv6()))
                .copied();
            let answers: &[IpAddr] = if task.ready { &[task.addr] } else { &[] };
            for alias in &task.aliases {
                match vip {
                    Some(vip) => add(alias, &[vip]),
                    None => add(alias, answers),
                }
                add(&format!("tasks.{alias}"), answers);
            }
        }
        for task in &network.tasks {
            if let Some(service) = name_of.get(task.service.as_str()) {
                let name = format!("{service}.{}.{}.{suffix}", task.slot, task.id);
                table.reverse.insert(task.addr, name);
            } else if let Some(name) = task.aliases.first() {
                table.reverse.insert(task.addr, format!("{name}.{suffix}"));
            }
        }
        for service in &network.services {
            if let (Some(vip), Some(name)) = (service.vip, service.names.first()) {
                table.reverse.insert(vip, format!("{name}.{suffix}"));
            }
        }
        table
    }
}

/// The decision for one DNS packet.
#[derive(Debug)]
pub enum Outcome {
    /// Send this response.
    Answer(Message),
    /// Forward this query upstream, because the name is not a container or service name.
    Forward(Message),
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
    if question.query_type() == RecordType::PTR {
        return match reverse(question, sandbox, &tables) {
            Some(name) => {
                let mut answer = respond(&query, ResponseCode::NoError);
                let record =
                    Record::from_rdata(question.name().clone(), TTL, RData::PTR(PTR(name)));
                answer.add_answer(record);
                Outcome::Answer(answer)
            }
            None => Outcome::Forward(query),
        };
    }
    let name = question.name().to_lowercase().to_ascii();
    let name = name.trim_end_matches('.');
    let wanted = |addr: &IpAddr| match question.query_type() {
        RecordType::A => addr.is_ipv4(),
        RecordType::AAAA => addr.is_ipv6(),
        kind => kind == RecordType::ANY,
    };
    // A known name without an address of this type gets an empty response.
    let Some(mut addrs) = forward(name, sandbox, &tables, wanted) else {
        return Outcome::Forward(query);
    };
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

/// Looks up `name` in the first network that has it, and returns the addresses for which `wanted`
/// returns true. Returns `None` if the name is unknown.
fn forward(
    name: &str,
    sandbox: &SandboxDns,
    tables: &[&Table],
    wanted: impl Fn(&IpAddr) -> bool,
) -> Option<Vec<IpAddr>> {
    let mut links = sandbox.links.iter();
    let linked = links.find(|(link, _)| link.eq_ignore_ascii_case(name));
    let target = linked.map(|(_, target)| target.to_lowercase());
    let name = target.as_deref().unwrap_or(name);
    let known = tables.iter().find_map(|table| table.forward.get(name));
    if let Some(found) = known.filter(|found| !found.is_empty()) {
        return Some(found.iter().copied().filter(wanted).collect());
    }
    let mut own = sandbox.own.iter();
    match own.any(|own| own.eq_ignore_ascii_case(name)) {
        // A container resolves its own name even before it appears in the network's table.
        true => {
            let addrs = sandbox.addrs.iter().copied();
            Some(addrs.filter(wanted).take(1).collect())
        }
        false => known.map(|_| Vec::new()),
    }
}

fn reverse(question: &Query, sandbox: &SandboxDns, tables: &[&Table]) -> Option<Name> {
    let net = question.name().parse_arpa_name().ok()?;
    let addr = net.addr();
    if net.prefix_len() < net.max_prefix_len() {
        return None;
    }
    let name = tables
        .iter()
        .find_map(|table| table.reverse.get(&addr))
        .or_else(|| {
            sandbox
                .addrs
                .contains(&addr)
                .then(|| sandbox.own.first())
                .flatten()
        })?;
    let mut name = Name::from_ascii(name).ok()?;
    name.set_fqdn(true);
    Some(name)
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
mod tests {
    use proptest::prelude::*;

    use super::super::wire::{ServiceRecord, TaskRecord};
    use super::*;

    fn addr(last: u8) -> IpAddr {
        [10, 0, 1, last].into()
    }

    fn network(vip: Option<IpAddr>) -> Table {
        let task = |n: u8, ready| TaskRecord {
            id: format!("task{n}"),
            service: "s1".into(),
            slot: n.to_string(),
            addr: addr(10 + n),
            aliases: vec![],
            ready,
        };
        Table::build(&NetworkRecords {
            id: "n1".into(),
            name: "back".into(),
            services: vec![ServiceRecord {
                id: "s1".into(),
                names: vec!["Web".into(), "www".into()],
                vip,
            }],
            tasks: vec![task(1, true), task(2, true), task(3, false)],
        })
    }

    fn sandbox() -> SandboxDns {
        SandboxDns {
            id: "t".into(),
            netns: "/x".into(),
            networks: vec!["n1".into()],
            own: vec!["box".into()],
            links: vec![("Database".into(), "web".into())],
            addrs: vec![addr(50)],
            external: true,
            nameservers: vec![],
            search: vec![],
        }
    }

    fn question(name: &str, kind: RecordType) -> Vec<u8> {
        let mut query = Message::query();
        query.add_query(Query::query(Name::from_ascii(name).unwrap(), kind));
        query.to_vec().unwrap()
    }

    fn ask(table: &Table, name: &str) -> Option<Vec<IpAddr>> {
        ask_for(RecordType::A, table, name)
    }

    fn ask_for(kind: RecordType, table: &Table, name: &str) -> Option<Vec<IpAddr>> {
        match decide(&question(name, kind), &sandbox(), [table], 0) {
            Outcome::Answer(answer) => {
                let records = answer.answers.iter();
                Some(records.filter_map(|record| record.data.ip_addr()).collect())
            }
            _ => None,
        }
    }

    #[test]
    fn all_names_of_a_service_resolve_to_its_vip() {
        let table = network(Some(addr(2)));
        for name in ["web", "WEB.", "www", "web.back", "www.back."] {
            assert_eq!(ask(&table, name), Some(vec![addr(2)]), "{name}");
        }
    }

    #[test]
    fn a_link_alias_resolves_to_its_target() {
        let table = network(Some(addr(2)));
        assert_eq!(ask(&table, "database"), Some(vec![addr(2)]));
        assert_eq!(ask(&Table::default(), "database"), None);
    }

    #[test]
    fn a_service_without_a_vip_resolves_to_its_ready_tasks() {
        let table = network(None);
        assert_eq!(ask(&table, "web"), Some(vec![addr(11), addr(12)]));
    }

    #[test]
    fn the_tasks_prefix_resolves_to_the_ready_tasks() {
        let table = network(Some(addr(2)));
        for name in ["tasks.web", "tasks.www.back."] {
            assert_eq!(ask(&table, name), Some(vec![addr(11), addr(12)]), "{name}");
        }
    }

    #[test]
    fn one_task_has_a_name_even_before_it_is_ready() {
        let table = network(Some(addr(2)));
        assert_eq!(ask(&table, "web.3.task3"), Some(vec![addr(13)]));
        // Its default host name, too.
        assert_eq!(ask(&table, "task3"), Some(vec![addr(13)]));
        assert_eq!(ask(&table, "web.1.task1.back"), Some(vec![addr(11)]));
    }

    #[test]
    fn a_known_name_without_the_record_type_gets_an_empty_response() {
        let table = network(Some(addr(2)));
        let outcome = decide(&question("web", RecordType::AAAA), &sandbox(), [&table], 0);
        let Outcome::Answer(answer) = outcome else {
            panic!("{outcome:?}");
        };
        assert_eq!(answer.metadata.response_code, ResponseCode::NoError);
        assert!(answer.answers.is_empty());
    }

    #[test]
    fn names_resolve_to_a_and_aaaa_records() {
        let six = |last: u8| IpAddr::from([0xfd00, 0, 0, 0, 0, 0, 0, u16::from(last)]);
        let tasks = [addr(11), six(11)].map(|addr| TaskRecord {
            id: "t".into(),
            service: "s1".into(),
            slot: "1".into(),
            addr,
            aliases: vec![],
            ready: true,
        });
        let table = Table::build(&NetworkRecords {
            id: "n1".into(),
            name: "back".into(),
            services: vec![ServiceRecord {
                id: "s1".into(),
                names: vec!["web".into()],
                vip: Some(six(2)),
            }],
            tasks: tasks.into(),
        });
        for (kind, name, expected) in [
            (RecordType::AAAA, "web", vec![six(2)]),
            (RecordType::A, "web", vec![]),
            (RecordType::AAAA, "tasks.web", vec![six(11)]),
            (RecordType::A, "tasks.web", vec![addr(11)]),
            (RecordType::ANY, "tasks.web", vec![addr(11), six(11)]),
        ] {
            assert_eq!(ask_for(kind, &table, name), Some(expected), "{kind} {name}");
        }
    }

    #[test]
    fn unknown_names_are_forwarded() {
        let table = network(None);
        for name in ["example.com", "webx", "1.1.0.10.in-addr.arpa"] {
            assert_eq!(ask(&table, name), None, "{name}");
        }
    }

    #[test]
    fn reverse_lookups_return_ptr_records() {
        let table = network(Some(addr(2)));
        for (addr, name) in [
            ("2.1.0.10.in-addr.arpa.", "web.back."),
            ("11.1.0.10.in-addr.arpa.", "web.1.task1.back."),
            ("50.1.0.10.in-addr.arpa.", "box."),
        ] {
            let outcome = decide(&question(addr, RecordType::PTR), &sandbox(), [&table], 0);
            let Outcome::Answer(answer) = outcome else {
                panic!("{outcome:?}");
            };
            let RData::PTR(PTR(found)) = &answer.answers[0].data else {
                panic!("{answer:?}");
            };
            assert_eq!(found.to_ascii().to_lowercase(), name);
        }
    }

    #[test]
    fn a_standalone_container_has_forward_and_reverse_records() {
        let table = Table::build(&NetworkRecords {
            id: "n1".into(),
            name: "mynet".into(),
            services: vec![],
            tasks: vec![TaskRecord {
                id: "c1".into(),
                service: String::new(),
                slot: String::new(),
                addr: addr(7),
                aliases: vec!["db".into(), "0123456789ab".into(), "store".into()],
                ready: true,
            }],
        });
        for name in ["db", "db.mynet", "0123456789ab", "STORE"] {
            assert_eq!(ask(&table, name), Some(vec![addr(7)]), "{name}");
        }
        assert_eq!(table.reverse[&addr(7)], "db.mynet");
    }

    #[test]
    fn answers_rotate_round_robin() {
        let table = network(None);
        let first = |turn| match decide(&question("web", RecordType::A), &sandbox(), [&table], turn)
        {
            Outcome::Answer(answer) => answer.answers[0].data.clone(),
            other => panic!("{other:?}"),
        };
        assert_ne!(first(0), first(1));
    }

    #[test]
    fn an_oversized_udp_response_is_truncated_and_flagged() {
        let tasks = (0..200)
            .map(|n| TaskRecord {
                id: format!("t{n}"),
                service: "s1".into(),
                slot: n.to_string(),
                addr: addr(n),
                aliases: vec![],
                ready: true,
            })
            .collect();
        let table = Table::build(&NetworkRecords {
            id: "n".into(),
            name: "back".into(),
            services: vec![ServiceRecord {
                id: "s1".into(),
                names: vec!["web".into()],
                vip: None,
            }],
            tasks,
        });
        let outcome = decide(&question("web", RecordType::A), &sandbox(), [&table], 0);
        let Outcome::Answer(answer) = outcome else {
            panic!("{outcome:?}");
        };
        let cut = encode(answer.clone(), Some(512)).unwrap();
        assert!(cut.len() <= 512);
        let cut = Message::from_vec(&cut).unwrap();
        assert!(cut.metadata.truncation && cut.answers.len() > 20);
        let whole = Message::from_vec(&encode(answer, None).unwrap()).unwrap();
        assert!(!whole.metadata.truncation);
        assert_eq!(whole.answers.len(), 200);
    }

    proptest! {
        #[test]
        fn an_arbitrary_packet_causes_no_panic(packet in proptest::collection::vec(any::<u8>(), 0..80)) {
            let table = network(None);
            let _ = udp_limit(&packet);
            if let Outcome::Answer(answer) = decide(&packet, &sandbox(), [&table], 7) {
                prop_assert!(encode(answer, Some(512)).is_some_and(|bytes| bytes.len() <= 512));
            }
        }

        #[test]
        fn a_corrupted_query_causes_no_panic(at in 0usize..40, value: u8) {
            let table = network(None);
            let mut packet = question("tasks.web.back", RecordType::A);
            let at = at % packet.len();
            packet[at] = value;
            if let Outcome::Answer(answer) = decide(&packet, &sandbox(), [&table], 3) {
                prop_assert!(encode(answer, Some(512)).is_some_and(|bytes| bytes.len() <= 512));
            }
        }
    }
}
