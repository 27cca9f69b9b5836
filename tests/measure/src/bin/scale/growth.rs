//! Times everyday operations on a cluster and on one of ten times the size, to find what grows
//! faster than linearly.

use std::path::Path;
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use futures::{StreamExt as _, TryStreamExt as _};
use swarm_agent::simulated::SimulatedAgent;
use swarm_measure::bench::report::{Goal, Report, Samples, Section, number};
use swarm_proto::v1::UpdateServiceRequest;

use crate::agents::{self, AgentStats};
use crate::managers::{MANAGERS, Managers};
use crate::specs::service;

/// The large cluster is this many times the small one.
const FACTOR: usize = 10;
/// The small cluster: nodes, services, tasks of each service, and services in its Compose file.
const NODES: usize = 10;
const SERVICES: usize = 100;
const REPLICAS: usize = 10;
const STACK_SERVICES: usize = 50;
/// Service updates in the small cluster's journal. In the large one, they are one per minute for a
/// week.
const UPDATES: usize = 1008;
/// Number of samples of a command that only reads.
const READS: usize = 5;
/// Timeout for the cluster to run all its tasks.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(600);

/// The seconds that each operation took.
type Times = Vec<(&'static str, f64)>;

/// Measures both clusters, with their state below `dir`, and prints the table.
pub async fn run(dir: &Path, bin: &Path) -> Result<()> {
    let small = measure(&dir.join("small"), bin, 1).await?;
    let large = measure(&dir.join("large"), bin, FACTOR).await?;
    let header = ["", "a tenth, s", "full size, s", "growth", "goal"];
    let mut section = Section::new("Ten times the size", &header);
    for ((name, small), (_, large)) in small.into_iter().zip(large) {
        let growth = large / small;
        let verdict = Goal::AtMost(FACTOR as f64).verdict(growth);
        section.row(vec![
            name.to_owned(),
            number(small),
            number(large),
            number(growth),
            verdict,
        ]);
    }
    Report::default().add(section);
    Ok(())
}

async fn measure(dir: &Path, bin: &Path, factor: usize) -> Result<Times> {
    let mut managers = Managers::form(dir, bin).await?;
    let stats = Arc::<AgentStats>::default();
    let token = managers.tokens().await?.worker;
    let agents = agents::join(NODES * factor, &token, &stats).await?;
    populate(&managers, factor).await?;
    let mut tasks = SERVICES * factor * REPLICAS;
    settle(&agents, &stats, tasks).await?;

    let mut times = Times::new();
    for line in ["status", "service ls", "events --since 168h --until 0s"] {
        let mut samples = Samples::default();
        for _ in 0..READS {
            samples.push(time_cli(&managers, line).await?);
        }
        times.push((line, samples.p50()));
    }
    let file = dir.join("compose.yaml");
    std::fs::write(&file, compose_file(STACK_SERVICES * factor))?;
    let deploy = format!(
        "stack deploy -d --resolve-image never -c {} shop",
        file.display()
    );
    times.push(("stack deploy", time_cli(&managers, &deploy).await?));
    tasks += STACK_SERVICES * factor;
    settle(&agents, &stats, tasks).await?;
    times.push((
        "stack deploy, unchanged",
        time_cli(&managers, &deploy).await?,
    ));

    managers.kill(MANAGERS)?;
    let begin = Instant::now();
    managers.start(MANAGERS)?;
    managers.serving(MANAGERS).await?;
    times.push(("restart of a manager", begin.elapsed().as_secs_f64()));
    let begin = Instant::now();
    managers.add(MANAGERS + 1).await?;
    times.push(("join of a manager", begin.elapsed().as_secs_f64()));
    Ok(times)
}

/// Creates the services, and fills the journal with updates of their labels.
async fn populate(managers: &Managers, factor: usize) -> Result<()> {
    let control = managers.control(1);
    let fill = |number: usize| {
        let mut control = control.clone();
        async move {
            let request = service(format!("app-{number}"), REPLICAS as u64, None);
            let created = control.create_service(request).await?.into_inner();
            let mut service = created.service.unwrap_or_default();
            for update in 0..UPDATES.div_ceil(SERVICES) {
                let mut spec = service.spec.clone().unwrap_or_default();
                let labels = &mut spec.annotations.get_or_insert_default().labels;
                labels.insert("update".to_owned(), update.to_string());
                let request = UpdateServiceRequest {
                    replace_route_options: true,
                    service_id: service.id.clone(),
                    version: service.version(),
                    spec: Some(spec),
                };
                service = control.update_service(request).await?.into_inner();
            }
            anyhow::Ok(())
        }
    };
    let filling = futures::stream::iter(0..SERVICES * factor).map(fill);
    filling.buffer_unordered(16).try_collect().await
}

/// Waits until the agents run `tasks` tasks, and the managers know it.
async fn settle(agents: &[SimulatedAgent], stats: &AgentStats, tasks: usize) -> Result<()> {
    let begin = Instant::now();
    let mut poll = tokio::time::interval(Duration::from_millis(20));
    while stats.assigned.load(Ordering::Relaxed) < tasks as u64
        || agents.iter().any(|agent| agent.unacknowledged() > 0)
    {
        ensure!(
            begin.elapsed() < SETTLE_TIMEOUT,
            "not all {tasks} tasks are running"
        );
        poll.tick().await;
    }
    Ok(())
}

fn compose_file(services: usize) -> String {
    let one = |number| {
        format!("  s{number}:\n    image: registry.example/app:1\n    environment: [N={number}]\n")
    };
    let all: String = (0..services).map(one).collect();
    format!(
        "services:\n{all}networks:\n  default:\n    ipam: {{config: [{{subnet: 10.200.0.0/16}}]}}\n"
    )
}

/// Runs `swarm` on the first manager, and returns the seconds that it took.
async fn time_cli(managers: &Managers, line: &str) -> Result<f64> {
    let mut command = managers.cli(1);
    command.args(line.split(' ')).stdout(Stdio::null());
    let begin = Instant::now();
    let output = command
        .stderr(Stdio::piped())
        .spawn()?
        .wait_with_output()
        .await?;
    // `status` exits with 2 because simulated agents do not respond to queries.
    ensure!(
        output.status.success() || (line == "status" && output.status.code() == Some(2)),
        "swarm {line}: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(begin.elapsed().as_secs_f64())
}
