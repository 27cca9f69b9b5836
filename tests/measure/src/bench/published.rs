//! Benchmarks a published port on a node without a task, against a direct connection and a manually
//! configured routing mesh.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use nix::sched::{CloneFlags, setns};
use swarm_lab::wait_until;
use swarm_tests::cluster::{Cluster, WAIT_TIMEOUT, nginx};

use super::Bench;
use super::machine::Conditions;
use super::report::{Report, Samples, Section, number};

/// Duration of one measurement of one path.
const TURN: Duration = Duration::from_millis(200);
/// Measurements per path and round.
const TURNS: usize = 7;

/// The paths from outside the cluster to the same nginx on h2.
const PATHS: [(&str, &str, u16); 3] = [
    ("the port of a node without a task", "h3", 8080),
    ("the same with nftables and VXLAN by hand, SNAT", "h3", 8082),
    ("direct: mode=host at the task's node", "h2", 8081),
];

/// Runs the benchmark.
///
/// # Errors
/// Fails if a cluster operation fails or a path is unreachable.
pub(super) fn run(bench: &Bench, report: &mut Report) -> Result<()> {
    let title = "Published ports, one connection after the other";
    report.add(measure(bench, &Cluster::up(3, 1)?, title)?);
    let title = format!("{title}, without encryption");
    report.add(measure(bench, &Cluster::unencrypted(3, 1)?, &title)?);
    Ok(())
}

fn measure(bench: &Bench, cluster: &Cluster, title: &str) -> Result<Section> {
    let mut conditions = Conditions::default();
    conditions.sample()?;
    let image = nginx();
    let args = [
        "--constraint",
        "node.hostname==h2",
        "-p",
        "8080:80",
        "-p",
        "published=8081,target=80,mode=host",
        &image,
    ];
    let tasks = cluster.service("h1", "web", 1, &args)?;
    set_up_manual_mesh(cluster, &tasks.first().context("a task")?.id)?;
    let endpoints: Vec<SocketAddr> = PATHS
        .iter()
        .map(|(_, host, port)| Ok(format!("{}:{port}", cluster.addr(host)?).parse()?))
        .collect::<Result<_>>()?;
    for endpoint in &endpoints {
        wait_until(WAIT_TIMEOUT, &format!("{endpoint} answers"), || {
            let fetch = format!("curl -sf -m 1 -o /dev/null http://{endpoint}/host");
            Ok(cluster.in_switch(&fetch).ok())
        })?;
    }
    let mut rates: [Samples; 3] = Default::default();
    let mut times: [Samples; 3] = Default::default();
    let netns = cluster.switch_netns()?;
    let measured = std::thread::scope(|scope| {
        let measure = || -> Result<()> {
            // This thread is outside of the cluster from here on.
            setns(netns, CloneFlags::CLONE_NEWNET)?;
            for turn in 0..bench.rounds * TURNS {
                for place in 0..PATHS.len() {
                    let path = (turn + place) % PATHS.len();
                    let taken = connections(endpoints[path]).with_context(|| PATHS[path].0)?;
                    rates[path].push(taken.len() as f64 / TURN.as_secs_f64());
                    times[path].push(taken.p50());
                }
            }
            Ok(())
        };
        scope.spawn(measure).join()
    });
    measured.map_err(|_| anyhow::anyhow!("the client has panicked"))??;
    let mut section = Section::with_percentiles(title);
    for (results, unit) in [(&rates, "connections/s"), (&times, "µs to the first byte")] {
        for (samples, (name, ..)) in results.iter().zip(PATHS) {
            section.add_samples(&format!("{unit}, {name}"), samples, None);
        }
    }
    let [mesh, hand, direct] = rates.map(|samples| samples.p50());
    section.note(format!(
        "The published port has {} times the connections of the mesh made by hand, which hides the client's address, and {} times those \
         of the direct way. Each figure is the median of turns of 0.2 s, the three ways in turns; each connection fetches a few bytes from the same nginx.",
        number(mesh / hand),
        number(mesh / direct),
    ));
    conditions.sample()?;
    section.set_conditions(conditions);
    Ok(section)
}

/// Sets up a minimal mesh as a baseline: h3 forwards port 8082 over VXLAN to the container on h2.
/// Source NAT makes the response return along the same path.
fn set_up_manual_mesh(cluster: &Cluster, task: &str) -> Result<()> {
    for (host, other) in [("h2", "h3"), ("h3", "h2")] {
        let other = cluster.addr(other)?;
        cluster.host_sh(
            host,
            &format!(
                "ip link add hand type vxlan id 77 dstport 4800 remote {other} && ip link add handbr type bridge && \
                 ip link set hand master handbr up && ip link set handbr up"
            ),
        )?;
    }
    let inside = format!("nsenter --net=/run/swarm/netns/{task}");
    cluster.host_sh(
        "h2",
        &format!(
            "ip link add hand0 type veth peer name hand1 && ip link set hand0 master handbr mtu 1450 up && \
             ip link set hand1 netns /run/swarm/netns/{task} && {inside} ip addr add 192.168.77.2/24 dev hand1 && \
             {inside} ip link set hand1 mtu 1450 up"
        ),
    )?;
    cluster.host_sh(
        "h3",
        "echo 1 >/proc/sys/net/ipv4/ip_forward && ip addr add 192.168.77.3/24 dev handbr && nft 'table ip hand {
             chain enter { type nat hook prerouting priority -110; tcp dport 8082 dnat to 192.168.77.2:80; }
             chain leave { type nat hook postrouting priority 110; oifname handbr masquerade; }
         }'",
    )?;
    Ok(())
}

/// Opens sequential connections for one [`TURN`]; returns each time to first byte, in µs.
fn connections(endpoint: SocketAddr) -> Result<Samples> {
    let (begin, mut taken) = (Instant::now(), Samples::default());
    while begin.elapsed() < TURN {
        let start = Instant::now();
        let mut stream = TcpStream::connect_timeout(&endpoint, Duration::from_secs(2))?;
        stream.set_read_timeout(Some(Duration::from_secs(2)))?;
        stream.write_all(b"GET /host HTTP/1.0\r\n\r\n")?;
        stream.read_exact(&mut [0])?;
        taken.push(start.elapsed().as_secs_f64() * 1e6);
        // Let the server close first, so that TIME_WAIT does not use up the client's ports.
        std::io::copy(&mut stream, &mut std::io::sink())?;
    }
    Ok(taken)
}
