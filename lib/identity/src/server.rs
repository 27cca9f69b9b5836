//! Listeners for mutual TLS and for the local unix socket.
//!
//! A listener becomes a stream for tonic's `serve_with_incoming`. The stream owns the pending
//! handshakes, and dropping it cancels them. Handshakes run concurrently and have a timeout;
//! [`crate::admission`] limits their number.

use std::io;
use std::net::SocketAddr;
use std::os::fd::AsFd as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::stream::{self, Stream};
use http_body_util::BodyExt as _;
use swarm_proto::v1::NodeRole;
use swarm_proto::windows;
use swarm_proto::{ClusterId, NodeId};
use tokio::io::unix::AsyncFd;
use tokio::io::{AsyncRead, AsyncWrite, Interest, ReadBuf};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio_rustls::server::TlsStream;
use tokio_util::sync::WaitForCancellationFutureOwned;
use tonic::transport::Server;
use tonic::transport::server::Connected;
use tower::layer::util::{Identity as NoLayer, Stack};
use tower::util::{MapRequestLayer, MapResponseLayer};

use crate::admission::{HANDSHAKE_TIMEOUT, Pool, Quota, Ticket, eviction, is_eviction};
use crate::caller::{Caller, ConnectionInfo, PeerIdentity, Slot};
use crate::cert::Leaf;
use crate::error_message;
use crate::identity::{Identity, URGENT};
use crate::net::{Acceptor, BoxStream, PathTracker, move_here};
use crate::principal::Principal;
use crate::read_budget::ReadBudget;
use crate::until_sent::{Response, guard_body};

/// Delay after a failed accept (out of file descriptors), since an immediate retry would fail too.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

/// The limits of a TLS listener.
#[derive(Clone, Debug)]
pub struct Limits {
    /// Time allowed from accepting a connection to the end of its TLS handshake.
    pub handshake_timeout: Duration,
    /// Maximum number of connections that are in their TLS handshake or have no client certificate.
    /// Beyond that, the longest-stalled connection of the busiest source address is closed.
    pub unauthenticated: usize,
    /// Maximum concurrent connections per node; more are refused. A node has one connection to a
    /// manager, plus one per relayed API connection. A manager has several to each other manager.
    pub per_node: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            handshake_timeout: HANDSHAKE_TIMEOUT,
            unauthenticated: Pool::default_capacity(),
            per_node: 512,
        }
    }
}

/// Idle time before the server sends an HTTP/2 keep-alive ping.
const PROBE_INTERVAL: Duration = Duration::from_secs(10);
/// Time to wait for the reply to an HTTP/2 ping before closing the connection. It is long because
/// a busy server may read the reply seconds late. That only delays freeing resources: heartbeats
/// track liveness, and the kernel detects dead hosts.
const PROBE_TIMEOUT: Duration = Duration::from_secs(20);

type Request = http::Request<tonic::body::Body>;
type CountRequests = MapRequestLayer<fn(Request) -> Request>;
type FinishResponses = MapResponseLayer<fn(Response) -> Response>;

/// Counts a request from a client without a certificate against that connection's limit. The limit
/// exists because each request occupies memory until it ends.
fn count_request(request: Request) -> Request {
    let info = request.extensions().get::<ConnectionInfo>();
    let Some(Slot::Anonymous(ticket, bodies)) = info.and_then(|info| info._slot.as_ref()) else {
        return request;
    };
    if let Some(ticket) = ticket.upgrade() {
        ticket.count_request();
    }
    let open = bodies.open();
    let hold = move |frame| {
        let _held = &open;
        frame
    };
    request.map(|body| tonic::body::Body::new(body.map_frame(hold)))
}

/// Creates a gRPC server with swarm's keep-alive pings and its limits on header size and streams
/// per connection. The server also masks and bounds error messages, and releases
/// [`crate::UntilSent`] guards after sending a response.
#[must_use]
pub fn grpc_server() -> Server<Stack<FinishResponses, Stack<CountRequests, NoLayer>>> {
    Server::builder()
        .http2_keepalive_interval(Some(PROBE_INTERVAL))
        .http2_keepalive_timeout(Some(PROBE_TIMEOUT))
        .http2_max_header_list_size(64 << 10)
        .max_concurrent_streams(1024)
        .initial_stream_window_size(windows::BULK)
        .initial_connection_window_size(windows::CONNECTION)
        .layer(CountRequests::new(count_request))
        .layer(FinishResponses::new(finish_response))
}

fn finish_response(response: Response) -> Response {
    guard_body(error_message::screen(response))
}

/// A listener for mutual TLS.
#[derive(Debug)]
pub struct Listener {
    acceptor: Box<dyn Acceptor>,
    identity: Arc<Identity>,
    limits: Limits,
}

impl Listener {
    /// Listens on `addr` of the identity's network.
    ///
    /// # Errors
    /// Fails if the address cannot be bound.
    pub async fn bind(addr: &str, identity: Arc<Identity>) -> io::Result<Self> {
        let acceptor = identity.net().listen(addr).await.map_err(|error| {
            io::Error::new(error.kind(), format!("cannot listen on {addr}: {error}"))
        })?;
        Ok(Self {
            acceptor,
            identity,
            limits: Limits::default(),
        })
    }

    /// Replaces the default limits.
    #[must_use]
    pub fn with_limits(mut self, limits: Limits) -> Self {
        self.limits = limits;
        self
    }

    /// Returns the bound address, with the actual port if port 0 was requested.
    ///
    /// # Errors
    /// Fails if the address cannot be queried.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        self.acceptor.local_addr()
    }

    /// Returns an endless stream of connections that have completed their handshake. Refused
    /// connections are logged with the peer's address and the reason.
    pub fn incoming(self) -> impl Stream<Item = io::Result<Connection>> + Send + 'static {
        self.accepting(None)
    }

    /// Like [`Listener::incoming`], but sends the managers' priority connections (Raft and liveness
    /// traffic) to `urgent`, so that another runtime can serve them without queueing.
    pub fn incoming_with_urgent(
        self,
        urgent: mpsc::Sender<Connection>,
    ) -> impl Stream<Item = io::Result<Connection>> + Send + 'static {
        self.accepting(Some(urgent))
    }

    fn accepting(
        self,
        urgent: Option<mpsc::Sender<Connection>>,
    ) -> impl Stream<Item = io::Result<Connection>> + Send + 'static {
        let state = Accepting {
            pool: Pool::new(self.limits.unauthenticated),
            nodes: Quota::new(self.limits.per_node, usize::MAX),
            listener: self,
            handshakes: JoinSet::new(),
            urgent,
        };
        stream::unfold(state, |mut state| async move {
            let connection = state.next().await;
            Some((Ok(connection), state))
        })
    }
}

struct Accepting {
    listener: Listener,
    handshakes: JoinSet<Option<Connection>>,
    pool: Pool,
    nodes: Quota,
    urgent: Option<mpsc::Sender<Connection>>,
}

impl Accepting {
    async fn next(&mut self) -> Connection {
        loop {
            tokio::select! {
                Some(done) = self.handshakes.join_next() => match done {
                    Ok(Some(connection)) => match &self.urgent {
                        Some(urgent) if connection.is_urgent() => {
                            if urgent.try_send(connection).is_err() {
                                tracing::warn!("connection refused: the queue of priority (Raft and liveness) connections is full or closed");
                            }
                        }
                        _ => return connection,
                    },
                    Ok(None) => {}
                    Err(error) => tracing::error!(%error, "a TLS handshake task panicked or was cancelled"),
                },
                (stream, peer, ticket) = self.pool.accept(|| self.listener.acceptor.accept()) => {
                    self.start(stream, peer, ticket);
                }
            }
        }
    }

    fn start(&mut self, stream: BoxStream, peer: SocketAddr, ticket: Ticket) {
        // Fetched for each connection, because the certificate and roots may have been replaced.
        let config = self.listener.identity.server_config();
        let identity = Arc::clone(&self.listener.identity);
        let nodes = self.nodes.clone();
        let timeout = self.listener.limits.handshake_timeout;
        self.handshakes.spawn(async move {
            let handshake = ticket.handshake(stream, config, timeout).await;
            let admitted = match handshake {
                Ok(stream) => admit(stream, peer, ticket, &identity, &nodes),
                Err(error) if is_eviction(&error) => return None,
                Err(error) => Err(AdmitError::Handshake(error)),
            };
            admitted
                .inspect_err(
                    |error| tracing::warn!(%peer, reason = error.to_string(), "connection refused"),
                )
                .ok()
        });
    }
}

/// Why a connection is refused.
#[derive(Debug, thiserror::Error)]
enum AdmitError {
    #[error(transparent)]
    Handshake(std::io::Error),
    #[error(transparent)]
    Certificate(#[from] crate::cert::CertError),
    #[error("the peer's certificate is for cluster {theirs}, but this node is in cluster {ours}")]
    OtherCluster { theirs: ClusterId, ours: ClusterId },
    #[error("node {0} has too many connections")]
    TooManyConnections(NodeId),
}

/// Identifies the peer of a finished handshake. A node's connection then counts against that node's
/// quota instead of the pool of unauthenticated connections.
fn admit(
    stream: TlsStream<BoxStream>,
    peer: SocketAddr,
    ticket: Ticket,
    identity: &Identity,
    nodes: &Quota,
) -> Result<Connection, AdmitError> {
    let certificate = stream
        .get_ref()
        .1
        .peer_certificates()
        .and_then(<[_]>::first);
    let caller = match certificate {
        Some(der) => {
            let leaf = Leaf::from_der(der)?;
            let cluster = identity.cluster_id();
            if leaf.identity.cluster_id != cluster {
                return Err(AdmitError::OtherCluster {
                    theirs: leaf.identity.cluster_id,
                    ours: cluster,
                });
            }
            Caller::Peer(leaf.identity)
        }
        None => Caller::Anonymous,
    };
    let (slot, anonymous) = match caller.peer() {
        Some(PeerIdentity { node_id, .. }) => {
            let permit = nodes.acquire(node_id.as_str());
            let permit = permit.map_err(|_| AdmitError::TooManyConnections(node_id.clone()))?;
            ticket.authenticated();
            let _permit = Arc::new(permit);
            (Slot::Node { _permit }, None)
        }
        None => {
            let anonymous = Anonymous {
                evicted: Box::pin(ticket.evicted()),
                ticket: Arc::new(ticket),
                budget: ReadBudget::default(),
            };
            let slot = Slot::Anonymous(
                Arc::downgrade(&anonymous.ticket),
                Arc::clone(&anonymous.budget.bodies),
            );
            (slot, Some(anonymous))
        }
    };
    Ok(Connection {
        stream: Either::Tls(Box::new(stream)),
        info: ConnectionInfo {
            principal: None,
            caller,
            remote_addr: Some(peer),
            _slot: Some(slot),
        },
        anonymous,
        path: PathTracker::default(),
    })
}

/// A listener on a unix socket, for the local root user.
#[derive(Debug)]
pub struct LocalListener {
    unix: UnixListener,
    path: PathBuf,
}

impl LocalListener {
    /// Listens at `path` with mode 0660. Replaces a stale socket file.
    ///
    /// # Errors
    /// Fails if another process is listening at `path` or the socket cannot be created.
    pub async fn bind(path: &Path) -> io::Result<Self> {
        let named = |error: io::Error| {
            io::Error::new(
                error.kind(),
                format!("cannot listen on {}: {error}", path.display()),
            )
        };
        if UnixStream::connect(path).await.is_ok() {
            return Err(named(io::Error::new(
                io::ErrorKind::AddrInUse,
                "another process is listening on the socket",
            )));
        }
        if let Some(directory) = path.parent() {
            std::fs::create_dir_all(directory).map_err(named)?;
        }
        // Bind under a temporary name, so that the mode is set before clients can find the socket.
        let mut making = path.as_os_str().to_owned();
        making.push(format!(".{}", std::process::id()));
        let making = PathBuf::from(making);
        match std::fs::remove_file(&making) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(named(error)),
            _ => {}
        }
        let unix = UnixListener::bind(&making).map_err(named)?;
        std::fs::set_permissions(&making, std::fs::Permissions::from_mode(0o660))
            .and_then(|()| std::fs::rename(&making, path))
            .map_err(|error| {
                let _ = std::fs::remove_file(&making);
                named(error)
            })?;
        Ok(Self {
            unix,
            path: path.to_owned(),
        })
    }

    /// Returns the path of the socket.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns an endless stream of connections.
    pub fn incoming(self) -> impl Stream<Item = io::Result<Connection>> + Send + 'static {
        stream::unfold(self.unix, |unix| async move {
            loop {
                match unix.accept().await {
                    Ok((stream, _)) => {
                        let connection = Connection {
                            info: ConnectionInfo::local(Arc::new(Principal::at(&stream))),
                            stream: Either::Unix(stream),
                            anonymous: None,
                            path: PathTracker::default(),
                        };
                        return Some((Ok(connection), unix));
                    }
                    Err(error) => {
                        tracing::warn!(%error, "cannot accept a local connection");
                        tokio::time::sleep(ACCEPT_BACKOFF).await;
                    }
                }
            }
        })
    }
}

/// An accepted connection and the identity of its client.
#[derive(Debug)]
pub struct Connection {
    stream: Either,
    info: ConnectionInfo,
    anonymous: Option<Anonymous>,
    path: PathTracker,
}

/// The limits applied to a TLS connection without a client certificate.
#[derive(Debug)]
struct Anonymous {
    ticket: Arc<Ticket>,
    evicted: Pin<Box<WaitForCancellationFutureOwned>>,
    budget: ReadBudget,
}

#[derive(Debug)]
enum Either {
    Tls(Box<TlsStream<BoxStream>>),
    Unix(UnixStream),
}

impl Either {
    fn pinned(&mut self) -> Pin<&mut dyn crate::net::Stream> {
        let stream: &mut dyn crate::net::Stream = match self {
            Self::Tls(stream) => stream,
            Self::Unix(stream) => stream,
        };
        Pin::new(stream)
    }
}

impl Connection {
    /// Returns the client's identity and address.
    #[must_use]
    pub fn info(&self) -> &ConnectionInfo {
        &self.info
    }

    /// Returns the socket of a local connection.
    #[must_use]
    pub fn as_unix(&self) -> Option<&UnixStream> {
        match &self.stream {
            Either::Unix(stream) => Some(stream),
            Either::Tls(_) => None,
        }
    }

    /// Fails if this unauthenticated connection has been evicted from the listener's pool.
    /// Otherwise registers `cx` to be woken on eviction.
    fn check_bounds(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        let Some(anonymous) = &mut self.anonymous else {
            return Ok(());
        };
        match anonymous.evicted.as_mut().poll(cx) {
            Poll::Ready(()) => Err(eviction()),
            Poll::Pending => Ok(()),
        }
    }

    fn track_path(&mut self) {
        if let Either::Tls(stream) = &self.stream {
            self.path.update(&**stream.get_ref().0);
        }
    }

    /// Returns whether a manager opened this connection and marked it as priority traffic via ALPN.
    fn is_urgent(&self) -> bool {
        let Either::Tls(stream) = &self.stream else {
            return false;
        };
        let peer = self.info.caller.peer();
        peer.is_some_and(|peer| peer.role == NodeRole::Manager)
            && stream.get_ref().1.alpn_protocol() == Some(URGENT)
    }

    /// Returns a future that resolves when a unix socket peer has fully closed the connection, as
    /// opposed to a half-close. Returns `None` for TCP, where the two cannot be distinguished.
    #[must_use]
    pub fn hung_up(&self) -> Option<impl Future<Output = ()> + Send + 'static> {
        let same = self.as_unix()?.as_fd().try_clone_to_owned().ok()?;
        // Use `PRIORITY` interest, so that only a hang-up wakes the future and normal I/O does not.
        // SAFETY: the `AsyncFd` owns this descriptor, so nothing replaces or closes it while the
        // `AsyncFd` exists.
        let same = unsafe { AsyncFd::register_with_interest(same, Interest::PRIORITY) }.ok()?;
        Some(async move {
            let _ = same.ready(Interest::PRIORITY).await;
        })
    }

    /// Re-registers the connection with the current tokio runtime.
    ///
    /// # Errors
    /// Fails if the socket cannot be duplicated or registered.
    pub fn move_here(mut self) -> io::Result<Self> {
        if let Either::Tls(stream) = &mut self.stream {
            move_here(stream.get_mut().0)?;
        }
        Ok(self)
    }
}

impl Connected for Connection {
    type ConnectInfo = ConnectionInfo;

    fn connect_info(&self) -> ConnectionInfo {
        self.info.clone()
    }
}

impl AsyncRead for Connection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.check_bounds(cx)?;
        if let Some(anonymous) = &mut self.anonymous {
            std::task::ready!(anonymous.budget.poll_ready(cx));
        }
        let before = buf.filled().len();
        let read = self.stream.pinned().poll_read(cx, buf);
        if let Some(anonymous) = &mut self.anonymous {
            anonymous.budget.spend(buf.filled().len() - before);
        }
        read
    }
}

impl AsyncWrite for Connection {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.check_bounds(cx)?;
        self.track_path();
        self.stream.pinned().poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.check_bounds(cx)?;
        self.stream.pinned().poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.check_bounds(cx)?;
        self.stream.pinned().poll_shutdown(cx)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.check_bounds(cx)?;
        self.track_path();
        self.stream.pinned().poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        match &self.stream {
            Either::Tls(stream) => stream.is_write_vectored(),
            Either::Unix(stream) => stream.is_write_vectored(),
        }
    }
}
