//! Metrics: a real Prometheus scrapes a cluster and runs every query of the alerts and the Grafana
//! dashboard.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use swarm_lab::wait_until;
use swarm_tests::cluster::{Cluster, nginx};

use crate::support::Commands as _;

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// The setting that enables a node's metrics endpoint.
const SETTING: &str = "metrics-listen = \"0.0.0.0:9323\"";

fn run_query(cluster: &Cluster, query: &str) -> Result<Vec<Value>> {
    let query = query
        .replace("$__rate_interval", "10s")
        .replace("$service", ".*");
    let quoted = query.replace('\'', "'\\''");
    let url = "http://127.0.0.1:9090/api/v1/query";
    let text = cluster.host_sh(
        "h1",
        &format!("curl -sG {url} --data-urlencode 'query={quoted}'"),
    )?;
    let answer: Value = serde_json::from_str(&text).with_context(|| text.clone())?;
    ensure!(answer["status"] == "success", "{query}: {text}");
    Ok(answer["data"]["result"]
        .as_array()
        .cloned()
        .unwrap_or_default())
}

/// Collects every value of "expr" in the Grafana dashboard.
fn queries(value: &Value, found: &mut Vec<String>) {
    match value {
        Value::Object(fields) => {
            found.extend(
                fields
                    .get("expr")
                    .and_then(Value::as_str)
                    .map(str::to_owned),
            );
            fields.values().for_each(|inner| queries(inner, found));
        }
        Value::Array(items) => items.iter().for_each(|inner| queries(inner, found)),
        _ => {}
    }
}

#[test]
fn prometheus_evaluates_every_alert_and_grafana_query() -> Result<()> {
    let mut cluster = Cluster::up(2, 1)?;
    for host in ["h1", "h2"] {
        cluster.host_sh(host, &format!("echo '{SETTING}' >>/etc/swarm/swarmd.toml"))?;
        // A full disk on the test machine would raise an alert.
        cluster.use_own_disk(host, "2g")?;
    }
    cluster.cli("h1", "network create --driver overlay net")?;
    let root = crate::https::create_certificate(&cluster, "create")?;
    cluster.cli(
        "h1",
        &format!(
            "service create --quiet --name web --network net --replicas 2 --publish 8080:80 \
         --route host=shop.example,port=80,tls-secret=pem {}",
            nginx()
        ),
    )?;
    cluster.wait_running("h1", "web", 2)?;
    let curl = crate::https::curl(&cluster, "h2", &root)?;
    cluster.wait_script("h1", &format!("{curl} -f https://shop.example"))?;
    for path in ["health", "ready"] {
        cluster.host_sh("h2", &format!("curl -sf http://127.0.0.1:9323/{path}"))?;
    }
    let text = cluster.host_sh("h1", "curl -sf http://127.0.0.1:9323/metrics")?;
    ensure!(
        text.contains("swarm_service_tasks_running{service=\"web\"} 2"),
        "{text}"
    );
    ensure!(text.contains("network=\"net\""), "{text}");

    let deploy = Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy/prometheus");
    let addrs = ["h1", "h2"].map(|host| cluster.addr(host).map(|addr| format!("\"{addr}:9323\"")));
    let addrs: Result<Vec<String>> = addrs.into_iter().collect();
    let settings = std::fs::read_to_string(deploy.join("prometheus.yml"))?;
    let targets = settings
        .lines()
        .find(|line| line.contains("targets:"))
        .context("the targets")?;
    let settings = settings
        .replace(
            targets,
            &format!("      - targets: [{}]", addrs?.join(", ")),
        )
        .replace("15s", "1s");
    let dir = tempfile::tempdir()?;
    std::fs::write(dir.path().join("prometheus.yml"), settings)?;
    std::fs::copy(deploy.join("alerts.yml"), dir.path().join("alerts.yml"))?;
    let work_dir = dir.path().display();
    cluster.host_sh(
        "h1",
        &format!("promtool check config {work_dir}/prometheus.yml"),
    )?;
    cluster.host_sh(
        "h1",
        &format!("prometheus --config.file={work_dir}/prometheus.yml --storage.tsdb.path={work_dir}/data >{work_dir}/log 2>&1 & echo $! >{work_dir}/pid"),
    )?;
    let tried = check_queries(&cluster, &deploy);
    cluster.host_sh("h1", &format!("kill $(cat {work_dir}/pid); while kill -0 $(cat {work_dir}/pid) 2>/dev/null; do sleep 0.1; done"))?;
    tried
}

fn check_queries(cluster: &Cluster, deploy: &Path) -> Result<()> {
    // Rates need two scrapes.
    wait_until(
        WAIT_TIMEOUT,
        "Prometheus has scraped both nodes twice",
        || {
            let ups = run_query(cluster, "count_over_time(up[1m])").unwrap_or_default();
            let twice =
                |up: &Value| up["value"][1].as_str().and_then(|n| n.parse::<u32>().ok()) > Some(2);
            Ok((ups.len() == 2 && ups.iter().all(twice)).then_some(()))
        },
    )?;
    let board: Value = serde_json::from_str(&std::fs::read_to_string(deploy.join("board.json"))?)?;
    let mut panel_queries = Vec::new();
    queries(&board, &mut panel_queries);
    ensure!(panel_queries.len() > 15, "{panel_queries:?}");
    for query in panel_queries {
        // Nothing has failed, so the query for failures has no result.
        let found = run_query(cluster, &query)?;
        ensure!(
            !found.is_empty() || query.contains("failures"),
            "{query} finds nothing"
        );
    }
    let rules = std::fs::read_to_string(deploy.join("alerts.yml"))?;
    let alerts = rules
        .lines()
        .filter_map(|line| line.trim().strip_prefix("expr: "));
    for alert in alerts {
        ensure!(
            run_query(cluster, alert)?.is_empty(),
            "{alert} is true, though all is well"
        );
    }
    Ok(())
}

#[test]
fn a_manager_without_a_quorum_is_not_ready() -> Result<()> {
    let mut cluster = Cluster::up(2, 2)?;
    cluster.host_sh("h1", &format!("echo '{SETTING}' >>/etc/swarm/swarmd.toml"))?;
    cluster.stop("h1")?;
    cluster.start("h1")?;
    let wait_status = |cluster: &Cluster, status: u16, has_leader: u8| {
        let script = format!(
            "curl -si 127.0.0.1:9323/ready | grep '^HTTP/1.1 {status}' && curl -s 127.0.0.1:9323/metrics | grep '^swarm_raft_has_leader {has_leader}'"
        );
        wait_until(WAIT_TIMEOUT, &script, || {
            cluster.host_sh("h1", &script).map(Some)
        })
    };
    wait_status(&cluster, 200, 1)?;
    cluster.kill("h2")?;
    wait_status(&cluster, 503, 0)?;
    cluster.start("h2")?;
    wait_status(&cluster, 200, 1).map(drop)
}
