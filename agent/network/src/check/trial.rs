//! Tests a connection from inside a container's namespace: DNS lookup, load balancer, ping and TCP.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, TcpStream};
use std::os::fd::AsFd as _;
use std::time::Duration;

use hickory_proto::op::{Message, Query};
use hickory_proto::rr::{Name, RecordType};
use swarm_proto::v1::{CheckedPath, Hop, HopKind, Trial};
use swarm_sys::owner::Owner;

use crate::dns::wire::DNS_ADDR;
use crate::host::netns::run_in;
use crate::host::ping::{SMALL, ping};
use crate::sandbox::Sandboxes;
use crate::sandbox::lb::Balance;
use crate::tables::Tables;
use crate::timing::{PROBE_TIMEOUT, TRIAL_TIMEOUT};

/// Tests one connection between two tasks. Returns the results of the checks on the client's node.
pub fn run(tables: &Tables, sandboxes: &Sandboxes, trial: &Trial) -> CheckedPath {
    let behind = |error: io::Error| {
        vec![HopKind::Table.broken(
            error.to_string(),
            "retry; if the error persists, check the manager connection with `swarm info` on this node",
        )]
    };
    CheckedPath {
        hops: hops(tables, sandboxes, trial).unwrap_or_else(behind),
        ..CheckedPath::default()
    }
}

fn hops(tables: &Tables, sandboxes: &Sandboxes, trial: &Trial) -> io::Result<Vec<Hop>> {
    let parsed = |texts: &[String]| -> BTreeSet<IpAddr> {
        texts.iter().filter_map(|text| text.parse().ok()).collect()
    };
    let (answers, addrs) = (parsed(&trial.answers), parsed(&trial.addrs));
    let out_of_date = |what: &str| {
        io::Error::other(format!(
            "this node's information about {what} is missing or out of date"
        ))
    };
    let network = (&trial.network_id).into();
    let view = tables
        .view(&network)
        .ok_or_else(|| out_of_date("the network"))?;
    let row = view
        .endpoints
        .get(trial.to_task_id.as_str())
        .filter(|row| row.addrs().eq(addrs.iter().copied()));
    let row = row.ok_or_else(|| out_of_date("the target task"))?;
    let client = sandboxes.with(&Owner::Task((&trial.from_task_id).into()), |live| {
        let size = live.routed.get(&network).map_or(SMALL, |routed| {
            routed.mtu.min(routed.path_mtu.unwrap_or(u32::MAX))
        });
        let netns = live.netns.fd().try_clone_to_owned()?;
        io::Result::Ok((netns, live.balance.clone().unwrap_or_default(), size))
    });
    let (netns, balance, size) = client.ok_or_else(|| out_of_date("the client task"))??;
    let target = view.short_name(row);
    run_in(Some(netns.as_fd()), || {
        let mut hops = Vec::new();
        // A task that has failed, or whose node is unreachable or has no WireGuard handshake, is
        // deliberately left out of DNS and load balancing. Other checks report the cause.
        let skipped = tables.skipped(&network);
        if !tables.lacks_handshake(&row.vtep) && skipped.is_disjoint(&addrs) {
            let answers = &answers - &skipped;
            hops.push(name(&trial.name, &answers));
            hops.extend(
                answers
                    .iter()
                    .filter_map(|vip| balancer(&balance, *vip, &addrs, &target)),
            );
        }
        for addr in addrs.iter().filter(|_| !trial.denied) {
            hops.push(test_connection(*addr, size, trial.port as u16, &target)?);
        }
        Ok(hops)
    })
}

fn listed(addrs: &BTreeSet<IpAddr>) -> String {
    let texts: Vec<String> = addrs.iter().take(8).map(ToString::to_string).collect();
    if texts.is_empty() {
        "no address".to_owned()
    } else {
        texts.join(", ")
    }
}

fn name(name: &str, expected: &BTreeSet<IpAddr>) -> Hop {
    match resolve(name) {
        Ok(found) if found.is_superset(expected) => {
            HopKind::Name.healthy(format!("{name} resolves to {}", listed(&found)))
        }
        Ok(found) => HopKind::Name.broken(
            format!(
                "{name} resolves to {}, expected {}",
                listed(&found),
                listed(expected)
            ),
            "an alias on another of the client's networks may shadow this name: use NAME.NETWORK",
        ),
        Err(error) => HopKind::Name.broken(
            format!("the DNS server does not respond to a query for {name}: {error}"),
            "retry in a few seconds: swarmd restarts an unresponsive DNS server",
        ),
    }
}

/// Resolves `name` over TCP, so that the response is not truncated.
fn resolve(name: &str) -> io::Result<BTreeSet<IpAddr>> {
    use io::{Read as _, Write as _};
    let mut query = Message::query();
    query.add_query(Query::query(
        Name::from_ascii(name).map_err(io::Error::other)?,
        RecordType::ANY,
    ));
    let query = query.to_vec().map_err(io::Error::other)?;
    let mut stream = TcpStream::connect_timeout(&(DNS_ADDR, 53).into(), TRIAL_TIMEOUT)?;
    // Close with a reset, to leave no TIME_WAIT socket in the container.
    rustix::net::sockopt::set_socket_linger(&stream, Some(Duration::ZERO))?;
    stream.set_read_timeout(Some(TRIAL_TIMEOUT))?;
    stream.write_all(&[&(query.len() as u16).to_be_bytes(), &query[..]].concat())?;
    let mut length = [0; 2];
    stream
        .read_exact(&mut length)
        .map_err(|_| io::ErrorKind::TimedOut)?;
    let mut answer = vec![0; u16::from_be_bytes(length).into()];
    stream.read_exact(&mut answer)?;
    let answer = Message::from_vec(&answer).map_err(io::Error::other)?;
    Ok(answer
        .answers
        .iter()
        .filter_map(|record| record.data.ip_addr())
        .collect())
}

/// Checks that the target task is a backend of `vip`. Returns `None` if `vip` is not a virtual IP.
fn balancer(balance: &Balance, vip: IpAddr, addrs: &BTreeSet<IpAddr>, target: &str) -> Option<Hop> {
    let backends: BTreeSet<IpAddr> = balance.get(&vip)?.iter().copied().collect();
    let text = format!(
        "virtual IP {vip} forwards connections to {}",
        listed(&backends)
    );
    Some(if backends.is_disjoint(addrs) {
        HopKind::Balancer.broken(
            format!("{text}, not to {target}"),
            format!("run `swarm why {target}`"),
        )
    } else {
        HopKind::Balancer.healthy(text)
    })
}

/// Measures packet loss with `send`, which sends that many pings and returns how many were lost.
/// Returns (lost, sent) if the loss is more than such a path normally has.
fn losses(
    round_trip: Duration,
    mut send: impl FnMut(usize) -> io::Result<usize>,
) -> io::Result<Option<(usize, usize)>> {
    /// Pings per round. The number is small because many tests run concurrently. All rounds
    /// together detect 30% packet loss with about 99% probability.
    const AT_ONCE: usize = 4;
    const ROUNDS: usize = 5;
    /// A path with this round trip leaves the LAN. If it is relayed, 1% loss per link loses 4% of
    /// the pings, and it takes a larger sample to tell that from 10%.
    const DISTANT: Duration = Duration::from_millis(10);
    const AT_ONCE_AFTER_LOSS: usize = 32;
    const DISTANT_LOST_MAX: usize = 6;
    let is_distant = round_trip >= DISTANT;
    let (mut lost, mut sent) = (0, 0);
    for _ in 0..ROUNDS {
        let count = if is_distant && lost > 0 {
            AT_ONCE_AFTER_LOSS
        } else {
            AT_ONCE
        };
        lost += send(count)?;
        sent += count;
        let tolerated = if is_distant {
            DISTANT_LOST_MAX.max(sent / 10)
        } else {
            1
        };
        if lost > tolerated {
            return Ok(Some((lost, sent)));
        }
    }
    Ok(None)
}

fn test_connection(addr: IpAddr, size: u32, port: u16, target: &str) -> io::Result<Hop> {
    let answers = ping(&[(addr, size), (addr, SMALL)].repeat(4), TRIAL_TIMEOUT)?;
    let fastest = |first: usize| {
        answers
            .iter()
            .skip(first)
            .step_by(2)
            .flatten()
            .min()
            .copied()
    };
    let (large, small) = (fastest(0), fastest(1));
    let send = |count: usize| -> io::Result<usize> {
        let timeout = TRIAL_TIMEOUT.min(PROBE_TIMEOUT + small.unwrap_or_default());
        let answers = ping(&vec![(addr, SMALL); count], timeout)?;
        Ok(answers.iter().filter(|answer| answer.is_none()).count())
    };
    if let Some((lost, sent)) = small.map(|took| losses(took, send)).transpose()?.flatten() {
        return Ok(HopKind::Path.broken(
            format!("{addr} responds, but {lost} of {sent} small packets were lost"),
            "look for a congested or faulty link between the nodes: run `ip -s link` on both",
        ));
    }
    let filter = format!(
        "check for firewall rules in {target} and in the client: `nft list ruleset` in their \
                 namespaces"
    );
    let timeout = TRIAL_TIMEOUT + small.unwrap_or_default() * 2;
    let connected = (port != 0).then(|| TcpStream::connect_timeout(&(addr, port).into(), timeout));
    let probe = HopKind::Probe;
    Ok(match (small, large, connected) {
        (Some(_), None, _) => HopKind::Mtu.broken(
            format!("{addr} responds to small packets, but not to packets of {size} bytes"),
            format!("check whether the interface MTU in {target} or in the client was changed"),
        ),
        (.., Some(Ok(_))) => probe.healthy(format!("{addr} accepts connections on port {port}")),
        (.., Some(Err(error))) if error.kind() == io::ErrorKind::ConnectionRefused => probe.broken(
            format!("{addr} is reachable, but nothing listens on port {port}"),
            format!(
                "make the application in {target} listen on that port, at {}",
                if addr.is_ipv4() { "0.0.0.0" } else { "[::]" }
            ),
        ),
        (_, Some(_), Some(Err(error))) => probe.broken(
            format!("{addr} responds to ping, but connecting to port {port} failed: {error}"),
            format!(
                "{filter}. If there are no such rules, a NIC may be corrupting checksums (VMware's does): `ethtool \
                 -K LINK tx-checksum-ip-generic off` on both nodes"
            ),
        ),
        (_, Some(took), None) => probe.healthy(format!(
            "{addr} responds to a {size}-byte ping in {:.1} ms",
            took.as_secs_f64() * 1e3
        )),
        (None, None, _) => probe.broken(format!("{addr} does not respond"), filter),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_reported(millis: u64, one_in: usize) -> bool {
        let mut pings = (0..one_in).cycle();
        let send = |count: usize| Ok(pings.by_ref().take(count).filter(|at| *at == 0).count());
        losses(Duration::from_millis(millis), send)
            .unwrap()
            .is_some()
    }

    #[test]
    fn only_a_distant_path_may_lose_a_few_percent() {
        assert!(is_reported(1, 16));
        assert!(!is_reported(1, 100));
        assert!(!is_reported(600, 16));
        assert!(is_reported(600, 9));
    }
}
