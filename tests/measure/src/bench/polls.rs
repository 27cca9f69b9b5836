//! Measures the load from many `docker` clients that poll while waiting for a service.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use swarm_lab::host_dir;
use swarm_tests::cluster::{Cluster, nginx};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::UnixStream;
use tokio::time::{Instant, MissedTickBehavior};

use super::machine::Conditions;
use super::report::{Goal, Report, Samples, Section};
use super::{Bench, block_on, cpu_of};

const CLIENTS: u32 = 200;
/// Polling interval of each client.
const INTERVAL: Duration = Duration::from_millis(200);
const REPLICAS: usize = 10;

/// Runs the benchmark.
///
/// # Errors
/// Fails if a response lacks the expected content.
pub fn run(bench: &Bench, report: &mut Report) -> Result<()> {
    let mut conditions = Conditions::default();
    conditions.sample()?;
    let cluster = Cluster::up(3, 3)?;
    let args = ["--replicas", &REPLICAS.to_string(), &nginx()];
    cluster.service("h1", "web", REPLICAS, &args)?;
    let service = cluster.swarm(
        "h1",
        &["service", "ls", "--no-trunc", "--format", "{{.ID}}"],
    )?;
    let hosts = cluster.hosts();
    let pids = hosts.iter().map(|host| Ok(cluster.swarmd(host)?.as_raw()));
    let pids: Vec<i32> = pids.collect::<Result<_>>()?;
    let mut section = Section::with_percentiles("200 people wait for a service");
    let mut results: BTreeMap<&str, Samples> = BTreeMap::new();
    for _ in 0..bench.rounds {
        let (before, start) = (cpu_of(&pids)?, Instant::now());
        let late = block_on(wait(service.trim(), Duration::from_secs_f64(bench.seconds)))?;
        let cores = (cpu_of(&pids)? - before) / start.elapsed().as_secs_f64();
        results
            .entry("cores of all managers")
            .or_default()
            .push(cores);
        results
            .entry("longest answer, in ms")
            .or_default()
            .push(late.as_secs_f64() * 1e3);
    }
    let goals = BTreeMap::from([("cores of all managers", Goal::AtMost(0.5))]);
    for (name, samples) in &results {
        section.add_samples(name, samples, goals.get(name).copied());
    }
    section.note(format!(
        "As `docker service create` does it: each asks for the service, its {REPLICAS} tasks and all nodes every 200 ms, on a connection of its own to the first manager."
    ));
    conditions.sample()?;
    section.set_conditions(conditions);
    report.add(section);
    Ok(())
}

/// Runs all clients concurrently. Returns the longest response time.
async fn wait(service: &str, time: Duration) -> Result<Duration> {
    let end = Instant::now() + time;
    let clients = (0..CLIENTS).map(|number| async move {
        // Stagger the clients.
        tokio::time::sleep(INTERVAL * number / CLIENTS).await;
        client(service, end).await
    });
    let longest = futures::future::try_join_all(clients).await?;
    longest.into_iter().max().context("clients")
}

async fn client(service: &str, end: Instant) -> Result<Duration> {
    let socket = host_dir("h1").join("run/docker.sock");
    let mut connection = BufReader::new(UnixStream::connect(socket).await?);
    let tasks = format!(
        "/v1.50/tasks?filters=%7B%22_up-to-date%22%3A%7B%22true%22%3Atrue%7D%2C%22service%22%3A%7B%22{service}%22%3Atrue%7D%7D"
    );
    let service = format!("/v1.50/services/{service}?insertDefaults=false");
    let mut ticks = tokio::time::interval(INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut longest = Duration::ZERO;
    while Instant::now() < end {
        ticks.tick().await;
        for (path, expected, count) in [
            (service.as_str(), "\"Replicas\":", 1),
            (&tasks, "\"DesiredState\":\"running\"", REPLICAS),
            ("/v1.50/nodes", "\"State\":\"ready\"", 3),
        ] {
            let start = Instant::now();
            let response = get(&mut connection, path).await?;
            longest = longest.max(start.elapsed());
            ensure!(
                response.matches(expected).count() >= count,
                "GET {path}: {response}"
            );
        }
    }
    Ok(longest)
}

async fn get(connection: &mut BufReader<UnixStream>, path: &str) -> Result<String> {
    let request = format!(
        "GET {path} HTTP/1.1\r\nHost: docker\r\nUser-Agent: Docker-Client/28.2.2 (linux)\r\n\r\n"
    );
    connection.write_all(request.as_bytes()).await?;
    let mut length = 0;
    loop {
        let mut line = String::new();
        connection.read_line(&mut line).await?;
        match line.trim_end().to_ascii_lowercase().split_once(": ") {
            Some(("content-length", value)) => length = value.parse()?,
            None if line == "\r\n" => break,
            _ => ensure!(!line.is_empty(), "the connection has ended"),
        }
    }
    let mut body = vec![0; length];
    connection.read_exact(&mut body).await?;
    Ok(String::from_utf8(body)?)
}
