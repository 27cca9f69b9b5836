//! Encodes an atomic batch of changes to tables, chains, rules and sets.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use super::protocol::{
    BATCH_BEGIN, BATCH_END, DEL_CHAIN, DEL_ELEMENT, DEL_RULE, DEL_TABLE, LIST_ELEMENT, NEW_CHAIN,
    NEW_ELEMENT, NEW_RULE, NEW_SET, NEW_TABLE, TYPE_INTEGER, TYPE_LINK, UNNAMED_SET, header,
};
use super::rule::Rule;
use super::tables::TABLE;
use crate::host::family::{Family, octets};
use crate::host::netlink::{ACK, APPEND, CREATE, Request};

/// Maximum set elements per netlink message, to stay below the 64 KiB limit of an attribute.
const ELEMENTS_MAX: usize = 300;
const SET_ANONYMOUS: u32 = 1;
const SET_CONSTANT: u32 = 2;
const SET_MAP: u32 = 8;
const SET_TIMEOUT: u32 = 16;
const SET_DYNAMIC: u32 = 32;
const VERDICT: u32 = 0xffff_ff00;
const JUMP: i32 = -3;

/// The netfilter hook of a base chain.
#[derive(Clone, Copy, Debug)]
pub struct Hook {
    /// The chain type: "filter", "nat" or "route".
    pub kind: &'static str,
    /// The netfilter hook number, an `NF_INET_*` constant.
    pub hook: u32,
    /// The chain's priority on its hook; lower values run first.
    pub priority: i32,
}

impl Hook {
    /// The priority of a sandbox's DNAT chains on the prerouting hook. The first chain that
    /// translates a connection wins, so the container's own NAT rules take precedence.
    pub const AFTER_CONTAINER_NAT: i32 = 1000;

    /// Returns a hook for a chain of type "filter". `hook` is an `NF_INET_*` constant.
    pub const fn filter(hook: i32, priority: i32) -> Self {
        Self {
            kind: "filter",
            hook: hook as u32,
            priority,
        }
    }

    /// Returns a hook for a chain of type "nat", which sees only the first packet of a connection.
    pub const fn nat(hook: i32, priority: i32) -> Self {
        Self {
            kind: "nat",
            hook: hook as u32,
            priority,
        }
    }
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

    /// Ends the batch. Returns its messages, and how many of them the kernel will acknowledge.
    pub(super) fn finish(mut self) -> (Request, u32) {
        let acks = self.request.messages() - 1;
        self.request.message(BATCH_END, 0, &header(0, 10));
        (self.request, acks)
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
        self.message(NEW_RULE, CREATE | APPEND)
            .text(1, table)
            .text(2, chain)
            .nest(4, |list| expressions(&mut Rule(list, family)));
    }

    /// Exempts connections to ::1 from DNAT, because Linux cannot route their packets out of the
    /// host. They are refused at once instead, and the client falls back to 127.0.0.1.
    pub fn exempt_ipv6_loopback(&mut self, chain: &str) {
        if self.family == Family::V6 {
            self.add_rule(chain, |rule| {
                rule.destination_in(Family::V6.loopback()).accept();
            });
        }
    }

    /// Adds a rule to the iptables `FORWARD` chain, in iptables' own encoding, that accepts packets
    /// arriving on `link` (or leaving by it, if `arrives` is false). `before` is the handle of the
    /// rule to insert it before; `None` appends.
    pub fn allow_in_iptables(&mut self, link: &str, arrives: bool, before: Option<u64>) {
        let flags = match before {
            Some(_) => CREATE,
            None => CREATE | APPEND,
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

    /// Creates a named set, or a map if `value` is `Some`. `key` and `value` each give an nftables
    /// data type and its length in bytes.
    pub fn add_set(&mut self, name: &str, key: (u32, u32), value: Option<(u32, u32)>) {
        let id = self.next_set;
        self.next_set += 1;
        self.set(name, id, 0, key, value);
    }

    /// Creates a named verdict map.
    pub fn add_verdict_map(&mut self, name: &str, key: (u32, u32)) {
        self.add_set(name, key, Some((VERDICT, 0)));
    }

    /// Creates a dynamic set of counters for [`Rule::count_in`]. `most` is its capacity, and `life`
    /// is how long an element is kept after its last update. An existing set keeps its counts.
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

    /// Adds a named set whose elements expire. `life` is how long the kernel keeps each one.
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
        // With its size, the kernel uses a fixed hash table instead of growing one.
        self.request.nest(9, |size| {
            size.be32(1, values.len() as u32);
        });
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
