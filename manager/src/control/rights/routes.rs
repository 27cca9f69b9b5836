//! Checks the routes that a deployer sets, and the names that other users' routes rely on.

use std::sync::Arc;

use swarm_proto::routes::wildcard_of;
use swarm_proto::v1::{ObjectKind, Route, Service, ServiceSpec};

use super::{Denial, Deployer, for_admins, is_within};
use crate::certificates::secret_named;

impl Deployer<'_> {
    /// Checks the routes that `spec` adds to the service `old`, or changes: every service on their
    /// host names, their secrets and their authentication services must be in the user's access scope.
    pub(super) fn may_route(
        &self,
        old: Option<&Service>,
        spec: &ServiceSpec,
    ) -> Result<(), Denial> {
        let before = old.and_then(|old| old.spec.as_ref());
        let before = before.map_or(&[][..], ServiceSpec::routes);
        let absent = Route::default();
        for route in spec.routes().iter().filter(|it| !before.contains(it)) {
            if route.is_wildcard() {
                return for_admins("a route with a wildcard host name");
            }
            let kept = before.iter().find(|it| it.has_address_of(route));
            let kept = kept.unwrap_or(&absent);
            if kept.host != route.host || kept.tls_secret != route.tls_secret {
                self.may_use_host(&route.host)?;
            }
            if kept.task_port() != route.task_port() {
                let kind = ObjectKind::Service;
                if self.has_foreign_route(|it| names(it, kind, spec.name())) {
                    return Err(protects_others(kind, spec.name()));
                }
            }
            let secrets = [
                (&kept.tls_secret, &route.tls_secret),
                (&kept.basic_auth, &route.basic_auth),
            ];
            for (_, name) in secrets.iter().filter(|(old, new)| old != new) {
                if let Some(secret) = secret_named(self.state, name) {
                    self.may_touch(ObjectKind::Secret, &secret.id)?;
                }
            }
            // A service that does not exist yet is created by the same write, or the write fails.
            if kept.forward_auth != route.forward_auth
                && let Some(auth) = &route.forward_auth
                && let Some(service) = self.state.service_by_name(&auth.service)
            {
                self.may_touch(ObjectKind::Service, &service.id)?;
            }
        }
        Ok(())
    }

    /// Checks who serves `host` now: the services with its routes, or else those with its wildcard.
    fn may_use_host(&self, host: &str) -> Result<(), Denial> {
        let has_routes = self.state.routes().any(|(_, it)| it.host == host);
        let wildcard = wildcard_of(host).filter(|_| !has_routes);
        let served_as = wildcard.as_deref().unwrap_or(host);
        if self.has_foreign_route(|it| it.host == served_as) {
            Err(Denial::new(format!(
                "the host name {served_as} belongs to a service that does not have the labels of your role"
            )))
        } else {
            Ok(())
        }
    }

    /// Checks that no route outside the user's access scope names this new service or secret, now or
    /// after a rollback. The user could otherwise decide who has access to that route.
    pub(super) fn may_take_name(&self, kind: ObjectKind, name: &str) -> Result<(), Denial> {
        let relies_on_it = |service: &Arc<Service>| {
            let mut routes = service.specs().flat_map(ServiceSpec::routes);
            routes.any(|it| names(it, kind, name)) && !is_within(self.rights, &service.into())
        };
        if self.rights.are_limited() && self.state.services().any(relies_on_it) {
            Err(protects_others(kind, name))
        } else {
            Ok(())
        }
    }

    fn has_foreign_route(&self, test: impl Fn(&Route) -> bool) -> bool {
        let is_foreign = |service: &Arc<Service>| !is_within(self.rights, &service.into());
        self.rights.are_limited()
            && self
                .state
                .routes()
                .any(|(service, route)| test(route) && is_foreign(service))
    }
}

/// Whether `route` takes its certificate, its users or its authentication from this object.
fn names(route: &Route, kind: ObjectKind, name: &str) -> bool {
    match kind {
        ObjectKind::Service => route.forward_auth.iter().any(|it| it.service == name),
        ObjectKind::Secret => route.secrets().any(|it| it == name),
        _ => false,
    }
}

fn protects_others(kind: ObjectKind, name: &str) -> Denial {
    Denial::new(format!(
        "{} {name} protects a route of a service that does not have the labels of your role",
        kind.word()
    ))
}
