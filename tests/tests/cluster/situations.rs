//! Prepared situations on real hosts: `status`, `why`, the metrics and the dashboard give the same
//! codes. This file has the checks, and its children have the situations. manager/insight/src/report/tests
//! has further ones in a simulated cluster.

mod healthy;
mod jobs;
mod nodes;
mod services;
mod two_faults;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use swarm_lab::wait_until;
use swarm_tests::cluster::{Cluster, WAIT_TIMEOUT};

use crate::support::Commands as _;

/// The image and command of a service that only keeps running.
const IDLE: &str = "--stop-signal KILL busybox sleep 1000";
/// The flag of a service whose failure stays as it is.
const ONCE: &str = "--restart-condition none";
/// The flags of a database on h2.
const DATABASE: &str =
    "--constraint node.hostname==h2 --mount source=data,target=/data --label swarm.backup=false";

/// Starts a cluster with metrics. Each host has its own disk, because a full one would be a finding.
fn cluster(hosts: usize, managers: usize) -> Result<Cluster> {
    let mut cluster = Cluster::up(hosts, managers)?;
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
fn expect(
    cluster: &Cluster,
    situation: &str,
    expected: &[&str],
    verdicts: &[(&str, &str)],
) -> Result<String> {
    // A page whose load was aborted uses up most of one timeout.
    let text = wait_until(
        2 * WAIT_TIMEOUT,
        &format!("{situation}: the findings are {expected:?}"),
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
            let (code, text) = cluster.try_cli_merged("h1", "status")?;
            let has_error = expected.iter().any(|one| one.starts_with("error"));
            ensure!(
                code == Some(if has_error { 2 } else { 0 }),
                "{code:?} {text}"
            );
            check_page(cluster, expected)?;
            Ok(Some(text))
        },
    )?;
    eprintln!("Situation: {situation}\n{text}");
    if expected.iter().all(|one| one.starts_with("note")) {
        let is_destructive = [" rm ", "forget", "prune", "--force"].map(|word| text.contains(word));
        ensure!(!is_destructive.contains(&true), "{situation}: {text}");
    }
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
