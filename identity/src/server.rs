//! Accepting connections: over mutual TLS, and on the local socket.
//!
//! A listener is turned into a stream for tonic's `serve_with_incoming`; the
//! stream owns its handshakes, and dropping it drops them. A handshake never
//! holds up the next one, and has a time limit; [`crate::admission`] bounds how many are open.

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
use crate::identity::{Identity, URGENT};
use crate::net::{Acceptor, BoxStream, move_here};
use crate::person::Person;
use crate::read_budget::ReadBudget;
use crate::until_sent::{Response, guard_body};

/// Wait after a failed accept (out of file descriptors): it would fail again at once.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

/// Bounds of a TLS listener.
#[derive(Clone, Debug)]
pub struct Limits {
    /// From the connection to the end of the TLS handshake.
    pub handshake_timeout: Duration,
    /// Connections that are in their handshake or have no client certificate; beyond that the oldest is closed.
    pub unauthenticated: usize,
    /// Connections at once with the certificates of one node; more are refused. A node has one to a manager, and one for
    /// each connection to its API; a manager some to each other one.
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

/// A connection on which a caller says nothing for so long is probed,
const PROBE_INTERVAL: Duration = Duration::from_secs(10);
/// and closed when there is no answer for so long. Only what it holds here is at stake: who is alive is told by
/// heartbeats, and a dead host by the kernel. A server that is busy for seconds sees the answers late, and must
/// not take that for their absence.
const PROBE_TIMEOUT: Duration = Duration::from_secs(20);

type Request = http::Request<tonic::body::Body>;
type CountRequests = MapRequestLayer<fn(Request) -> Request>;
type GuardBodies = MapResponseLayer<fn(Response) -> Response>;

/// Counts the requests of clients without a certificate: each one holds memory until it ends.
fn count_request(request: Request) -> Request {
    let info = request.extensions().get::<ConnectionInfo>();
    let Some(Slot::Anonymous(ticket, bodies)) = info.and_then(|info| info._place.as_ref()) else {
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

/// A gRPC server with the bounds that all of ours have: probes of silent
/// connections, header size, streams per connection. Honours [`crate::UntilSent`].
#[must_use]
pub fn grpc_server() -> Server<Stack<GuardBodies, Stack<CountRequests, NoLayer>>> {
    Server::builder()
        .http2_keepalive_interval(Some(PROBE_INTERVAL))
        .http2_keepalive_timeout(Some(PROBE_TIMEOUT))
        .http2_max_header_list_size(64 << 10)
        .max_concurrent_streams(1024)
        .initial_stream_window_size(2 << 20)
        .initial_connection_window_size(8 << 20)
        .layer(CountRequests::new(count_request))
        .layer(GuardBodies::new(guard_body))
}

/// Accepts mutual TLS.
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
    /// The address cannot be bound.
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

    /// With other bounds than the default ones.
    #[must_use]
    pub fn with_limits(mut self, limits: Limits) -> Self {
        self.limits = limits;
        self
    }

    /// The address it listens on (with the port that was chosen for port 0).
    ///
    /// # Errors
    /// The network does not say.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        self.acceptor.local_addr()
    }

    /// Connections whose handshake is done. Never ends by itself; refused
    /// ones are logged with the peer's address and the reason.
    pub fn incoming(self) -> impl Stream<Item = io::Result<Connection>> + Send + 'static {
        self.accepting(None)
    }

    /// The same without those that managers have made for what must not wait behind other work;
    /// these go to `urgent`, to be served elsewhere.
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
                                tracing::warn!("connection refused: nobody takes urgent ones");
                            }
                        }
                        _ => return connection,
                    },
                    Ok(None) => {}
                    Err(error) => tracing::error!(%error, "a TLS handshake ended abnormally"),
                },
                (stream, peer, ticket) = self.pool.accept(|| self.listener.acceptor.accept()) => {
                    self.start(stream, peer, ticket);
                }
            }
        }
    }

    fn start(&mut self, stream: BoxStream, peer: SocketAddr, ticket: Ticket) {
        // Asked for each connection: certificate and roots may have been replaced.
        let config = self.listener.identity.server_config();
        let identity = Arc::clone(&self.listener.identity);
        let nodes = self.nodes.clone();
        let timeout = self.listener.limits.handshake_timeout;
        self.handshakes.spawn(async move {
            let handshake = ticket.handshake(stream, config, timeout).await;
            let admitted = match handshake {
                Ok(stream) => admit(stream, peer, ticket, &identity, &nodes),
                Err(error) if is_eviction(&error) => return None,
                Err(error) => Err(error.to_string()),
            };
            admitted
                .inspect_err(|reason| tracing::warn!(%peer, reason, "connection refused"))
                .ok()
        });
    }
}

/// Identifies the peer of a finished handshake, and moves a node's connection from the pool to its quota.
fn admit(
    stream: TlsStream<BoxStream>,
    peer: SocketAddr,
    ticket: Ticket,
    identity: &Identity,
    nodes: &Quota,
) -> Result<Connection, String> {
    let certificate = stream
        .get_ref()
        .1
        .peer_certificates()
        .and_then(<[_]>::first);
    let caller = match certificate {
        Some(der) => {
            let leaf = Leaf::from_der(der).map_err(|error| error.to_string())?;
            let cluster = identity.cluster_id();
            if leaf.identity.cluster_id != cluster {
                return Err(format!(
                    "its certificate is for cluster {}, this is {cluster}",
                    leaf.identity.cluster_id
                ));
            }
            Caller::Peer(leaf.identity)
        }
        None => Caller::Anonymous,
    };
    let (slot, anonymous) = match caller.peer() {
        Some(PeerIdentity { node_id, .. }) => {
            let permit = nodes.acquire(node_id.as_str());
            let permit = permit.map_err(|_| format!("node {node_id} has too many connections"))?;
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
            person: None,
            caller,
            remote_addr: Some(peer),
            _place: Some(slot),
        },
        anonymous,
    })
}

/// Accepts on a unix socket, for root on this machine.
#[derive(Debug)]
pub struct LocalListener {
    unix: UnixListener,
    path: PathBuf,
}

impl LocalListener {
    /// Listens at `path` with mode 0660. A socket that nobody listens on any more is replaced.
    ///
    /// # Errors
    /// Somebody listens there, or the socket cannot be made.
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
                "another process listens there",
            )));
        }
        if let Some(directory) = path.parent() {
            std::fs::create_dir_all(directory).map_err(named)?;
        }
        // Made under another name, so that it has its mode before anybody can find it.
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

    /// Where it listens.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Connections. Never ends by itself.
    pub fn incoming(self) -> impl Stream<Item = io::Result<Connection>> + Send + 'static {
        stream::unfold(self.unix, |unix| async move {
            loop {
                match unix.accept().await {
                    Ok((stream, _)) => {
                        let connection = Connection {
                            info: ConnectionInfo::local(Arc::new(Person::at(&stream))),
                            stream: Either::Unix(stream),
                            anonymous: None,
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

/// A connection with its caller.
#[derive(Debug)]
pub struct Connection {
    stream: Either,
    info: ConnectionInfo,
    anonymous: Option<Anonymous>,
}

/// The bounds of a TLS connection without a client certificate.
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

impl Connection {
    /// Who is at the other end, and where.
    #[must_use]
    pub fn info(&self) -> &ConnectionInfo {
        &self.info
    }

    /// Fails once a connection without a certificate is evicted, and wakes `cx` at its eviction.
    fn check_bounds(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        let Some(anonymous) = &mut self.anonymous else {
            return Ok(());
        };
        match anonymous.evicted.as_mut().poll(cx) {
            Poll::Ready(()) => Err(eviction()),
            Poll::Pending => Ok(()),
        }
    }

    /// A manager has made it for what must not wait behind other work.
    fn is_urgent(&self) -> bool {
        let Either::Tls(stream) = &self.stream else {
            return false;
        };
        let peer = self.info.caller.peer();
        peer.is_some_and(|peer| peer.role == NodeRole::Manager)
            && stream.get_ref().1.alpn_protocol() == Some(URGENT)
    }

    /// Ends when a peer on this machine has closed both directions: it does not only have nothing more to say, it has gone.
    /// `None` for peers elsewhere, of whom nothing tells the two apart.
    #[must_use]
    pub fn hung_up(&self) -> Option<impl Future<Output = ()> + Send + 'static> {
        let Either::Unix(stream) = &self.stream else {
            return None;
        };
        let same = stream.as_fd().try_clone_to_owned().ok()?;
        // Bytes that come and go wake nobody who waits for this.
        // SAFETY: the `AsyncFd` owns this descriptor, and nothing changes or closes it before.
        let same = unsafe { AsyncFd::register_with_interest(same, Interest::PRIORITY) }.ok()?;
        Some(async move {
            let _ = same.ready(Interest::PRIORITY).await;
        })
    }

    /// Has the runtime of the caller wait for it from now on.
    ///
    /// # Errors
    /// That runtime has no room for it.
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
        let read = match &mut self.stream {
            Either::Tls(stream) => Pin::new(stream).poll_read(cx, buf),
            Either::Unix(stream) => Pin::new(stream).poll_read(cx, buf),
        };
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
        match &mut self.stream {
            Either::Tls(stream) => Pin::new(stream).poll_write(cx, buf),
            Either::Unix(stream) => Pin::new(stream).poll_write(cx, buf),
        }
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.check_bounds(cx)?;
        match &mut self.stream {
            Either::Tls(stream) => Pin::new(stream).poll_flush(cx),
            Either::Unix(stream) => Pin::new(stream).poll_flush(cx),
        }
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.check_bounds(cx)?;
        match &mut self.stream {
            Either::Tls(stream) => Pin::new(stream).poll_shutdown(cx),
            Either::Unix(stream) => Pin::new(stream).poll_shutdown(cx),
        }
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.check_bounds(cx)?;
        match &mut self.stream {
            Either::Tls(stream) => Pin::new(stream).poll_write_vectored(cx, bufs),
            Either::Unix(stream) => Pin::new(stream).poll_write_vectored(cx, bufs),
        }
    }

    fn is_write_vectored(&self) -> bool {
        match &self.stream {
            Either::Tls(stream) => stream.is_write_vectored(),
            Either::Unix(stream) => stream.is_write_vectored(),
        }
    }
}
