//! Adds and removes policy routing rules (`ip rule`).

use std::io;
use std::net::IpAddr;

use ipnet::IpNet;
use rtnetlink::packet_route::rule::{RuleAction, RuleAttribute, RuleMessage};

use super::connection::Route;
use crate::host::family::Family;
use crate::host::netlink::{ignore_exists, ignore_gone};

/// A policy routing rule.
#[derive(Clone, Copy, Debug)]
pub struct RoutingRule<'a> {
    /// The address family.
    pub family: Family,
    /// The rule's priority; lower values are evaluated first.
    pub priority: u32,
    /// The routing table for matching packets.
    pub table: u8,
    /// Matches packets with this input interface.
    pub arrives_by: Option<&'a str>,
    /// Matches packets whose 32-bit firewall mark, interpreted as an IP address, is in this subnet.
    pub marked: Option<IpNet>,
}

impl RoutingRule<'_> {
    fn message(self) -> RuleMessage {
        let mut rule = RuleMessage::default();
        rule.header.family = self.family.number().into();
        rule.header.table = self.table;
        rule.header.action = RuleAction::ToTable;
        rule.attributes.push(RuleAttribute::Priority(self.priority));
        if let Some(link) = self.arrives_by {
            rule.attributes.push(RuleAttribute::Iifname(link.into()));
        }
        if let Some(net) = self.marked {
            rule.attributes.extend([
                RuleAttribute::FwMark(mark(net.network())),
                RuleAttribute::FwMask(mark(net.netmask())),
            ]);
        }
        rule
    }
}

/// Returns the packet mark that nftables sets when it copies the first four bytes of `addr`.
fn mark(addr: IpAddr) -> u32 {
    let [a, b, c, d, ..] = match addr {
        IpAddr::V4(addr) => return u32::from_ne_bytes(addr.octets()),
        IpAddr::V6(addr) => addr.octets(),
    };
    u32::from_ne_bytes([a, b, c, d])
}

impl Route {
    /// Adds a policy routing rule. Succeeds if it already exists.
    pub fn add_routing_rule(&self, rule: RoutingRule<'_>) -> io::Result<()> {
        ignore_exists(self.request(|handle| {
            let mut request = handle.rule().add();
            *request.message_mut() = rule.message();
            request.execute()
        }))
    }

    /// Removes a policy routing rule. Succeeds if it is already gone.
    pub fn remove_routing_rule(&self, rule: RoutingRule<'_>) -> io::Result<()> {
        ignore_gone(self.request(|handle| handle.rule().del(rule.message()).execute()))
    }
}
