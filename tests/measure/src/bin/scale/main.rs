//! Scale benchmark: three managers with simulated agents and no containers.
//!
//! The managers are real `swarmd` processes with real disks, in a private network namespace. The
//! agents (`swarm_agent::simulated`) run in this process: their sessions, certificates and reports
//! are real, but they report each task RUNNING without starting it. Everything shares this
//! machine's cores. The run fails if a task, acknowledgement or session is missing.

mod agents;
mod growth;
mod managers;
mod specs;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use clap::Parser;
use futures::{StreamExt as _, TryStreamExt as _};
use swarm_agent::simulated::{LARGEST_MESSAGE, SimulatedAgent};
use swarm_proto::TaskId;
use swarm_proto::v1::control_client::ControlClient;
use swarm_proto::v1::{
    CreateNetworkRequest, Filters, GetTaskRequest, ListNodesRequest, NetworkSpec, NodeState,
    Placement, UpdateServiceRequest,
};
use tonic::transport::Channel;

use crate::agents::{AgentStats, Probe};
use crate::managers::{MANAGERS, Managers};
use crate::specs::{named, replicated, service};

/// No message to an agent may be larger.
const MESSAGE_LIMIT: usize = 1 << 20;

/// Measure how three managers scale on this machine, with simulated agents and no containers
#[derive(Parser)]
struct Args {
    /// Instead, time everyday commands with 1,000 and with 10,000 tasks
    #[arg(long)]
    growth: bool,
    /// Simulated agents
    #[arg(long, default_value_t = 1_000)]
    agents: usize,
    /// Tasks, in services of `--replicas`
    #[arg(long, default_value_t = 100_000)]
    tasks: u64,
    /// Replicas of a service
    #[arg(long, default_value_t = 1_000)]
    replicas: u64,
    /// Services created at 100 a second, for the time from call to assignment
    #[arg(long, default_value_t = 1_000)]
    creations: usize,
    /// Changes of an endpoint on a network that is on every agent
    #[arg(long, default_value_t = 20)]
    changes: usize,
    /// Minutes to stay idle, during which no session may be lost
    #[arg(long, default_value_t = 0)]
    minutes: u64,
    /// Kill and start a manager, then all of them
    #[arg(long)]
    restart: bool,
    /// Timeout of each step in seconds
    #[arg(long, default_value_t = 900)]
    patience: u64,
    /// Directory for the managers' state
    #[arg(long, default_value = "/var/tmp")]
    dir: PathBuf,
    /// Write the results to this file
    #[arg(long)]
    json: Option<PathBuf>,
    /// Keep the managers' directories
    #[arg(long)]
    keep: bool,
}

/// Minimum number of tasks added per step to the network that spans all agents. Adding all at once
/// would send a million rows to a thousand agents, too many for a single machine.
const STEP: usize = 100;
/// Maximum number of steps, since each step is sent to all agents.
const STEPS_MAX: usize = 10;

/// Nice value of the agents; the managers have 0, and -10 for the raft group.
const AGENTS_NICE: i32 = -5;

fn main() -> Result<()> {
    let args = Args::parse();
    managers::enter_private_network()?;
    tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .on_thread_start(raise_agent_priority)
        .enable_all()
        .build()?
        .block_on(run(args))
}

/// Raises the priority of the calling thread. All agents share one process, which competes with
/// three busy managers; at normal priority it would stall for seconds and lose its sessions.
fn raise_agent_priority() {
    if let Err(error) = rustix::process::setpriority_process(None, AGENTS_NICE) {
        eprintln!("cannot raise the agents' priority: {error}");
    }
}

/// Results, in the order of measurement.
#[derive(Default)]
struct Results {
    values: Vec<(String, f64)>,
}

impl Results {
    fn add(&mut self, name: impl Into<String>, value: f64) {
        let name = name.into();
        println!("{name:72} {value:>14.3}   (load {})", load());
        self.values.push((name, value));
    }
}

fn load() -> String {
    let text = std::fs::read_to_string("/proc/loadavg").unwrap_or_default();
    text.split(' ').next().unwrap_or_default().to_owned()
}

struct Scale {
    args: Args,
    managers: Managers,
    agents: Vec<SimulatedAgent>,
    stats: Arc<AgentStats>,
    results: Results,
}

async fn run(args: Args) -> Result<()> {
    let dir = tempfile::Builder::new()
        .prefix("swarm-scale-")
        .tempdir_in(&args.dir)?;
    let bin = swarm_lab::bin_dir()?;
    if args.growth {
        return growth::run(dir.path(), &bin).await;
    }
    println!(
        "simulated agents, no containers: {} agents, {} tasks, three managers",
        args.agents, args.tasks
    );
    let managers = Managers::form(dir.path(), &bin).await?;
    let mut scale = Scale {
        args,
        managers,
        agents: Vec::new(),
        stats: Arc::default(),
        results: Results::default(),
    };
    let result = scale.measure().await;
    let Scale {
        args,
        managers,
        agents,
        results,
        stats,
    } = scale;
    if let Some(path) = &args.json {
        let values: BTreeMap<_, _> = results.values.into_iter().collect();
        std::fs::write(path, serde_json::to_vec_pretty(&values)?)?;
    }
    if args.keep || result.is_err() {
        for number in 1..=MANAGERS {
            let log = dir.path().join(format!("m{number}/log"));
            let text = std::fs::read_to_string(&log).unwrap_or_default();
            let lines: Vec<&str> = text.lines().collect();
            for line in &lines[lines
                .len()
                .saturating_sub(if result.is_err() { 15 } else { 0 })..]
            {
                eprintln!("m{number}: {line}");
            }
        }
        if !stats.last_loss.lock().is_empty() {
            eprintln!("the last session was lost: {}", stats.last_loss.lock());
        }
    }
    drop(agents);
    drop(managers);
    if args.keep {
        println!("kept {}", dir.keep().display());
    }
    result
}

impl Scale {
    async fn measure(&mut self) -> Result<()> {
        self.join().await?;
        self.run_tasks().await?;
        if self.args.creations > 0 {
            self.creations().await?;
        }
        if self.args.changes > 0 {
            self.changes().await?;
        }
        if self.args.minutes > 0 {
            self.steady().await?;
        }
        let largest = LARGEST_MESSAGE.load(Ordering::Relaxed);
        self.results
            .add("largest message to an agent, KiB", largest as f64 / 1024.0);
        let lost = self.stats.lost.load(Ordering::Relaxed);
        self.results.add("sessions lost", lost as f64);
        // Before the restarts, which would overwrite the reason for the last loss.
        ensure!(lost == 0, "{lost} sessions were lost");
        if self.args.restart {
            self.restart().await?;
        }
        ensure!(largest <= MESSAGE_LIMIT, "a message of {largest} bytes");
        Ok(())
    }

    /// Waits until `fact` returns true.
    async fn until(&self, what: &str, fact: impl Fn() -> bool) -> Result<()> {
        let begin = Instant::now();
        while !fact() {
            ensure!(
                begin.elapsed() < Duration::from_secs(self.args.patience),
                "not within {} s: {what}; {} assigned, {} not acknowledged, {} sessions",
                self.args.patience,
                self.stats.assigned.load(Ordering::Relaxed),
                self.unacknowledged(),
                self.stats.registered.load(Ordering::Relaxed),
            );
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        Ok(())
    }

    fn unacknowledged(&self) -> usize {
        self.agents.iter().map(SimulatedAgent::unacknowledged).sum()
    }

    async fn join(&mut self) -> Result<()> {
        let count = self.args.agents;
        let before = self.pss()?;
        let begin = Instant::now();
        let token = self.managers.tokens().await?.worker;
        self.agents = agents::join(count, &token, &self.stats).await?;
        let issued = begin.elapsed();
        self.until("all have a session", || {
            self.stats.registered.load(Ordering::Relaxed) >= count
        })
        .await?;
        let joined = begin.elapsed();
        while self.ready().await? < count {
            ensure!(
                begin.elapsed() < Duration::from_secs(self.args.patience),
                "not all nodes are READY"
            );
        }
        self.results
            .add("join: all certificates issued, s", issued.as_secs_f64());
        self.results
            .add("join: all have a session, s", joined.as_secs_f64());
        self.results
            .add("join: all READY, s", begin.elapsed().as_secs_f64());
        // Handshakes leave memory that is given back a little later.
        tokio::time::sleep(Duration::from_secs(3)).await;
        let grown = self.pss()? - before;
        self.results.add(
            "memory per agent in the manager that holds its session, KiB",
            grown / count as f64,
        );
        Ok(())
    }

    /// Counts the agents whose node is READY.
    async fn ready(&self) -> Result<usize> {
        let mut ready = 0;
        let mut request = ListNodesRequest {
            page_size: 5_000,
            filters: Some(Filters {
                names: vec!["agent-".to_owned()],
                ..Filters::default()
            }),
            ..ListNodesRequest::default()
        };
        loop {
            let mut control = self.managers.control(1);
            let page = control.list_nodes(request.clone()).await?.into_inner();
            ready += page
                .nodes
                .iter()
                .filter(|node| node.status.as_ref().map(|s| s.state()) == Some(NodeState::Ready))
                .count();
            if page.next_page_token.is_empty() {
                break;
            }
            request.page_token = page.next_page_token;
        }
        Ok(ready)
    }

    /// Returns the total proportional set size of the managers, in KiB.
    fn pss(&self) -> Result<f64> {
        let mut sum = 0.0;
        for pid in self.managers.pids() {
            let text = std::fs::read_to_string(format!("/proc/{pid}/smaps_rollup"))?;
            let line = text.lines().find(|line| line.starts_with("Pss:"));
            let kib = line.and_then(|line| line.split_whitespace().nth(1));
            sum += kib.context("smaps_rollup")?.parse::<f64>()?;
        }
        Ok(sum)
    }

    /// Seconds of processor time so far: managers, agents.
    fn cpu(&self) -> Result<(f64, f64)> {
        let of = |pid: u32| -> Result<f64> {
            let text = std::fs::read_to_string(format!("/proc/{pid}/stat"))?;
            let rest = text.rsplit_once(") ").context("stat")?.1;
            let ticks: Vec<f64> = rest
                .split(' ')
                .skip(11)
                .take(2)
                .map(str::parse)
                .collect::<Result<_, _>>()?;
            Ok(ticks.iter().sum::<f64>() / 100.0)
        };
        let managers = self
            .managers
            .pids()
            .into_iter()
            .map(of)
            .sum::<Result<f64>>()?;
        Ok((managers, of(std::process::id())?))
    }

    async fn run_tasks(&mut self) -> Result<()> {
        let (tasks, replicas) = (self.args.tasks, self.args.replicas);
        let already = self.stats.assigned.load(Ordering::Relaxed);
        let cpu = self.cpu()?;
        let begin = Instant::now();
        let sizes = (0..tasks.div_ceil(replicas)).map(|at| replicas.min(tasks - at * replicas));
        let control = self.managers.control(1);
        futures::stream::iter(sizes.enumerate())
            .map(|(at, size)| {
                let mut control = control.clone();
                async move {
                    let request = service(format!("bulk-{at}"), size, None);
                    control.create_service(request).await.map(drop)
                }
            })
            .buffer_unordered(16)
            .try_collect::<()>()
            .await?;
        let called = begin.elapsed();
        self.until("all tasks are assigned", || {
            self.stats.assigned.load(Ordering::Relaxed) - already >= tasks
        })
        .await?;
        let assigned = begin.elapsed();
        self.until("all tasks are acknowledged", || self.unacknowledged() == 0)
            .await?;
        let acknowledged = begin.elapsed();
        let after = self.cpu()?;
        let each = |seconds: f64| seconds * 1e6 / tasks as f64;
        self.results
            .add("tasks: services created, s", called.as_secs_f64());
        self.results
            .add("tasks: all at their agents, s", assigned.as_secs_f64());
        self.results.add(
            "tasks: all RUNNING and acknowledged, s",
            acknowledged.as_secs_f64(),
        );
        self.results.add(
            "tasks/s, created to acknowledged",
            tasks as f64 / acknowledged.as_secs_f64(),
        );
        self.results.add(
            "processor time of the three managers per task, us",
            each(after.0 - cpu.0),
        );
        self.results.add(
            "processor time of the agents per task, us",
            each(after.1 - cpu.1),
        );
        Ok(())
    }

    async fn creations(&mut self) -> Result<()> {
        let count = self.args.creations;
        self.stats.watch_names.store(true, Ordering::Relaxed);
        let control = self.managers.control(1);
        let mut tick = tokio::time::interval(Duration::from_millis(10));
        let mut calls = Vec::with_capacity(count);
        for number in 0..count {
            tick.tick().await;
            let mut control = control.clone();
            calls.push(tokio::spawn(async move {
                let name = format!("one-{number}");
                let begin = Instant::now();
                let request = service(name.clone(), 1, None);
                control.create_service(request).await.map(|_| (name, begin))
            }));
        }
        let mut begun = Vec::with_capacity(count);
        for call in calls {
            begun.push(call.await??);
        }
        self.until("all of them are assigned", || {
            let at = self.stats.at.lock();
            begun.iter().all(|(name, _)| at.contains_key(name))
        })
        .await?;
        self.stats.watch_names.store(false, Ordering::Relaxed);
        let at = std::mem::take(&mut *self.stats.at.lock());
        let mut times: Vec<f64> = begun
            .iter()
            .map(|(name, begin)| at[name].saturating_duration_since(*begin).as_secs_f64() * 1e3)
            .collect();
        self.percentiles(
            "API call -> task at its agent, 100 creations/s, ms",
            &mut times,
        );
        self.until("all tasks are acknowledged", || self.unacknowledged() == 0)
            .await
    }

    fn percentiles(&mut self, name: &str, times: &mut [f64]) {
        times.sort_by(f64::total_cmp);
        let at = |part: f64| times[((times.len() - 1) as f64 * part).round() as usize];
        let (p50, p99, max) = (at(0.5), at(0.99), at(1.0));
        self.results.add(format!("{name}: p50"), p50);
        self.results.add(format!("{name}: p99"), p99);
        self.results.add(format!("{name}: max"), max);
    }

    async fn changes(&mut self) -> Result<()> {
        let mut control = self.managers.control(1);
        let network = control
            .create_network(CreateNetworkRequest {
                spec: Some(NetworkSpec {
                    annotations: Some(named("wide")),
                    driver: "overlay".into(),
                    ..NetworkSpec::default()
                }),
            })
            .await?
            .into_inner();
        let begin = Instant::now();
        let already = self.stats.assigned.load(Ordering::Relaxed);
        let before: std::collections::HashSet<_> = self.agents[0].tasks().into_iter().collect();
        let count = self.agents.len();
        let mut request = service("everywhere".into(), 0, Some(network.id));
        let spec = request.spec.get_or_insert_default();
        let placement = Placement {
            max_replicas: 1,
            ..Placement::default()
        };
        spec.task.get_or_insert_default().placement = Some(placement);
        let mut made = control.create_service(request).await?.into_inner().service;
        let step = STEP.max(count / STEPS_MAX);
        for replicas in (step..count + step).step_by(step) {
            let replicas = replicas.min(count) as u64;
            let now = made.take().context("the service that was written")?;
            let meta = now.meta.unwrap_or_default();
            let mut spec = now.spec.unwrap_or_default();
            spec.mode = Some(replicated(replicas));
            let update = UpdateServiceRequest {
                replace_route_options: true,
                service_id: now.id,
                version: meta.version.unwrap_or_default().index,
                spec: Some(spec),
            };
            made = Some(control.update_service(update).await?.into_inner());
            self.until("a task on every agent", || {
                self.stats.assigned.load(Ordering::Relaxed) - already >= replicas
            })
            .await?;
            self.until("all tasks are acknowledged", || self.unacknowledged() == 0)
                .await?;
        }
        self.results.add(
            "network on every agent, step by step: all RUNNING, s",
            begin.elapsed().as_secs_f64(),
        );
        let task = self.agents[0]
            .tasks()
            .into_iter()
            .find(|task| !before.contains(task));
        let task = task.context("the agent's task on the network")?;
        self.arrived(&mut control, &task).await?;
        let mut times = Vec::new();
        for round in 0..self.args.changes {
            let ready = round % 2 == 0;
            *self.stats.probe.lock() = Some(Probe {
                task: task.to_string(),
                ready,
                begun: Instant::now(),
                seen: Vec::with_capacity(count),
            });
            self.stats.probing.store(true, Ordering::Relaxed);
            self.agents[0].report_health(&task, ready);
            self.until("the change of an endpoint is on all agents", || {
                self.stats
                    .probe
                    .lock()
                    .as_ref()
                    .is_some_and(|probe| probe.seen.len() >= count)
            })
            .await?;
            let seen = self
                .stats
                .probe
                .lock()
                .take()
                .map(|probe| probe.seen)
                .unwrap_or_default();
            times.extend(seen.iter().map(|late| late.as_secs_f64() * 1e3));
        }
        self.stats.probing.store(false, Ordering::Relaxed);
        self.percentiles("endpoint change -> applied on an agent, ms", &mut times);
        Ok(())
    }

    /// Waits until all agents have received the updates from the task starts. As a barrier, marks
    /// `task` unhealthy and waits until every agent has reached that revision.
    async fn arrived(&self, control: &mut ControlClient<Channel>, task: &TaskId) -> Result<()> {
        self.agents[0].report_health(task, false);
        let begin = Instant::now();
        let revision = loop {
            ensure!(
                begin.elapsed() < Duration::from_secs(self.args.patience),
                "the report of an agent was not written within {} s",
                self.args.patience
            );
            let request = GetTaskRequest {
                r#ref: task.to_string(),
            };
            let now = control.get_task(request).await?.into_inner();
            if now.status.is_some_and(|status| !status.healthy) {
                break now.meta.unwrap_or_default().version.unwrap_or_default();
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        };
        self.until("all agents have received the pending updates", || {
            let behind = |agent: &SimulatedAgent| agent.revision() < revision.index;
            !self.agents.iter().any(behind)
        })
        .await
    }

    async fn steady(&mut self) -> Result<()> {
        let lost = self.stats.lost.load(Ordering::Relaxed);
        let cpu = self.cpu()?;
        let begin = Instant::now();
        let until = Duration::from_secs(self.args.minutes * 60);
        let mut least = usize::MAX;
        while begin.elapsed() < until {
            tokio::time::sleep(Duration::from_secs(10)).await;
            least = least.min(self.ready().await?);
        }
        let after = self.cpu()?;
        let seconds = begin.elapsed().as_secs_f64();
        let lost = self.stats.lost.load(Ordering::Relaxed) - lost;
        self.results.add(
            format!("{} min steady: sessions lost", self.args.minutes),
            lost as f64,
        );
        self.results.add("steady: least nodes READY", least as f64);
        self.results.add(
            "steady: cores used by the managers",
            (after.0 - cpu.0) / seconds,
        );
        self.results.add(
            "steady: cores used by the agents",
            (after.1 - cpu.1) / seconds,
        );
        ensure!(least >= self.args.agents, "only {least} nodes were READY");
        Ok(())
    }

    async fn restart(&mut self) -> Result<()> {
        self.managers.kill(MANAGERS)?;
        let begin = Instant::now();
        self.managers.start(MANAGERS)?;
        self.managers.serving(MANAGERS).await?;
        self.results.add(
            "a manager killed: started -> serving, s",
            begin.elapsed().as_secs_f64(),
        );
        self.agents.clear();
        for number in 1..=MANAGERS {
            self.managers.kill(number)?;
        }
        let begin = Instant::now();
        for number in 1..=MANAGERS {
            self.managers.start(number)?;
        }
        for number in 1..=MANAGERS {
            self.managers.serving(number).await?;
        }
        self.results.add(
            "all managers killed: started -> all serving, s",
            begin.elapsed().as_secs_f64(),
        );
        let mut control = self.managers.control(1);
        let created = control
            .create_service(service("after".into(), 1, None))
            .await;
        if let Err(error) = created {
            bail!("no write after the restart: {error}");
        }
        self.results.add(
            "all managers killed: started -> a write, s",
            begin.elapsed().as_secs_f64(),
        );
        Ok(())
    }
}
