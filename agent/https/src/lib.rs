//! The reverse proxy that serves routes: it terminates TLS, and passes each request to a task.
//!
//! ```text
//! listener ─▶ connection ─▶ request ─▶ access ─▶ forward ─▶ backend
//!             TLS, timeouts  route      rules     retries    connection pool
//! ```
//!
//! [`Proxy`] knows nothing of the cluster. Its caller gives it listening sockets, routes with their
//! backends, and certificates, and can replace the last two at any time. [`limits`] has every bound.

mod access;
mod access_log;
mod activity;
mod affinity;
mod backend;
mod body;
mod certificates;
mod client;
mod connection;
mod escape;
mod exchange;
mod filtered;
mod forward;
#[cfg(feature = "testing")]
pub mod fuzzing;
mod headers;
mod health;
mod http2;
mod inbox;
pub mod limits;
mod own_response;
mod proxy_protocol;
mod quota;
mod read_ahead;
mod request;
mod route;
mod settings;
mod shared;
mod spelling;
mod table;
#[cfg(test)]
mod tests;
mod traffic;
mod trust;
mod tunnel;
mod unread;

use std::io;
use std::path::Path;
use std::sync::Arc;

use swarm_proto::v1::{HostCertificates, ProxyMetrics, ProxyRoutes};
use tokio::net::TcpListener;

pub use self::escape::with_escaped_targets;
pub use self::headers::Scheme;
use self::limits::{CLOSE_TIMEOUT, CONNECTIONS_MAX};
use self::shared::Shared;

/// A running proxy. Clones share it.
#[derive(Clone)]
pub struct Proxy(Arc<Shared>);

impl Proxy {
    /// Creates a proxy without routes. It connects to backends through the network interface
    /// `device`, if one is given, and writes its access log into `log_dir`.
    ///
    /// # Errors
    /// Fails if the thread of the access log cannot be started.
    pub fn new(device: Option<&'static str>, log_dir: &Path) -> io::Result<Self> {
        Shared::new(device, log_dir).map(|shared| Self(Arc::new(shared)))
    }

    /// Replaces the routes. A backend that is no longer listed gets no further request, and its
    /// connections close as their responses end.
    pub fn set_routes(&self, routes: &ProxyRoutes) {
        let table = self.0.table.load().followed_by(routes, self.0.device);
        self.0
            .table
            .swap(table.clone())
            .retire(&table, &routes.skipped);
        self.0.log.retain_services(|name| table.has_service(name));
        self.0.table_changed.notify_waiters();
    }

    /// Replaces the certificates, the users and the trusted proxies. Returns the host names whose
    /// certificate is unusable.
    pub fn set_certificates(&self, certificates: &HostCertificates) -> Vec<String> {
        let settings = self.0.settings.load().followed_by(certificates);
        self.0.settings.store(Arc::new(settings));
        self.0.certificates.replace(certificates)
    }

    /// Returns the counters since the start.
    #[must_use]
    pub fn metrics(&self) -> ProxyMetrics {
        ProxyMetrics {
            connections: (CONNECTIONS_MAX as usize - self.0.connections.available_permits()) as u64,
            routes: health::report(&self.0),
            ..self.0.log.metrics()
        }
    }

    /// Probes the backends' ports until [`Self::stop`] is called.
    pub async fn watch_backends(self) {
        let watching = health::watch(&self.0);
        self.0.stopping.run_until_cancelled(watching).await;
    }

    /// Serves the clients of `listener` until [`Self::stop`] is called.
    pub async fn serve(self, listener: TcpListener, scheme: Scheme) {
        let stopping = self.0.stopping.clone();
        let accepting = connection::accept(self.0, listener, scheme);
        stopping.run_until_cancelled(accepting).await;
    }

    /// Stops accepting connections, and waits a limited time for the open ones to end.
    pub async fn stop(&self) {
        self.0.stopping.cancel();
        let drained = self.0.connections.acquire_many(CONNECTIONS_MAX);
        let _ = tokio::time::timeout(CLOSE_TIMEOUT, drained).await;
        self.0.log.flush();
    }
}
