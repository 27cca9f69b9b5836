//! Lists, adds and removes policy routing rules (`ip rule`).

use std::io;
use std::net::IpAddr;

use ipnet::IpNet;
use rtnetlink::packet_route::rule::{RuleAction, RuleAttribute, RuleFlags, RuleMessage};

use super::connection::Route;
use crate::host::family::Family;
use crate::host::netlink::{ignore_exists, ignore_gone};

/// A value for some bits of the packet mark.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Mark {
    /// The value of the bits in `mask`.
    pub value: u32,
    /// The bits that are set or compared.
    pub mask: u32,
}

impl Mark {
    /// Returns a value for all 32 bits.
    pub const fn exactly(value: u32) -> Self {
        Self {
            value,
            mask: u32::MAX,
        }
    }

    /// Matches the marks that nftables sets when it copies an IPv4 address in `net`.
    pub fn within(net: IpNet) -> Self {
        let bits = |addr| match addr {
            IpAddr::V4(addr) => u32::from_ne_bytes(addr.octets()),
            IpAddr::V6(_) => 0,
        };
        Self {
            value: bits(net.network()),
            mask: bits(net.netmask()),
        }
    }
}

/// A policy routing rule.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RoutingRule<'a> {
    /// The address family.
    pub family: Family,
    /// The rule's priority; lower values are evaluated first.
    pub priority: u32,
    /// The routing table for matching packets.
    pub table: u32,
    /// Matches packets with this input interface.
    pub arrives_by: Option<&'a str>,
    /// Matches packets with this mark.
    pub marked: Option<Mark>,
    /// Matches packets with this IP protocol number.
    pub protocol: Option<u8>,
}

/// A rule of any program, as listed by the kernel. Selectors without a field here are ignored.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ListedRule {
    /// The rule's priority; lower values are evaluated first.
    pub priority: u32,
    /// The routing table for matching packets; 0 if the rule names none.
    pub table: u32,
    /// Matches packets with this input interface.
    pub arrives_by: Option<String>,
    /// Matches packets with this mark.
    pub marked: Option<Mark>,
    /// Matches packets with a source address in this subnet.
    pub source: Option<IpNet>,
    /// Whether the rule applies to the packets that its selectors do not match.
    pub inverted: bool,
}

impl ListedRule {
    /// Returns the rule in the form in which it is added and removed.
    pub fn as_rule(&self, family: Family) -> RoutingRule<'_> {
        RoutingRule {
            family,
            priority: self.priority,
            table: self.table,
            arrives_by: self.arrives_by.as_deref(),
            marked: self.marked,
            protocol: None,
        }
    }
}

impl RoutingRule<'_> {
    fn message(self) -> RuleMessage {
        let mut rule = RuleMessage::default();
        rule.header.family = self.family.number().into();
        rule.header.action = RuleAction::ToTable;
        rule.attributes.extend([
            RuleAttribute::Priority(self.priority),
            RuleAttribute::Table(self.table),
        ]);
        if let Some(link) = self.arrives_by {
            rule.attributes.push(RuleAttribute::IifName(link.into()));
        }
        if let Some(mark) = self.marked {
            rule.attributes.extend([
                RuleAttribute::FwMark(mark.value),
                RuleAttribute::FwMask(mark.mask),
            ]);
        }
        if let Some(protocol) = self.protocol {
            rule.attributes
                .push(RuleAttribute::IpProtocol(protocol.into()));
        }
        rule
    }
}

impl Route {
    /// Lists the policy routing rules of a family, in the order of their evaluation.
    pub fn routing_rules(&self, family: Family) -> io::Result<Vec<ListedRule>> {
        let family = family.number().into();
        self.query(
            |handle| handle.rule().dump().match_family(family).execute(),
            |rule| Some(parse(rule)),
        )
    }

    /// Adds a policy routing rule. Succeeds if it already exists.
    pub fn add_routing_rule(&self, rule: RoutingRule<'_>) -> io::Result<()> {
        ignore_exists(self.request(|handle| handle.rule().add(rule.message()).execute()))
    }

    /// Removes a policy routing rule. Succeeds if it is already gone.
    pub fn remove_routing_rule(&self, rule: RoutingRule<'_>) -> io::Result<()> {
        ignore_gone(self.request(|handle| handle.rule().del(rule.message()).execute()))
    }
}

fn parse(message: RuleMessage) -> ListedRule {
    let mut rule = ListedRule {
        inverted: message.header.flags.contains(RuleFlags::Invert),
        ..ListedRule::default()
    };
    let mut mark = Mark { value: 0, mask: 0 };
    for attribute in message.attributes {
        match attribute {
            RuleAttribute::Priority(priority) => rule.priority = priority,
            RuleAttribute::Table(table) => rule.table = table,
            RuleAttribute::IifName(link) => rule.arrives_by = Some(link),
            RuleAttribute::FwMark(value) => mark.value = value,
            RuleAttribute::FwMask(mask) => mark.mask = mask,
            RuleAttribute::Source(addr) => {
                rule.source = IpNet::new(addr, message.header.src_len).ok();
            }
            _ => {}
        }
    }
    rule.marked = (mark.mask != 0).then_some(mark);
    rule
}
