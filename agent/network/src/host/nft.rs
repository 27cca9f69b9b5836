//! A minimal nftables and conntrack client over netlink, with atomic batches.
//!
//! Supports only the features that this project uses. Does not run the `nft` program.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;
use std::time::Duration;

use super::family::{Family, address, octets};
use super::firewall::{self, Chain};
use super::netlink::{ACK, CREATE, DUMP, Request, Socket, attribute, attributes, ignore_gone};

mod rule;

pub use rule::Rule;

/// The name of our main table, in every namespace and address family.
pub const TABLE: &str = "swarm";
/// The table for ports that are published through the ingress network.
pub const INGRESS_TABLE: &str = "swarm-ingress";
/// The table that enforces network policies inside a sandbox.
pub const POLICY_TABLE: &str = "swarm-policy";

const SUBSYSTEM: u16 = 10 << 8;
const NEW_TABLE: u16 = SUBSYSTEM;
const DEL_TABLE: u16 = SUBSYSTEM | 2;
const NEW_CHAIN: u16 = SUBSYSTEM | 3;
const DEL_CHAIN: u16 = SUBSYSTEM | 5;
const GET_CHAIN: u16 = SUBSYSTEM | 4;
const NEW_RULE: u16 = SUBSYSTEM | 6;
const GET_RULE: u16 = SUBSYSTEM | 7;
const DEL_RULE: u16 = SUBSYSTEM | 8;
const NEW_SET: u16 = SUBSYSTEM | 9;
const NEW_ELEMENT: u16 = SUBSYSTEM | 12;
const GET_ELEMENT: u16 = SUBSYSTEM | 13;
const DEL_ELEMENT: u16 = SUBSYSTEM | 14;
const BATCH_BEGIN: u16 = 0x10;
const BATCH_END: u16 = 0x11;

const LIST_ELEMENT: u16 = 1;
const UNNAMED_SET: &str = "__set%d";
/// Elements per message: keeps a list below the 64 KiB that an attribute can hold.
const ELEMENTS_MAX: usize = 300;
const SET_ANONYMOUS: u32 = 1;
const SET_CONSTANT: u32 = 2;
const SET_MAP: u32 = 8;
const SET_TIMEOUT: u32 = 16;
const SET_DYNAMIC: u32 = 32;
const VERDICT: u32 = 0xffff_ff00;
const JUMP: i32 = -3;

// Data type numbers of the `nft` program.
const TYPE_INTEGER: u32 = 4;
const TYPE_PROTO: u32 = 12;
/// `inet_service`
pub const TYPE_PORT: u32 = 13;
/// `ifname`
pub const TYPE_LINK: u32 = 41;
/// `inet_proto . inet_service`
pub const TYPE_PROTO_PORT: u32 = (TYPE_PROTO << 6) | TYPE_PORT;

/// The netfilter hook of a base chain.
#[derive(Clone, Copy, Debug)]
pub struct Hook {
    /// The chain type: "filter", "nat" or "route".
    pub kind: &'static str,
    /// `NF_INET_*`.
    pub hook: u32,
    /// The chain's priority on its hook; lower values run first.
    pub priority: i32,
}

/// The value of a set or map element.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Value {
    /// No value: an element of a plain set.
    None,
    /// The data of a map element.
    Data(Vec<u8>),
    /// A verdict that jumps to the named chain.
    Jump(String),
}

/// Returns the data type and length of the concatenation `address . port`.
pub fn address_and_port(family: Family) -> (u32, u32) {
    let (kind, length) = family.address();
    ((kind << 6) | TYPE_PORT, length + 4)
}

/// Returns the data type and length of the concatenation `address . protocol . port`.
pub fn address_protocol_and_port(family: Family) -> (u32, u32) {
    let (kind, length) = family.address();
    ((kind << 12) | TYPE_PROTO_PORT, length + 8)
}

fn header(family: u8, subsystem: u16) -> [u8; 4] {
    let id = subsystem.to_be_bytes();
    [family, 0, id[0], id[1]]
}

/// An atomic batch of changes to one table of one address family.
#[derive(Debug)]
pub struct Batch {
    /// The table's address family.
    pub family: Family,
    table: &'static str,
    request: Request,
    next_set: u32,
}

impl Batch {
    /// Creates an empty batch for [`TABLE`].
    pub fn new(family: Family) -> Self {
        Self::of(family, TABLE)
    }

    /// Creates an empty batch for the given table.
    pub fn of(family: Family, table: &'static str) -> Self {
        let mut request = Request::default();
        request.message(BATCH_BEGIN, 0, &header(0, 10));
        Self {
            family,
            table,
            request,
            next_set: 1,
        }
    }

    fn message(&mut self, kind: u16, flags: u16) -> &mut Request {
        let header = header(self.family.number(), 0);
        self.request.message(kind, flags | ACK, &header)
    }

    /// Whether the batch contains no changes.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.request.messages() == 1
    }

    /// Creates the table if it does not exist.
    pub fn add_table(&mut self) {
        let table = self.table;
        self.message(NEW_TABLE, CREATE).text(1, table).be32(2, 0);
    }

    /// Replaces the table with an empty one, whether or not it exists.
    pub fn replace_table(&mut self) {
        self.add_table();
        self.remove_table();
        self.add_table();
    }

    /// Removes the table with everything in it.
    pub fn remove_table(&mut self) {
        let table = self.table;
        self.message(DEL_TABLE, 0).text(1, table);
    }

    /// Creates a chain, which is a base chain if `hook` is set.
    pub fn add_chain(&mut self, name: &str, hook: Option<Hook>) {
        let table = self.table;
        let message = self.message(NEW_CHAIN, CREATE);
        message.text(1, table).text(3, name);
        if let Some(hook) = hook {
            message
                .nest(4, |inner| {
                    inner.be32(1, hook.hook).be32(2, hook.priority as u32);
                })
                .be32(5, libc::NF_ACCEPT as u32)
                .text(7, hook.kind);
        }
    }

    /// Removes a chain that is empty and not referred to.
    pub fn remove_chain(&mut self, name: &str) {
        let table = self.table;
        self.message(DEL_CHAIN, 0).text(1, table).text(3, name);
    }

    /// Removes all rules of a chain.
    pub fn flush_chain(&mut self, name: &str) {
        let table = self.table;
        self.message(DEL_RULE, 0).text(1, table).text(2, name);
    }

    /// Adds a rule at the end of a chain.
    pub fn add_rule(&mut self, chain: &str, expressions: impl FnOnce(&mut Rule<'_>)) {
        let table = self.table;
        let family = self.family;
        self.message(NEW_RULE, CREATE | super::netlink::APPEND)
            .text(1, table)
            .text(2, chain)
            .nest(4, |list| expressions(&mut Rule(list, family)));
    }

    /// Exempts ::1 from DNAT, because Linux does not route packets from ::1. The client is then
    /// refused at once and falls back to 127.0.0.1.
    pub fn exempt_ipv6_loopback(&mut self, chain: &str) {
        if self.family == Family::V6 {
            self.add_rule(chain, |rule| {
                rule.destination_in(Family::V6.loopback()).accept();
            });
        }
    }

    /// Adds a rule to the iptables `FORWARD` chain, in iptables' own encoding, that accepts packets
    /// arriving on (or leaving by) `link`. Inserts it before the handle `before`; `None` appends.
    pub fn allow_in_iptables(&mut self, link: &str, arrives: bool, before: Option<u64>) {
        let flags = match before {
            Some(_) => CREATE,
            None => CREATE | super::netlink::APPEND,
        };
        let family = self.family;
        let message = self.message(NEW_RULE, flags);
        message.text(1, "filter").text(2, "FORWARD");
        if let Some(handle) = before {
            message.attr(6, &handle.to_be_bytes());
        }
        let name = [link.as_bytes(), &[0]].concat();
        message.nest(4, |list| {
            Rule(list, family)
                .meta(if arrives { 6 } else { 7 })
                .compare(0, &name)
                .expression("counter", |_| {})
                .accept();
        });
    }

    /// Removes a rule from the iptables `FORWARD` chain.
    pub fn remove_from_iptables(&mut self, handle: u64) {
        self.message(DEL_RULE, 0)
            .text(1, "filter")
            .text(2, "FORWARD")
            .attr(3, &handle.to_be_bytes());
    }

    /// Creates a named set, or a map if `value` is set. `key` and `value` are (type, length).
    pub fn add_set(&mut self, name: &str, key: (u32, u32), value: Option<(u32, u32)>) {
        let id = self.next_set;
        self.next_set += 1;
        self.set(name, id, 0, key, value);
    }

    /// Creates a named verdict map.
    pub fn add_verdict_map(&mut self, name: &str, key: (u32, u32)) {
        self.add_set(name, key, Some((VERDICT, 0)));
    }

    /// Creates a dynamic set of at most `most` counters for [`Rule::count_in`]. An element expires
    /// `life` after its last update. An existing set keeps its counts.
    pub fn add_counters(&mut self, name: &str, key: (u32, u32), most: u32, life: Duration) {
        let id = self.next_set;
        self.next_set += 1;
        self.set(name, id, SET_TIMEOUT | SET_DYNAMIC, key, None);
        self.request
            .attr(11, &(life.as_millis() as u64).to_be_bytes())
            .nest(9, |size| {
                size.be32(1, most);
            });
    }

    /// Adds a named set whose elements the kernel removes `life` after they were added.
    pub fn add_expiring_set(&mut self, name: &str, key: (u32, u32), life: Duration) {
        let id = self.next_set;
        self.next_set += 1;
        self.set(name, id, SET_TIMEOUT, key, None);
        self.request
            .attr(11, &(life.as_millis() as u64).to_be_bytes());
    }

    /// Creates an anonymous address set for the next rule. Returns its ID in this batch.
    pub fn add_addresses(&mut self, addrs: &BTreeSet<IpAddr>) -> u32 {
        let id = self.next_set;
        self.next_set += 1;
        self.set(
            UNNAMED_SET,
            id,
            SET_ANONYMOUS | SET_CONSTANT,
            self.family.address(),
            None,
        );
        let own = addrs
            .iter()
            .filter(|addr| Family::of(**addr) == self.family);
        let elements: Vec<_> = own.map(|addr| (octets(*addr), Value::None)).collect();
        self.elements(NEW_ELEMENT, CREATE, UNNAMED_SET, Some(id), &elements);
        id
    }

    /// Creates an anonymous map from index to value for the next rule. Returns its name and its ID
    /// in this batch.
    pub fn add_numbered_map(&mut self, value: (u32, u32), values: &[Vec<u8>]) -> (String, u32) {
        let id = self.next_set;
        self.next_set += 1;
        self.set(
            "__map%d",
            id,
            SET_ANONYMOUS | SET_CONSTANT,
            (TYPE_INTEGER, 4),
            Some(value),
        );
        let elements: Vec<_> = values
            .iter()
            .enumerate()
            .map(|(number, data)| {
                (
                    (number as u32).to_ne_bytes().to_vec(),
                    Value::Data(data.clone()),
                )
            })
            .collect();
        self.elements(NEW_ELEMENT, CREATE, "__map%d", Some(id), &elements);
        ("__map%d".to_owned(), id)
    }

    fn set(&mut self, name: &str, id: u32, flags: u32, key: (u32, u32), value: Option<(u32, u32)>) {
        let table = self.table;
        let message = self.message(NEW_SET, CREATE);
        message
            .text(1, table)
            .text(2, name)
            .be32(3, flags | if value.is_some() { SET_MAP } else { 0 })
            .be32(4, key.0)
            .be32(5, key.1);
        if let Some((kind, length)) = value {
            message.be32(6, kind);
            if kind != VERDICT {
                message.be32(7, length);
            }
        }
        message.be32(10, id);
        if key.0 == TYPE_LINK {
            // Set user data that makes `nft list` print the keys in host byte order.
            message.attr(13, &[0, 4, 1, 0, 0, 0]);
        }
    }

    /// Adds elements to a named set.
    pub fn add_elements(&mut self, set: &str, elements: &[(Vec<u8>, Value)]) {
        self.elements(NEW_ELEMENT, CREATE, set, None, elements);
    }

    /// Removes elements from a named set. The batch fails if one is missing.
    pub fn remove_elements(&mut self, set: &str, elements: &[(Vec<u8>, Value)]) {
        self.elements(DEL_ELEMENT, 0, set, None, elements);
    }

    fn elements(
        &mut self,
        kind: u16,
        flags: u16,
        set: &str,
        id: Option<u32>,
        elements: &[(Vec<u8>, Value)],
    ) {
        let table = self.table;
        for part in elements.chunks(ELEMENTS_MAX) {
            let message = self.message(kind, flags);
            message.text(1, table).text(2, set);
            if let Some(id) = id {
                message.be32(4, id);
            }
            message.nest(3, |list| {
                for (key, value) in part {
                    list.nest(LIST_ELEMENT, |element| {
                        element.nest(1, |data| {
                            data.attr(1, key);
                        });
                        match value {
                            Value::None => {}
                            Value::Data(bytes) => {
                                element.nest(2, |data| {
                                    data.attr(1, bytes);
                                });
                            }
                            Value::Jump(chain) => {
                                element.nest(2, |data| {
                                    data.nest(2, |verdict| {
                                        verdict.be32(1, JUMP as u32).text(2, chain);
                                    });
                                });
                            }
                        }
                    });
                }
            });
        }
    }
}

/// Pads an interface name to 16 bytes, as nftables sets and comparisons expect.
pub fn link_name(name: &str) -> [u8; 16] {
    let mut padded = [0; 16];
    for (to, from) in padded[..15].iter_mut().zip(name.bytes()) {
        *to = from;
    }
    padded
}

/// `CTA_TUPLE_ORIG`: the conntrack tuple of the original direction.
const ORIGINAL: u16 = 1;
/// `CTA_TUPLE_REPLY`: the conntrack tuple of the reply direction.
const REPLY: u16 = 2;

/// Parses the keys and values of the set elements in one message.
pub(crate) fn parse_elements(payload: &[u8]) -> Option<Vec<(Vec<u8>, Vec<u8>)>> {
    let list = attribute(payload.get(4..)?, 3)?;
    let elements = attributes(list).filter_map(|(_, element)| {
        let key = attribute(attribute(element, 1)?, 1)?.to_vec();
        let value = attribute(element, 2)
            .and_then(|data| attribute(data, 1))
            .unwrap_or_default()
            .to_vec();
        Some((key, value))
    });
    Some(elements.collect())
}

/// A conntrack entry.
#[derive(Debug)]
pub(crate) struct Flow<'a> {
    /// `IPPROTO_…`
    pub protocol: u8,
    /// The original destination address, before DNAT.
    pub destination: IpAddr,
    /// The original destination port; 0 if the protocol has none.
    pub port: u16,
    /// The source address of replies: the destination after DNAT.
    pub reply_source: IpAddr,
    /// The reply tuple, which identifies the entry to delete. The original tuple could match the
    /// wrong entry, because a new connection to another backend may already have reused it.
    tuple: &'a [u8],
}

/// Parses a conntrack entry from a dump.
pub(crate) fn parse_connection(payload: &[u8]) -> Option<Flow<'_>> {
    let body = payload.get(4..)?;
    let original = attribute(body, ORIGINAL)?;
    let answer = attribute(body, REPLY)?;
    // The IPv6 attribute types are the IPv4 ones plus 2.
    let addr = |tuple: &[u8], which: u16| {
        let both = attribute(tuple, 1)?;
        address(attribute(both, which).or_else(|| attribute(both, which + 2))?)
    };
    let above = attribute(original, 2)?;
    let port = attribute(above, 3).and_then(|port| port.try_into().ok());
    Some(Flow {
        protocol: *attribute(above, 1)?.first()?,
        destination: addr(original, 2)?,
        port: port.map_or(0, u16::from_be_bytes),
        reply_source: addr(answer, 1)?,
        tuple: answer,
    })
}

/// An nftables and conntrack socket, bound to the namespace where it was opened.
#[derive(Debug)]
pub struct Nft {
    socket: Socket,
}

impl Nft {
    /// Opens a socket in the calling thread's namespace.
    pub fn open() -> io::Result<Self> {
        Ok(Self {
            socket: Socket::open(libc::NETLINK_NETFILTER)?,
        })
    }

    /// Commits a batch atomically.
    pub fn commit(&self, mut batch: Batch) -> io::Result<()> {
        if batch.is_empty() {
            return Ok(());
        }
        let acks = batch.request.messages() - 1;
        batch.request.message(BATCH_END, 0, &header(0, 10));
        self.socket.batch(&batch.request, acks)
    }

    /// Removes [`TABLE`] and [`INGRESS_TABLE`]. Succeeds if they are already gone.
    pub fn clear(&self) -> io::Result<()> {
        let tables = [TABLE, INGRESS_TABLE].into_iter();
        let mut tables = tables.flat_map(|table| [(Family::V4, table), (Family::V6, table)]);
        tables.try_for_each(|(family, table)| {
            let mut batch = Batch::of(family, table);
            batch.remove_table();
            ignore_gone(self.commit(batch))
        })
    }

    /// Lists all chains, including those of other programs.
    pub fn chains(&self) -> io::Result<Vec<Chain>> {
        let mut request = Request::default();
        request.message(GET_CHAIN, DUMP, &header(0, 0));
        self.socket.dump(&request, firewall::parse_chain)
    }

    /// Lists the rules of a table in order; empty if the table does not exist.
    pub fn rules(&self, of: u8, table: &str) -> io::Result<Vec<firewall::Rule>> {
        let mut request = Request::default();
        request
            .message(GET_RULE, DUMP, &header(of, 0))
            .text(1, table);
        match self.socket.dump(&request, firewall::parse_rule) {
            Ok(rules) => Ok(rules),
            Err(error) => ignore_gone(Err(error)).map(|()| Vec::new()),
        }
    }

    /// Lists the keys and values of a map in [`TABLE`]; empty if the map does not exist.
    pub fn elements(&self, family: Family, set: &str) -> io::Result<Vec<(Vec<u8>, Vec<u8>)>> {
        self.dump_set(family, TABLE, set, parse_elements)
    }

    /// Lists the keys and packet counts of a set created by [`Batch::add_counters`].
    pub fn counts(
        &self,
        family: Family,
        table: &str,
        set: &str,
    ) -> io::Result<Vec<(Vec<u8>, u64)>> {
        self.dump_set(family, table, set, |payload| {
            let elements =
                attributes(attribute(payload.get(4..)?, 3)?).filter_map(|(_, element)| {
                    let key = attribute(attribute(element, 1)?, 1)?.to_vec();
                    let counter = attribute(attribute(element, 7)?, 2)?;
                    Some((
                        key,
                        u64::from_be_bytes(attribute(counter, 2)?.try_into().ok()?),
                    ))
                });
            Some(elements.collect())
        })
    }

    fn dump_set<T>(
        &self,
        family: Family,
        table: &str,
        set: &str,
        parse: impl Fn(&[u8]) -> Option<Vec<T>>,
    ) -> io::Result<Vec<T>> {
        let mut request = Request::default();
        request
            .message(GET_ELEMENT, DUMP, &header(family.number(), 0))
            .text(1, table)
            .text(2, set);
        let found = self.socket.dump(&request, parse);
        match found {
            Ok(parts) => Ok(parts.into_iter().flatten().collect()),
            Err(error) => match ignore_gone(Err(error)) {
                Ok(()) => Ok(Vec::new()),
                Err(error) => Err(error),
            },
        }
    }

    /// Returns the number of conntrack entries in this namespace.
    fn tracked(&self) -> io::Result<u32> {
        const GET_STATS: u16 = (1 << 8) | 5;
        const ENTRIES: u16 = 1;
        let mut request = Request::default();
        request.message(GET_STATS, ACK, &header(0, 0));
        let found = self.socket.dump(&request, |payload| {
            let count = attribute(payload.get(4..)?, ENTRIES)?.try_into().ok()?;
            Some(u32::from_be_bytes(count))
        })?;
        let count = found.first().copied();
        count.ok_or_else(|| {
            io::Error::other("the kernel did not report the number of conntrack entries")
        })
    }

    /// Deletes the conntrack entries of UDP flows that reached these ports before they had a DNAT
    /// rule. Such flows would otherwise bypass the new rule.
    pub fn delete_udp_flows(&self, ports: &BTreeSet<u16>) -> io::Result<()> {
        if ports.is_empty() {
            return Ok(());
        }
        self.forget(|flow| {
            i32::from(flow.protocol) == libc::IPPROTO_UDP
                && flow.reply_source == flow.destination
                && ports.contains(&flow.port)
        })
    }

    /// Deletes the conntrack entries for which `stale(protocol, original destination, reply
    /// source)` is true.
    pub fn delete_connections(&self, stale: impl Fn(u8, IpAddr, IpAddr) -> bool) -> io::Result<()> {
        self.forget(|flow| stale(flow.protocol, flow.destination, flow.reply_source))
    }

    fn forget(&self, stale: impl Fn(&Flow<'_>) -> bool) -> io::Result<()> {
        const GET: u16 = (1 << 8) | 1;
        const DELETE: u16 = (1 << 8) | 2;
        // Skip the dump if there are no entries: it scans the conntrack table that all namespaces
        // share, which takes milliseconds.
        if self.tracked()? == 0 {
            return Ok(());
        }
        let mut request = Request::default();
        request.message(GET, DUMP, &header(0, 0));
        let found = self.socket.dump(&request, |payload| {
            let flow = parse_connection(payload)?;
            stale(&flow).then(|| (Family::of(flow.destination), flow.tuple.to_vec()))
        })?;
        for (family, tuple) in found {
            let mut request = Request::default();
            request
                .message(DELETE, ACK, &header(family.number(), 0))
                .attr(REPLY | 0x8000, &tuple);
            ignore_gone(self.socket.call(&request))?;
        }
        Ok(())
    }
}
