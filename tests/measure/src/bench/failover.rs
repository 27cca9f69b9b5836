//! Measures for how long requests fail when a node or a path is lost, and whether busy cores or
//! packet loss make nodes skip healthy backends.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::thread::sleep;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use swarm_lab::wait_until;
use swarm_tests::cluster::{Cluster, WAIT_TIMEOUT, nginx};
use swarm_tests::cpu_load::CpuLoad;
use swarm_tests::steady_load::{Request, SteadyLoad, longest_run_without, outage};

use super::Bench;
use super::machine::Conditions;
use super::report::{Goal, Report, Samples, Section};

/// How long the clients run before a fault, and after it.
const BEFORE: Duration = Duration::from_secs(3);
const AFTER: Duration = Duration::from_secs(6);
/// Shorter than TCP's first retransmission, so that a request fails if its first packet is lost.
const STRICT_TIMEOUT: Duration = Duration::from_millis(900);
/// Long enough for several retransmissions in a row.
const PATIENT_TIMEOUT: Duration = Duration::from_secs(60);
/// 5 %, in ten-thousandths.
const LOSS: u32 = 500;
/// The requests that are sent in one probe interval of 100 ms.
const REQUESTS_PER_PROBE: f64 = 20.0;
const BACKENDS: usize = 3;

/// How the clients on h1 reach the service.
const WAYS: [&str; 2] = ["virtual IP", "published port"];

#[derive(Clone, Copy)]
enum Fault {
    PowerCut,
    PowerCutWithoutQuorum,
    BrokenPath,
}

impl Fault {
    const ALL: [(Self, &str); 3] = [
        (Self::PowerCut, "a node loses power"),
        (Self::PowerCutWithoutQuorum, "the same without a quorum"),
        (Self::BrokenPath, "the path between two nodes breaks"),
    ];

    fn inject(self, cluster: &mut Cluster) -> Result<()> {
        match self {
            Self::PowerCut => cluster.power_off("h3"),
            Self::PowerCutWithoutQuorum => {
                // The tasks on h2 keep serving without their swarmd.
                cluster.kill("h2")?;
                cluster.power_off("h3")
            }
            Self::BrokenPath => cluster.cut("h1", "h3"),
        }
    }
}

/// Runs the benchmark.
pub(super) fn run(bench: &Bench, report: &mut Report) -> Result<()> {
    let mut conditions = Conditions::default();
    conditions.sample()?;
    let mut section = Section::with_percentiles("Failover of 200 new connections per second");
    for (fault, name) in Fault::ALL {
        let mut outages: [Samples; 2] = Default::default();
        for _ in 0..bench.rounds {
            let mut cluster = deploy()?;
            let clients = start_clients(&cluster, STRICT_TIMEOUT)?;
            sleep(BEFORE);
            fault.inject(&mut cluster)?;
            sleep(AFTER);
            for (client, samples) in clients.into_iter().zip(&mut outages) {
                samples.push(outage(&client.stop()?).as_secs_f64());
            }
        }
        for (way, samples) in WAYS.iter().zip(&outages) {
            let row = format!("s of failing requests: {name}, {way}");
            section.add_samples(&row, samples, Some(Goal::AtMost(1.0)));
        }
    }
    section.note(format!(
        "Three managers run one backend each. A request fails unless it is answered in {STRICT_TIMEOUT:?}. \
         Requests are sent for {AFTER:?} after the fault."
    ));
    conditions.sample()?;
    section.set_conditions(conditions);
    report.add(section);
    report.add(false_alarms(bench.stress)?);
    Ok(())
}

/// Saturates the cores and drops packets, while every backend stays healthy.
fn false_alarms(duration: Duration) -> Result<Section> {
    let cluster = deploy()?;
    // Only the nodes' own probes are under test, so keep the managers from replacing tasks.
    cluster.swarm(
        "h1",
        &["cluster", "update", "--dispatcher-heartbeat", "60s"],
    )?;
    let busy = CpuLoad::start()?;
    cluster.lose("h3", LOSS)?;
    let clients = start_clients(&cluster, PATIENT_TIMEOUT)?;
    sleep(duration);
    let title = format!("Busy cores and 5 % packet loss for {duration:?}");
    let mut section = Section::with_percentiles(&title);
    for (way, client) in WAYS.iter().zip(clients) {
        let requests = client.stop()?;
        let failed = requests.iter().filter(|request| request.backend.is_none());
        let total = requests.len();
        for (name, count, goal) in [
            (format!("failed requests of {total}"), failed.count(), 0.0),
            (
                "requests in a row that skip a backend".to_owned(),
                longest_skip(&requests)?,
                REQUESTS_PER_PROBE,
            ),
        ] {
            let mut samples = Samples::default();
            samples.push(count as f64);
            section.add_samples(
                &format!("{name}, {way}"),
                &samples,
                Some(Goal::AtMost(goal)),
            );
        }
    }
    drop(busy);
    section.note("Round-robin alone skips a backend twice in a row.");
    Ok(section)
}

fn longest_skip(requests: &[Request]) -> Result<usize> {
    let backends = requests
        .iter()
        .filter_map(|request| request.backend.as_deref());
    let backends: BTreeSet<&str> = backends.collect();
    ensure!(backends.len() == BACKENDS, "the backends were {backends:?}");
    let runs = backends
        .iter()
        .map(|name| longest_run_without(requests, name));
    Ok(runs.max().unwrap_or(0))
}

fn deploy() -> Result<Cluster> {
    let cluster = Cluster::up(BACKENDS, BACKENDS)?;
    cluster.swarm("h1", &["network", "create", "--driver", "overlay", "net"])?;
    let web = [
        "--mode",
        "global",
        "--network",
        "net",
        "-p",
        "8080:80",
        &nginx(),
    ];
    cluster.service("h1", "web", BACKENDS, &web)?;
    cluster.client("h1", "client", "h1", "net")?;
    wait_until(WAIT_TIMEOUT, "all backends answer", || {
        let all = "for n in 1 2 3; do wget -qO- $0/host; done | sort -u | wc -l";
        let script = format!(
            "for at in web {}:8080; do sh -c '{all}' $at; done",
            cluster.addr("h1")?
        );
        Ok((cluster.sh("h1", "client.1", &script)? == "3\n3\n").then_some(()))
    })?;
    Ok(cluster)
}

/// Starts one client for each of [`WAYS`].
fn start_clients(cluster: &Cluster, timeout: Duration) -> Result<[SteadyLoad; 2]> {
    let client = cluster.tasks("h1", "client")?;
    let client = client.first().context("the client has no task")?;
    let format = "{{range .Endpoint.VirtualIPs}}{{.NetworkID}} {{.Addr}}\n{{end}}";
    let vips = cluster.swarm("h1", &["service", "inspect", "-f", format, "web"])?;
    let network = cluster.swarm("h1", &["network", "inspect", "-f", "{{.Id}}", "net"])?;
    let vip = vips
        .lines()
        .find_map(|line| line.strip_prefix(network.trim()));
    let vip = vip.and_then(|vip| vip.trim().split('/').next());
    let vip = SocketAddr::new(vip.context("web has no virtual IP")?.parse()?, 80);
    let published = SocketAddr::new(cluster.addr("h1")?.parse()?, 8080);
    let sandbox = cluster.open_file("h1", &format!("/run/swarm/netns/{}", client.id))?;
    Ok([
        SteadyLoad::start(sandbox, vip, timeout),
        SteadyLoad::start(cluster.switch_netns()?, published, timeout),
    ])
}
