//! Turns the probe results for a peer into the messages and advice of `swarm net check`.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use swarm_proto::network::{TUNNEL_ENDPOINT, tunnel_port};
use swarm_proto::v1::{Hop, HopKind};

use super::path::Path;
use super::peers::Peer;
use crate::underlay::Underlay;

/// The round-trip time from which a path is reported as long. No LAN comes close to it.
const DISTANT: Duration = Duration::from_millis(30);

/// Reports the latency, relay and MTU of a working path. `hostname` names the peer in the text.
fn measured(peer: &Peer, hostname: &str, via: Option<&str>, path: &Path, full: u32) -> Vec<Hop> {
    let Some(mtu) = path.mtu else {
        return Vec::new();
    };
    let size = if mtu < full {
        HopKind::Mtu.repaired(
            format!(
                "packets of more than {mtu} bytes are lost on the way to {hostname}, although \
                 this node's interface allows {full}; the containers' route MTU was lowered (for \
                 IPv6, not below 1280)"
            ),
            "no action needed if this MTU is intended; otherwise check each link on the path",
        )
    } else {
        HopKind::Mtu.healthy(format!("packets of {mtu} bytes reach {hostname}"))
    };
    let way = via.map_or_else(|| "direct".to_owned(), |relay| format!("via {relay}"));
    let cause = if path.round_trip >= DISTANT {
        "; distance (or a congested link) adds this time to each request"
    } else {
        ""
    };
    let millis = path.round_trip.as_secs_f64() * 1e3;
    let latency = Hop {
        peer: peer.hostname.clone(),
        round_trip_micros: path.round_trip.as_micros() as u64,
        via: via.unwrap_or_default().to_owned(),
        ..HopKind::Path.healthy(format!(
            "{hostname} responds in {millis:.1} ms, {way}{cause}"
        ))
    };
    vec![latency, size]
}

/// Describes the VXLAN path to a node. `lookup_route` returns the host's interface and next hop.
pub fn plain(
    peer: &Peer,
    path: &Path,
    underlay: Underlay,
    lookup_route: impl FnOnce() -> Option<(u32, Option<IpAddr>)>,
) -> Vec<Hop> {
    if !path.is_broken() {
        return measured(peer, &peer.hostname, None, path, underlay.max_payload());
    }
    let (Peer { hostname, vtep, .. }, Underlay { addr, port, .. }) = (peer, underlay);
    let route_advice = format!("check the route with `ip route get {vtep}` on this node");
    let open = format!(
        "let UDP port {port} through every firewall between {addr} and {vtep}, in both directions"
    );
    vec![match lookup_route() {
        _ if vtep.is_ipv4() != addr.is_ipv4() => HopKind::Path.broken(
            format!(
                "{hostname} has the data-path address {vtep}, but this node's {addr} uses a \
                 different IP version"
            ),
            "rejoin one of the two nodes with another --data-path-addr",
        ),
        _ if *vtep == addr => HopKind::Path.broken(
            format!("{hostname} has the same data-path address as this node, {addr}"),
            "if they are behind separate NATs, run `swarm cluster update --encrypt-overlays`: only \
             encrypted networks connect such nodes",
        ),
        None => HopKind::Route.broken(
            format!("this node has no route to {hostname} ({vtep})"),
            route_advice,
        ),
        Some((link, _)) if link != underlay.link => HopKind::Route.broken(
            format!(
                "{hostname} ({vtep}) does not respond, and the route to it does not use the \
                 interface of {addr}"
            ),
            format!("{route_advice}; if it is correct, {open}"),
        ),
        Some((_, Some(gateway))) => HopKind::Path.broken(
            format!(
                "{hostname} ({vtep}) does not respond on UDP port {port}; the route to it goes via \
                 {gateway}"
            ),
            format!(
                "if that route is correct, {open}. A node behind one-to-one NAT needs its public \
                 address as --advertise-addr and no private --data-path-addr; only encrypted \
                 networks work through other kinds of NAT"
            ),
        ),
        Some((_, None)) => match peer.endpoints.first().map(SocketAddr::ip) {
            Some(public) if public != *vtep => HopKind::Path.broken(
                format!(
                    "{hostname} ({vtep}) does not respond on UDP port {port} at its private address"
                ),
                format!(
                    "{open}. If {hostname} is in another private network with the same subnet, run \
                     `ssh root@{public} swarm node set-address {public} --data-path-addr {public}`"
                ),
            ),
            _ => HopKind::Path.broken(
                format!("{hostname} ({vtep}) does not respond on UDP port {port}"),
                open,
            ),
        },
    }]
}

/// Describes the WireGuard path to a node.
pub fn encrypted(
    peer: &Peer,
    path: &Path,
    underlay: Underlay,
    last_endpoint: Option<SocketAddr>,
    via: Option<&str>,
    in_kernel: bool,
) -> Vec<Hop> {
    let (hostname, port) = (&peer.hostname, tunnel_port(underlay.port));
    let advice = format!(
        "let UDP port {port} through the firewall of at least one of the two nodes, or of a \
         manager, which then relays. If {hostname} \
         is reachable at a different address, run `swarm node update --label-add \
         {TUNNEL_ENDPOINT}=ADDRESS:PORT {hostname}`"
    );
    let place = match via {
        Some(relay) => Some(format!("via {relay}")),
        None => last_endpoint.map(|at| format!("at {at}")),
    };
    match (place, path.is_broken()) {
        (None, false) => Vec::new(),
        (None, true) => {
            let tried: Vec<String> = peer.endpoints.iter().map(ToString::to_string).collect();
            let text = format!(
                "no WireGuard handshake with {hostname} at UDP {}: this node sends no \
                 requests to that node's tasks",
                tried.join(" or ")
            );
            vec![HopKind::Encryption.broken(text, advice)]
        }
        (Some(at), true) => vec![HopKind::Encryption.broken(
            format!("{hostname} no longer responds through WireGuard, {at}"),
            advice,
        )],
        (Some(at), false) => {
            let backend = if in_kernel {
                "the kernel"
            } else {
                "a helper process"
            };
            let key = BASE64_STANDARD.encode(&peer.key.unwrap_or_default()[..6]);
            let mut hops = vec![HopKind::Encryption.healthy(format!(
                "WireGuard in {backend} completed a handshake with {hostname} {at}, key {key}…"
            ))];
            hops.extend(measured(
                peer,
                &format!("{hostname} (encrypted)"),
                via,
                path,
                underlay.in_tunnel().max_payload(),
            ));
            hops
        }
    }
}
