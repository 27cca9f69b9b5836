//! A web page of the cluster, on a port of its own. Off until somebody asks for it.
//!
//! Nothing is decided here: the page shows what [`swarm_insight`] says, and asks the managers for changes as the command
//! does. Starts a loop that accepts browsers while it is open, and one that looks at the cluster while a page is.

mod actions;
mod calls;
mod door;
mod live;
mod model;
mod routes;
mod terminal;
mod tls;

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use parking_lot::Mutex;
use rustls::ServerConfig;
use serde_json::Value;
use swarm_docker::Services;
use swarm_docker::nodes::Nodes;
use swarm_identity::admission::{HANDSHAKE_TIMEOUT, Pool, Quota, QuotaPermit, Ticket};
use swarm_insight::Place;
use tokio::net::{TcpListener, TcpStream};
use tokio_util::task::AbortOnDropHandle;

use crate::calls::Calls;
use crate::door::Door;
use crate::live::Live;
use crate::terminal::Terminals;

/// Logged-in connections at once.
const CONNECTIONS_MAX: usize = 1024;
/// Connections of one session.
const SESSION_CONNECTIONS_MAX: usize = 128;
/// For the headers of a request, and for a connection to log in.
const WITHIN: Duration = Duration::from_secs(10);
/// Bytes of a request's headers. Browsers also send the cookies of other ports of the host.
const HEADERS_MAX: usize = 64 << 10;

/// What the page stands on.
pub struct Parts {
    /// The manager, and how it reaches the nodes.
    pub place: Arc<dyn Place>,
    /// The node's own services and the managers', for callers in this process.
    pub services: Services,
    /// The API of each node.
    pub nodes: Arc<dyn Nodes>,
    /// Where this node keeps its certificate, and that the page is open.
    pub data_dir: PathBuf,
    /// Certificate and key of the user's, in PEM.
    pub certificate: Option<(PathBuf, PathBuf)>,
}

/// The page of one node.
pub struct Dashboard {
    parts: Parts,
    door: Mutex<Door>,
    sessions: Quota,
    live: Arc<Live>,
    calls: Calls,
    /// The last hour, as all pages show it.
    events: tokio::sync::Mutex<Option<(Instant, Value)>>,
    terminals: Terminals,
    open: tokio::sync::Mutex<Option<Open>>,
}

/// One browser connection: in the listener's pool until a request shows a session, then in that session's quota.
struct Admission {
    ticket: Ticket,
    session: OnceLock<QuotaPermit>,
}

struct Open {
    addr: SocketAddr,
    fingerprint: String,
    _serving: AbortOnDropHandle<()>,
}

/// How somebody gets in.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Link {
    /// Logs in once.
    pub url: String,
    /// SHA-256 of the certificate, as browsers show it.
    pub fingerprint: String,
}

impl Dashboard {
    /// Nobody gets it before [`Dashboard::open`].
    #[must_use]
    pub fn new(parts: Parts) -> Arc<Self> {
        Arc::new(Self {
            live: Live::new(Arc::clone(&parts.place)),
            parts,
            door: Mutex::default(),
            sessions: Quota::new(SESSION_CONNECTIONS_MAX, CONNECTIONS_MAX),
            calls: Calls::default(),
            events: tokio::sync::Mutex::default(),
            terminals: Terminals::default(),
            open: tokio::sync::Mutex::default(),
        })
    }

    /// Where it was open when the last process ended, it is open again.
    pub async fn resume(self: &Arc<Self>) {
        let Ok(addr) = std::fs::read_to_string(self.note()) else {
            return;
        };
        let opened = match addr.trim().parse() {
            Ok(addr) => self.serve_at(addr).await.map(drop),
            Err(error) => Err(format!("{}: {error}", self.note().display())),
        };
        if let Err(reason) = opened {
            tracing::warn!(reason, "the web page of the cluster is not served");
        }
    }

    /// Serves it at `listen` from now on, also after a restart, and lets one person in. `host` is how people reach this node.
    ///
    /// # Errors
    /// A sentence: the port is taken, or the certificate is no good.
    pub async fn open(self: &Arc<Self>, listen: SocketAddr, host: &str) -> Result<Link, String> {
        let (addr, fingerprint) = self.serve_at(listen).await?;
        let note = self.note();
        std::fs::write(&note, format!("{addr}\n"))
            .map_err(|error| format!("{}: {error}", note.display()))?;
        let host = match host.contains(':') {
            true => format!("[{host}]"),
            false => host.to_owned(),
        };
        let secret = self.door.lock().link(Instant::now());
        Ok(Link {
            url: format!("https://{host}:{}/login?key={secret}", addr.port()),
            fingerprint,
        })
    }

    /// Where it is served now.
    pub async fn address(&self) -> Option<SocketAddr> {
        self.open.lock().await.as_ref().map(|open| open.addr)
    }

    /// Nobody gets it any more, and whoever was in is out.
    ///
    /// # Errors
    /// It would be open again after a restart; a sentence.
    pub async fn close(&self) -> Result<(), String> {
        self.open.lock().await.take();
        self.door.lock().shut();
        match std::fs::remove_file(self.note()) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                Err(format!("{}: {error}", self.note().display()))
            }
            _ => Ok(()),
        }
    }

    fn note(&self) -> PathBuf {
        self.parts.data_dir.join("dashboard")
    }

    async fn serve_at(self: &Arc<Self>, addr: SocketAddr) -> Result<(SocketAddr, String), String> {
        let mut open = self.open.lock().await;
        let own = self.parts.data_dir.join("dashboard.pem");
        let given = self.parts.certificate.as_ref();
        let given = given.map(|(certificate, key)| (certificate.as_path(), key.as_path()));
        let (config, fingerprint) = tls::config(&own, given)?;
        if let Some(open) = &*open
            && open.addr == addr
            && open.fingerprint == fingerprint
        {
            return Ok((addr, fingerprint));
        }
        if (open.as_ref()).is_some_and(|open| open.addr.port() == addr.port()) {
            // The port cannot be had twice.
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
        // They end with the listener.
        let mut served = tokio::task::JoinSet::new();
        loop {
            let (stream, _, ticket) = tokio::select! {
                accepted = pool.accept(|| listener.accept()) => accepted,
                Some(_) = served.join_next() => continue,
            };
            served.spawn(Arc::clone(&self).connected(stream, ticket, Arc::clone(&config)));
        }
    }

    async fn connected(
        self: Arc<Self>,
        stream: TcpStream,
        ticket: Ticket,
        config: Arc<ServerConfig>,
    ) {
        // What is typed into a terminal waits for nothing else.
        let _ = stream.set_nodelay(true);
        let stream = match ticket.handshake(stream, config, HANDSHAKE_TIMEOUT).await {
            Ok(stream) => stream,
            // Browsers try, and ask the user about the certificate.
            Err(error) => return tracing::debug!(%error, "a browser does not go on"),
        };
        let admission = Arc::new(Admission {
            ticket,
            session: OnceLock::new(),
        });
        let shared = Arc::clone(&admission);
        let service = service_fn(move |request| {
            let (page, admission) = (Arc::clone(&self), Arc::clone(&shared));
            admission.ticket.count_request();
            async move { Ok::<_, std::convert::Infallible>(page.answer(request, &admission).await) }
        });
        let mut server = auto::Builder::new(TokioExecutor::new());
        server
            .http1()
            .timer(TokioTimer::new())
            .max_buf_size(HEADERS_MAX)
            .header_read_timeout(WITHIN);
        server
            .http2()
            .timer(TokioTimer::new())
            .keep_alive_interval(WITHIN)
            .keep_alive_timeout(WITHIN);
        let serving = server.serve_connection(TokioIo::new(stream), service);
        // Strangers take no place for long.
        let stranger = async {
            tokio::time::sleep(WITHIN).await;
            if admission.session.get().is_some() {
                std::future::pending::<()>().await;
            }
        };
        tokio::select! {
            served = serving => if let Err(error) = served {
                tracing::debug!(%error, "a browser has gone");
            },
            () = stranger => {}
            () = admission.ticket.evicted() => {}
        }
    }
}
