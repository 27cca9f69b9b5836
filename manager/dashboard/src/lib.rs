//! The cluster's web dashboard, served on its own port. Off until `swarm dashboard` enables it.
//!
//! The dashboard has no cluster logic: it shows the results of [`swarm_insight`] and sends changes
//! to the managers as the CLI does, with the name and role of the user's [`Login`].
//! It runs an accept loop while enabled, and a loop that watches
//! the cluster while a browser is connected.

mod actions;
mod assets;
mod auth;
mod cache;
mod details;
mod diagnostics;
mod live;
mod logs;
mod model;
mod nodes;
mod plans;
mod routes;
mod sessions;
mod settings;
mod terminal;
mod tls;
mod traffic;
mod usage;

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use parking_lot::Mutex;
use rustls::ServerConfig;
use swarm_docker_http::Services;
use swarm_identity::admission::{HANDSHAKE_TIMEOUT, Pool, Quota, QuotaPermit, Ticket};
use swarm_insight::ClusterAccess;
use swarm_node_client::Nodes;
use swarm_proto::v1::Author;
use swarm_store::{State, Store};
use tokio::net::{TcpListener, TcpStream};
use tokio_util::task::AbortOnDropHandle;
use tonic::Status;

use crate::auth::Auth;
pub use crate::auth::Login;
use crate::cache::Cached;
use crate::live::Live;
use crate::terminal::Terminals;

/// Maximum number of logged-in connections.
const CONNECTIONS_MAX: usize = 1024;
/// Maximum number of connections per session.
const SESSION_CONNECTIONS_MAX: usize = 128;
/// Timeout for reading request headers and for logging in. Also the HTTP/2 keep-alive interval and
/// timeout.
const TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum size of a request's headers in bytes. It is large because browsers also send cookies
/// that were set by services on the host's other ports.
const HEADERS_MAX: usize = 64 << 10;

/// The dashboard's dependencies and settings.
pub struct DashboardConfig {
    /// Access to the local manager and to the nodes.
    pub access: Arc<dyn ClusterAccess>,
    /// In-process access to the gRPC services of the node and the managers, with full rights.
    pub services: Services,
    /// Connections to each node's API.
    pub nodes: Arc<dyn Nodes>,
    /// Directory for the self-signed certificate and the saved listen address.
    pub data_dir: PathBuf,
    /// Paths of a user-supplied certificate and key, in PEM.
    pub certificate: Option<(PathBuf, PathBuf)>,
}

/// The dashboard of one node.
pub struct Dashboard {
    config: DashboardConfig,
    auth: Mutex<Auth>,
    sessions: Quota,
    live: Arc<Live>,
    /// The traffic between services.
    traffic: Cached,
    /// The routes with their requests.
    routes: Cached,
    /// The last hour's events of all objects, without routine ones.
    events: Cached,
    terminals: Terminals,
    open: tokio::sync::Mutex<Option<Open>>,
}

/// Connection-limit accounting for one browser connection. The connection counts against the
/// listener's limit until a request carries a valid session, then against that session's limit.
struct Admission {
    /// The browser's address, for the audit log.
    peer: IpAddr,
    ticket: Ticket,
    session: OnceLock<QuotaPermit>,
}

struct Open {
    addr: SocketAddr,
    fingerprint: String,
    _serving: AbortOnDropHandle<()>,
}

/// A login link.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Link {
    /// Single-use login URL.
    pub url: String,
    /// SHA-256 fingerprint of the certificate, formatted as browsers show it.
    pub fingerprint: String,
}

impl Dashboard {
    /// Creates a dashboard that does not listen until [`Dashboard::open`] is called.
    #[must_use]
    pub fn new(config: DashboardConfig) -> Arc<Self> {
        Arc::new(Self {
            live: Live::new(Arc::clone(&config.access), config.services.clone()),
            config,
            auth: Mutex::default(),
            sessions: Quota::new(SESSION_CONNECTIONS_MAX, CONNECTIONS_MAX),
            traffic: Cached::default(),
            routes: Cached::default(),
            events: Cached::default(),
            terminals: Terminals::default(),
            open: tokio::sync::Mutex::default(),
        })
    }

    /// Resumes listening at the saved address if the dashboard was enabled before swarmd restarted.
    pub async fn resume(self: &Arc<Self>) {
        let Ok(addr) = std::fs::read_to_string(self.address_file()) else {
            return;
        };
        let opened = match addr.trim().parse() {
            Ok(addr) => self.serve_at(addr).await.map(drop),
            Err(error) => Err(format!("{}: {error}", self.address_file().display())),
        };
        if let Err(reason) = opened {
            tracing::warn!(reason, "cannot resume serving the dashboard");
        }
    }

    /// Serves the dashboard at `listen`, saves that address for restarts, and returns a link for
    /// `login`. `host` is the name or address at which users reach this node. The login ends when
    /// the client certificate of its `creator` is revoked.
    ///
    /// # Errors
    /// Fails if the port is in use, a certificate is invalid or the address cannot be saved.
    pub async fn open(
        self: &Arc<Self>,
        listen: SocketAddr,
        host: &str,
        login: Login,
        creator: &Author,
    ) -> Result<Link, String> {
        let state = self.state().await;
        let state = state.map_err(|status| status.message().to_owned())?;
        let login = login.tied_to(creator, sessions::certificates(&state))?;
        let (addr, fingerprint) = self.serve_at(listen).await?;
        let address_file = self.address_file();
        std::fs::write(&address_file, format!("{addr}\n"))
            .map_err(|error| format!("{}: {error}", address_file.display()))?;
        let host = if host.contains(':') {
            format!("[{host}]")
        } else {
            host.to_owned()
        };
        let secret = self.auth.lock().create_link(login, Instant::now());
        Ok(Link {
            url: format!("https://{host}:{}/login?key={secret}", addr.port()),
            fingerprint,
        })
    }

    /// Returns the current listen address, if the dashboard is enabled.
    pub async fn address(&self) -> Option<SocketAddr> {
        self.open.lock().await.as_ref().map(|open| open.addr)
    }

    /// Stops serving and revokes all links and sessions.
    ///
    /// # Errors
    /// Fails if the saved listen address cannot be deleted. In that case a restart enables the
    /// dashboard again.
    pub async fn close(&self) -> Result<(), String> {
        self.open.lock().await.take();
        self.auth.lock().revoke_all();
        match std::fs::remove_file(self.address_file()) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                Err(format!("{}: {error}", self.address_file().display()))
            }
            _ => Ok(()),
        }
    }

    /// Returns this manager's replica, which is readable without a quorum.
    async fn store(&self) -> Result<Arc<Store>, Status> {
        let context = self.config.access.context().await?;
        Ok(Arc::clone(context.consensus.store()))
    }

    async fn state(&self) -> Result<Arc<State>, Status> {
        Ok(self.store().await?.state())
    }

    fn address_file(&self) -> PathBuf {
        self.config.data_dir.join("dashboard")
    }

    async fn serve_at(self: &Arc<Self>, addr: SocketAddr) -> Result<(SocketAddr, String), String> {
        let mut open = self.open.lock().await;
        let self_signed = self.config.data_dir.join("dashboard.pem");
        let given = self.config.certificate.as_ref();
        let given = given.map(|(certificate, key)| (certificate.as_path(), key.as_path()));
        let (config, fingerprint) = tls::config(&self_signed, given)?;
        if let Some(open) = &*open
            && open.addr == addr
            && open.fingerprint == fingerprint
        {
            return Ok((addr, fingerprint));
        }
        if open
            .as_ref()
            .is_some_and(|open| open.addr.port() == addr.port())
        {
            // Release the port before binding it again.
            open.take();
        }
        let listener = TcpListener::bind(addr).await;
        let listener = listener.map_err(|error| format!("cannot listen on {addr}: {error}"))?;
        let addr = listener.local_addr().map_err(|error| error.to_string())?;
        let serving = tokio::spawn(Arc::clone(self).accept(listener, config));
        *open = Some(Open {
            addr,
            fingerprint: fingerprint.clone(),
            _serving: AbortOnDropHandle::new(serving),
        });
        Ok((addr, fingerprint))
    }

    async fn accept(self: Arc<Self>, listener: TcpListener, config: Arc<ServerConfig>) {
        let pool = Pool::default();
        // Aborting this accept loop drops the `JoinSet`, which closes all browser connections.
        let mut served = tokio::task::JoinSet::new();
        loop {
            let (stream, _, ticket) = tokio::select! {
                accepted = pool.accept(|| listener.accept()) => accepted,
                Some(_) = served.join_next() => continue,
            };
            served.spawn(Arc::clone(&self).serve_client(stream, ticket, Arc::clone(&config)));
        }
    }

    async fn serve_client(
        self: Arc<Self>,
        stream: TcpStream,
        ticket: Ticket,
        config: Arc<ServerConfig>,
    ) {
        let Ok(peer) = stream.peer_addr() else {
            return;
        };
        // Send terminal keystrokes without delay.
        let _ = stream.set_nodelay(true);
        let stream = match ticket.handshake(stream, config, HANDSHAKE_TIMEOUT).await {
            Ok(stream) => stream,
            // Browsers abort the first handshake to prompt the user about the certificate.
            Err(error) => return tracing::debug!(%error, "dashboard TLS handshake failed"),
        };
        let admission = Arc::new(Admission {
            peer: peer.ip().to_canonical(),
            ticket,
            session: OnceLock::new(),
        });
        let shared = Arc::clone(&admission);
        let service = service_fn(move |request| {
            let (dashboard, admission) = (Arc::clone(&self), Arc::clone(&shared));
            admission.ticket.count_request();
            async move { Ok::<_, !>(dashboard.respond(request, &admission).await) }
        });
        let mut server = auto::Builder::new(TokioExecutor::new());
        server
            .http1()
            .timer(TokioTimer::new())
            .max_buf_size(HEADERS_MAX)
            .header_read_timeout(TIMEOUT);
        server
            .http2()
            .timer(TokioTimer::new())
            .keep_alive_interval(TIMEOUT)
            .keep_alive_timeout(TIMEOUT);
        let serving = server.serve_connection(TokioIo::new(stream), service);
        // Close connections that do not log in promptly.
        let login_deadline = async {
            tokio::time::sleep(TIMEOUT).await;
            if admission.session.get().is_some() {
                std::future::pending::<()>().await;
            }
        };
        tokio::select! {
            served = serving => if let Err(error) = served {
                tracing::debug!(%error, "dashboard connection closed");
            },
            () = login_deadline => {}
            () = admission.ticket.evicted() => {}
        }
    }
}
