//! The routing table: finds the route of a request, and takes its nearest backends in turn.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use swarm_proto::v1::ProxyRoutes;

use crate::backend::Backend;
use crate::limits::SENDS_MAX;

#[derive(Default)]
pub struct Table {
    /// The routes of each host name, longest prefix first.
    hosts: HashMap<String, Vec<Arc<Route>>>,
    backends: HashMap<SocketAddr, Arc<Backend>>,
}

pub struct Route {
    pub service: Arc<str>,
    pub prefix: String,
    /// `None` if the route sets no limit of its own.
    pub body_max: Option<u64>,
    has_secret: bool,
    /// The backends, grouped by distance, nearest first. No group is empty.
    tiers: Vec<Vec<Arc<Backend>>>,
    turn: AtomicUsize,
}

impl Table {
    /// Builds the next table. Backends that stay keep their connections.
    pub fn followed_by(&self, routes: &ProxyRoutes, device: Option<&'static str>) -> Arc<Self> {
        let mut next = Self::default();
        for entry in &routes.routes {
            let Some(route) = &entry.route else { continue };
            let mut tiers: BTreeMap<u32, Vec<Arc<Backend>>> = BTreeMap::new();
            for (index, addr) in entry.backends.iter().enumerate() {
                let Ok(addr) = addr.parse::<SocketAddr>() else {
                    continue;
                };
                let kept = || self.backends.get(&addr).cloned();
                let made = || kept().unwrap_or_else(|| Arc::new(Backend::new(addr, device)));
                let backend = Arc::clone(next.backends.entry(addr).or_insert_with(made));
                let distance = entry.distances.get(index).copied().unwrap_or(0);
                tiers.entry(distance).or_default().push(backend);
            }
            let before = self.find(&route.host, &route.path);
            let new = Route {
                tiers: tiers.into_values().collect(),
                service: entry.service.as_str().into(),
                prefix: route.path.clone(),
                body_max: Some(route.max_body).filter(|bytes| *bytes > 0),
                has_secret: !route.tls_secret.is_empty(),
                turn: before
                    .map_or(0, |it| it.turn.load(Ordering::Relaxed))
                    .into(),
            };
            (next.hosts.entry(route.host.clone()).or_default()).push(Arc::new(new));
        }
        for routes in next.hosts.values_mut() {
            routes.sort_by_key(|route| Reverse(route.prefix.len()));
        }
        Arc::new(next)
    }

    /// Withdraws the backends that `next` lacks. `skipped` has the IP addresses of failed ones.
    pub fn retire(&self, next: &Self, skipped: &[String]) {
        for (addr, backend) in &self.backends {
            if !next.backends.contains_key(addr) {
                backend.withdraw(skipped.contains(&addr.ip().to_string()));
            }
        }
    }

    pub fn has_host(&self, host: &str) -> bool {
        self.hosts.contains_key(host)
    }

    /// Whether the cluster orders the certificate of `host`.
    pub fn uses_acme(&self, host: &str) -> bool {
        let routes = self.hosts.get(host);
        routes.is_some_and(|routes| !routes.iter().any(|route| route.has_secret))
    }

    pub fn find(&self, host: &str, path: &str) -> Option<&Arc<Route>> {
        self.hosts.get(host)?.iter().find(|route| {
            let rest = path.strip_prefix(&route.prefix);
            rest.is_some_and(|rest| {
                route.prefix.is_empty() || rest.is_empty() || rest.starts_with('/')
            })
        })
    }
}

impl Route {
    pub fn backend_count(&self) -> usize {
        self.tiers.iter().map(Vec::len).sum()
    }

    /// Returns the next of the nearest backends that are not in `tried`. Nearby backends may share a
    /// fault, so before the request runs out of attempts, it moves on to a tier that it has not tried.
    pub fn next_backend(&self, tried: &[SocketAddr]) -> Option<&Arc<Backend>> {
        // If retries advanced the turn, they would always skip the same distant backends.
        let step = usize::from(tried.is_empty() || self.tiers.len() == 1);
        let turn = self.turn.fetch_add(step, Ordering::Relaxed);
        let is_new = |backend: &Arc<Backend>| !tried.contains(&backend.addr);
        let moves_on = tried.len() + 1 >= SENDS_MAX as usize;
        let untried = (self.tiers.iter()).filter(|tier| moves_on && tier.iter().all(is_new));
        untried.chain(&self.tiers).find_map(|tier| {
            let (before, after) = tier.split_at(turn.checked_rem(tier.len())?);
            after.iter().chain(before).find(|&backend| is_new(backend))
        })
    }
}

#[cfg(test)]
mod tests {
    use swarm_proto::v1;

    use super::*;

    #[test]
    fn near_backends_share_the_requests_and_retries_reach_distant_ones() {
        let route = v1::ProxyRoute {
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
