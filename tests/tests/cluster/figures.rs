//! Figures for Prometheus: a real one scrapes a cluster, and answers every query of the alerts and the board.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use swarm_tests::cluster::{Cluster, busybox, nginx};
use swarm_tests::lab::wait_until;

const PATIENCE: Duration = Duration::from_secs(60);

/// What each node serves, beside its other settings.
const SETTING: &str = "metrics-listen = \"0.0.0.0:9323\"";

fn ask(cluster: &Cluster, query: &str) -> Result<Vec<Value>> {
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

/// Values of "expr" anywhere in the board.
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
fn prometheus_answers_every_query_of_the_alerts_and_the_board() -> Result<()> {
    let mut cluster = Cluster::up(2, 1)?;
    for host in ["h1", "h2"] {
        cluster.host_sh(host, &format!("echo '{SETTING}' >>/etc/swarm/swarmd.toml"))?;
        cluster.stop(host)?;
        cluster.start(host)?;
    }
    cluster.swarm("h1", &["network", "create", "--driver", "overlay", "net"])?;
    let web = [
        "service",
        "create",
        "--quiet",
        "--name",
        "web",
        "--network",
        "net",
        "--replicas",
        "2",
    ];
    cluster.swarm(
        "h1",
        &[&web[..], &["--publish", "8080:80", &nginx()]].concat(),
    )?;
    cluster.wait_running("h1", "web", 2)?;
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
    let place = dir.path().display();
    cluster.host_sh(
        "h1",
        &format!("promtool check config {place}/prometheus.yml"),
    )?;
    cluster.host_sh(
        "h1",
        &format!("prometheus --config.file={place}/prometheus.yml --storage.tsdb.path={place}/data >{place}/log 2>&1 & echo $! >{place}/pid"),
    )?;
    let tried = all_answer(&cluster, &deploy);
    cluster.host_sh("h1", &format!("kill $(cat {place}/pid); while kill -0 $(cat {place}/pid) 2>/dev/null; do sleep 0.1; done"))?;
    tried
}

fn all_answer(cluster: &Cluster, deploy: &Path) -> Result<()> {
    // Rates need two scrapes.
    wait_until(PATIENCE, "Prometheus has scraped both nodes twice", || {
        let ups = ask(cluster, "count_over_time(up[1m])").unwrap_or_default();
        let twice =
            |up: &Value| up["value"][1].as_str().and_then(|n| n.parse::<u32>().ok()) > Some(2);
        Ok((ups.len() == 2 && ups.iter().all(twice)).then_some(()))
    })?;
    let board: Value = serde_json::from_str(&std::fs::read_to_string(deploy.join("board.json"))?)?;
    let mut asked = Vec::new();
    queries(&board, &mut asked);
    ensure!(asked.len() > 15, "{asked:?}");
    for query in asked {
        // Nothing has failed yet: that one has nothing to show.
        let found = ask(cluster, &query)?;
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
            ask(cluster, alert)?.is_empty(),
            "{alert} is true, though all is well"
        );
    }
    Ok(())
}

#[test]
fn logs_go_where_their_driver_says() -> Result<()> {
    let cluster = Cluster::up(1, 1)?;
    let image = busybox();
    for port in ["5514", "5515"] {
        let listen = ["nc", "-l", "-p", port];
        let name = format!("server{port}");
        let run = ["run", "-d", "--network", "host", "--name", &name, &image];
        cluster.swarm("h1", &[&run[..], &listen].concat())?;
    }
    let driver = ["--log-driver", "syslog", "--log-opt", "tag=mine"];
    let said = [image.as_str(), "sh", "-c", "echo here; sleep 1000"];
    let to = ["--log-opt", "syslog-address=tcp://127.0.0.1:5514"];
    let create = ["service", "create", "--quiet", "--name", "web"];
    cluster.swarm("h1", &[&create[..], &driver, &to, &said].concat())?;
    let to = ["--log-opt", "syslog-address=tcp://127.0.0.1:5515"];
    let run = ["run", "-d", "--name", "own"];
    cluster.swarm("h1", &[&run[..], &driver, &to, &said].concat())?;
    for server in ["server5514", "server5515"] {
        wait_until(PATIENCE, &format!("{server} has the line"), || {
            let lines = cluster.swarm("h1", &["logs", server])?;
            Ok((lines.contains(" mine[") && lines.contains("]: here")).then_some(()))
        })?;
    }
    // Whatever the driver: the node has them, too.
    ensure!(cluster.swarm("h1", &["service", "logs", "--raw", "web"])? == "here\n");
    ensure!(cluster.swarm("h1", &["logs", "own"])? == "here\n");
    Ok(())
}

#[test]
fn a_manager_without_a_quorum_is_not_ready() -> Result<()> {
    let mut cluster = Cluster::up(2, 2)?;
    cluster.host_sh("h1", &format!("echo '{SETTING}' >>/etc/swarm/swarmd.toml"))?;
    cluster.stop("h1")?;
    cluster.start("h1")?;
    let says = |cluster: &Cluster, status: u16, has_leader: u8| {
        let ask = format!(
            "curl -si 127.0.0.1:9323/ready | grep '^HTTP/1.1 {status}' && curl -s 127.0.0.1:9323/metrics | grep '^swarm_raft_has_leader {has_leader}'"
        );
        wait_until(PATIENCE, &ask, || cluster.host_sh("h1", &ask).map(Some))
    };
    says(&cluster, 200, 1)?;
    cluster.kill("h2")?;
    says(&cluster, 503, 0)?;
    cluster.start("h2")?;
    says(&cluster, 200, 1).map(drop)
}
