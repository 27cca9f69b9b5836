//! Findings about routes as visitors see them: refused connections, errors, and nodes that cannot
//! serve them.

use std::collections::BTreeMap;
use std::time::Duration;

use swarm_manager::certificates::{self, Host, secret_named};
use swarm_proto::time::since_epoch;
use swarm_proto::v1::{Node, Service, Severity};
use swarm_store::State;

use super::code::Code;
use super::findings::{Findings, Handle};
use super::objects;
use crate::display;
use crate::facts::Facts;
use crate::replica::is_running;
use crate::routes::{self, RouteHealth};
use crate::traffic::Failing;
use crate::view::View;

/// The time in which a new certificate or route reaches the nodes.
const DELIVERY: Duration = Duration::from_secs(15);
/// Maximum number of tasks or host names in a finding's text.
const NAMES_SHOWN: usize = 3;

/// Runs after the checks of nodes and services, whose findings may explain a route's errors.
pub(super) fn check(view: &View<'_>, facts: &Facts, found: &mut Findings) {
    let all = routes::health(view, facts);
    for health in &all {
        if !health.refusing.is_empty() {
            refused(view.state, health, found);
        }
        if let Some(failing) = &health.failing
            && (health.refusing.is_empty() || health.refusing.len() < health.running)
        {
            errors(view, health, failing, found);
        }
    }
    missing_certificates(view, &all, found);
}

/// Adds a service's finding, or adds `text` to the one that another of its routes has caused.
fn add_once(
    code: Code,
    service: &Service,
    text: String,
    advice: String,
    found: &mut Findings,
) -> Handle {
    let mut text = Some(text);
    let finding = found.get_or_add((code, service.id.clone()), |found| {
        let text = text.take().unwrap_or_default();
        let finding = found.add(code, objects::service(service), text, advice);
        found[finding].set_severity(Severity::Warning);
        finding
    });
    if let Some(text) = text {
        found[finding].detail(text);
    }
    finding
}

fn refused(state: &State, health: &RouteHealth<'_>, found: &mut Findings) {
    let (name, address, port) = (
        health.service.name(),
        health.route.address(),
        health.route.port,
    );
    let is_total = health.refusing.len() == health.running;
    let text = if is_total {
        format!("{address} is down: its tasks refuse connections on port {port}")
    } else {
        let names = health
            .refusing
            .iter()
            .map(|task| display::task(state, task));
        let names = display::short_list(&names.collect::<Vec<_>>(), NAMES_SHOWN);
        format!("{address}: connections to port {port} are refused by {names}")
    };
    let advice = format!(
        "take these steps: (1) find the port that the program listens on: `swarm service logs --tail 50 {name}`; (2) if it is another one, add the route again with that port: `swarm service update --route-add … {name}`; (3) otherwise make the program listen on 0.0.0.0, or restart it: `swarm service update --force {name}`"
    );
    let finding = add_once(Code::RouteRefused, health.service, text, advice, found);
    if is_total {
        found[finding].raise(Severity::Error);
    }
    for task in &health.refusing {
        found[finding].affects_task(state, task);
    }
}

/// Returns the finding that says why a service has no running task.
fn why_down(state: &State, service: &Service, found: &Findings) -> Option<Handle> {
    let is_cause = |code: Code| {
        code.describes_replicas()
            || matches!(
                code,
                Code::NodeDown
                    | Code::NodeRemoved
                    | Code::ShuttingDown
                    | Code::Drained
                    | Code::Paused
                    | Code::Missing
                    | Code::AddressPoolExhausted
                    | Code::JobFailed
            )
    };
    let is_down = !state.tasks_of_service(&service.id).any(|it| is_running(it));
    found.affecting(&service.id, is_cause).filter(|_| is_down)
}

/// Returns the finding that explains the errors of a service's route.
fn cause_of_errors(state: &State, health: &RouteHealth<'_>, found: &Findings) -> Option<Handle> {
    let breaks_requests = |code: Code| {
        code.is_failure()
            || matches!(
                code,
                Code::PathBroken | Code::NetworkFault | Code::NodeUnreachable
            )
    };
    let dependencies = health.service.spec.iter().flat_map(|spec| &spec.depends_on);
    let needed = dependencies.map(|it| &it.service);
    let needed = needed.chain(health.route.forward_auth.iter().map(|it| &it.service));
    let mut needed = needed.filter_map(|name| state.service_by_name(name));
    why_down(state, health.service, found)
        .or_else(|| found.affecting(&health.service.id, breaks_requests))
        .or_else(|| needed.find_map(|other| why_down(state, other, found)))
}

fn errors(view: &View<'_>, health: &RouteHealth<'_>, failing: &Failing, found: &mut Findings) {
    let state = view.state;
    let (service, route) = (health.service, health.route);
    let mut text = format!(
        "{}: {} of {} recent requests have failed with a server error",
        route.address(),
        failing.errors,
        failing.responses
    );
    if let Some((_, report)) = health.reports.iter().find(|it| !it.1.error.is_empty()) {
        text = format!("{text}: {}", display::output_line(&report.error));
    }
    if let Some(cause) = cause_of_errors(state, health, found) {
        found[cause].effect_on(service, &text);
        found[cause].raise(Severity::Error);
        return;
    }
    let (name, host) = (service.name(), &route.host);
    let advice = match health.stopped {
        Some(auth) if auth != name => {
            format!("start the authentication service {auth}: see `swarm why {auth}`")
        }
        Some(_) => format!(
            "wait if a task is starting; otherwise run `swarm service scale {name}=1`, or remove the route"
        ),
        None => {
            let steps = format!(
                "take these steps: (1) see which requests fail: `swarm route logs --status 5xx --tail 20 '{host}'`; (2) read the program's errors: `swarm service logs --tail 50 {name}`"
            );
            match super::updates::way_back(view, service) {
                Some(command) => format!("{steps}; (3) if an update is the cause, run `{command}`"),
                None => steps,
            }
        }
    };
    let finding = add_once(Code::RouteErrors, service, text, advice, found);
    if health.stopped != Some(name) {
        found[finding].raise(Severity::Error);
    }
}

/// Returns when a route's service or certificate last changed.
fn changed_at(state: &State, health: &RouteHealth<'_>, secret: &str) -> Duration {
    let metas = [
        health.service.meta,
        secret_named(state, secret).and_then(|it| it.meta),
        state
            .certificate_of(&health.route.host)
            .and_then(|it| it.meta),
    ];
    let times = metas.into_iter().filter_map(|meta| meta?.updated_at);
    times.map(|at| since_epoch(&at)).max().unwrap_or_default()
}

/// Reports the nodes whose proxy lacks a certificate that the cluster has.
fn missing_certificates(view: &View<'_>, all: &[RouteHealth<'_>], found: &mut Findings) {
    let mut by_node: BTreeMap<&str, Vec<&RouteHealth<'_>>> = BTreeMap::new();
    let hosts = certificates::hosts(view.state);
    for health in all {
        let name = health.route.host.as_str();
        let is_due = |host: &Host<'_>| {
            changed_at(view.state, health, host.secret.unwrap_or_default()) + DELIVERY <= view.now
                && routes::certificate_expiry(view.state, name, host) > Some(view.now)
        };
        let lacking = || health.reports.iter().filter(|it| it.1.lacks_certificate);
        if lacking().next().is_some() && hosts.get(name).is_some_and(is_due) {
            for (node, _) in lacking() {
                by_node.entry(*node).or_default().push(health);
            }
        }
    }
    for (node, routes) in by_node {
        if let Some(node) = view.state.node(node) {
            let why = "its proxy has not received the certificate, or cannot use it";
            let host = node.hostname();
            let advice = format!(
                "take these steps: (1) check that the node reaches a manager with a quorum: `ssh root@{host} swarm info`; (2) look for \"certificate\" in `ssh root@{host} journalctl -u swarmd`; (3) run `ssh root@{host} systemctl restart swarmd`"
            );
            not_served(node, &routes, why, &advice, found);
        }
    }
}

fn not_served(
    node: &Node,
    routes: &[&RouteHealth<'_>],
    why: &str,
    advice: &str,
    found: &mut Findings,
) -> Handle {
    let mut hosts: Vec<String> = routes.iter().map(|it| it.route.host.clone()).collect();
    hosts.sort();
    hosts.dedup();
    let text = format!(
        "cannot serve {}: {why}",
        display::short_list(&hosts, NAMES_SHOWN)
    );
    let finding = found.add(Code::RouteNotServed, objects::node(node), text, advice);
    for health in routes {
        found[finding].affects(objects::service(health.service));
    }
    finding
}
