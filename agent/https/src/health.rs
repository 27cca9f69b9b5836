//! Tries the backends' ports, so that a closed one is noticed without visitors, and reports on the
//! routes.

use std::sync::Arc;
use std::time::Duration;

use swarm_proto::v1::RouteTraffic;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::backend::Backend;
use crate::headers::Kind;
use crate::limits::CONNECT_TIMEOUT;
use crate::shared::Shared;
use crate::table::Table;

/// The pause between two rounds of probes.
const ROUND: Duration = Duration::from_secs(2);
/// Maximum number of new or refusing backends that one round probes.
const URGENT_MAX: usize = 64;
/// The time without a new connection after which any other backend is probed.
const QUIET: Duration = Duration::from_secs(30);
/// Maximum number of those per round. Every node probes every task, so this bounds the cluster's load.
const QUIET_MAX: usize = 2;

/// Probes the backends. Never returns.
pub async fn watch(shared: &Shared) {
    loop {
        tokio::time::sleep(ROUND).await;
        probe(shared).await;
    }
}

async fn probe(shared: &Shared) {
    let mut probes = JoinSet::new();
    for backend in due(&shared.table.load()) {
        probes.spawn(async move {
            let was_refusing = backend.reach.keeps_refusing();
            let connected = backend.connect(Kind::Plain, CONNECT_TIMEOUT).await;
            (was_refusing && connected.is_ok()).then_some(backend.addr)
        });
    }
    for addr in probes.join_all().await.into_iter().flatten() {
        let table = shared.table.load();
        let routes = table.routes();
        for route in routes.filter(|route| route.backends().any(|it| it.addr == addr)) {
            route.traffic.clear();
        }
    }
}

/// Returns the backends to probe now. Those that have waited longest come first.
fn due(table: &Table) -> Vec<Arc<Backend>> {
    let (mut urgent, mut quiet) = (Vec::new(), Vec::new());
    for backend in table.backends() {
        let attempts = backend.reach.attempts();
        match attempts.last.filter(|_| attempts.refused.is_none()) {
            None => urgent.push((attempts.last, backend)),
            Some(last) if last.elapsed() >= QUIET => quiet.push((attempts.last, backend)),
            Some(_) => {}
        }
    }
    let mut due = Vec::new();
    for (mut all, most) in [(urgent, URGENT_MAX), (quiet, QUIET_MAX)] {
        all.sort_by_key(|(last, _)| *last);
        due.extend(all.into_iter().take(most).map(|(_, it)| Arc::clone(it)));
    }
    due
}

/// Describes the routes that have had requests or have a fault.
pub fn report(shared: &Shared) -> Vec<RouteTraffic> {
    let (table, now) = (shared.table.load(), Instant::now());
    let all = table.routes().map(|route| {
        let refusing = route.backends().filter(|it| it.reach.keeps_refusing());
        RouteTraffic {
            address: route.spec.address(),
            service: route.service.to_string(),
            refusing: refusing.map(|it| it.addr.to_string()).collect(),
            backends: route.backend_count() as u32,
            lacks_certificate: !shared.certificates.has(&route.spec.host),
            ..route.traffic.report(now)
        }
    });
    all.filter(|it| !it.periods.is_empty() || !it.refusing.is_empty() || it.lacks_certificate)
        .collect()
}

#[cfg(test)]
mod tests {
    use swarm_proto::v1::{ProxyRoute, ProxyRoutes, Route};
    use tokio::net::TcpSocket;

    use super::*;
    use crate::traffic::Answered;

    #[tokio::test]
    async fn a_closed_port_is_reported_without_visitors_until_it_opens() {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let addr = socket.local_addr().unwrap().to_string();
        let dir = tempfile::tempdir().unwrap();
        let proxy = crate::Proxy::new(None, dir.path()).unwrap();
        let route = ProxyRoute {
            route: Some(Route::at("a.example")),
            backends: vec![addr.clone()],
            ..ProxyRoute::default()
        };
        proxy.set_routes(&ProxyRoutes {
            routes: vec![route],
            ..ProxyRoutes::default()
        });
        let refusing = || report(&proxy.0).remove(0).refusing;
        probe(&proxy.0).await;
        assert!(refusing().is_empty());
        tokio::time::pause();
        tokio::time::advance(QUIET).await;
        tokio::time::resume();
        probe(&proxy.0).await;
        assert_eq!(refusing(), [addr]);

        let _listener = socket.listen(1).unwrap();
        probe(&proxy.0).await;
        assert!(refusing().is_empty());
        assert!(due(&proxy.0.table.load()).is_empty());
        proxy.set_routes(&ProxyRoutes::default());
        assert!(report(&proxy.0).is_empty());
    }

    #[tokio::test]
    async fn only_the_end_of_a_lasting_refusal_clears_the_errors() {
        for (refused_for, is_kept) in [(Duration::ZERO, true), (QUIET, false)] {
            let socket = TcpSocket::new_v4().unwrap();
            socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
            let dir = tempfile::tempdir().unwrap();
            let proxy = crate::Proxy::new(None, dir.path()).unwrap();
            let route = ProxyRoute {
                route: Some(Route::at("a.example")),
                backends: vec![socket.local_addr().unwrap().to_string()],
                ..ProxyRoute::default()
            };
            proxy.set_routes(&ProxyRoutes {
                routes: vec![route],
                ..ProxyRoutes::default()
            });
            probe(&proxy.0).await;
            tokio::time::pause();
            tokio::time::advance(refused_for).await;
            tokio::time::resume();
            probe(&proxy.0).await;
            for route in proxy.0.table.load().routes() {
                route.traffic.count(&Answered {
                    at: Instant::now(),
                    took: Duration::ZERO,
                    client: [192, 0, 2, 1].into(),
                    path: "/",
                    query: None,
                    status: 500,
                    error: None,
                });
            }
            let _listener = socket.listen(1).unwrap();
            probe(&proxy.0).await;
            let has_errors = report(&proxy.0).iter().any(|it| !it.periods.is_empty());
            assert_eq!(has_errors, is_kept);
        }
    }
}
