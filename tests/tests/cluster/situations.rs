//! Prepared situations on real hosts: `status`, `why`, `service ls` and the metrics give the same
//! codes. insight/src/report/tests has further situations in a simulated cluster.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use swarm_tests::cluster::{Cluster, WAIT_TIMEOUT, busybox};
use swarm_tests::lab::wait_until;

use crate::support::Commands as _;

/// The image and command of a service that only keeps running.
const IDLE: &str = "--stop-signal KILL busybox sleep 1000";

/// Starts a cluster with metrics. Each host has its own disk, because a full one would be a finding.
fn cluster(hosts: usize) -> Result<Cluster> {
    let mut cluster = Cluster::up(hosts, hosts)?;
    for host in cluster.hosts() {
        cluster.host_sh(
            &host,
            "echo 'metrics-listen = \"127.0.0.1:9323\"' >>/etc/swarm/swarmd.toml",
        )?;
        cluster.add_disk(&host, 512)?;
        cluster.wait_ready(WAIT_TIMEOUT)?;
    }
    Ok(cluster)
}

fn json(cluster: &Cluster, line: &str) -> Result<Value> {
    let output = cluster.cli_output("h1", &format!("{line} --format json"))?;
    serde_json::from_slice(&output.stdout).with_context(|| format!("{line}: {output:?}"))
}

/// Waits until h1 reports exactly the `expected` findings, each as "severity code subject", and
/// `why` gives each name in `verdicts` its code. Returns the text of `swarm status`.
fn expect(cluster: &Cluster, expected: &[&str], verdicts: &[(&str, &str)]) -> Result<String> {
    wait_until(
        WAIT_TIMEOUT,
        &format!("the findings are {expected:?}"),
        || {
            check_status(cluster, expected)?;
            check_metrics(cluster, expected)?;
            for (name, code) in verdicts {
                let why = json(cluster, &format!("why {name}"))?;
                ensure!(
                    why["Code"] == *code && why["Well"] == code.is_empty(),
                    "{why}"
                );
            }
            check_page(cluster, expected).map(Some)
        },
    )?;
    let (_, text) = cluster.try_cli_merged("h1", "status")?;
    eprintln!("{text}");
    Ok(text)
}

fn check_status(cluster: &Cluster, expected: &[&str]) -> Result<()> {
    let status = json(cluster, "status")?;
    let findings = status["Findings"].as_array().context("no findings")?;
    let words = |one: &Value| {
        ["Severity", "Code", "Subject"].map(|key| one[key].as_str().unwrap_or("").to_owned())
    };
    let found: Vec<String> = findings.iter().map(|one| words(one).join(" ")).collect();
    ensure!(found == expected, "{status}");
    Ok(())
}

fn check_metrics(cluster: &Cluster, expected: &[&str]) -> Result<()> {
    let text = cluster.host_sh("h1", "curl -sf 127.0.0.1:9323/metrics")?;
    let mut found = Vec::new();
    for line in text
        .lines()
        .filter(|line| line.starts_with("swarm_health_findings{"))
    {
        let [_, code, _, severity, count] = line.split('"').collect::<Vec<_>>()[..] else {
            anyhow::bail!("unexpected labels: {line}");
        };
        let count = count
            .trim_start_matches("} ")
            .trim_end_matches(".0")
            .parse()?;
        found.extend(std::iter::repeat_n(format!("{severity} {code}"), count));
    }
    let without_subject = |one: &&str| one.split(' ').take(2).collect::<Vec<_>>().join(" ");
    let mut expected: Vec<String> = expected.iter().map(without_subject).collect();
    expected.sort();
    found.sort();
    ensure!(found == expected, "the metrics have {found:?}");
    Ok(())
}

/// Checks the findings on h1's dashboard, in Chromium.
fn check_page(cluster: &Cluster, expected: &[&str]) -> Result<()> {
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/clients/codes.py");
    let findings: Vec<String> = expected.iter().map(|one| format!("'{one}'")).collect();
    let python = "/var/cache/swarm-lab/venv/bin/python -B";
    let command = format!("{python} {script} {}", findings.join(" "));
    cluster.host_sh("h1", &command).map(drop)
}

fn create(cluster: &Cluster, name: &str, line: &str) -> Result<()> {
    let line = format!("service create -d -q --name {name} {line}");
    cluster.cli("h1", &line).map(drop)
}

/// Makes h3 drop the incoming packets that match an nftables rule; "" removes the rule.
fn drop_at_h3(cluster: &Cluster, rule: &str) -> Result<()> {
    let verdict = if rule.is_empty() { "accept" } else { "drop" };
    let chain = "add table inet wall; add chain inet wall in { type filter hook prerouting priority -500; }; flush chain inet wall in";
    let script = format!("nft '{chain}; add rule inet wall in {rule} {verdict}'");
    cluster.host_sh("h3", &script).map(drop)
}

#[test]
fn each_fault_of_a_service_is_one_finding() -> Result<()> {
    let cluster = cluster(1)?;
    expect(&cluster, &[], &[("h1", "")])?;

    // A first deploy, in which one service waits out the start period of another.
    let compose = format!(
        "services:
  db: {{image: {0}, command: sleep 1000, stop_signal: KILL, healthcheck: {{test: test -e /ready, interval: 300ms, start_interval: 300ms, start_period: 5m}}}}
  web: {{image: {0}, command: sleep 1000, stop_signal: KILL, depends_on: {{db: {{condition: service_healthy}}}}}}",
        busybox()
    );
    cluster.script(
        "h1",
        &format!("echo '{compose}' | swarm stack deploy -d -c - shop"),
    )?;
    let deploying = [
        "note starting service shop_db",
        "note waits-for-service service shop_web",
    ];
    expect(&cluster, &deploying, &[("stack shop", "starting")])?;
    cluster.cli("h1", "status")?;
    cluster.wait_script("h1", "swarm exec $(swarm ps -q) touch /ready")?;
    expect(&cluster, &[], &[("shop", ""), ("shop_web", "")])?;
    cluster.cli_fails("h1", "why wbe", "did you mean shop_web?")?;

    // A job is a finding from its failure until a run succeeds.
    let job =
        "--mode replicated-job --restart-condition none busybox sh -c 'echo disk is gone; exit 1'";
    create(&cluster, "nightly", job)?;
    let status = expect(
        &cluster,
        &["error job-failed service nightly"],
        &[("nightly", "job-failed")],
    )?;
    ensure!(status.contains("| disk is gone"), "{status}");
    cluster.script("h1", "swarm service ls | grep 'nightly.*job-failed'")?;
    cluster.cli("h1", "service update -d --args true nightly")?;
    expect(&cluster, &[], &[("nightly", "")])?;
    cluster.script("h1", "! swarm service ls | grep PROBLEMS")?;

    let once = "--restart-condition none";
    let missing = format!("{}:none", busybox());
    let sick = format!("{once} --health-cmd false --health-interval 200ms --health-retries 1");
    for (code, flags, command) in [
        ("non-zero-exit", once, "busybox false"),
        ("create-failed", once, "busybox /no-such-program"),
        ("image-not-found", "--no-resolve-image", missing.as_str()),
        ("no-suitable-node", "--reserve-memory 900g", IDLE),
        ("unhealthy", sick.as_str(), IDLE),
    ] {
        create(&cluster, "bad", &format!("--replicas 2 {flags} {command}"))?;
        expect(
            &cluster,
            &[&format!("error {code} service bad")],
            &[("bad", code), ("shop", "")],
        )?;
        cluster.cli("h1", "service rm bad")?;
    }

    // Two faults at once.
    cluster.cli(
        "h1",
        "network create --driver overlay --subnet 10.77.0.0/29 tiny",
    )?;
    create(
        &cluster,
        "many",
        &format!("--network tiny --replicas 8 {IDLE}"),
    )?;
    create(
        &cluster,
        "picky",
        &format!("--constraint node.labels.a==b {IDLE}"),
    )?;
    let both = [
        "error address-pool-exhausted network tiny",
        "error no-suitable-node service picky",
    ];
    expect(
        &cluster,
        &both,
        &[
            ("many", "address-pool-exhausted"),
            ("picky", "no-suitable-node"),
        ],
    )
    .map(drop)
}

#[test]
fn each_fault_of_a_node_is_one_finding() -> Result<()> {
    let mut cluster = cluster(3)?;
    cluster.cli("h1", "network create --driver overlay --opt encrypted back")?;
    create(
        &cluster,
        "web",
        &format!("--mode global --network back {IDLE}"),
    )?;
    let db = "--constraint node.hostname==h3 --mount source=data,target=/data --on-silence keep";
    create(&cluster, "db", &format!("{db} --restart-delay 1s {IDLE}"))?;
    cluster.wait_running("h1", "web", 3)?;
    let status = expect(
        &cluster,
        &[],
        &[("db", ""), ("back", ""), ("volume data", "")],
    )?;
    ensure!(
        !status.contains("--force") && !status.contains("forget"),
        "{status}"
    );

    drop_at_h3(&cluster, "udp dport 4790")?;
    let affected = [
        ("h3", "path-broken"),
        ("back", "path-broken"),
        ("web", "path-broken"),
        ("h2", ""),
    ];
    let status = expect(&cluster, &["error path-broken node h3"], &affected)?;
    ensure!(status.contains("UDP port 4790"), "{status}");
    drop_at_h3(&cluster, "meta l4proto udp ip length gt 1340")?;
    expect(&cluster, &["note mtu-lowered node h3"], &[("web", "")])?;
    drop_at_h3(&cluster, "")?;
    cluster.cli("h1", "service rm web")?;

    cluster.cli("h1", "node drain h3")?;
    let status = expect(&cluster, &["warning drained node h3"], &[("h3", "drained")])?;
    ensure!(
        status.contains("still runs db.1") && !status.contains("forget"),
        "{status}"
    );
    cluster.cli("h1", "node update --availability active h3")?;
    expect(&cluster, &[], &[("db", "")])?;

    cluster.power_off("h3")?;
    cluster.power_on("h3")?;
    expect(
        &cluster,
        &["warning node-restarted node h3"],
        &[("db", "node-restarted")],
    )?;
    cluster.wait_running("h1", "db", 1)?;

    cluster.power_off("h3")?;
    expect(
        &cluster,
        &["error node-down node h3"],
        &[("db", "node-down"), ("h3", "node-down")],
    )?;
    cluster.script("h1", "swarm service ls | grep 'db.* 0/1 .*node-down'")?;

    cluster.power_off("h2")?;
    expect(
        &cluster,
        &["error quorum-lost managers"],
        &[("db", "quorum-lost")],
    )?;
    for line in ["status", "why db", "service ls"] {
        // Retry, because a busy test machine may take long to start the program.
        wait_until(
            WAIT_TIMEOUT,
            &format!("{line} answers in two seconds"),
            || {
                let begin = Instant::now();
                let (_, output) = cluster.try_cli_merged("h1", line)?;
                ensure!(
                    output.contains("may be stale") && output.contains("db"),
                    "{output}"
                );
                Ok((begin.elapsed() < Duration::from_secs(2)).then_some(()))
            },
        )?;
    }
    let (code, error) = cluster.try_cli("h1", "service inspect db")?;
    ensure!(
        code != Some(0) && error.contains("does not have a leader") && !error.contains('{'),
        "{error}"
    );
    Ok(())
}
