//! The kernel's WireGuard, over generic netlink (`linux/wireguard.h`).

use std::io;
use std::net::{Ipv4Addr, SocketAddr};

use super::device::{Change, Remote, State};
use crate::host::family::{Family, address, octets};
use crate::host::netlink::{ACK, DUMP, Request, Socket, attribute, attributes};
use crate::timing::TUNNEL_KEEPALIVE;

// Generic netlink headers: command and version.
const GET: [u8; 4] = [0, 1, 0, 0];
const SET: [u8; 4] = [1, 1, 0, 0];

// Device attributes.
const NAME: u16 = 2;
const PRIVATE_KEY: u16 = 3;
const PUBLIC_KEY: u16 = 4;
const PORT: u16 = 6;
const PEERS: u16 = 8;

// Peer attributes.
const KEY: u16 = 1;
const FLAGS: u16 = 3;
const ENDPOINT: u16 = 4;
const KEEPALIVE: u16 = 5;
const LAST_HANDSHAKE: u16 = 6;
const ALLOWED: u16 = 9;
const REMOVE: u32 = 1;

// Allowed IP attributes.
const FAMILY: u16 = 1;
const ADDRESS: u16 = 2;
const PREFIX: u16 = 3;

/// Applies a change to the device in the calling thread's namespace and returns the new state.
pub fn exchange(name: &str, change: &Change) -> io::Result<State> {
    let socket = Socket::open(libc::NETLINK_GENERIC)?;
    let family = family(&socket)?;
    let set = |write: &dyn Fn(&mut Request)| {
        let mut request = Request::default();
        write(request.message(family, ACK, &SET).text(NAME, name));
        socket.call(&request)
    };
    let set_peer = |write: &dyn Fn(&mut Request)| {
        set(&|device| {
            device.nest(PEERS, |peers| {
                peers.nest(0, write);
            });
        })
    };
    if let Some((key, port)) = &change.own {
        set(&|device| {
            device
                .attr(PRIVATE_KEY, key)
                .attr(PORT, &port.to_ne_bytes());
        })?;
    }
    for key in &change.remove {
        set_peer(&|peer| {
            peer.attr(KEY, key).u32(FLAGS, REMOVE);
        })?;
    }
    for remote in &change.add {
        set_peer(&|peer| write_remote(peer, remote))?;
    }
    let mut request = Request::default();
    request.message(family, DUMP, &GET).text(NAME, name);
    let mut state = State::default();
    for part in socket.dump(&request, |payload| Some(payload.get(4..)?.to_vec()))? {
        for (kind, data) in attributes(&part) {
            match kind {
                PUBLIC_KEY => state.public = data.try_into().unwrap_or_default(),
                PORT => state.port = data.try_into().map_or(0, u16::from_ne_bytes),
                PEERS => state
                    .remotes
                    .extend(attributes(data).filter_map(|(_, peer)| parse_remote(peer))),
                _ => {}
            }
        }
    }
    Ok(state)
}

/// Resolves WireGuard's generic netlink family ID.
fn family(socket: &Socket) -> io::Result<u16> {
    let mut request = Request::default();
    request
        .message(
            libc::GENL_ID_CTRL as u16,
            ACK,
            &[libc::CTRL_CMD_GETFAMILY as u8, 1, 0, 0],
        )
        .text(libc::CTRL_ATTR_FAMILY_NAME as u16, "wireguard");
    let mut found = socket.dump(&request, |payload| {
        attribute(payload.get(4..)?, libc::CTRL_ATTR_FAMILY_ID as u16)?
            .try_into()
            .ok()
    })?;
    Ok(u16::from_ne_bytes(
        found.pop().ok_or(io::ErrorKind::NotFound)?,
    ))
}

fn write_remote(peer: &mut Request, remote: &Remote) {
    let number = |family: Family| u16::from(family.number()).to_ne_bytes();
    peer.attr(KEY, &remote.key).attr(
        KEEPALIVE,
        &(TUNNEL_KEEPALIVE.as_secs() as u16).to_ne_bytes(),
    );
    if let Some(endpoint) = remote.endpoint {
        // `sockaddr_in` and `sockaddr_in6` differ in their zeroed fields.
        let (before, after): (&[u8], &[u8]) = if endpoint.is_ipv4() {
            (&[], &[0; 8])
        } else {
            (&[0; 4], &[0; 4])
        };
        let (family, port) = (
            number(Family::of(endpoint.ip())),
            endpoint.port().to_be_bytes(),
        );
        peer.attr(
            ENDPOINT,
            &[&family, &port, before, &octets(endpoint.ip()), after].concat(),
        );
    }
    peer.nest(ALLOWED, |list| {
        list.nest(0, |allowed| {
            allowed
                .attr(FAMILY, &number(Family::V4))
                .attr(ADDRESS, &remote.addr.octets())
                .u8(PREFIX, 32);
        });
    });
}

/// Parses a peer. Returns `None` for the continuation of a peer that a long dump has split.
fn parse_remote(peer: &[u8]) -> Option<Remote> {
    let endpoint = |data: &[u8]| {
        let addr = address(data.get(8..24).or(data.get(4..8))?)?;
        Some(SocketAddr::new(
            addr,
            u16::from_be_bytes([data[2], data[3]]),
        ))
    };
    let allowed = |list| <[u8; 4]>::try_from(attribute(attributes(list).next()?.1, ADDRESS)?).ok();
    Some(Remote {
        key: attribute(peer, KEY)?.try_into().ok()?,
        addr: attribute(peer, ALLOWED)
            .and_then(allowed)
            .map_or(Ipv4Addr::UNSPECIFIED, Ipv4Addr::from),
        endpoint: attribute(peer, ENDPOINT).and_then(endpoint),
        handshake_done: attribute(peer, LAST_HANDSHAKE)?
            .iter()
            .any(|byte| *byte != 0),
    })
}
