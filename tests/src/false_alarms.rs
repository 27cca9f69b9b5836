//! Failure detection test: busy nodes must not be marked Down, and unreachable nodes must be.
//!
//! Saturates all cores at normal priority, slows disks, and pauses or partitions a node. Node
//! states come from a watch and elections from the managers' logs, so no transition is missed.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{fmt, fs};

use anyhow::{Context as _, Result, ensure};
use parking_lot::Mutex;
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use swarm_lab::{Lab, host_dir, wait_until};
use swarm_proto::v1::{
    ListNodesRequest, NodeState, NodeStatus, ObjectKind, WatchAction, WatchRequest, object,
};

use crate::cluster::{WAIT_TIMEOUT, busybox};
use crate::cpu_load::CpuLoad;
use crate::linearizability::history::ClientId;
use crate::linearizability::nemesis::leader;
use crate::linearizability::workload::{Client, Shared, connect};

/// Clients that write while disks stall.
const CLIENTS: u16 = 6;
/// Deadline for marking an unreachable node Down.
pub const DETECTION_DEADLINE: Duration = Duration::from_secs(5);

/// Durations of the test phases.
#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// Duration of the phase with all cores busy.
    pub busy: Duration,
    /// Duration of each slow-disk phase: first on a follower, then on the leader.
    pub stalled: Duration,
    /// Delay added to each sync in those phases.
    pub stall: Duration,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            busy: Duration::from_secs(600),
            stalled: Duration::from_secs(30),
            stall: Duration::from_millis(500),
        }
    }
}

/// Observations from one run.
#[derive(Debug, Default)]
pub struct Report {
    /// Load averages of the machine, by phase.
    pub loads: Vec<(String, String)>,
    /// Nodes marked Down during the busy phase.
    pub down: Vec<String>,
    /// Elections during the busy phase.
    pub elections: usize,
    /// Time until a paused or partitioned node was marked Down.
    pub silences: Vec<(String, Duration)>,
    /// Elections while a follower's disk stalled.
    pub stalled_follower: usize,
    /// Elections while the leader's disk stalled.
    pub stalled_leader: usize,
    /// Operations completed with a slow disk on a follower and on the leader.
    pub writes: (u64, u64),
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (when, load) in &self.loads {
            writeln!(f, "load average {when}: {load}")?;
        }
        writeln!(
            f,
            "busy: {} nodes marked Down {:?}, {} elections",
            self.down.len(),
            self.down,
            self.elections
        )?;
        for (how, time) in &self.silences {
            writeln!(f, "{how}: Down after {:.2} s", time.as_secs_f64())?;
        }
        write!(
            f,
            "stalled disk of a follower: {} elections, {} operations answered; of the leader: {} elections, {} operations answered",
            self.stalled_follower, self.writes.0, self.stalled_leader, self.writes.1
        )
    }
}

impl Report {
    /// Returns the report if failure detection behaved correctly.
    ///
    /// # Errors
    /// Fails on the first violated expectation; the error includes the report.
    pub fn verdict(self) -> Result<Self> {
        ensure!(self.down.is_empty(), "a busy node was marked Down:\n{self}");
        ensure!(self.elections == 0, "a busy leader was lost:\n{self}");
        ensure!(
            self.silences
                .iter()
                .all(|(_, time)| *time < DETECTION_DEADLINE),
            "an unreachable node was marked Down too late:\n{self}"
        );
        ensure!(
            self.stalled_follower == 0,
            "a follower's slow disk cost an election:\n{self}"
        );
        ensure!(
            self.stalled_leader <= 1,
            "a leader's slow disk cost more than one election:\n{self}"
        );
        ensure!(
            self.writes.0 > 0 && self.writes.1 > 0,
            "nothing was written while a disk stalled:\n{self}"
        );
        Ok(self)
    }
}

/// Node states from a watch, by host name.
#[derive(Default)]
struct States {
    now: BTreeMap<String, NodeState>,
    /// Every change, in order.
    changes: Vec<(Instant, String, NodeState)>,
}

/// Follows the nodes' states at a manager until it is aborted.
async fn watch_nodes(host: u16, states: Arc<Mutex<States>>) {
    let mut resume_from = 0;
    let mut names: BTreeMap<String, String> = BTreeMap::new();
    loop {
        let followed = follow(host, &states, &mut names, &mut resume_from).await;
        tracing::debug!(?followed, "the watch of the nodes has ended");
        // Back off before reconnecting.
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

async fn follow(
    host: u16,
    states: &Mutex<States>,
    names: &mut BTreeMap<String, String>,
    resume_from: &mut u64,
) -> Result<()> {
    let mut api = connect(host);
    let listed = api.list_nodes(ListNodesRequest::default()).await?;
    for node in listed.into_inner().nodes {
        names.insert(node.id, node.description.unwrap_or_default().hostname);
    }
    let request = WatchRequest {
        kinds: vec![ObjectKind::Node.into()],
        resume_from: *resume_from,
        ..Default::default()
    };
    let mut stream = api.watch(request).await?.into_inner();
    while let Some(message) = stream.message().await? {
        for event in message.events {
            let action = event.action();
            let Some(object::Object::Node(node)) = event.object.and_then(|object| object.object)
            else {
                continue;
            };
            let name = names.get(&node.id).cloned().unwrap_or(node.id);
            let state = match action {
                WatchAction::Remove => continue,
                _ => node
                    .status
                    .as_ref()
                    .map_or(NodeState::Unknown, NodeStatus::state),
            };
            let mut states = states.lock();
            if states.now.insert(name.clone(), state) != Some(state) {
                states.changes.push((Instant::now(), name, state));
            }
        }
        *resume_from = message.index.max(*resume_from);
    }
    Ok(())
}

/// The starting offset in each host's log, for counting elections.
pub(crate) struct Logs(BTreeMap<String, usize>);

impl Logs {
    pub(crate) fn from_now(lab: &Lab) -> Self {
        let length = |host: &String| read_log(host).len();
        Self(
            lab.hosts()
                .into_iter()
                .map(|host| {
                    let length = length(&host);
                    (host, length)
                })
                .collect(),
        )
    }

    /// Counts how often a node was marked Down since the starting offsets.
    pub(crate) fn downs(&self) -> usize {
        let count = |(host, &from): (&String, &usize)| {
            let log = read_log(host);
            log.get(from..)
                .unwrap_or_default()
                .matches(NodeState::Down.as_str_name())
                .count()
        };
        self.0.iter().map(count).sum()
    }

    /// Counts the terms in which a leader was elected since the starting offsets.
    pub(crate) fn elections(&self) -> usize {
        let mut terms: Vec<String> = Vec::new();
        for (host, &from) in &self.0 {
            let log = read_log(host);
            for line in log.get(from..).unwrap_or_default().lines() {
                if line.contains("raft leadership") && line.contains("is_leader=true") {
                    let term = line.split("term=").nth(1).unwrap_or_default();
                    terms.push(term.split(' ').next().unwrap_or_default().to_owned());
                }
            }
        }
        terms.sort();
        terms.dedup();
        terms.len()
    }
}

fn read_log(host: &str) -> String {
    fs::read_to_string(host_dir(host).join("swarmd.log")).unwrap_or_default()
}

fn load() -> String {
    fs::read_to_string("/proc/loadavg")
        .unwrap_or_default()
        .split(' ')
        .take(3)
        .collect::<Vec<_>>()
        .join(" ")
}

/// Runs all parts against a cluster whose last host is a worker.
///
/// # Errors
/// Fails if a lab operation fails. False alarms are recorded in the report instead.
pub fn run(lab: &mut Lab, options: &Options) -> Result<Report> {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()?;
    // Connections belong to the runtime in whose context they are made.
    let _context = runtime.enter();
    let states = Arc::new(Mutex::new(States::default()));
    runtime.spawn(watch_nodes(1, states.clone()));
    let hosts = lab.hosts();
    wait_until(
        WAIT_TIMEOUT,
        "the watch has said that all are Ready",
        || {
            let states = states.lock();
            let ready = states
                .now
                .values()
                .filter(|state| **state == NodeState::Ready);
            Ok((ready.count() == hosts.len()).then_some(()))
        },
    )?;
    let mut report = Report::default();
    report.loads.push(("before".into(), load()));
    let cpu_load = CpuLoad::start()?;

    let logs = Logs::from_now(lab);
    let from = states.lock().changes.len();
    // This sleep is the busy phase itself.
    std::thread::sleep(options.busy);
    report.loads.push(("when busy".into(), load()));
    report.elections = logs.elections();
    report.down = states.lock().changes[from..]
        .iter()
        .filter(|(_, _, state)| *state != NodeState::Ready)
        .map(|(_, name, state)| format!("{name} {}", state.as_str_name()))
        .collect();

    silences(lab, &states, &mut report)?;
    stalls(lab, &runtime, options, &mut report)?;
    report.loads.push(("at the end".into(), load()));
    drop(cpu_load);
    Ok(report)
}

/// Measures how quickly the worker is marked Down when paused and when partitioned.
fn silences(lab: &Lab, states: &Mutex<States>, report: &mut Report) -> Result<()> {
    let victim = lab.hosts().pop().context("a lab has hosts")?;
    let others: Vec<String> = lab
        .hosts()
        .into_iter()
        .filter(|host| *host != victim)
        .collect();
    for how in ["SIGSTOP", "cut off"] {
        let from = states.lock().changes.len();
        let silent = Instant::now();
        if how == "SIGSTOP" {
            lab.pause(&victim)?;
        } else {
            for other in &others {
                lab.cut(&victim, other)?;
            }
        }
        let down = wait_until(
            WAIT_TIMEOUT,
            &format!("{victim} is Down after {how}"),
            || {
                let states = states.lock();
                let found = states.changes[from..]
                    .iter()
                    .find(|(_, name, state)| *name == victim && *state == NodeState::Down);
                Ok(found.map(|(at, ..)| *at))
            },
        )?;
        report
            .silences
            .push((format!("{victim} {how}"), down - silent));
        if how == "SIGSTOP" {
            lab.resume(&victim)?;
        } else {
            lab.heal()?;
        }
        wait_until(WAIT_TIMEOUT, &format!("{victim} is Ready again"), || {
            let ready = states.lock().now.get(&victim) == Some(&NodeState::Ready);
            Ok(ready.then_some(()))
        })?;
    }
    Ok(())
}

/// The disk of a follower stalls, then the leader's, while clients write.
fn stalls(
    lab: &Lab,
    runtime: &tokio::runtime::Runtime,
    options: &Options,
    report: &mut Report,
) -> Result<()> {
    for of_leader in [false, true] {
        let leads = leader(lab)?;
        let host = if of_leader {
            leads
        } else {
            ["h1", "h2", "h3"]
                .into_iter()
                .find(|host| *host != leads)
                .unwrap_or("h1")
                .to_owned()
        };
        let shared = Shared::new(&[], busybox());
        let clients: Vec<_> = (0..CLIENTS)
            .map(|client| {
                let client_id = ClientId {
                    client,
                    host: 1 + client % 3,
                };
                let random = StdRng::seed_from_u64(u64::from(client));
                runtime.spawn(Client::new(client_id).run(shared.clone(), random))
            })
            .collect();
        let logs = Logs::from_now(lab);
        lab.slow_disk(&host, options.stall)?;
        std::thread::sleep(options.stalled);
        let elections = logs.elections();
        lab.heal()?;
        shared.stop();
        runtime.block_on(async {
            for client in clients {
                client.await.context("a client panicked")?;
            }
            anyhow::Ok(())
        })?;
        let answered = shared
            .counts
            .answered
            .load(std::sync::atomic::Ordering::Relaxed);
        if of_leader {
            (report.stalled_leader, report.writes.1) = (elections, answered);
        } else {
            (report.stalled_follower, report.writes.0) = (elections, answered);
        }
    }
    Ok(())
}
