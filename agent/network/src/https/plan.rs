//! Computes the routes and their backends from the ingress network's endpoint table, without any I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use swarm_proto::v1::{EndpointEntry, ProxyRoute, ProxyRoutes, Route};

use crate::failover::nearby::distance;
use crate::model::NetworkView;

/// Returns the routes of all services, for the node with the endpoint `own`.
/// `skipped` has the addresses of failed or unreachable tasks.
#[must_use]
pub fn routes(
    view: &NetworkView,
    own: Option<&EndpointEntry>,
    skipped: &BTreeSet<IpAddr>,
) -> ProxyRoutes {
    let mut serving: BTreeMap<&str, Vec<&EndpointEntry>> = BTreeMap::new();
    for row in view.endpoints.values() {
        if row.ready && !row.draining && !row.routes.is_empty() {
            serving.entry(&row.service_id).or_default().push(row);
        }
    }
    let mut routes = Vec::new();
    for service in view.services.values() {
        let tasks = serving.get(service.service_id.as_str());
        routes.extend(service.all_routes().map(|route| {
            let those = |last_resort| {
                tasks
                    .into_iter()
                    .flatten()
                    .filter(move |it| it.last_resort == last_resort)
            };
            let (backends, distances) = those(false)
                .filter_map(|it| Some((backend(it, route)?, distance(service, own, it))))
                .unzip();
            ProxyRoute {
                route: Some(route.clone()),
                service: service.name.clone(),
                backends,
                distances,
                last_resorts: those(true).filter_map(|it| backend(it, route)).collect(),
            }
        }));
    }
    ProxyRoutes {
        routes,
        skipped: skipped.iter().map(ToString::to_string).collect(),
    }
}

/// Returns the address at which `task` serves `route`. During an update, its port may be another one,
/// or it may predate the route and serve the same port for another.
fn backend(task: &EndpointEntry, route: &Route) -> Option<String> {
    let port = route.task_port()?;
    let served = || task.routes.iter().filter(|own| own.port != 0);
    let own = served().find(|own| own.has_address_of(route));
    let own = own.or_else(|| served().find(|own| own.port == port))?;
    Some(SocketAddr::new(task.addrs().next()?, own.port.try_into().ok()?).to_string())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use swarm_proto::v1::ServiceEntry;

    use super::*;

    #[test]
    fn only_serving_tasks_are_backends_and_each_keeps_its_own_port() {
        let route = |port| Route {
            port,
            ..Route::at("a.example")
        };
        let mut view = NetworkView::default();
        let tasks = [
            (80, true, false),
            (3000, true, false),
            (80, false, false),
            (80, true, true),
        ];
        for (number, (port, ready, draining)) in tasks.into_iter().enumerate() {
            let row = EndpointEntry {
                service_id: "s".to_owned(),
                addr: format!("10.255.1.{number}/16"),
                routes: vec![route(port)],
                ready,
                draining,
                ..EndpointEntry::default()
            };
            view.endpoints
                .insert(format!("t{number}").as_str().into(), Arc::new(row));
        }
        let service = ServiceEntry {
            service_id: "s".to_owned(),
            routes: vec![
                route(80),
                Route {
                    port: 80,
                    ..Route::at("new.example")
                },
            ],
            ..ServiceEntry::default()
        };
        view.services.insert("s".into(), Arc::new(service));
        let planned = routes(&view, None, &BTreeSet::new());
        assert_eq!(
            planned.routes[0].backends,
            ["10.255.1.0:80", "10.255.1.1:3000"]
        );
        assert_eq!(planned.routes[1].backends, ["10.255.1.0:80"]);
    }
}
