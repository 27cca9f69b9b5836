//! The health of each route, from the state and the reports of the nodes' proxies. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use swarm_identity::host_certificate;
use swarm_manager::certificates::{self, Host};
use swarm_manager::orchestrator::view::is_lost;
use swarm_proto::network::without_prefix;
use swarm_proto::time::{since_epoch, timestamp};
use swarm_proto::traffic::{PERIOD, PERIODS, percentile};
use swarm_proto::v1::{
    ListRoutesResponse, Rights, Route, RouteStatus, RouteTraffic, Service, Task,
};
use swarm_store::State;

use crate::facts::Facts;
use crate::replica::is_running;
use crate::traffic::{Failing, Traffic};
use crate::view::View;

/// One route, as all nodes see it.
pub(crate) struct RouteHealth<'a> {
    pub(crate) service: &'a Service,
    pub(crate) route: &'a Route,
    /// The nodes' reports, by node ID.
    pub(crate) reports: Vec<(&'a str, &'a RouteTraffic)>,
    /// The number of the service's running tasks.
    pub(crate) running: usize,
    /// Those that refuse connections.
    pub(crate) refusing: Vec<&'a Task>,
    /// The route's service or its authentication service, if that has no running task.
    pub(crate) stopped: Option<&'a str>,
    pub(crate) failing: Option<Failing>,
    traffic: Traffic,
}

/// Returns the health of all routes.
pub(crate) fn health<'a>(view: &View<'a>, facts: &'a Facts) -> Vec<RouteHealth<'a>> {
    let mut reports: BTreeMap<(&str, String), Vec<(&str, &RouteTraffic)>> = BTreeMap::new();
    for node in facts.hosts.keys() {
        for report in facts.routes(node).into_iter().flat_map(|it| &it.routes) {
            let key = (report.service.as_str(), report.address.clone());
            reports.entry(key).or_default().push((node, report));
        }
    }
    let all = view.state.routes().map(|(service, route)| {
        let reports = reports.remove(&(service.name(), route.address()));
        of_route(view, service, route, reports.unwrap_or_default())
    });
    all.collect()
}

fn of_route<'a>(
    view: &View<'a>,
    service: &'a Service,
    route: &'a Route,
    reports: Vec<(&'a str, &'a RouteTraffic)>,
) -> RouteHealth<'a> {
    let tasks = view.state.tasks_of_service(&service.id).map(|task| &**task);
    // A one-off task is not on the ingress network, and gets no requests.
    let serves = |task: &&Task| is_running(task) && task.networks.iter().any(|it| it.ingress);
    let mut tasks: Vec<&Task> = tasks.filter(serves).collect();
    let running = tasks.len();
    let is_stopped = |name: &&str| {
        let other = view.state.service_by_name(name);
        other.is_none_or(|it| {
            !view
                .state
                .tasks_of_service(&it.id)
                .any(|task| is_running(task))
        })
    };
    let auth = route.forward_auth.as_ref().map(|it| it.service.as_str());
    let stopped = (running == 0 && route.task_port().is_some()).then(|| service.name());
    let traffic = Traffic::sum(reports.iter().map(|(_, report)| *report));
    // Errors say nothing about tasks that have all started since.
    let start = |task: &&Task| {
        task.running_since
            .as_ref()
            .map_or(Duration::ZERO, since_epoch)
    };
    let age = tasks
        .iter()
        .map(start)
        .min()
        .map(|at| view.now.saturating_sub(at));
    let failing = traffic
        .failing()
        .filter(|it| age.is_none_or(|age| it.quiet_for <= age));
    let refused = reports.iter().flat_map(|(_, report)| &report.refusing);
    let refused = refused.filter_map(|addr| addr.parse::<SocketAddr>().ok());
    let refused: BTreeSet<String> = refused.map(|addr| addr.ip().to_string()).collect();
    tasks.retain(|task| {
        let ingress = task.networks.iter().filter(|it| it.ingress);
        ingress
            .flat_map(|it| &it.addresses)
            .any(|it| refused.contains(without_prefix(it)))
    });
    tasks.sort_by_key(|task| task.slot);
    RouteHealth {
        service,
        route,
        reports,
        running,
        refusing: tasks,
        stopped: stopped.or(auth.filter(is_stopped)),
        failing,
        traffic,
    }
}

/// Returns when the certificate that the nodes get for a host name expires, if there is a usable one.
pub(crate) fn certificate_expiry(state: &State, name: &str, host: &Host<'_>) -> Option<Duration> {
    let pem = certificates::served_pem(state, name, host)?;
    Some(host_certificate::check(&pem, name).ok()?.not_after)
}

/// Lists the routes that a user with these rights may see.
pub(crate) fn list(view: &View<'_>, facts: &Facts, rights: &Rights) -> ListRoutesResponse {
    let hosts = certificates::hosts(view.state);
    let mut all = health(view, facts);
    all.retain(|it| rights.cover(it.service.labels()));
    all.sort_by_key(|it| (&it.route.host, &it.route.path));
    let silent = view
        .state
        .nodes()
        .filter(|node| !all.is_empty() && !is_lost(node) && facts.routes(&node.id).is_none());
    let status = |it: &RouteHealth<'_>| status(view, it, hosts.get(&*it.route.host));
    ListRoutesResponse {
        routes: all.iter().map(status).collect(),
        missing: silent.map(|node| node.hostname().to_owned()).collect(),
        outdated: facts.outdated.clone(),
    }
}

fn status(view: &View<'_>, health: &RouteHealth<'_>, host: Option<&Host<'_>>) -> RouteStatus {
    let expires = host.and_then(|host| certificate_expiry(view.state, &health.route.host, host));
    let certificate = match expires {
        Some(end) if end > view.now => "valid",
        _ if certificates::is_at_proxy(view.state) => "external",
        Some(_) => "expired",
        None => "missing",
    };
    let state = if health.stopped.is_some() {
        "down"
    } else if !health.refusing.is_empty() {
        "refused"
    } else if health.failing.is_some() {
        "failing"
    } else {
        "ok"
    };
    let (requests, errors) = health.traffic.last_minute();
    // On average, half of the current period has passed.
    let span = PERIOD * PERIODS - PERIOD / 2;
    RouteStatus {
        route: Some(health.route.clone()),
        service_id: health.service.id.clone(),
        service: health.service.name().to_owned(),
        certificate: certificate.to_owned(),
        certificate_expires: expires.map(timestamp),
        requests_per_second: requests as f64 / span.as_secs_f64(),
        requests,
        errors,
        median_micros: percentile(&health.traffic.latencies, 50),
        p95_micros: percentile(&health.traffic.latencies, 95),
        state: state.to_owned(),
    }
}
