//! Recovers a service's routes from its rows in the nodes' tables.
//!
//! A task's own copy would not do: it predates the access rules that came with an update.

use swarm_proto::v1::{Route, Task, TrustedProxies};

use super::vote::{dispute, tally};
use super::{Adoption, Source};
use crate::certificates::secret_named;

impl Adoption {
    /// Returns the proxies that most nodes trust. Without them, an allow list that includes a load
    /// balancer would let all its visitors in.
    pub(super) fn trusted_proxies(&mut self, sources: &[Source<'_>]) -> Option<TrustedProxies> {
        // A node that has rebooted, or serves no routes, knows neither.
        let informed = sources.iter().filter(|source| {
            let held = source.held;
            !source.claimed.is_too_old()
                && (held.trusted_proxies.is_some() || !held.certificates.is_empty())
        });
        let claims = informed.map(|it| (it.name.as_str(), it.held.trusted_proxies.clone()));
        let variants = tally(claims, PartialEq::eq);
        let shown = |claim: &Option<TrustedProxies>| {
            format!("{:?}", claim.clone().unwrap_or_default().networks)
        };
        self.disagreements
            .extend(dispute("trusted proxies", &variants, shown));
        let chosen = variants.first()?.items[0].clone();
        chosen.filter(|it| it.validate().is_ok())
    }

    /// Returns the routes that most nodes have for the service `name`, of which `task` is a task.
    pub(super) fn routes(&mut self, sources: &[Source<'_>], task: &Task, name: &str) -> Vec<Route> {
        let ingress = task.networks.iter().find(|it| it.ingress);
        let mut claims: Vec<(&Source<'_>, Vec<Route>)> = Vec::new();
        for source in sources {
            let mut rows = source.held.networks.iter().flat_map(|it| &it.services);
            let row = rows.find(|row| {
                row.service_id == task.service_id
                    && ingress.is_some_and(|it| it.network_id == row.network_id)
            });
            claims.extend(row.map(|row| (source, Vec::from_iter(row.all_routes().cloned()))));
        }
        // A node that is too old may have dropped the access rules.
        let knows_options = |source: &Source<'_>| !source.claimed.is_too_old();
        if claims.iter().any(|(source, _)| knows_options(source)) {
            claims.retain(|(source, _)| knows_options(source));
        }
        let claims = claims
            .into_iter()
            .map(|(source, it)| (source.name.as_str(), it));
        let variants = tally(claims, PartialEq::eq);
        let subject = format!("routes of service {name}");
        self.disagreements
            .extend(dispute(&subject, &variants, |_| "those".to_owned()));
        let routes = variants.first().map(|it| it.items[0].clone());
        let routes = routes.unwrap_or_default();
        self.note_losses(task, name, &routes);
        routes
    }

    fn note_losses(&mut self, task: &Task, name: &str, routes: &[Route]) {
        for own in task.endpoint.iter().flat_map(|it| &it.routes) {
            if !routes.iter().any(|it| it.has_address_of(own)) {
                let address = own.address();
                self.lost.insert(format!(
                    "route {address}: no node has its options; add it to service {name} again"
                ));
            }
        }
        for route in routes {
            let (address, secret) = (route.address(), &route.basic_auth);
            if !secret.is_empty() && secret_named(&self.state, secret).is_none() {
                self.lost.insert(format!(
                    "secret {secret}: the route {address} lets nobody in until you create it again"
                ));
            }
            let mut specs = self.state.cluster().into_iter().flat_map(|it| &it.spec);
            if !route.allow.is_empty() && specs.all(|it| it.trusted_proxies.is_none()) {
                self.lost.insert(format!(
                    "trusted proxies, if there were any: until you add them again, the allow list of {address} applies to their own addresses"
                ));
            }
        }
    }
}
