//! The routing table: finds the route of a request, and takes its backends in turn.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use swarm_proto::v1::ProxyRoutes;

use crate::backend::Backend;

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
    pub backends: Vec<Arc<Backend>>,
    turn: AtomicUsize,
}

impl Table {
    /// Builds the next table. Backends that stay keep their connections.
    pub fn followed_by(&self, routes: &ProxyRoutes, device: Option<&'static str>) -> Arc<Self> {
        let mut next = Self::default();
        for entry in &routes.routes {
            let Some(route) = &entry.route else { continue };
            let addrs = entry.backends.iter().filter_map(|addr| addr.parse().ok());
            let backends = addrs.map(|addr| {
                let kept = || self.backends.get(&addr).cloned();
                let made = || kept().unwrap_or_else(|| Arc::new(Backend::new(addr, device)));
                Arc::clone(next.backends.entry(addr).or_insert_with(made))
            });
            let before = self.find(&route.host, &route.path);
            let new = Route {
                backends: backends.collect(),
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
    /// Returns the next backend that is not in `tried`.
    pub fn next_backend(&self, tried: &[SocketAddr]) -> Option<&Arc<Backend>> {
        let first = self
            .turn
            .fetch_add(1, Ordering::Relaxed)
            .checked_rem(self.backends.len())?;
        let (before, after) = self.backends.split_at(first);
        (after.iter().chain(before)).find(|backend| !tried.contains(&backend.addr))
    }
}
