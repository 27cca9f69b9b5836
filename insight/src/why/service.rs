//! Explains a service: its spec, update status, ports and unhealthy replicas.

use std::collections::BTreeMap;
use std::sync::Arc;

use swarm_manager::clock::since_epoch;
use swarm_manager::orchestrator::view::{created_at, ended_by_itself, is_wanted};
use swarm_proto::ports::IPV6_LABEL;
use swarm_proto::v1::service_mode::Mode;
use swarm_proto::v1::{
    ExplanationPart, PublishMode, RunState, Service, Task, TaskState, UpdateState,
};
use swarm_proto::volume_record::EMPTY_COPY;

use super::slot::{ReplicaState, by_age, details, ending, next_task, nodes, replica_state};
use super::volume::doubtful_copies;
use super::{Explained, LogSource, View, advice_for, bad, good, spec};
use crate::display::{self, count};

/// Maximum number of distinct problems shown. Replicas with the same problem are grouped.
const PROBLEMS_SHOWN: usize = 4;
/// Maximum number of replica names per line.
const NAMES_SHOWN: usize = 5;

/// The health of a service's replicas.
#[derive(Debug, Default)]
pub struct ServiceHealth<'a> {
    /// Number of replicas that should run at the same time.
    pub wanted: usize,
    /// Number of replicas that have a running task.
    pub running: usize,
    /// All replicas, ordered by slot.
    pub replicas: Vec<Replica<'a>>,
}

/// One replica: a slot of a service, or a node's instance of a global service.
#[derive(Debug)]
pub struct Replica<'a> {
    /// The display name, such as "web.1".
    pub name: String,
    /// The replica's current state.
    pub state: ReplicaState,
    /// The replica's current and past tasks, oldest first.
    pub tasks: Vec<&'a Arc<Task>>,
}

impl<'a> ServiceHealth<'a> {
    /// Returns the unhealthy replicas.
    pub(crate) fn problems(&self) -> impl Iterator<Item = &Replica<'a>> {
        self.replicas
            .iter()
            .filter(|replica| !replica.state.healthy)
    }

    /// Returns the worst unhealthy replica, preferring one that is not running.
    #[must_use]
    pub fn worst(&self) -> Option<&Replica<'a>> {
        let not_running = self.problems().find(|replica| !replica.state.runs);
        not_running.or(self.problems().next())
    }
}

/// Computes the state of each of a service's replicas.
#[must_use]
pub fn service_health<'a>(view: &View<'a>, service: &'a Service) -> ServiceHealth<'a> {
    let mode = service.spec.as_ref().and_then(|spec| spec.mode);
    let run = service.current_run().map_or(0, |run| run.number);
    let mut replicas: BTreeMap<(u64, &str), Vec<&Arc<Task>>> = BTreeMap::new();
    let is_global = matches!(
        mode.and_then(|mode| mode.mode),
        Some(Mode::Global(_) | Mode::GlobalJob(_))
    );
    let wanted = match mode.and_then(|mode| mode.mode) {
        Some(Mode::Replicated(mode)) => mode.replicas.unwrap_or(1),
        Some(Mode::ReplicatedJob(job)) => job.at_once(),
        Some(Mode::Global(_) | Mode::GlobalJob(_)) => 0,
        None => 1,
    };
    for task in view.state.tasks_of_service(&service.id) {
        let node = if task.slot == 0 { &*task.node_id } else { "" };
        if task.run == run && (task.slot == 0) == is_global {
            replicas.entry((task.slot, node)).or_default().push(task);
        }
    }
    let is_job = service.spec.as_ref().is_some_and(|spec| spec.is_job());
    if is_global || is_job {
        // For global services and jobs, ignore slots in which no task is meant to run any more.
        replicas.retain(|_, tasks| tasks.iter().any(|task| is_wanted(task)));
    } else {
        replicas.retain(|(slot, _), _| *slot <= wanted);
        for slot in 1..=wanted.min(10_000) {
            replicas.entry((slot, "")).or_default();
        }
    }
    let mut health = ServiceHealth {
        wanted: match is_global {
            true => replicas.len(),
            false => usize::try_from(wanted).unwrap_or(usize::MAX),
        },
        ..ServiceHealth::default()
    };
    for ((slot, node), tasks) in replicas {
        let tasks = by_age(tasks);
        let current_state = replica_state(view, &tasks);
        let name = match slot {
            0 => format!("{}.{}", service.name(), display::host(view.state, node)),
            slot => format!("{}.{slot}", service.name()),
        };
        health.running += usize::from(current_state.runs);
        health.replicas.push(Replica {
            name,
            state: current_state,
            tasks,
        });
    }
    health
}

/// An update that was paused or rolled back.
pub(crate) struct InterruptedUpdate {
    /// The description, such as "the update was paused: No such image: …".
    pub text: String,
    /// Whether the update was rolled back, in which case no immediate action is needed.
    pub rolled_back: bool,
}

/// Describes the last update if it was paused or rolled back.
pub(crate) fn stopped(view: &View<'_>, service: &Service) -> Option<InterruptedUpdate> {
    let status = service.update_status.as_ref()?;
    let (what, rolled_back) = match status.state() {
        UpdateState::Paused => ("the update was paused", false),
        UpdateState::RollbackPaused => ("the rollback was paused", false),
        UpdateState::RollbackCompleted => ("the last update was rolled back", true),
        _ => return None,
    };
    // The status message names the failed task but not the cause, so find that task's error.
    let is_named =
        |task: &Task| status.message.contains(&task.id) && task.state() > TaskState::Running;
    // After a rollback, the status message names no task. Look instead for a task that was created
    // after the rolled-back update began and has failed.
    let before = service.history.last().filter(|_| rolled_back);
    let began = before
        .and_then(|before| before.since.as_ref())
        .map(since_epoch);
    let was_rolled_back = |task: &Task| {
        began.is_some_and(|began| created_at(task) >= began)
            && task.spec_version != service.spec_version
            && ended_by_itself(task)
    };
    let mut tasks = view.state.tasks_of_service(&service.id);
    let failed = tasks.find(|task| is_named(task) || was_rolled_back(task));
    let why = match failed {
        Some(task) => ending(task).1,
        None if status.message == "rollback completed" => String::new(),
        None => status.message.clone(),
    };
    let why = if why.is_empty() {
        why
    } else {
        format!(": {why}")
    };
    let completed = status.completed_at.as_ref().filter(|_| rolled_back);
    let when = completed.map_or_else(String::new, |at| {
        format!(" ({})", display::ago(at, view.now))
    });
    Some(InterruptedUpdate {
        text: format!("{what}{why}{when}"),
        rolled_back,
    })
}

/// Builds the "update" section of an explanation if an update is in progress, paused or rolled
/// back.
fn update(view: &View<'_>, service: &Service) -> Option<ExplanationPart> {
    if let Some(stopped) = stopped(view, service) {
        return Some(bad("update", stopped.text, Vec::new()));
    }
    let status = service.update_status.as_ref()?;
    let word = match status.state() {
        UpdateState::Updating => "in progress",
        UpdateState::RollbackStarted => "rolling back",
        _ => return None,
    };
    let is_this = status.spec_version == service.spec_version;
    is_this.then(|| bad("update", word, Vec::new()))
}

/// Describes each published port that a node cannot serve because another program uses it.
pub(crate) fn closed_ports(view: &View<'_>, service: &Service) -> Vec<String> {
    let ports = service.endpoint.iter().flat_map(|endpoint| &endpoint.ports);
    let ports = ports.filter(|port| port.publish_mode() == PublishMode::Ingress);
    let mut closed = Vec::new();
    for port in ports {
        for node in view.state.nodes() {
            if let Some(program) = node.program_at(port) {
                closed.push(format!(
                    "port {}/{} is not open on {}: in use by {}",
                    port.published_port,
                    port.protocol().word(),
                    node.hostname(),
                    program.holder()
                ));
            }
        }
    }
    closed
}

/// Builds a note on ports that are closed to IPv6 clients although nodes use IPv6 among themselves,
/// and may thus have no IPv4 address.
fn ipv4_only_ports(view: &View<'_>, service: &Service) -> Option<ExplanationPart> {
    let is_ipv6 = |addr: &String| addr.contains(':');
    let mut descriptions = view
        .state
        .nodes()
        .filter_map(|node| node.description.as_ref());
    let endpoint = service.endpoint.as_ref()?;
    let mut tasks = view.state.tasks_of_service(&service.id);
    let ports: Vec<String> = (endpoint.ports.iter())
        .filter(|port| port.address.is_empty() && !port.dual_stack)
        .map(|port| format!("{}/{}", port.published_port, port.protocol().word()))
        .collect();
    let applies = !ports.is_empty()
        && descriptions.any(|known| is_ipv6(&known.data_path_addr))
        && !tasks.any(|task| {
            task.networks
                .iter()
                .flat_map(|one| &one.addresses)
                .any(is_ipv6)
        });
    applies.then(|| {
        let (ports, name) = (ports.join(", "), service.name());
        good("ports", format!(
            "IPv4 only: {ports}; for IPv6 clients, run `swarm service update --label-add {IPV6_LABEL}=true {name}`"
        ))
    })
}

/// Builds the "run" section of an explanation, which describes a job's latest run.
fn run(service: &Service) -> Option<ExplanationPart> {
    let run = service.current_run()?;
    Some(match run.state() {
        RunState::Running => good("run", format!("job run {} is running", run.number)),
        RunState::Failed => bad(
            "run",
            format!("job run {} has failed", run.number),
            Vec::new(),
        ),
        _ => good("run", format!("job run {} has finished", run.number)),
    })
}

/// A group of replicas in the same state: their names, the state, and the first replica's tasks.
type ProblemGroup<'a, 'b> = (Vec<String>, &'b ReplicaState, &'b [&'a Arc<Task>]);

/// Explains a service.
pub(super) fn explain(view: &View<'_>, service: &Arc<Service>) -> Explained {
    let name = service.name().to_owned();
    let health = service_health(view, service);
    let mut explained = Explained::default();
    let explanation = &mut explained.explanation;
    explanation.parts.push(spec::summary(view, service));
    explanation.parts.extend(run(service));
    explanation.parts.extend(update(view, service));
    let mode = service.spec.as_ref().and_then(|spec| spec.mode?.mode);
    let fits_nowhere = matches!(mode, Some(Mode::Global(_))) && health.wanted == 0;
    if fits_nowhere {
        explanation.parts.push(bad(
            "nodes",
            "no node is eligible",
            nodes(view, &next_task(service)),
        ));
    }
    let closed = closed_ports(view, service);
    if !closed.is_empty() {
        explanation
            .parts
            .push(bad("ports", "not open on every node", closed.clone()));
        explanation.advice.push(advice_for("port-taken", &name, ""));
    }
    explanation.parts.extend(ipv4_only_ports(view, service));
    let doubtful = doubtful_copies(view.state, service);
    for copy in &doubtful {
        explanation
            .parts
            .push(bad("volume", &copy.text, Vec::new()));
        explanation.advice.push(copy.advice.clone());
    }
    let worst = health.worst();
    let held = stopped(view, service).filter(|stopped| !stopped.rolled_back);
    if held.is_some() {
        explanation.advice.push(format!(
            "run `swarm service rollback {name}` to restore the previous version, or update the service again"
        ));
    }
    explanation.summary = match (&service.reason, worst) {
        (Some(reason), _) => format!("{name} is waiting: {}", reason.message),
        (
            None,
            Some(Replica {
                name: task,
                state: current_state,
                ..
            }),
        ) => {
            let running = health.running;
            format!(
                "{running} of {} running; {task} {}",
                health.wanted, current_state.text
            )
        }
        (None, None) if fits_nowhere => format!("{name} has no task: no node is eligible"),
        (None, None) if !doubtful.is_empty() => format!("{name} {}", doubtful[0].text),
        (None, None) if health.wanted == 0 => format!("{name} has 0 desired tasks"),
        (None, None) if !closed.is_empty() => format!("all tasks are running, but {}", closed[0]),
        (None, None) if held.is_some() => {
            let held = held.as_ref().map_or("", |held| &held.text);
            format!("{} running, but {held}", count(health.wanted, "task"))
        }
        (None, None) => format!("healthy: {} as desired", count(health.wanted, "task")),
    };
    explanation.well = service.reason.is_none()
        && worst.is_none()
        && closed.is_empty()
        && held.is_none()
        && doubtful.is_empty();
    explanation.code = match (&service.reason, worst) {
        (Some(reason), _) => reason.code.clone(),
        (None, Some(replica)) => replica.state.code.clone(),
        (None, None) if !doubtful.is_empty() => EMPTY_COPY.to_owned(),
        (None, None) if !closed.is_empty() => "port-taken".to_owned(),
        (None, None) if held.is_some() => "update-stopped".to_owned(),
        (None, None) => String::new(),
    };
    // Group replicas by problem, worst first.
    let mut problems: Vec<ProblemGroup<'_, '_>> = Vec::new();
    for Replica {
        name: task,
        state: current_state,
        tasks,
    } in health.problems()
    {
        match problems
            .iter_mut()
            .find(|(_, known, _)| *known == current_state)
        {
            Some((names, _, _)) => names.push(task.clone()),
            None => problems.push((vec![task.clone()], current_state, tasks)),
        }
    }
    problems
        .sort_by_key(|(_, current_state, _)| (current_state.runs, current_state.is_transient()));
    let omitted: usize = (problems.iter().skip(PROBLEMS_SHOWN))
        .map(|(names, _, _)| names.len())
        .sum();
    for (names, current_state, tasks) in problems.into_iter().take(PROBLEMS_SHOWN) {
        let (lines, log_source) = details(view, tasks, current_state);
        if explained.log_source.is_none() {
            explained.log_source = log_source.map(|(node_id, task_id)| LogSource {
                node_id,
                task_id,
                part: explanation.parts.len(),
            });
        }
        explanation.parts.push(bad(
            display::short_list(&names, NAMES_SHOWN),
            &current_state.text,
            lines,
        ));
        let advice = advice_for(&current_state.code, &name, &current_state.text);
        if !advice.is_empty() && !explanation.advice.contains(&advice) {
            explanation.advice.push(advice);
        }
    }
    if omitted > 0 {
        let text = format!(
            "{} with other problems: see `swarm service ps {name}`",
            count(omitted, "task")
        );
        explanation.parts.push(bad("more", text, Vec::new()));
    }
    if let Some(reason) = &service.reason {
        let advice = advice_for(&reason.code, &name, &reason.message);
        if !explanation.advice.contains(&advice) {
            explanation.advice.push(advice);
        }
    }
    let healthy = health
        .replicas
        .iter()
        .filter(|replica| replica.state.healthy);
    let healthy: Vec<String> = healthy
        .map(|replica| format!("{} {}", replica.name, replica.state.text))
        .collect();
    if let [only] = &healthy[..] {
        explanation.parts.push(good("running", only.clone()));
    } else if !healthy.is_empty() {
        let mut part = good("running", count(healthy.len(), "task"));
        part.lines = healthy.iter().take(NAMES_SHOWN).cloned().collect();
        if healthy.len() > NAMES_SHOWN {
            part.lines
                .push(format!("and {} more", healthy.len() - NAMES_SHOWN));
        }
        explanation.parts.push(part);
    }
    explanation.name = name;
    explained
}

/// Returns whether a task is running and should keep running.
pub(crate) fn is_running(task: &Task) -> bool {
    task.state() == TaskState::Running && is_wanted(task)
}
