//! What people are told about the way to another node. Pure.

use std::net::{IpAddr, SocketAddr};

use base64::prelude::{BASE64_STANDARD, Engine as _};
use swarm_proto::network::{TUNNEL_ENDPOINT, tunnel_port};
use swarm_proto::v1::{Hop, HopKind};

use super::path::Path;
use super::peers::Peer;
use crate::network::overlay::Underlay;

/// Of a path that is not broken.
fn measured(hostname: &str, path: &Path, full: u32) -> Vec<Hop> {
    let Some(mtu) = path.mtu else {
        return Vec::new();
    };
    let size = match mtu < full {
        true => HopKind::Mtu.mended(
            format!(
                "packets of more than {mtu} bytes are lost on the way to {hostname}, although \
                 {full} fit this node's link: containers send smaller ones now (with IPv6 not \
                 below 1280)"
            ),
            "nothing, if that path is meant to be narrow; otherwise look at the MTU of each link \
             on it",
        ),
        false => HopKind::Mtu.well(format!("{mtu} bytes reach {hostname}")),
    };
    vec![
        HopKind::Path.well(format!(
            "{hostname} answers in {:.1} ms",
            path.round_trip.as_secs_f64() * 1e3
        )),
        size,
    ]
}

/// Of VXLAN. `way`: the link and the gateway by which this host sends to the peer.
pub fn plain(
    peer: &Peer,
    path: &Path,
    underlay: Underlay,
    way: impl FnOnce() -> Option<(u32, Option<IpAddr>)>,
) -> Vec<Hop> {
    if !path.is_broken() {
        return measured(&peer.hostname, path, underlay.room());
    }
    let (Peer { hostname, vtep, .. }, Underlay { addr, port, .. }) = (peer, underlay);
    let look = format!("`ip route get {vtep}` on this node shows the route");
    let open =
        format!("let UDP port {port} through every firewall between {addr} and {vtep}, both ways");
    vec![match way() {
        _ if vtep.is_ipv4() != addr.is_ipv4() => HopKind::Path.broken(
            format!(
                "{hostname} has the data-path address {vtep}, and this node has {addr}, of the \
                 other family"
            ),
            "let one of them join again with another --data-path-addr",
        ),
        None => HopKind::Route.broken(
            format!("this node has no route to {hostname} ({vtep})"),
            look,
        ),
        Some((link, _)) if link != underlay.link => HopKind::Route.broken(
            format!(
                "{hostname} ({vtep}) does not answer, and the route to it does not leave by the \
                 link of {addr}"
            ),
            format!("{look}; if it is right, {open}"),
        ),
        Some((_, Some(gateway))) => HopKind::Path.broken(
            format!(
                "{hostname} ({vtep}) does not answer at UDP port {port}; the route to it goes by \
                 {gateway}"
            ),
            format!("if that route is right, {open}. Through NAT only encrypted networks work"),
        ),
        Some((_, None)) => HopKind::Path.broken(
            format!("{hostname} ({vtep}) does not answer at UDP port {port}"),
            open,
        ),
    }]
}

/// Of WireGuard.
pub fn encrypted(
    peer: &Peer,
    path: &Path,
    underlay: Underlay,
    heard_at: Option<SocketAddr>,
    in_kernel: bool,
) -> Vec<Hop> {
    let (hostname, port) = (&peer.hostname, tunnel_port(underlay.port));
    let advice = format!(
        "let UDP port {port} through the firewall of at least one of the two nodes. If {hostname} \
         is reached at another address: `swarm node update --label-add \
         {TUNNEL_ENDPOINT}=ADDRESS:PORT {hostname}`"
    );
    match (heard_at, path.is_broken()) {
        (None, false) => Vec::new(),
        (None, true) => {
            let tried: Vec<String> = peer.endpoints.iter().map(ToString::to_string).collect();
            let text = format!(
                "no WireGuard handshake with {hostname} at UDP {}: its tasks get no requests from \
                 here",
                tried.join(" or ")
            );
            vec![HopKind::Encryption.broken(text, advice)]
        }
        (Some(at), true) => vec![HopKind::Encryption.broken(
            format!("{hostname} no longer answers through WireGuard, at UDP {at}"),
            advice,
        )],
        (Some(at), false) => {
            let place = if in_kernel {
                "the kernel"
            } else {
                "a helper process"
            };
            let key = BASE64_STANDARD.encode(&peer.key.unwrap_or_default()[..6]);
            let mut hops = vec![HopKind::Encryption.well(format!(
                "WireGuard in {place} has heard {hostname} at {at}, key {key}…"
            ))];
            hops.extend(measured(
                &format!("{hostname} (encrypted)"),
                path,
                underlay.in_tunnel().room(),
            ));
            hops
        }
    }
}
