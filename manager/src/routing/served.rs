//! The routes that the proxies get. Routes change at once and tasks gradually, so an access rule stays
//! until the tasks that it has protected get no more requests. Pure.

use swarm_proto::routes::network;
use swarm_proto::task_model::Share;
use swarm_proto::v1::{Route, Service, Task, TaskState};
use swarm_store::State;

use super::Routing;
use crate::orchestrator::view::is_live;

/// Returns the routes of all services.
pub(crate) fn all(state: &State) -> Vec<Route> {
    let services = state
        .ingress_network()
        .into_iter()
        .flat_map(|id| state.services_on_network(id));
    services.flat_map(|service| of(state, service)).collect()
}

/// Whether an earlier version of the service had an access rule that may still apply.
pub(crate) fn depends_on_tasks(service: &Service) -> bool {
    let current = service.spec.as_ref().map(|it| it.routes());
    service
        .specs()
        .map(|it| it.routes())
        .any(|it| it.iter().any(Route::has_access_rules) && Some(it) != current)
}

/// Returns the service's routes, with the access rules of its outdated tasks.
pub(crate) fn of(state: &State, service: &Service) -> Vec<Route> {
    let current = service.endpoint.as_ref().map_or(&[][..], |it| &it.routes);
    let mut served = current.to_vec();
    if !depends_on_tasks(service) {
        return served;
    }
    let tasks = || state.tasks_of_service(&service.id).map(|task| &**task);
    let has_backend = tasks().any(|task| matches!(task.share(), Share::Full | Share::Fallback));
    let gets_requests = |task: &&Task| {
        is_live(task) || (task.state() == TaskState::Running && !(task.withdrawn && has_backend))
    };
    let mut seen = vec![current];
    for endpoint in tasks()
        .filter(gets_requests)
        .flat_map(|task| &task.endpoint)
    {
        if !seen.contains(&&*endpoint.routes) {
            seen.push(&endpoint.routes);
            let others = state
                .routes()
                .filter(|it| it.0.id != service.id)
                .map(|it| it.1);
            keep_rules(&mut served, &endpoint.routes, others);
        }
    }
    served
}

/// Adds the access rules of a service's `earlier` routes wherever the service is still `served`.
fn keep_rules<'a>(
    served: &mut Vec<Route>,
    earlier: &[Route],
    of_others: impl Iterator<Item = &'a Route>,
) {
    let mut all: Vec<&Route> = of_others.collect();
    all.extend(served.iter());
    let now = Routing::of(all);
    let uncovered = earlier
        .iter()
        .filter(|old| old.has_access_rules())
        .filter_map(|old| {
            let wider = now
                .find(&old.address())
                .filter(|it| served.contains(it) && !it.has_address_of(old))?;
            let mut kept = match wider.task_port() {
                Some(port) => Route {
                    port,
                    ..old.clone()
                },
                None => return None,
            };
            add_rules(&mut kept, wider);
            Some(kept)
        });
    let uncovered = Vec::from_iter(uncovered);
    let before = Routing::of(earlier);
    for route in served.iter_mut().filter(|it| it.task_port().is_some()) {
        if let Some(old) = before.find(&route.address()) {
            add_rules(route, old);
        }
    }
    served.extend(uncovered);
}

/// Gives `route` the kinds of rule that only `other` has, and undoes a widening of its allow list.
fn add_rules(route: &mut Route, other: &Route) {
    if route.basic_auth.is_empty() {
        route.basic_auth.clone_from(&other.basic_auth);
    }
    if route.forward_auth.is_none() {
        route.forward_auth.clone_from(&other.forward_auth);
    }
    let networks = |route: &Route| Vec::from_iter(route.allow.iter().flat_map(|it| network(it)));
    let (own, others) = (networks(route), networks(other));
    if !others.is_empty()
        && (own.is_empty()
            || others
                .iter()
                .all(|one| own.iter().any(|it| it.contains(one))))
    {
        route.allow.clone_from(&other.allow);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn open(address: &str) -> Route {
        Route {
            port: 80,
            ..Route::at(address)
        }
    }

    fn allowing(address: &str, network: &str) -> Route {
        Route {
            allow: vec![network.to_owned()],
            ..open(address)
        }
    }

    fn kept(current: &[Route], earlier: &[Route], others: &[Route]) -> Vec<Route> {
        let mut served = current.to_vec();
        keep_rules(&mut served, earlier, others.iter());
        served
    }

    #[test]
    fn a_rule_stays_however_it_was_dropped() {
        let earlier = [open("a.example"), allowing("a.example/admin", "10.0.0.0/8")];
        assert_eq!(kept(&[open("a.example")], &earlier, &[]), earlier);
        assert_eq!(
            kept(&[open("a.example/admin")], &earlier, &[]),
            earlier[1..]
        );
        assert_eq!(
            kept(&[allowing("a.example/admin", "0.0.0.0/0")], &earlier, &[]),
            earlier[1..]
        );
        assert_eq!(
            kept(&[open("a.example/admin/x")], &earlier, &[]),
            [allowing("a.example/admin/x", "10.0.0.0/8")]
        );
    }

    #[test]
    fn a_kept_rule_opens_nothing_and_takes_no_address_from_another_service() {
        let earlier = [allowing("a.example/admin", "10.0.0.0/8")];
        for current in [
            [open("b.example")],
            [allowing("a.example/admin", "10.1.0.0/16")],
        ] {
            assert_eq!(kept(&current, &earlier, &[]), current);
        }
        assert_eq!(
            kept(&[open("a.example")], &earlier, &[open("a.example/admin")]),
            [open("a.example")]
        );
    }
}
