//! Explains a service: its spec, autoscaling, job runs and replicas.

use swarm_manager::orchestrator::autoscale;
use swarm_manager::scheduler::volume_affinity::next_task;
use swarm_proto::cron::CronSchedule;
use swarm_proto::ports::IPV6_LABEL;
use swarm_proto::size;
use swarm_proto::v1::{ExplanationPart, Finding, RunState, Service, Usage};

use super::details::{details, nodes};
use super::{Explained, LogSource, bad, good, headline, spec};
use crate::display::{self, count, format_duration};
use crate::report::{Code, affects};
use crate::service_health::{Replica, ServiceHealth, service_health};
use crate::view::View;

/// Maximum number of distinct problems shown. Replicas with the same problem are grouped.
const PROBLEMS_SHOWN: usize = 4;
/// Maximum number of replica names per line.
const NAMES_SHOWN: usize = 5;

/// Explains a service.
pub(super) fn explain(view: &View<'_>, service: &Service, cause: Option<&Finding>) -> Explained {
    let health = service_health(view, service);
    let mut explained = Explained::default();
    let parts = &mut explained.explanation.parts;
    parts.push(spec::summary(view, service));
    parts.extend(autoscaling(view, service));
    parts.extend(run(view, service));
    if health.replicas.is_empty() && cause.and_then(Code::of) == Some(Code::NoSuitableNode) {
        let reasons = nodes(view, &next_task(service, 0));
        parts.push(bad("nodes", "no node is eligible", reasons));
    }
    parts.extend(ipv4_only_ports(view, service));
    add_problems(view, service, &health, &mut explained);
    let explanation = &mut explained.explanation;
    explanation.parts.extend(healthy_replicas(&health));
    explanation.summary = summary(service, &health, cause);
    service.name().clone_into(&mut explanation.name);
    explained
}

/// Words the verdict. If the cause keeps a replica from running, describes that replica.
fn summary(service: &Service, health: &ServiceHealth<'_>, cause: Option<&Finding>) -> String {
    let name = service.name();
    let Some(cause) = cause else {
        return match health.wanted {
            _ if service.is_job() => {
                format!("healthy: {name} is a job, and has no unresolved failure")
            }
            0 => format!("{name} has 0 desired tasks"),
            wanted => format!("healthy: {} as desired", count(wanted, "task")),
        };
    };
    let is_affected =
        |replica: &&Replica<'_>| replica.task().is_some_and(|task| affects(cause, &task.id));
    let replica = match Code::of(cause) {
        Some(Code::JobFailed | Code::NodeRestarted | Code::PathBroken) => None,
        _ => health
            .problems()
            .filter(is_affected)
            .min_by_key(|one| one.state.runs),
    };
    match (replica, &service.reason) {
        (_, Some(reason)) => format!("{name} is waiting: {}", reason.message),
        (Some(one), _) => format!("{}; {} {}", health.counts(), one.name, one.state.text),
        (None, None) => headline(name, &service.id, cause),
    }
}

/// Adds a section for each group of replicas that have the same problem, worst first.
fn add_problems(
    view: &View<'_>,
    service: &Service,
    health: &ServiceHealth<'_>,
    explained: &mut Explained,
) {
    let mut groups: Vec<(&Replica<'_>, Vec<String>)> = Vec::new();
    for replica in health.problems() {
        match groups
            .iter_mut()
            .find(|(first, _)| first.state == replica.state)
        {
            Some((_, names)) => names.push(replica.name.clone()),
            None => groups.push((replica, vec![replica.name.clone()])),
        }
    }
    groups.sort_by_key(|(first, _)| (first.state.runs, first.state.is_transient()));
    let parts = &mut explained.explanation.parts;
    for (first, names) in groups.iter().take(PROBLEMS_SHOWN) {
        let (lines, log) = details(view, &first.tasks, &first.state);
        // The finding of a failed job already has the log.
        if explained.log_source.is_none() && !service.is_job() {
            explained.log_source = log.map(|(node_id, task_id)| LogSource {
                node_id,
                task_id,
                part: parts.len(),
            });
        }
        let names = display::short_list(names, NAMES_SHOWN);
        parts.push(bad(names, &first.state.text, lines));
    }
    let omitted = groups.iter().skip(PROBLEMS_SHOWN);
    let omitted: usize = omitted.map(|(_, names)| names.len()).sum();
    if omitted > 0 {
        let (tasks, name) = (count(omitted, "task"), service.name());
        let text = format!("{tasks} with other problems: see `swarm service ps {name}`");
        parts.push(bad("more", text, Vec::new()));
    }
}

/// Builds the "running" section, which lists the healthy replicas.
fn healthy_replicas(health: &ServiceHealth<'_>) -> Option<ExplanationPart> {
    let healthy = health.replicas.iter().filter(|one| one.state.healthy);
    let mut lines: Vec<String> = healthy
        .map(|one| format!("{} {}", one.name, one.state.text))
        .collect();
    if lines.len() < 2 {
        return lines.pop().map(|only| good("running", only));
    }
    let total = lines.len();
    if total > NAMES_SHOWN {
        lines.truncate(NAMES_SHOWN);
        lines.push(format!("and {} more", total - NAMES_SHOWN));
    }
    let part = good("running", count(total, "task"));
    Some(ExplanationPart { lines, ..part })
}

/// Builds the "autoscale" section: the range, and the target and measured load per task.
fn autoscaling(view: &View<'_>, service: &Service) -> Option<ExplanationPart> {
    let spec = service.spec.as_ref()?;
    let range = spec.autoscale()?;
    let target = autoscale::target(spec, range);
    let measured = autoscale::measured(view.state, &service.id);
    // Formats the average over `tasks`, for each quantity that has a target.
    let show = |usage: Usage, tasks: u64| {
        let memory = i64::try_from(usage.memory_bytes / tasks).unwrap_or(i64::MAX);
        let percent = usage.nano_cpus / tasks / 10_000_000;
        let all = [
            (target.nano_cpus, format!("{percent} % of a CPU")),
            (
                target.memory_bytes,
                format!("{} of memory", size::show(memory)),
            ),
            (
                target.requests,
                format!("{} requests/s", usage.requests / tasks),
            ),
        ];
        let shown = all.into_iter().filter(|(target, _)| *target > 0);
        shown.map(|(_, text)| text).collect::<Vec<_>>().join(", ")
    };
    let load = match measured.containers {
        0 => "not measured yet".to_owned(),
        tasks => show(measured.sum.unwrap_or_default(), tasks.into()),
    };
    let mut part = good(
        "autoscale",
        format!("{}..{} replicas", range.min, range.max),
    );
    part.lines = vec![
        format!("target per task: {}", show(target, 1)),
        format!("load per task: {load}"),
    ];
    Some(part)
}

/// Builds the "run" section, which describes a job's latest run and its next scheduled one.
fn run(view: &View<'_>, service: &Service) -> Option<ExplanationPart> {
    let schedule = service.spec.as_ref()?.schedule.as_ref();
    let next = schedule.and_then(|schedule| CronSchedule::parse(schedule).ok()?.after(view.now));
    let mut part = match service.current_run().map(|run| (run.state(), run.number)) {
        Some((RunState::Running, number)) => good("run", format!("job run {number} is running")),
        Some((RunState::Failed, number)) => {
            bad("run", format!("job run {number} has failed"), Vec::new())
        }
        Some((_, number)) => good("run", format!("job run {number} has finished")),
        None if next.is_some() => good("run", "none yet"),
        None => return None,
    };
    part.lines.extend(next.map(|at| {
        let left = format_duration(at.saturating_sub(view.now));
        format!("next run in {left}, at {}", display::time_of_day(at))
    }));
    Some(part)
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
    let ports: Vec<String> = endpoint
        .ports
        .iter()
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
