//! Benchmarks each overlay variant against plain VXLAN between two hosts, and the DNS server.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::process::Stdio;
use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use swarm_lab::wait_until;
use swarm_tests::cluster::{Cluster, WAIT_TIMEOUT, busybox};

use super::machine::Conditions;
use super::report::{Report, Samples, Section, number};
use super::{Background, Bench, wireguard_go};

/// Round trips of one measurement.
const ROUND_TRIPS: usize = 5000;
/// Bytes each way.
const ROUND_TRIP_BYTES: usize = 64;

/// Number of idle services on the `crowded` network.
const CROWD: usize = 1000;
/// The host's own network namespace.
const HOST: &str = "/proc/self/ns/net";

/// A network path from a namespace on h2 to a namespace on h1.
struct NetworkPath {
    name: &'static str,
    server: String,
    client: String,
    addr: String,
    /// Index of the path that serves as the baseline.
    reference: usize,
}

/// Runs the benchmark.
///
/// # Errors
/// Fails if a cluster operation fails or iperf3 or wireguard-go is not installed.
pub fn run(bench: &Bench, report: &mut Report) -> Result<()> {
    let title = "Overlay between two hosts";
    report.add(measure(bench, &Cluster::up(2, 1)?, title)?);
    let title = format!("{title}, without encryption");
    report.add(measure(bench, &Cluster::unencrypted(2, 1)?, &title)?);
    Ok(())
}

fn measure(bench: &Bench, cluster: &Cluster, title: &str) -> Result<Section> {
    let mut conditions = Conditions::default();
    conditions.sample()?;
    let _tunnel = wireguard_go::start(cluster)?;
    let paths = paths(cluster)?;
    let mut seen: Vec<[Samples; 4]> = paths.iter().map(|_| Default::default()).collect();
    let mut answers = Samples::default();
    for _ in 0..bench.rounds {
        let round = paths
            .iter()
            .map(|path| link(cluster, &path.server, &path.client, &path.addr));
        let round = round.collect::<Result<Vec<_>>>()?;
        for ((path, (stream, trip)), seen) in paths.iter().zip(&round).zip(&mut seen) {
            let reference = round[path.reference];
            for (samples, value) in
                seen.iter_mut()
                    .zip([*stream, *trip, stream / reference.0, trip / reference.1])
            {
                samples.push(value);
            }
        }
        answers.push(dns_rate(cluster)?);
    }
    let mut section = Section::with_percentiles(title);
    for (path, [stream, trip, streams, trips]) in paths.iter().zip(&seen) {
        section.add_samples(
            &format!("Gbit/s, {} (× {})", path.name, number(streams.p50())),
            stream,
            None,
        );
        section.add_samples(
            &format!("µs, {} (× {})", path.name, number(trips.p50())),
            trip,
            None,
        );
    }
    section.add_samples(
        "answers/s of the name server, 1,000 services",
        &answers,
        None,
    );
    section.note("One TCP stream, and a round trip of 64 bytes. In brackets: the median of each round's ratio to VXLAN between the bare hosts, with the same family inside. Docker Swarm 29.7.2 had 0.7 and 1.28 times the bare hosts without VXLAN.".to_owned());
    conditions.sample()?;
    section.set_conditions(conditions);
    Ok(section)
}

/// The namespace of a service's task.
fn sandbox(cluster: &Cluster, service: &str) -> Result<String> {
    Ok(format!(
        "/run/swarm/netns/{}",
        cluster.tasks("h1", service)?.first().context("no task")?.id
    ))
}

/// Sets up all paths. The first two are the baselines.
fn paths(cluster: &Cluster) -> Result<Vec<NetworkPath>> {
    for (host, own, other) in [("h1", 1, 2), ("h2", 2, 1)] {
        let vxlan = format!("up mtu 1450 type vxlan dstport 4800 remote 172.30.99.{other} id");
        cluster.host_sh(host, &format!(
            "set -e; ip link add bare {vxlan} 76; ip address add 192.168.76.{own}/24 dev bare; ip address add fd76::{own}/64 dev bare nodad
             ip link add handbr up type bridge; ip link add hand master handbr {vxlan} 77; ip netns add hand
             ip link add hand0 up mtu 1450 master handbr type veth peer name eth0 netns hand
             ip -n hand link set eth0 mtu 1450 up; ip -n hand address add 192.168.77.{own}/24 dev eth0"
        ))?;
    }
    let same = |name, netns: &str, addr: &str, reference| NetworkPath {
        name,
        server: netns.to_owned(),
        client: netns.to_owned(),
        addr: addr.to_owned(),
        reference,
    };
    let mut paths = vec![
        same("VXLAN between the bare hosts", HOST, "192.168.76.1", 0),
        same("the same, IPv6 inside", HOST, "fd76::1", 1),
        same("bare hosts, no VXLAN", HOST, cluster.addr("h1")?, 0),
        same(
            "bridge + VXLAN by hand",
            "/run/netns/hand",
            "192.168.77.1",
            0,
        ),
    ];
    // The first service of a network has .2, its task .3.
    for (network, flags, calls) in [
        (
            "small",
            "--subnet 10.71.0.0/24 --ipv6 --subnet fd71::/64",
            &[
                ("overlay", "10.71.0.3"),
                ("overlay, virtual address", "10.71.0.2"),
                ("overlay, IPv6", "fd71::3"),
            ][..],
        ),
        (
            "crowded",
            "--subnet 10.72.0.0/16",
            &[("overlay, virtual address among 1,000", "10.72.0.2")],
        ),
    ] {
        cluster.host_sh("h1", &format!("swarm network create {flags} {network}"))?;
        let (a, b) = (format!("a-{network}"), format!("b-{network}"));
        cluster.client("h1", &a, "h1", network)?;
        cluster.client("h1", &b, "h2", network)?;
        for (name, addr) in calls {
            paths.push(NetworkPath {
                server: sandbox(cluster, &a)?,
                ..same(
                    name,
                    &sandbox(cluster, &b)?,
                    addr,
                    addr.contains(':').into(),
                )
            });
        }
    }
    paths.extend([
        same(
            "wireguard-go, VXLAN inside",
            HOST,
            wireguard_go::VXLAN_ADDR,
            0,
        ),
        same("wireguard-go, no VXLAN", HOST, wireguard_go::ADDR, 0),
    ]);
    let create = format!(
        "swarm service create -d -q --no-resolve-image --replicas 0 --network crowded --name idle{{}} {}",
        busybox()
    );
    cluster.host_sh("h1", &format!("seq {CROWD} | xargs -P 4 -I {{}} {create}"))?;
    let flags = [
        "--constraint",
        "node.hostname==h1",
        "--publish",
        "15201:5201",
        "--publish",
        "17777:7777",
        &busybox(),
        "sleep",
        "100000",
    ];
    cluster.service("h1", "published", 1, &flags)?;
    paths.push(NetworkPath {
        server: sandbox(cluster, "published")?,
        ..same(
            "published port of the other node",
            HOST,
            cluster.addr("h2")?,
            0,
        )
    });
    Ok(paths)
}

/// Measures DNS responses per second for one client with many queries in flight.
fn dns_rate(cluster: &Cluster) -> Result<f64> {
    let netns = sandbox(cluster, "b-crowded")?;
    let script = format!(
        "seq -f 'idle%g A' {CROWD} >/run/swarm/questions; nsenter --net={netns} dnsperf -s 127.0.0.11 -d /run/swarm/questions -l 2"
    );
    Ok(cluster
        .host_sh(
            "h2",
            &format!("{script} | awk '/Queries per second/ {{print $4}}'"),
        )?
        .trim()
        .parse()?)
}

/// Measures throughput (Gbit/s) and round-trip time (µs) between namespaces on h1 and h2.
fn link(cluster: &Cluster, server: &str, client: &str, addr: &str) -> Result<(f64, f64)> {
    let bench = std::env::current_exe()?.to_string_lossy().into_owned();
    let within = |host: &str, netns: &str, argv: &[&str]| -> Result<std::process::Command> {
        let mut command = cluster.command(host, "nsenter")?;
        command
            .arg(format!("--net={netns}"))
            .args(argv)
            .stdin(Stdio::null());
        Ok(command)
    };
    // Published ports are offset by 10,000, because the hosts use the original numbers.
    let offset = if addr == cluster.addr("h2")? {
        10_000
    } else {
        0
    };
    let port = (5201 + offset).to_string();
    let mut iperf = Background(
        within("h1", server, &["iperf3", "-s", "-1"])?
            .stdout(Stdio::null())
            .spawn()?,
    );
    let stream = wait_until(WAIT_TIMEOUT, "iperf3 measures", || {
        let output = within(
            "h2",
            client,
            &["iperf3", "-J", "-t", "2", "-c", addr, "-p", &port],
        )?
        .output()?;
        let report: serde_json::Value = serde_json::from_slice(&output.stdout)?;
        Ok(report["end"]["sum_received"]["bits_per_second"].as_f64())
    })?;
    iperf.0.wait()?;
    let addr = SocketAddr::new(addr.parse()?, 7777 + offset).to_string();
    let mut echo = Background(within("h1", server, &[&bench, "echo", "[::]:7777"])?.spawn()?);
    let round_trip = wait_until(WAIT_TIMEOUT, "the echo answers", || {
        let output = within("h2", client, &[&bench, "round-trip", &addr])?.output()?;
        ensure!(
            output.status.success(),
            "{}",
            String::from_utf8_lossy(&output.stderr)
        );
        Ok(Some(
            String::from_utf8(output.stdout)?.trim().parse::<f64>()?,
        ))
    })?;
    echo.0.wait()?;
    Ok((stream / 1e9, round_trip))
}

/// Accepts one client and echoes its messages.
///
/// # Errors
/// Fails if the address cannot be bound.
pub fn echo(addr: &str) -> Result<()> {
    let (mut stream, _) = TcpListener::bind(addr)?.accept()?;
    stream.set_nodelay(true)?;
    let mut buffer = [0; ROUND_TRIP_BYTES];
    while stream.read_exact(&mut buffer).is_ok() {
        stream.write_all(&buffer)?;
    }
    Ok(())
}

/// The median round trip to an [`echo`], in microseconds.
///
/// # Errors
/// Fails if the echo server does not respond.
pub fn round_trip(addr: &str) -> Result<f64> {
    let mut stream = TcpStream::connect(addr)?;
    stream.set_nodelay(true)?;
    let mut buffer = [7; ROUND_TRIP_BYTES];
    let mut times = Vec::with_capacity(ROUND_TRIPS);
    for _ in 0..ROUND_TRIPS {
        let start = Instant::now();
        stream.write_all(&buffer)?;
        stream.read_exact(&mut buffer)?;
        times.push(start.elapsed().as_secs_f64() * 1e6);
    }
    times.sort_by(f64::total_cmp);
    Ok(times[times.len() / 2])
}
