//! Does from inside a container what its program would do: asks for a name, and calls.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, TcpStream};
use std::os::fd::AsFd as _;

use hickory_proto::op::{Message, Query};
use hickory_proto::rr::{Name, RecordType};
use swarm_proto::v1::{CheckedPath, Hop, HopKind, Trial};

use crate::network::host::netns::run_in;
use crate::network::host::ping::{SMALL, ping};
use crate::network::inner::Inner;
use crate::network::lb::{Balance, NAMES_ADDR};
use crate::owner::Owner;
use crate::timing::TRIAL_MAX;

/// The hops that only the caller's node can tell.
pub fn run(inner: &Inner, trial: &Trial) -> CheckedPath {
    let behind = |error: io::Error| {
        vec![HopKind::Table.broken(
            error.to_string(),
            "ask again; if it stays so, `swarm info` on this node says whether it hears a manager",
        )]
    };
    CheckedPath {
        hops: hops(inner, trial).unwrap_or_else(behind),
        ..CheckedPath::default()
    }
}

fn hops(inner: &Inner, trial: &Trial) -> io::Result<Vec<Hop>> {
    let parsed = |texts: &[String]| -> BTreeSet<IpAddr> {
        texts.iter().filter_map(|text| text.parse().ok()).collect()
    };
    let (answers, addrs) = (parsed(&trial.answers), parsed(&trial.addrs));
    let lacks = |what: &str| {
        io::Error::other(format!(
            "this node does not have {what} as the managers have it"
        ))
    };
    let network = (&trial.network_id).into();
    let view = inner.view(&network).ok_or_else(|| lacks("the network"))?;
    let row = view
        .endpoints
        .get(trial.to_task_id.as_str())
        .filter(|row| row.addrs().eq(addrs.iter().copied()));
    let row = row.ok_or_else(|| lacks("the called task"))?;
    let slot = inner
        .sandboxes
        .lock()
        .get(&Owner::Task((&trial.from_task_id).into()))
        .cloned()
        .unwrap_or_default();
    let (netns, balance, size) = {
        let slot = slot.lock();
        let live = slot.as_ref().ok_or_else(|| lacks("the calling task"))?;
        let size = live.routed.get(&network).map_or(SMALL, |routed| {
            routed.mtu.min(routed.path_mtu.unwrap_or(u32::MAX))
        });
        (
            live.netns.fd().try_clone_to_owned()?,
            live.balance.clone().unwrap_or_default(),
            size,
        )
    };
    let called = view.short_name(row);
    run_in(Some(netns.as_fd()), || {
        let mut hops = Vec::new();
        // Otherwise it is left out of names and balancing on purpose, and the tunnel's hop says why.
        if !inner.reach.lock().unheard.contains(&row.vtep) {
            hops.push(name(&trial.name, &answers));
            hops.extend(
                answers
                    .iter()
                    .filter_map(|vip| balancer(&balance, *vip, &addrs, &called)),
            );
        }
        for addr in addrs.iter().filter(|_| !trial.denied) {
            hops.push(call(*addr, size, trial.port as u16, &called)?);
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
            HopKind::Name.well(format!("{name} is {}", listed(&found)))
        }
        Ok(found) => HopKind::Name.broken(
            format!(
                "{name} is {}, and should be {}",
                listed(&found),
                listed(expected)
            ),
            "does an alias on another network of the caller hide it? NAME.NETWORK says which is \
             meant",
        ),
        Err(error) => HopKind::Name.broken(
            format!("the name server does not answer for {name}: {error}"),
            "ask again in some seconds: swarmd replaces a silent name server",
        ),
    }
}

/// Over TCP, where no answer is cut short.
fn resolve(name: &str) -> io::Result<BTreeSet<IpAddr>> {
    use io::{Read as _, Write as _};
    let mut query = Message::query();
    query.add_query(Query::query(
        Name::from_ascii(name).map_err(io::Error::other)?,
        RecordType::ANY,
    ));
    let query = query.to_vec().map_err(io::Error::other)?;
    let mut stream = TcpStream::connect_timeout(&(NAMES_ADDR, 53).into(), TRIAL_MAX)?;
    // Leaves no socket behind in the container.
    rustix::net::sockopt::set_socket_linger(&stream, Some(std::time::Duration::ZERO))?;
    stream.set_read_timeout(Some(TRIAL_MAX))?;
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

/// `None`: the address is a task's own.
fn balancer(balance: &Balance, vip: IpAddr, addrs: &BTreeSet<IpAddr>, called: &str) -> Option<Hop> {
    let backends: BTreeSet<IpAddr> = balance.get(&vip)?.iter().copied().collect();
    let text = format!("{vip} leads to {}", listed(&backends));
    Some(match backends.is_disjoint(addrs) {
        false => HopKind::Balancer.well(text),
        true => HopKind::Balancer.broken(
            format!("{text}, not to {called}"),
            format!("`swarm why {called}`"),
        ),
    })
}

/// How many packets of how many are lost, if that is more than chance.
fn losses(addr: IpAddr) -> io::Result<Option<(usize, usize)>> {
    /// Few at a time, since many trials run at once. A path that loses three of ten is found 99 times of 100.
    const AT_ONCE: usize = 4;
    const ROUNDS: usize = 5;
    let mut lost = 0;
    for round in 1..=ROUNDS {
        let answers = ping(&[(addr, SMALL); AT_ONCE], TRIAL_MAX)?;
        lost += answers.iter().filter(|answer| answer.is_none()).count();
        if lost > 1 {
            return Ok(Some((lost, round * AT_ONCE)));
        }
    }
    Ok(None)
}

fn call(addr: IpAddr, size: u32, port: u16, called: &str) -> io::Result<Hop> {
    let answers = ping(
        &[SMALL, size, SMALL, size].map(|size| (addr, size)),
        TRIAL_MAX,
    )?;
    let (small, large) = (answers[0].or(answers[2]), answers[1].or(answers[3]));
    if let Some((lost, sent)) = small.map(|_| losses(addr)).transpose()?.flatten() {
        return Ok(HopKind::Path.broken(
            format!("{addr} answers, but {lost} of {sent} small packets were lost"),
            "look for a link between the nodes that is full or faulty: `ip -s link` on both",
        ));
    }
    let filter = format!(
        "does {called} or the caller have a packet filter of its own? `nft list ruleset` in their \
         namespaces"
    );
    let connected =
        (port != 0).then(|| TcpStream::connect_timeout(&(addr, port).into(), TRIAL_MAX));
    let probe = HopKind::Probe;
    Ok(match (small, large, connected) {
        (Some(_), None, _) => HopKind::Mtu.broken(
            format!("{addr} answers small packets, and none of {size} bytes"),
            format!("has the MTU of the link in {called} or in the caller been changed?"),
        ),
        (.., Some(Ok(_))) => probe.well(format!("{addr} takes a connection at port {port}")),
        (.., Some(Err(error))) if error.kind() == io::ErrorKind::ConnectionRefused => probe.broken(
            format!("{addr} is reached, and nothing listens at port {port}"),
            format!(
                "let the program in {called} listen there, at {}",
                if addr.is_ipv4() { "0.0.0.0" } else { "[::]" }
            ),
        ),
        (_, Some(_), Some(Err(error))) => probe.broken(
            format!("{addr} answers a ping, and no connection at port {port}: {error}"),
            format!(
                "{filter}. If not, a network card may spoil checksums (VMware's does): `ethtool \
                 -K LINK tx-checksum-ip-generic off` on both nodes"
            ),
        ),
        (_, Some(took), None) => probe.well(format!(
            "{addr} answers {size} bytes in {:.1} ms",
            took.as_secs_f64() * 1e3
        )),
        (None, None, _) => probe.broken(format!("{addr} does not answer"), filter),
    })
}
