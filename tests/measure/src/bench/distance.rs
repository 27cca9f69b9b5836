//! Measures writes, failover and bulk transfers between hosts that are 150 ms apart.

use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::Result;
use swarm_lab::{Link, host_dir, wait_until};
use swarm_tests::cluster::{Cluster, WAIT_TIMEOUT, busybox, nginx, noise_image};

use super::https::create_certificate;
use super::load::Kind;
use super::report::{Goal, Report, Samples, Section};
use super::writes::{Etcd, load};
use super::{Background, Bench, leaders};

const ROUND_TRIP: Duration = Duration::from_millis(150);
const KILLS: usize = 5;
/// The size of each transfer.
const MIB: u64 = 512;
/// An nginx that stores what is uploaded.
const UPLOADS: &str = "user root; events {} http { access_log off; client_max_body_size 0; \
    server { listen 80; root /var/lib/nginx; dav_methods PUT; } }";

/// Runs the benchmark.
///
/// # Errors
/// Fails if a cluster operation fails or etcd is not installed.
pub fn run(bench: &Bench, report: &mut Report) -> Result<()> {
    report.add(consensus(bench)?);
    report.add(transfers(bench)?);
    Ok(())
}

fn consensus(bench: &Bench) -> Result<Section> {
    let mut cluster = Cluster::up(4, 3)?;
    for (a, b) in [("h1", "h2"), ("h1", "h3"), ("h2", "h3")] {
        cluster.set_distance(a, b, ROUND_TRIP)?;
    }
    let mut section = Section::with_percentiles("Three managers 150 ms apart");
    let etcd = Etcd::start(&cluster)?;
    for writers in [1, 8] {
        let mut sides =
            [(Kind::Api, "swarm"), (Kind::Etcd, "etcd")].map(|side| (side, Samples::default()));
        for _ in 0..bench.rounds {
            for ((kind, _), samples) in &mut sides {
                let millis = load(&cluster, &etcd, *kind, writers, bench.seconds)?
                    .seen
                    .p50;
                samples.push(millis / 1e3 / ROUND_TRIP.as_secs_f64());
            }
        }
        for ((_, name), samples) in &sides {
            section.add_samples(
                &format!("{name}: round trips per write, writers: {writers}"),
                samples,
                None,
            );
        }
        let name = format!("round trips per write at 150 ms, writers: {writers}");
        section.headline(name, sides[0].1.p50(), Goal::AtMost(1.3));
    }
    drop(etcd);
    let kills = leaders::failovers(&mut cluster, bench.kills.unwrap_or(KILLS))?;
    section.add_samples(
        "leader killed → next write acknowledged, in s",
        &kills,
        None,
    );
    section.headline("failover at 150 ms, in s", kills.p50(), Goal::AtMost(3.0));
    section.note("The client of the writes has no delay to the leader.");
    Ok(section)
}

fn transfers(bench: &Bench) -> Result<Section> {
    let mut cluster = Cluster::up(2, 1)?;
    let remote = cluster.remote_cli("h1")?;
    let (dir, far) = (host_dir("h1"), cluster.addr("h2")?);
    let sh = |host, script: &str| {
        cluster.host_sh(host, &format!("set -e; cd {}; {script}", dir.display()))
    };
    create_certificate(&cluster)?;
    sh(
        "h1",
        &format!("echo '{UPLOADS}' | swarm config create uploads -"),
    )?;
    let flags = [
        "--constraint=node.hostname==h2",
        "--config=source=uploads,target=/etc/nginx/nginx.conf",
        "--route=host=shop.example,port=80,tls-secret=pem",
        "--publish=mode=host,published=8080,target=80",
        &nginx(),
    ];
    cluster.service("h1", "web", 1, &flags)?;
    let mut sink = cluster.command("h2", "iperf3")?;
    let _sink = Background(sink.arg("-s").stdout(Stdio::null()).spawn()?);
    cluster.set_link(
        "h2",
        Link {
            delay: ROUND_TRIP,
            ..Link::default()
        },
    )?;

    let upload = format!(
        "curl -fsS --http2 --noproxy '*' --cacert cert.pem --resolve shop.example:443:{far} -T noise https://shop.example/"
    );
    let mut cases = [
        ("one TCP stream", "h1", format!("iperf3 -c {far} -n {MIB}M")),
        (
            "image push",
            "h2",
            format!("{remote} image push --tag noise:1 noise.tar"),
        ),
        (
            "volume move",
            "h1",
            "swarm volume move --from h1 data h2".to_owned(),
        ),
        (
            "cp to a task",
            "h1",
            "swarm cp noise web.1:/noise".to_owned(),
        ),
        (
            "cp from a task",
            "h1",
            "swarm cp web.1:/noise - >/dev/null".to_owned(),
        ),
        ("HTTP/2 upload", "h1", upload),
        (
            "plain HTTP upload to a host port",
            "h1",
            format!("curl -fsS --noproxy '*' -T noise http://{far}:8080/"),
        ),
    ]
    .map(|case| (case, Samples::default()));
    for _ in 0..bench.rounds {
        sh("h1", &noise_image(&dir, MIB))?;
        sh(
            "h1",
            &format!(
                "swarm run --rm -v data:/data -v $PWD/noise:/noise {} cp /noise /data",
                busybox()
            ),
        )?;
        for ((_, host, script), rates) in &mut cases {
            nix::unistd::sync();
            let begin = Instant::now();
            sh(*host, script)?;
            rates.push(MIB as f64 / begin.elapsed().as_secs_f64());
        }
        sh("h1", "swarm image rm noise:1")?;
        wait_until(WAIT_TIMEOUT, "the volume is removed", || {
            sh("h2", "swarm volume prune --all --force")?;
            sh(
                "h1",
                "swarm volume prune --all --force; ! swarm volume ls --all-nodes | grep -w data",
            )
            .map(Some)
        })?;
    }
    let mut section = Section::with_percentiles("Transfers at 150 ms, in MiB/s");
    for ((name, ..), rates) in &cases {
        section.add_samples(name, rates, None);
    }
    let [(_, tcp), ours @ .., (_, routed), (_, plain)] = &cases;
    for ((name, ..), rates) in ours {
        section.headline(
            format!("{name} at 150 ms / one TCP stream"),
            rates.ratio_to(tcp),
            Goal::AtLeast(0.8),
        );
    }
    // curl fills only two thirds of its send buffer, so it cannot keep up with iperf3 at any server.
    section.headline(
        "HTTP/2 upload at 150 ms / curl's plain TCP stream",
        routed.ratio_to(plain),
        Goal::AtLeast(0.8),
    );
    section.note(format!(
        "{MIB} MiB of random data, from the start of each command to its exit. A push crosses the link twice: to the manager, and on to the node of the second copy."
    ));
    Ok(section)
}
