//! The routing table: finds the route of a request.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use foldhash::HashMap;
use http::HeaderName;
use swarm_proto::routes::wildcard_of;
use swarm_proto::v1::{ProxyRoute, ProxyRoutes};

use crate::backend::Backend;
use crate::route::{Route, Tiers};
use crate::spelling::Prefixes;

#[derive(Default)]
pub struct Table {
    hosts: HashMap<String, Host>,
    /// The routes of each service.
    services: HashMap<Arc<str>, Vec<Arc<Route>>>,
    backends: HashMap<SocketAddr, Arc<Backend>>,
}

/// The routes of one host name.
#[derive(Default)]
pub struct Host {
    by_prefix: HashMap<String, Arc<Route>>,
    /// The length of the longest prefix.
    longest: usize,
    /// Those with access rules.
    pub guarded: Prefixes<Arc<Route>>,
}

impl Table {
    /// Builds the next table. Backends that stay keep their connections.
    pub fn followed_by(&self, routes: &ProxyRoutes, device: Option<&'static str>) -> Arc<Self> {
        let (mut next, identities) = (Self::default(), identity_headers(routes));
        for entry in &routes.routes {
            let Some(spec) = &entry.route else { continue };
            let tiers = next.add_backends(entry, self, device);
            let before = self.find(&spec.host, &spec.path).map(|it| &**it);
            let identity = identities.get(&*entry.service).cloned().unwrap_or_default();
            next.add(Route::new(&entry.service, spec, identity, tiers, before));
        }
        Arc::new(next)
    }

    fn add_backends(
        &mut self,
        entry: &ProxyRoute,
        before: &Self,
        device: Option<&'static str>,
    ) -> Tiers {
        let mut tiers: BTreeMap<u32, Vec<Arc<Backend>>> = BTreeMap::new();
        for (index, addr) in entry.backends.iter().chain(&entry.last_resorts).enumerate() {
            let Ok(addr) = addr.parse::<SocketAddr>() else {
                continue;
            };
            let is_last_resort = index >= entry.backends.len();
            // A slot's next task may have the same address.
            let kept = || {
                before
                    .backends
                    .get(&addr)
                    .filter(|it| is_last_resort || !it.is_withdrawn())
                    .cloned()
            };
            let made = || kept().unwrap_or_else(|| Arc::new(Backend::new(addr, device)));
            let backend = Arc::clone(self.backends.entry(addr).or_insert_with(made));
            if is_last_resort {
                backend.withdraw(false);
            }
            let distance = entry.distances.get(index).copied().unwrap_or(0);
            tiers.entry(distance).or_default().push(backend);
        }
        tiers.into_values().collect()
    }

    fn add(&mut self, route: Route) {
        let route = Arc::new(route);
        let host = self.hosts.entry(route.spec.host.clone()).or_default();
        host.longest = host.longest.max(route.spec.path.len());
        if route.spec.has_access_rules() {
            host.guarded.insert(&route.spec.path, Arc::clone(&route));
        }
        host.by_prefix
            .insert(route.spec.path.clone(), Arc::clone(&route));
        let service = self.services.entry(Arc::clone(&route.service));
        service.or_default().push(route);
    }

    /// Withdraws the backends that `next` lacks. `skipped` has the IP addresses of failed ones.
    pub fn retire(&self, next: &Self, skipped: &[String]) {
        for (addr, backend) in &self.backends {
            if !next.backends.contains_key(addr) {
                backend.withdraw(skipped.contains(&addr.ip().to_string()));
            }
        }
    }

    pub fn routes(&self) -> impl Iterator<Item = &Arc<Route>> {
        self.services.values().flatten()
    }

    pub fn has_service(&self, name: &str) -> bool {
        self.services.contains_key(name)
    }

    pub fn backends(&self) -> impl Iterator<Item = &Arc<Backend>> {
        self.backends.values()
    }

    /// A name with routes of its own gets none of a wildcard's.
    pub fn host(&self, name: &str) -> Option<&Host> {
        self.hosts
            .get(name)
            .or_else(|| self.hosts.get(&wildcard_of(name)?))
    }

    pub fn find(&self, host: &str, path: &str) -> Option<&Arc<Route>> {
        self.host(host)?.find(path)
    }

    /// Returns a route that leads to this port of a service.
    pub fn route_to(&self, service: &str, port: u32) -> Option<&Arc<Route>> {
        let mut routes = self.services.get(service)?.iter();
        routes.find(|it| it.spec.task_port() == Some(port))
    }
}

impl Host {
    /// Returns the route with the longest prefix of whole segments.
    pub fn find(&self, path: &str) -> Option<&Arc<Route>> {
        let ends = (0..=path.len().min(self.longest)).rev();
        let mut ends = ends.filter(|end| matches!(path.as_bytes().get(*end), None | Some(b'/')));
        ends.find_map(|end| self.by_prefix.get(&path[..end]))
    }
}

/// Returns the headers that each service gets from authentication services.
fn identity_headers(routes: &ProxyRoutes) -> HashMap<&str, Vec<HeaderName>> {
    let mut all: HashMap<&str, Vec<HeaderName>> = HashMap::default();
    for entry in &routes.routes {
        let auth = entry.route.iter().flat_map(|route| &route.forward_auth);
        for name in auth.flat_map(|it| &it.headers).flat_map(|it| it.parse()) {
            let names = all.entry(&entry.service).or_default();
            if !names.contains(&name) {
                names.push(name);
            }
        }
    }
    all
}

#[cfg(test)]
mod tests {
    use swarm_proto::v1;

    use super::*;

    #[test]
    fn near_backends_share_the_requests_and_retries_reach_distant_ones() {
        let route = v1::ProxyRoute {
            last_resorts: Vec::new(),
            route: Some(v1::Route::at("a.example")),
            service: "web".to_owned(),
            backends: (1..=4).map(|port| format!("127.0.0.1:{port}")).collect(),
            distances: vec![2, 0, 0, 0],
        };
        let routes = ProxyRoutes {
            routes: vec![route],
            ..ProxyRoutes::default()
        };
        let table = Table::default().followed_by(&routes, None);
        let route = table.find("a.example", "/").unwrap();
        let first = [(); 6].map(|()| route.next_backend(&[]).unwrap().addr.port());
        assert_eq!(first, [2, 3, 4, 2, 3, 4]);
        let mut tried = Vec::new();
        while let Some(backend) = route.next_backend(&tried) {
            tried.push(backend.addr);
        }
        let ports: Vec<u16> = tried.iter().map(SocketAddr::port).collect();
        assert_eq!(ports, [2, 3, 1, 4]);
    }
}
