//! Finds the routes that lack something which another service may provide: an authentication
//! service, the certificate of a wildcard, or the end of a redirect. Pure.
//!
//! Only the result of a whole change is judged, so a stack's services may come in any order.

use std::collections::{BTreeMap, BTreeSet};

use swarm_proto::v1::Route;
use swarm_store::State;
use tonic::Status;

use crate::assets::trusted_proxies;
use crate::routing::Routing;

/// What is wrong with each route that cannot be served, and the name of its service.
pub(in crate::control) struct Needs(BTreeMap<String, String>);

impl Needs {
    pub fn of(state: &State) -> Self {
        Self::with_tls(state, terminates_tls(state))
    }

    /// Returns the needs that `state` would have with this setting of the trusted proxies.
    pub fn with_tls(state: &State, is_terminated: bool) -> Self {
        let all = state.routes().map(|(service, it)| (service.name(), it));
        Self::among(&Vec::from_iter(all), is_terminated)
    }

    /// Returns the needs that `state` would have if the service `name` had these routes.
    pub fn after(state: &State, name: &str, routes: &[Route]) -> Self {
        let all = state.routes().map(|(service, it)| (service.name(), it));
        let mut all: Vec<_> = all.filter(|(service, _)| *service != name).collect();
        all.extend(routes.iter().map(|it| (name, it)));
        Self::among(&all, terminates_tls(state))
    }

    fn among(routes: &[(&str, &Route)], is_terminated: bool) -> Self {
        let mut targets: BTreeSet<(&str, u32)> = BTreeSet::new();
        let mut certified: BTreeSet<&str> = BTreeSet::new();
        for (service, route) in routes {
            targets.extend(route.task_port().map(|port| (*service, port)));
            certified.extend((!route.tls_secret.is_empty()).then_some(route.host.as_str()));
        }
        let routing = Routing::of(routes.iter().map(|it| it.1));
        let mut unmet = BTreeMap::new();
        for (service, route) in routes {
            let mut add = |what: String| {
                let text = format!("the route {} of service {service} {what}", route.address());
                unmet.insert(text, (*service).to_owned());
            };
            if let Some(auth) = &route.forward_auth
                && !targets.contains(&(auth.service.as_str(), auth.port))
            {
                let (name, port) = (&auth.service, auth.port);
                add(format!(
                    "cannot reach its authentication service: it needs a service {name} that has a route of its own to port {port}; allow=127.0.0.1 closes that route to visitors"
                ));
            }
            if routing.loops(route) {
                let target = &route.redirect;
                add(format!(
                    "redirects in a loop: give {target} a route to a port"
                ));
            }
            if route.is_wildcard() && !is_terminated && !certified.contains(route.host.as_str()) {
                add("has no certificate: a wildcard needs a tls-secret, unless trusted proxies terminate TLS".to_owned());
            }
        }
        Self(unmet)
    }

    /// Fails if a service that `is_written` has a need that it did not have `before`. Returns the
    /// new needs of other services as warnings: their routes then let nobody in.
    pub fn since(
        self,
        before: &Self,
        is_written: impl Fn(&str) -> bool,
    ) -> Result<Vec<String>, Status> {
        let new = self
            .0
            .into_iter()
            .filter(|it| !before.0.contains_key(&it.0));
        new.map(|(text, service)| {
            if is_written(&service) {
                Err(Status::failed_precondition(text))
            } else {
                Ok(text)
            }
        })
        .collect()
    }
}

fn terminates_tls(state: &State) -> bool {
    trusted_proxies(state).is_some_and(|it| it.terminate_tls)
}
