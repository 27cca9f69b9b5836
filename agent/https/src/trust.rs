//! Decides what to believe of a load balancer's headers. Does no I/O.

use std::net::{IpAddr, SocketAddr};

use http::HeaderMap;
use ipnet::IpNet;
use swarm_proto::routes::network;
use swarm_proto::v1::TrustedProxies;

use crate::headers::{FORWARDED_FOR, FORWARDED_PROTO, list};

/// The proxies that may name a request's client and scheme.
#[derive(Default)]
pub struct Trust {
    networks: Vec<IpNet>,
    terminate_tls: bool,
}

impl Trust {
    pub fn new(given: &TrustedProxies) -> Self {
        Self {
            networks: given.networks.iter().flat_map(|it| network(it)).collect(),
            terminate_tls: given.terminate_tls,
        }
    }

    pub fn includes(&self, addr: IpAddr) -> bool {
        self.networks.iter().any(|it| it.contains(&addr))
    }

    /// Returns the client of a request that came from `sender`. Each proxy appends its own sender to
    /// the header, so everything before the last untrusted address may be forged.
    pub fn client(&self, sender: IpAddr, headers: &HeaderMap) -> IpAddr {
        let mut hops = list(headers, FORWARDED_FOR).rev();
        let mut client = sender;
        while self.includes(client)
            && let Some(hop) = hops.next().and_then(address)
        {
            client = hop;
        }
        client
    }

    /// Whether a request that `peer` sends without TLS has reached it with TLS. If `peer` only relays
    /// the connection of `sender`, the headers are the sender's own.
    pub fn was_secure(&self, peer: IpAddr, sender: IpAddr, headers: &HeaderMap) -> bool {
        let first = list(headers, FORWARDED_PROTO).next();
        let is_secure = |it: &[u8]| [&b"https"[..], b"wss"].contains(&&*it.to_ascii_lowercase());
        let is_believed = self.terminate_tls || (first.is_some() && self.includes(sender));
        self.includes(peer) && is_believed && first.is_none_or(is_secure)
    }
}

/// Parses an address, to which some load balancers add the port.
fn address(text: &[u8]) -> Option<IpAddr> {
    let text = str::from_utf8(text).ok()?;
    let with_port = |_| text.parse().map(|it: SocketAddr| it.ip());
    let parsed = text.trim_matches(['[', ']']).parse().or_else(with_port);
    parsed.ok().map(|it: IpAddr| it.to_canonical())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_client_is_the_last_untrusted_address() {
        let trust = Trust::new(&TrustedProxies {
            networks: vec!["10.0.0.0/8".to_owned()],
            terminate_tls: false,
        });
        for (sender, lines, client) in [
            ("192.0.2.1", &["10.0.0.2"][..], "192.0.2.1"),
            ("10.0.0.1", &[], "10.0.0.1"),
            ("10.0.0.1", &["10.9.9.9, 192.0.2.1, 10.0.0.2"], "192.0.2.1"),
            ("10.0.0.1", &["192.0.2.9", "192.0.2.1:4711"], "192.0.2.1"),
            ("10.0.0.1", &["[2001:db8::1]:4711"], "2001:db8::1"),
            ("10.0.0.1", &["::ffff:192.0.2.1"], "192.0.2.1"),
            ("10.0.0.1", &["192.0.2.9, unknown"], "10.0.0.1"),
        ] {
            let lines = lines.iter().map(|it| (FORWARDED_FOR, it.parse().unwrap()));
            let found = trust.client(sender.parse().unwrap(), &lines.collect());
            assert_eq!(found.to_string(), client);
        }
    }
}
