//! Lists a container's open outbound TCP connections from `/proc/PID/net`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

const ESTABLISHED: &str = "01";
const LISTENING: &str = "0A";

/// Counts the outbound connections in the process's network namespace, by destination. Blocks.
/// Returns an empty map if the process has exited.
pub(super) fn of_process(pid: i32) -> BTreeMap<SocketAddr, u32> {
    let read =
        |file: &str| std::fs::read_to_string(format!("/proc/{pid}/net/{file}")).unwrap_or_default();
    opened(&[read("tcp"), read("tcp6")])
}

/// Counts outbound connections. A connection whose local port has a listener is inbound.
fn opened(tables: &[String]) -> BTreeMap<SocketAddr, u32> {
    let sockets = tables.iter().flat_map(|table| table.lines().skip(1));
    let sockets: Vec<(SocketAddr, SocketAddr, &str)> = sockets.filter_map(socket).collect();
    let served = sockets.iter().filter(|(.., state)| *state == LISTENING);
    let served: BTreeSet<u16> = served.map(|(own, ..)| own.port()).collect();
    let mut opened = BTreeMap::new();
    for (own, peer, state) in sockets {
        if state == ESTABLISHED && !served.contains(&own.port()) && !peer.ip().is_loopback() {
            *opened.entry(peer).or_default() += 1;
        }
    }
    opened
}

/// Parses local address, remote address and state from "0: 0100007F:0050 0200000A:C350 01 …".
fn socket(line: &str) -> Option<(SocketAddr, SocketAddr, &str)> {
    let mut words = line.split_whitespace().skip(1);
    Some((
        address(words.next()?)?,
        address(words.next()?)?,
        words.next()?,
    ))
}

/// Parses a hex address and port. Each 32-bit word of the address is in native byte order.
fn address(text: &str) -> Option<SocketAddr> {
    let (address, port) = text.split_once(':')?;
    let words: Option<Vec<u32>> = (0..address.len() / 8)
        .map(|at| u32::from_str_radix(address.get(at * 8..at * 8 + 8)?, 16).ok())
        .collect();
    let bytes: Vec<u8> = words?.iter().flat_map(|word| word.to_ne_bytes()).collect();
    let ip = match *bytes.as_slice() {
        [a, b, c, d] => IpAddr::V4(Ipv4Addr::new(a, b, c, d)),
        _ => IpAddr::V6(Ipv6Addr::from(<[u8; 16]>::try_from(bytes).ok()?)).to_canonical(),
    };
    Some(SocketAddr::new(ip, u16::from_str_radix(port, 16).ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[cfg(target_endian = "little")]
    fn only_outbound_connections_are_counted() {
        let title = "  sl  local_address rem_address   st\n";
        // One inbound connection to port 80, and two outbound to 10.0.1.2:5432 (one IPv4-mapped).
        let v4 = "0: 00000000:0050 00000000:0000 0A\n1: 0300000A:0050 0400000A:C350 01\n2: 0300000A:D000 0201000A:1538 01\n3: 0300000A:D002 0100007F:1538 01\n";
        let v6 =
            "0: 0000000000000000FFFF00000300000A:D001 0000000000000000FFFF00000201000A:1538 01\n";
        let tables = [format!("{title}{v4}"), format!("{title}{v6}")];
        let database = "10.0.1.2:5432".parse().unwrap();
        assert_eq!(opened(&tables), BTreeMap::from([(database, 2)]));
        assert_eq!(
            opened(&["x\n0: zz:1 1:zz 01\n0:\n".to_owned()]),
            BTreeMap::new()
        );
    }
}
