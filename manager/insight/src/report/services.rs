//! Findings about services. Replicas whose problem has the same cause share one finding.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use swarm_manager::orchestrator::view::{is_lost, updated_at};
use swarm_manager::scheduler::volume_affinity::next_task;
use swarm_proto::v1::service_mode::Mode;
use swarm_proto::v1::{PublishMode, Service, Severity, Task};
use swarm_store::State;

use super::attribution::{self, Cause};
use super::code::Code;
use super::findings::{Findings, Handle};
use super::{advice, jobs, objects, updates};
use crate::facts::Facts;
use crate::replica::{exit_code, failures, restarts_in_a_row};
use crate::service_health::{Replica, ServiceHealth, eligible_nodes, service_health};
use crate::view::View;

/// Maximum number of logs fetched for one report.
const LOGS_MAX: usize = 16;

/// The unhealthy replicas of a service that have one cause.
struct Group<'a> {
    cause: Cause,
    /// The severity of the worst replica, which comes first.
    severity: Severity,
    replicas: Vec<&'a Replica<'a>>,
}

/// Reports unhealthy services. Returns the total number of running replicas.
pub(super) fn check(view: &View<'_>, facts: &Facts, found: &mut Findings) -> usize {
    let state = view.state;
    let services = state
        .services()
        .map(|one| (&**one, service_health(view, one)));
    let mut services: Vec<(&Service, ServiceHealth<'_>)> = services.collect();
    let awaited: BTreeMap<&str, &str> = services
        .iter()
        .filter_map(|(service, health)| {
            let other = health
                .problems()
                .find_map(|one| attribution::dependency(state, one))?;
            Some((service.id.as_str(), other.id.as_str()))
        })
        .collect();
    // Check each service after the one that it waits for. The bound ends a cycle.
    services.sort_by_cached_key(|(service, _)| {
        let chain = std::iter::successors(awaited.get(service.id.as_str()), |id| awaited.get(**id));
        (chain.take(awaited.len()).count(), service.name().to_owned())
    });
    // The finding that keeps each service from running, by service ID.
    let mut blockers: BTreeMap<&str, Handle> = BTreeMap::new();
    let skipped = state.rehearsal().map(|it| it.skipped()).unwrap_or_default();
    for (service, health) in services
        .iter()
        .filter(|(it, _)| !skipped.contains_key(it.name()))
    {
        let inherited = awaited
            .get(service.id.as_str())
            .and_then(|id| blockers.get(id).copied());
        let causes = check_service(view, facts, service, health, inherited, found);
        let worst = causes.into_iter().max_by_key(|one| found[*one].severity());
        if let Some(worst) = worst.filter(|one| found[*one].severity() > Severity::Note) {
            blockers.insert(&service.id, worst);
        }
        closed_ports(state, service, found);
    }
    services.iter().map(|(_, health)| health.running).sum()
}

/// Reports the problems of one service, and returns the findings that keep replicas from running.
/// `inherited` is the finding of the service that it is waiting for.
fn check_service(
    view: &View<'_>,
    facts: &Facts,
    service: &Service,
    health: &ServiceHealth<'_>,
    inherited: Option<Handle>,
    found: &mut Findings,
) -> Vec<Handle> {
    let state = view.state;
    let job = jobs::check(state, facts, service, found);
    let is_updating = updates::is_in_progress(service) && updates::held(view, service).is_none();
    let mut causes: Vec<Handle> = job.into_iter().collect();
    causes.extend(without_replicas(view, service, health, found));
    let reclassify = |cause: Cause, replica: &Replica<'_>| match (cause, job, inherited) {
        (Cause::Own(code), Some(job), _) if code.is_failure() || code == Code::Starting => {
            Cause::External(job)
        }
        (Cause::Own(_), _, Some(other)) if attribution::dependency(state, replica).is_some() => {
            Cause::External(other)
        }
        (Cause::Own(Code::Starting), ..) if is_updating => Cause::Own(Code::Updating),
        _ => cause,
    };
    for group in groups(view, facts, health, reclassify, found) {
        let first = group.replicas[0];
        let text = format!("{}; {}: {}", health.counts(), first.name, first.state.brief);
        let finding = match group.cause {
            Cause::External(finding) if Some(finding) == job => finding,
            Cause::External(finding) => {
                // The scheduler's message may offer to abandon volumes, which a drain does not call for.
                let text = match found[finding].code {
                    Code::Drained | Code::Paused => {
                        format!("{}; {} fits on no other node", health.counts(), first.name)
                    }
                    _ => text,
                };
                found[finding].effect_on(service, &text);
                found[finding].raise(group.severity);
                finding
            }
            Cause::Own(code) => add_own(facts, service, &group, code, text, found),
        };
        for task in group.replicas.iter().filter_map(|replica| replica.task()) {
            found[finding].affects_task(state, task);
        }
        causes.push(finding);
    }
    if is_updating && causes.is_empty() {
        let text = format!("{}; an update is in progress", health.counts());
        let advice = advice::for_replicas(Code::Updating, service.name(), &Default::default());
        found.add(Code::Updating, objects::service(service), text, advice);
    }
    if causes.is_empty() {
        causes.extend(jobs::overdue(service, found));
    }
    let mut own = causes.iter().copied().filter(|one| Some(*one) != inherited);
    let failure = own.find(|one| found[*one].code.is_failure());
    updates::check(view, service, failure, found);
    for &cause in causes.iter().filter(|one| Some(**one) != inherited) {
        if found[cause].code.is_failure() || Some(cause) == job {
            updates::offer_rollback(view, service, &mut found[cause]);
        }
    }
    causes
}

/// Adds the finding for replicas whose problem lies in their own service, with the end of a failed
/// task's log.
fn add_own(
    facts: &Facts,
    service: &Service,
    group: &Group<'_>,
    code: Code,
    text: String,
    found: &mut Findings,
) -> Handle {
    let first = group.replicas[0];
    let advice = advice::for_replicas(code, service.name(), &first.state.diagnosis);
    let finding = found.add(code, objects::service(service), text, advice);
    found[finding].set_severity(group.severity);
    let restarts = first
        .task()
        .map_or(0, |task| restarts_in_a_row(task, &first.tasks));
    if code.is_failure() && restarts > 1 {
        found[finding].detail(format!("{}: {restarts} restarts in a row", first.name));
    }
    let mut failed = group.replicas.iter().flat_map(|one| failures(&one.tasks));
    let log = failed
        .find_map(|task| facts.log(task))
        .filter(|_| code.is_failure());
    for line in log.into_iter().flatten() {
        found[finding].detail(format!("| {line}"));
    }
    finding
}

/// Groups the unhealthy replicas by cause.
fn groups<'a>(
    view: &View<'_>,
    facts: &Facts,
    health: &'a ServiceHealth<'a>,
    reclassify: impl Fn(Cause, &Replica<'_>) -> Cause,
    found: &mut Findings,
) -> Vec<Group<'a>> {
    let mut groups: Vec<Group<'a>> = Vec::new();
    // Attributing a new replica that fits nowhere visits every node, so do that once per message.
    let mut unplaced = BTreeMap::new();
    for replica in health.problems() {
        let mut attribute = || attribution::of_replica(view, facts, replica, found);
        let (cause, severity) = match &replica.tasks[..] {
            [_] if replica.state.code == Code::NoSuitableNode.as_str() => *unplaced
                .entry(&replica.state.brief)
                .or_insert_with(attribute),
            _ => attribute(),
        };
        let cause = reclassify(cause, replica);
        match groups.iter_mut().find(|group| group.cause == cause) {
            Some(group) if severity > group.severity => {
                group.severity = severity;
                group.replicas.insert(0, replica);
            }
            Some(group) => group.replicas.push(replica),
            None => groups.push(Group {
                cause,
                severity,
                replicas: vec![replica],
            }),
        }
    }
    groups
}

/// Reports the problems that no replica shows: a service without a virtual IP, and a global service
/// for which no node is eligible.
fn without_replicas(
    view: &View<'_>,
    service: &Service,
    health: &ServiceHealth<'_>,
    found: &mut Findings,
) -> Option<Handle> {
    let is_global = match service.spec.as_ref()?.mode.and_then(|mode| mode.mode) {
        Some(Mode::Global(_)) => true,
        Some(Mode::GlobalJob(_)) => service
            .current_run()
            .is_some_and(|run| run.ended_at.is_none()),
        _ => false,
    };
    let (external, code, text) = if let Some(reason) = &service.reason {
        let pool = attribution::address_pool(view.state, reason, found);
        (pool, Code::TaskFailed, reason.message.as_str())
    } else if is_global && health.replicas.is_empty() {
        if !eligible_nodes(view, service).is_empty() {
            return None;
        }
        let node = attribution::unavailable_node(view, &next_task(service, 0), found);
        (
            node,
            Code::NoSuitableNode,
            "it has no task: no node is eligible",
        )
    } else {
        return None;
    };
    if let Some(finding) = external {
        found[finding].effect_on(service, text);
        found[finding].raise(Severity::Warning);
        return Some(finding);
    }
    let advice = format!(
        "run `swarm why {}` to see the reason for each node, and adjust the service or a node",
        service.name()
    );
    let finding = found.add(code, objects::service(service), text, advice);
    if code == Code::NoSuitableNode {
        // A global service may be meant for nodes that join later.
        found[finding].set_severity(Severity::Warning);
    }
    Some(finding)
}

/// Reports the published ports that a node cannot serve because another program uses them.
fn closed_ports(state: &State, service: &Service, found: &mut Findings) {
    let ports = service.endpoint.iter().flat_map(|endpoint| &endpoint.ports);
    let mut finding: Option<Handle> = None;
    for port in ports.filter(|port| port.publish_mode() == PublishMode::Ingress) {
        for node in state.nodes().filter(|node| !is_lost(node)) {
            let Some(program) = node.program_at(port) else {
                continue;
            };
            let text = format!(
                "port {}/{} is not open on {}: in use by {}",
                port.published_port,
                port.protocol().word(),
                node.hostname(),
                program.holder()
            );
            if let Some(finding) = finding {
                found[finding].detail(text);
            } else {
                let advice = "stop the program that uses the port, or publish another port";
                finding = Some(found.add(Code::PortTaken, objects::service(service), text, advice));
            }
        }
    }
}

/// Returns the failed tasks whose logs the report can show: one per failing service, newest first.
pub(crate) fn logs_needed<'a>(view: &View<'a>) -> Vec<&'a Task> {
    let state = view.state;
    let newest_failure = |service: &'a Service| {
        if service.current_run().is_some() {
            return jobs::failed_task(state, service);
        }
        // Most services have no failed task, and need no closer look.
        state
            .tasks_of_service(&service.id)
            .find_map(|task| exit_code(task))?;
        let health = service_health(view, service);
        let failing = health.problems().filter(|replica| replica.state.failed);
        let failed = failing.flat_map(|replica| failures(&replica.tasks));
        failed
            .max_by_key(|task| updated_at(task))
            .map(|task| &**task)
    };
    let tasks = state
        .services()
        .filter_map(|service| newest_failure(service));
    let mut tasks: Vec<&Task> = tasks.filter(|task| exit_code(task).is_some()).collect();
    tasks.sort_by_key(|task| Reverse(updated_at(task)));
    tasks.truncate(LOGS_MAX);
    tasks
}
