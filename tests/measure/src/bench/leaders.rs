//! Measures how long writes stall when the leader dies or transfers leadership.
//!
//! One client writes continuously through a follower. The results are the time to its next
//! acknowledgement and the longest gap between two acknowledgements.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use parking_lot::Mutex;
use swarm_proto::v1::{GetServiceRequest, Service};
use swarm_tests::cluster::Cluster;
use tokio::task::JoinHandle;

use super::api::{Api, WAIT_TIMEOUT, relabel, service};
use super::machine::Conditions;
use super::report::{Goal, Report, Samples, Section};
use super::{Bench, block_on, leader};

/// Default number of leader kills: enough for a meaningful 99th percentile.
const KILLS: usize = 20;
const HAND_OVERS: usize = 5;
/// How long writes continue after a leadership transfer, to capture the whole gap.
const SETTLE_TIME: Duration = Duration::from_millis(1500);
/// Polling interval, and delay before re-reading after a failed write.
const RETRY_DELAY: Duration = Duration::from_millis(2);

/// Runs the benchmark.
///
/// # Errors
/// Fails if a cluster operation fails.
pub fn run(bench: &Bench, report: &mut Report) -> Result<()> {
    let mut conditions = Conditions::default();
    conditions.sample()?;
    let mut section = Section::with_percentiles("Leaders, in s");
    let measured = measure(bench, &mut section);
    conditions.sample()?;
    section.set_conditions(conditions);
    // Report partial results even if a step failed.
    report.add(section);
    measured
}

fn measure(bench: &Bench, section: &mut Section) -> Result<()> {
    let mut cluster = Cluster::up(3, 3)?;
    let kills = failovers(&mut cluster, bench.kills.unwrap_or(KILLS))?;
    section.add_samples(
        "leader killed → next write acknowledged",
        &kills,
        Some(Goal::AtMost(0.5)),
    );
    let (mut stops, mut demotions) = (Samples::default(), Samples::default());
    let handed = hand_overs(bench, &mut cluster, &mut stops, &mut demotions);
    section.add_samples(
        "leader stopped: longest gap between acknowledged writes",
        &stops,
        Some(Goal::AtMost(0.05)),
    );
    section.add_samples(
        "leader demoted: longest gap between acknowledged writes",
        &demotions,
        Some(Goal::AtMost(0.05)),
    );
    let late = kills.quantile(0.99);
    section.note(format!(
        "One writer writes through a surviving manager, by the API. The goal for the 99th percentile after a death is 1 s: {}. \
         Docker Swarm 29.7.2 took 11 s on such a machine, etcd at its defaults (100 ms, 1 s) 1.8 s.",
        if Goal::AtMost(1.0).met(late) { "met" } else { "not met" }
    ));
    handed
}

/// Kills the leader `count` times, and returns the seconds until each next acknowledged write.
pub(super) fn failovers(cluster: &mut Cluster, count: usize) -> Result<Samples> {
    block_on(async {
        let mut api = Api::local("h1");
        let made = api.create(service("bench", 0, "registry.invalid/none", &[]));
        made.await.map(drop)
    })?;
    let mut kills = Samples::default();
    for round in 0..count {
        let (old, writer) = pair(cluster, round)?;
        kills.push(killed(cluster, &old, &writer)?);
        cluster.start(&old)?;
        cluster.wait_ready(swarm_tests::cluster::WAIT_TIMEOUT)?;
    }
    Ok(kills)
}

fn hand_overs(
    bench: &Bench,
    cluster: &mut Cluster,
    stops: &mut Samples,
    demotions: &mut Samples,
) -> Result<()> {
    for round in 0..bench.rounds.max(HAND_OVERS) {
        let (old, writer) = pair(cluster, round)?;
        stops.push(gap(&writer, || cluster.stop(&old))?);
        cluster.start(&old)?;
        cluster.wait_ready(swarm_tests::cluster::WAIT_TIMEOUT)?;
        let (old, writer) = pair(cluster, round)?;
        demotions.push(gap(&writer, || {
            cluster.swarm(&writer, &["node", "demote", &old]).map(drop)
        })?);
        wait_managers(cluster, &writer, 2)?;
        cluster.swarm(&writer, &["node", "promote", &old])?;
        wait_managers(cluster, &writer, 3)?;
        // The leader lists the node as a manager shortly before the node serves requests.
        swarm_lab::wait_until(
            swarm_tests::cluster::WAIT_TIMEOUT,
            "the promoted manager answers",
            || {
                let answer = cluster.run(&old, &["swarm", "node", "ls"])?;
                Ok(answer.status.success().then_some(()))
            },
        )?;
    }
    Ok(())
}

/// The leader, and another manager to write through.
fn pair(cluster: &Cluster, round: usize) -> Result<(String, String)> {
    let leader = leader(cluster)?;
    let mut others: Vec<String> = cluster.hosts();
    others.truncate(cluster.managers());
    others.retain(|host| *host != leader);
    let writer = others[round % others.len()].clone();
    Ok((leader, writer))
}

/// Kills the leader and returns the seconds until the next acknowledged write.
fn killed(cluster: &mut Cluster, leader: &str, writer: &str) -> Result<f64> {
    block_on(async {
        let writer = ContinuousWriter::start(writer).await?;
        let start = Instant::now();
        cluster.kill(leader)?;
        // The old leader may still have acknowledged a write that was in flight.
        let next = writer.acknowledged_after(Instant::now()).await?;
        writer.stop().await;
        Ok(next.duration_since(start).as_secs_f64())
    })
}

/// The longest time without an acknowledgement around `change`.
fn gap(writer: &str, change: impl FnOnce() -> Result<()>) -> Result<f64> {
    block_on(async {
        let writer = ContinuousWriter::start(writer).await?;
        let start = Instant::now();
        tokio::task::block_in_place(change)?;
        writer.acknowledged_after(Instant::now()).await?;
        tokio::time::sleep(SETTLE_TIME).await;
        let times = writer.stop().await;
        let since = times
            .partition_point(|time| *time < start)
            .saturating_sub(1);
        let gaps = times[since..]
            .windows(2)
            .map(|pair| pair[1].duration_since(pair[0]));
        Ok(gaps.max().context("no writes")?.as_secs_f64())
    })
}

fn wait_managers(cluster: &Cluster, host: &str, count: usize) -> Result<()> {
    swarm_lab::wait_until(
        swarm_tests::cluster::WAIT_TIMEOUT,
        &format!("{count} nodes are managers"),
        || {
            let listing = cluster.swarm(host, &["node", "ls", "--format", "{{.ManagerStatus}}"])?;
            let good = |line: &&str| matches!(*line, "Leader" | "Reachable");
            Ok((listing.lines().filter(good).count() == count).then_some(()))
        },
    )
}

/// A continuous writer that records the time of each acknowledgement.
struct ContinuousWriter {
    times: Arc<Mutex<Vec<Instant>>>,
    over: Arc<AtomicBool>,
    task: JoinHandle<()>,
}

impl ContinuousWriter {
    async fn start(host: &str) -> Result<Self> {
        let mut api = Api::local(host);
        let mut current = read(&mut api).await?;
        let times: Arc<Mutex<Vec<Instant>>> = Arc::default();
        let over = Arc::new(AtomicBool::new(false));
        let (seen, end) = (times.clone(), over.clone());
        let task = tokio::spawn(async move {
            let mut count = 0_u64;
            while !end.load(Ordering::Relaxed) {
                count += 1;
                if relabel(&mut current, count.to_string()).is_err() {
                    return;
                }
                match api.update(&current).await {
                    Ok(service) => {
                        seen.lock().push(Instant::now());
                        current = service;
                    }
                    Err(_) => {
                        tokio::time::sleep(RETRY_DELAY).await;
                        // The write may have been applied, so re-read the current version.
                        if let Ok(service) = read(&mut api).await {
                            current = service;
                        }
                    }
                }
            }
        });
        let writing = Self { times, over, task };
        writing.acknowledged_after(Instant::now()).await?;
        Ok(writing)
    }

    async fn acknowledged_after(&self, after: Instant) -> Result<Instant> {
        let wait = async {
            loop {
                let found = self
                    .times
                    .lock()
                    .iter()
                    .rev()
                    .take_while(|time| **time > after)
                    .last()
                    .copied();
                match found {
                    Some(time) => return time,
                    None => tokio::time::sleep(RETRY_DELAY).await,
                }
            }
        };
        tokio::time::timeout(WAIT_TIMEOUT, wait)
            .await
            .context("timed out waiting for an acknowledged write")
    }

    async fn stop(self) -> Vec<Instant> {
        self.over.store(true, Ordering::Relaxed);
        // The write in flight is not needed.
        self.task.abort();
        let _ = self.task.await;
        std::mem::take(&mut *self.times.lock())
    }
}

async fn read(api: &mut Api) -> Result<Service> {
    let request = GetServiceRequest {
        r#ref: "bench".to_owned(),
    };
    Ok(api.control().get_service(request).await?.into_inner())
}
