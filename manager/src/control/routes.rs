//! Checks a service's routes against the rest of the cluster before the write.
//!
//! The state machine enforces that a route belongs to only one service
//! (`manager/store/src/draft/routes.rs`).

mod needs;
#[cfg(test)]
mod option_tests;
mod warnings;

use swarm_identity::host_certificate;
use swarm_proto::host::{HOST_NETWORK, NO_NETWORK};
use swarm_proto::replace::same_container;
use swarm_proto::v1::{Route, Service, ServiceSpec, TaskState, TrustedProxies};
use swarm_store::State;
use tonic::Status;

pub(super) use self::needs::Needs;
pub(super) use self::warnings::unprotected;
use crate::certificates::secret_named;
use crate::deployments::services::unused_counter;
use crate::routing::lost_rules;
use crate::{assets, htpasswd};

/// Maximum number of routes in a cluster. Every node holds all their certificates in memory.
const CLUSTER_ROUTES_MAX: usize = 2000;

/// Gives the routes of `spec` their stored form, and checks that the cluster can serve them. `old`
/// is the service's current spec.
pub(super) fn resolve(
    state: &State,
    old: Option<&ServiceSpec>,
    spec: &mut ServiceSpec,
) -> Result<(), Status> {
    if spec.routes.take_if(|list| list.routes.is_empty()).is_some() || spec.routes.is_none() {
        return Ok(());
    }
    for route in spec.routes().iter().filter(|it| !it.basic_auth.is_empty()) {
        let secret = secret_named(state, &route.basic_auth).and_then(|it| it.spec.as_ref());
        let missing = || Status::not_found(format!("secret {} not found", route.basic_auth));
        check_users(&route.basic_auth, &secret.ok_or_else(missing)?.data)?;
    }
    match spec.task.as_ref().map_or("", |task| task.network_mode()) {
        HOST_NETWORK => {
            return Err(Status::invalid_argument(
                "a service with host networking cannot have routes",
            ));
        }
        NO_NETWORK => {
            return Err(Status::invalid_argument(
                "a service with --network none cannot have routes: remove one or the other",
            ));
        }
        _ => {}
    }
    let added = spec
        .routes()
        .len()
        .saturating_sub(old.map_or(0, |old| old.routes().len()));
    if added > 0 && state.routes().count() + added > CLUSTER_ROUTES_MAX {
        return Err(Status::resource_exhausted(format!(
            "a cluster can have at most {CLUSTER_ROUTES_MAX} routes"
        )));
    }
    for route in spec.routes().iter().filter(|it| !it.tls_secret.is_empty()) {
        let secret = secret_named(state, &route.tls_secret).and_then(|it| it.spec.as_ref());
        let missing = || Status::not_found(format!("secret {} not found", route.tls_secret));
        check_certificate(route, &secret.ok_or_else(missing)?.data)?;
    }
    Ok(())
}

/// Fails if a route would lose all its options, as it does with a client that does not know them.
pub(super) fn check_options_are_known(old: &[Route], new: &[Route]) -> Result<(), Status> {
    let had_options = |new: &Route| {
        old.iter()
            .any(|it| it.has_address_of(new) && has_options(it))
    };
    match new.iter().find(|it| had_options(it) && !has_options(it)) {
        Some(route) => Err(Status::failed_precondition(format!(
            "the update would remove the options of the route {}{}, so its client may be too old to know them: upgrade the swarm command, or set replace_route_options",
            route.host, route.path
        ))),
        None => Ok(()),
    }
}

fn has_options(route: &Route) -> bool {
    let plain = Route {
        host: route.host.clone(),
        path: route.path.clone(),
        port: route.port,
        tls_secret: route.tls_secret.clone(),
        max_body: route.max_body,
        ..Route::default()
    };
    *route != plain
}

/// Makes `spec` replace the tasks of `service` if it would otherwise move a route to an untried port
/// of a running task. The old tasks then keep their port, and a wrong one fails the update.
pub(super) fn roll_out_new_ports(state: &State, service: &Service, spec: &mut ServiceSpec) {
    let is_affected = state.tasks_of_service(&service.id).any(|task| {
        let specs = task.spec.as_deref().zip(spec.task.as_deref());
        task.state() == TaskState::Running
            && task.desired_state() == TaskState::Running
            && task
                .endpoint
                .iter()
                .any(|it| moves_to_new_port(&it.routes, spec.routes()))
            && specs.is_some_and(|(old, new)| same_container(old, new))
    });
    if is_affected && !spec.is_job() {
        spec.task.get_or_insert_default().force_update = unused_counter(service);
    }
}

/// Whether `new` gives one of the `old` routes a port that none of them has.
fn moves_to_new_port(old: &[Route], new: &[Route]) -> bool {
    let served = || old.iter().filter(|it| it.task_port().is_some());
    new.iter()
        .filter(|it| it.task_port().is_some())
        .any(|route| {
            served().all(|it| it.port != route.port) && served().any(|it| it.has_address_of(route))
        })
}

/// Checks the spec of one service, which is absent for a removal, against the [`Needs`] of all
/// routes. Returns the warnings about its routes.
pub(super) fn review(
    state: &State,
    name: &str,
    spec: Option<&ServiceSpec>,
) -> Result<Vec<String>, Status> {
    let old = state.service_by_name(name).and_then(|it| it.spec.as_ref());
    let [before, after] = [old, spec].map(|it| it.map_or(&[][..], ServiceSpec::routes));
    if before == after {
        return Ok(Vec::new());
    }
    let unmet = Needs::after(state, name, after).since(&Needs::of(state), |it| it == name);
    let mut all = unmet.map_err(super::error::in_field("routes"))?;
    all.extend(
        lost_rules(state, before, after)
            .into_iter()
            .map(unprotected),
    );
    Ok(all)
}

/// Returns the trusted proxies to store for an update of the cluster that gives these.
pub(super) fn next_proxies(
    state: &State,
    given: Option<TrustedProxies>,
) -> Result<Option<TrustedProxies>, Status> {
    let Some(given) = given else {
        return Ok(assets::trusted_proxies(state).cloned());
    };
    given.validate().map_err(Status::invalid_argument)?;
    Needs::with_tls(state, given.terminate_tls).since(&Needs::of(state), |_| true)?;
    Ok(Some(given).filter(|it| !it.networks.is_empty()))
}

/// Rejects data for the secret `name` if a route could not take its users from it.
pub(super) fn check_new_users(state: &State, name: &str, data: &[u8]) -> Result<(), Status> {
    if state.routes().any(|(_, route)| route.basic_auth == name) {
        check_users(name, data)
    } else {
        Ok(())
    }
}

fn check_users(secret: &str, data: &[u8]) -> Result<(), Status> {
    let checked = htpasswd::parse(data).map(drop);
    checked.map_err(|why| Status::invalid_argument(format!("secret {secret} {why}")))
}

/// Rejects new data for the secret `id` if a route could not take its certificate from it.
pub(super) fn check_new_certificate(state: &State, id: &str, data: &[u8]) -> Result<(), Status> {
    let name = state.secret(id).map(|secret| secret.name());
    let mut users = state
        .routes()
        .filter(|(_, route)| Some(&*route.tls_secret) == name);
    users.try_for_each(|(_, route)| check_certificate(route, data))
}

fn check_certificate(route: &Route, pem: &[u8]) -> Result<(), Status> {
    let checked = host_certificate::check(pem, &route.host).map(drop);
    checked.map_err(|why| Status::invalid_argument(format!("secret {} {why}", route.tls_secret)))
}

#[cfg(test)]
mod tests {
    use swarm_proto::v1::{
        EndpointSpec, PortConfig, RemoveServiceRequest, Routes, UpdateServiceRequest,
    };

    use super::super::testing::{Fixture, service_spec};
    use super::*;

    fn routed(name: &str, address: &str) -> ServiceSpec {
        let route = Route {
            port: 80,
            ..Route::at(address)
        };
        ServiceSpec {
            routes: Some(vec![route].into()),
            ..service_spec(name)
        }
    }

    async fn refusal(fixture: &Fixture, spec: ServiceSpec) -> String {
        let refused = fixture.create_service(spec).await.unwrap_err();
        refused.message().to_owned()
    }

    #[test]
    fn only_an_existing_route_with_an_unrouted_port_needs_new_tasks() {
        let route = |host: &str, port| Route {
            port,
            ..Route::at(host)
        };
        let old = [route("a", 80), route("b", 81)];
        assert!(moves_to_new_port(&old, &[route("a", 82)]));
        for new in [route("a", 80), route("a", 81), route("c", 82)] {
            assert!(!moves_to_new_port(&old, &[new]));
        }
    }

    #[tokio::test]
    async fn a_route_belongs_to_one_service() {
        let fixture = Fixture::new();
        let web = fixture.create_service(routed("web", "a.example")).await;
        assert_ne!(web.unwrap().endpoint.unwrap().ingress_network, "");
        let taken = refusal(&fixture, routed("other", "a.example")).await;
        assert!(taken.contains("belongs to service 'web'"), "{taken}");
        let api = fixture.create_service(routed("api", "a.example/api")).await;
        api.unwrap();
    }

    #[tokio::test]
    async fn routes_and_published_web_ports_exclude_each_other() {
        let fixture = Fixture::new();
        let port = PortConfig {
            published_port: 443,
            target_port: 443,
            ..PortConfig::default()
        };
        let proxy = ServiceSpec {
            endpoint: Some(EndpointSpec {
                ports: vec![port],
                ..EndpointSpec::default()
            }),
            ..service_spec("proxy")
        };
        let id = fixture.create_service(proxy.clone()).await.unwrap().id;
        let blocked = refusal(&fixture, routed("web", "a.example")).await;
        assert!(blocked.contains("service 'proxy' publishes"), "{blocked}");
        let request = RemoveServiceRequest {
            r#ref: id,
            version: 0,
        };
        fixture.control.remove_service(request).await.unwrap();
        let web = fixture.create_service(routed("web", "a.example")).await;
        web.unwrap();
        for address in ["", "0.0.0.0", "::"] {
            let mut proxy = proxy.clone();
            proxy.endpoint.as_mut().unwrap().ports[0].address = address.to_owned();
            assert!(refusal(&fixture, proxy).await.contains("needed for routes"));
        }
    }

    #[tokio::test]
    async fn an_update_without_the_field_keeps_the_routes_and_an_empty_list_removes_them() {
        let fixture = Fixture::new();
        let update = async |old: Service, routes| {
            let request = UpdateServiceRequest {
                replace_route_options: true,
                version: old.version(),
                service_id: old.id,
                spec: Some(ServiceSpec {
                    routes,
                    ..service_spec("web")
                }),
            };
            let updated = fixture.control.update_service(request).await;
            updated.unwrap().into_inner()
        };
        let web = fixture.create_service(routed("web", "a.example")).await;
        let kept = update(web.unwrap(), None).await;
        assert_eq!(kept.spec.as_ref().unwrap().routes().len(), 1);
        let removed = update(kept, Some(Routes::default())).await;
        assert_eq!(removed.spec.unwrap().routes, None);
        assert_eq!(removed.endpoint.unwrap().ingress_network, "");
    }
}
