//! Removes the attributes that this crate does not read from rtnetlink replies.
//!
//! `netlink-packet-route` parses every attribute of a message, and rejects the whole
//! message if one is invalid. An interface whose alias is not UTF-8, or a statistics structure of an
//! unexpected size, would make that interface invisible. Trimming first prevents this, and skips
//! most of the parsing: we read about 100 of the 1,500 bytes that describe an interface.
//!
//! To read another attribute elsewhere in this crate, first add it to the lists in this file.

use libc::{
    IFA_ADDRESS, IFA_LOCAL, IFLA_ADDRESS, IFLA_GROUP, IFLA_IFNAME, IFLA_INFO_DATA, IFLA_INFO_KIND,
    IFLA_INFO_SLAVE_DATA, IFLA_INFO_SLAVE_KIND, IFLA_LINKINFO, IFLA_MASTER, IFLA_MTU, NDA_DST,
    NDA_LLADDR, RTA_DST, RTA_GATEWAY, RTA_METRICS, RTA_MULTIPATH, RTA_OIF, RTA_PRIORITY, RTA_TABLE,
};
use rtnetlink::packet_core::{NLA_HEADER_SIZE, NLM_F_DUMP_INTR, NetlinkBuffer};

use crate::host::netlink::{
    HEADER, NLMSG_DONE, NLMSG_ERROR, NLMSGERR_ATTR_MSG, align, as_text, attribute, attributes,
};

const NDA_MASTER: u16 = 9;
const RTA_VIA: u16 = 18;
const RTA_ENCAP_TYPE: u16 = 21;
const RTAX_MTU: u16 = 2;
const FRA_SRC: u16 = 2;
const FRA_IIFNAME: u16 = 3;
const FRA_PRIORITY: u16 = 6;
const FRA_FWMARK: u16 = 10;
const FRA_TABLE: u16 = 15;
const FRA_FWMASK: u16 = 16;
const IFLA_BRPORT_MODE: u16 = 4;
const IFLA_BRPORT_ISOLATED: u16 = 33;
const IFLA_VXLAN_ID: u16 = 1;
const IFLA_VXLAN_LOCAL: u16 = 4;
const IFLA_VXLAN_PORT: u16 = 15;
const IFLA_VXLAN_LOCAL6: u16 = 17;

const ADDRESS: &[u16] = &[IFA_ADDRESS, IFA_LOCAL];
const ROUTE: &[u16] = &[RTA_DST, RTA_OIF, RTA_PRIORITY, RTA_TABLE];
const NEXT_HOP: &[u16] = &[RTA_GATEWAY, RTA_VIA, RTA_ENCAP_TYPE];
const RULE: &[u16] = &[FRA_SRC, FRA_PRIORITY, FRA_FWMARK, FRA_FWMASK, FRA_TABLE];
const NEIGHBOUR: &[u16] = &[NDA_DST, NDA_LLADDR, NDA_MASTER];
const BRIDGE_PORT: &[u16] = &[IFLA_BRPORT_MODE, IFLA_BRPORT_ISOLATED];
const VXLAN: &[u16] = &[
    IFLA_VXLAN_ID,
    IFLA_VXLAN_LOCAL,
    IFLA_VXLAN_LOCAL6,
    IFLA_VXLAN_PORT,
];

/// A function that copies the attributes that this crate reads from a message to a buffer.
type Trim = fn(out: &mut Vec<u8>, body: &[u8]);

/// Splits a datagram into messages, stopping at the first malformed one.
pub(super) fn messages(mut datagram: &[u8]) -> impl Iterator<Item = NetlinkBuffer<&[u8]>> {
    std::iter::from_fn(move || {
        let length = NetlinkBuffer::new(datagram).ok()?.length() as usize;
        let message = NetlinkBuffer::new(&datagram[..length]).ok()?;
        datagram = datagram.get(align(length)..).unwrap_or_default();
        Some(message)
    })
}

/// Appends the trimmed form of `message` to `out`. Omits addresses and routes that are not IP, such
/// as MPLS routes. The socket must have `NETLINK_CAP_ACK` set.
pub(super) fn append(out: &mut Vec<u8>, message: NetlinkBuffer<&[u8]>) {
    let family = message.payload().first().copied().map(i32::from);
    let is_ip = matches!(family, Some(libc::AF_INET | libc::AF_INET6));
    // The size of the fixed header that precedes the attributes, and how to trim the attributes.
    let (fixed, trim): (usize, Trim) = match message.message_type() {
        libc::RTM_NEWADDR | libc::RTM_NEWROUTE | libc::RTM_NEWRULE if !is_ip => return,
        libc::RTM_NEWLINK => (16, link),
        libc::RTM_NEWADDR => (8, |out, body| keep(out, body, ADDRESS)),
        libc::RTM_NEWROUTE => (12, route),
        libc::RTM_NEWRULE => (12, rule),
        libc::RTM_NEWNEIGH => (12, |out, body| keep(out, body, NEIGHBOUR)),
        NLMSG_ERROR => (4 + HEADER, extended_ack),
        NLMSG_DONE if message.payload_length() > 0 => (4, extended_ack),
        _ => (0, Vec::extend_from_slice),
    };
    // `rtnetlink` would abandon a dump at this flag, but its entries may still be used.
    let flags = message.flags() & !NLM_F_DUMP_INTR;
    let Some((headers, body)) = message.into_inner().split_at_checked(HEADER + fixed) else {
        return;
    };
    let start = out.len();
    out.extend_from_slice(headers);
    trim(out, body);
    let length = (out.len() - start) as u32;
    out[start..start + 4].copy_from_slice(&length.to_ne_bytes());
    out[start + 6..start + 8].copy_from_slice(&flags.to_ne_bytes());
}

/// Keeps the kernel's message, which can quote an interface name that is not UTF-8.
fn extended_ack(out: &mut Vec<u8>, body: &[u8]) {
    if let Some(text) = attribute(body, NLMSGERR_ATTR_MSG) {
        put(out, NLMSGERR_ATTR_MSG, as_text(text).as_bytes());
    }
}

fn link(out: &mut Vec<u8>, body: &[u8]) {
    for (kind, value) in attributes(body) {
        match kind {
            IFLA_MTU | IFLA_ADDRESS | IFLA_MASTER | IFLA_GROUP => put(out, kind, value),
            // The kernel allows interface names that are not UTF-8, so replace invalid bytes.
            IFLA_IFNAME => put(out, kind, as_text(value).as_bytes()),
            IFLA_LINKINFO => nest(out, kind, |out| link_info(out, value)),
            _ => {}
        }
    }
}

/// Keeps the interface type, and the settings of VXLAN devices and bridge ports.
fn link_info(out: &mut Vec<u8>, info: &[u8]) {
    for (kind, data, name, wanted) in [
        (IFLA_INFO_KIND, IFLA_INFO_DATA, c"vxlan", VXLAN),
        (
            IFLA_INFO_SLAVE_KIND,
            IFLA_INFO_SLAVE_DATA,
            c"bridge",
            BRIDGE_PORT,
        ),
    ] {
        let Some(found) = attribute(info, kind) else {
            continue;
        };
        put(out, kind, found);
        if found == name.to_bytes_with_nul()
            && let Some(settings) = attribute(info, data)
        {
            nest(out, data, |out| keep(out, settings, wanted));
        }
    }
}

fn route(out: &mut Vec<u8>, body: &[u8]) {
    for (kind, value) in attributes(body) {
        match kind {
            RTA_METRICS => nest(out, kind, |out| keep(out, value, &[RTAX_MTU])),
            RTA_MULTIPATH => nest(out, kind, |out| next_hops(out, value)),
            _ if ROUTE.contains(&kind) || NEXT_HOP.contains(&kind) => put(out, kind, value),
            _ => {}
        }
    }
}

/// Trims a list of `struct rtnexthop`, each of which starts with its length and has attributes.
fn next_hops(out: &mut Vec<u8>, mut list: &[u8]) {
    const FIXED: usize = 8;
    while let Some(length) = list.first_chunk().copied().map(u16::from_ne_bytes)
        && let Some((hop, rest)) = list.split_at_checked(length.into())
        && let Some((fixed, body)) = hop.split_at_checked(FIXED)
    {
        let start = out.len();
        out.extend_from_slice(fixed);
        keep(out, body, NEXT_HOP);
        let length = (out.len() - start) as u16;
        out[start..start + 2].copy_from_slice(&length.to_ne_bytes());
        list = rest;
    }
}

fn rule(out: &mut Vec<u8>, body: &[u8]) {
    keep(out, body, RULE);
    if let Some(name) = attribute(body, FRA_IIFNAME) {
        put(out, FRA_IIFNAME, as_text(name).as_bytes());
    }
}

fn keep(out: &mut Vec<u8>, body: &[u8], wanted: &[u16]) {
    for (kind, value) in attributes(body).filter(|(kind, _)| wanted.contains(kind)) {
        put(out, kind, value);
    }
}

fn put(out: &mut Vec<u8>, kind: u16, value: &[u8]) {
    nest(out, kind, |out| out.extend_from_slice(value));
}

/// Appends an attribute whose value is what `write` appends.
fn nest(out: &mut Vec<u8>, kind: u16, write: impl FnOnce(&mut Vec<u8>)) {
    let start = out.len();
    out.extend_from_slice(&[0; NLA_HEADER_SIZE]);
    write(out);
    let length = out.len() - start;
    out[start..start + 2].copy_from_slice(&(length as u16).to_ne_bytes());
    out[start + 2..start + 4].copy_from_slice(&kind.to_ne_bytes());
    out.resize(start + align(length), 0);
}
