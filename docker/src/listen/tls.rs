//! Serves the Docker API over TCP with mutual TLS, to users with a cluster-issued certificate.
//!
//! While this node is in a swarm, one loop renews the server certificate from a manager and another
//! follows the list of authorized clients in the agent's session. Until both are available, every
//! connection is rejected. Revoking a certificate closes its connections immediately.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::os::fd::{AsFd as _, AsRawFd as _, OwnedFd};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant, SystemTime};

use futures::stream::{self, Stream, StreamExt as _};
use nix::sys::socket::{Shutdown, setsockopt, shutdown, sockopt};
use swarm_identity::admission::{HANDSHAKE_TIMEOUT, Pool, Quota, QuotaPermit, Ticket, is_eviction};
use swarm_identity::docker::{Client, DockerServer, Fingerprint, client_of, request_server};
use swarm_identity::{Identity, Principal, Renewal};
use swarm_proto::ClusterId;
use swarm_proto::backoff::Backoff;
use swarm_proto::errors::chain;
use swarm_proto::v1::{Author, Rights, SessionInfo};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_rustls::server::TlsStream;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use crate::server;

/// Idle time in seconds before TCP keepalives probe a Docker API client.
const KEEP_ALIVE: u32 = 30;
/// Delays between attempts to get the server certificate.
const RETRY: Backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(10));
/// Limit of authenticated connections per listener. It is half of the Docker API's total connection
/// limit, so that the unix socket stays usable.
const CONNECTIONS_MAX: usize = 2048;
/// Limit of connections per user and listener.
const USER_CONNECTIONS_MAX: usize = 512;
/// Fraction of a certificate's lifetime after which it is renewed.
const RENEW_AT: f64 = 0.5;
/// Minimum interval between renewals of the server certificate while its host names are unchanged.
/// Applies even to short-lived certificates.
const RENEW_INTERVAL_MIN: Duration = Duration::from_secs(60);
/// Loopback names, included in every server certificate.
const LOOPBACK_NAMES: [&str; 2] = ["localhost", "127.0.0.1"];
/// Maximum number of host names and addresses that a manager accepts in a certificate request.
const NAMES_MAX: usize = 64;

/// TLS state of the Docker API. The listeners read it; [`DockerTls::maintain`] updates it while the
/// node is in a swarm.
#[derive(Clone, Debug, Default)]
pub struct DockerTls {
    /// Extra names for the server certificate; `None` if the API is not served over TCP.
    names: Option<Arc<[String]>>,
    access: Arc<watch::Sender<Access>>,
    /// Signals a change of the host's addresses.
    moved: Arc<watch::Sender<()>>,
}

#[derive(Clone, Debug, Default)]
struct Access {
    /// The server certificate, and the cluster that issued it.
    server: Option<(DockerServer, ClusterId)>,
    clients: BTreeMap<Fingerprint, Rights>,
}

impl Access {
    fn admits(&self, client: &Client) -> bool {
        self.server.is_some() && self.clients.contains_key(&client.fingerprint)
    }
}

impl DockerTls {
    /// Enables the API over TLS, with `names` as extra names in the server certificate.
    #[must_use]
    pub fn new(names: Vec<String>) -> Self {
        Self {
            names: Some(names.into()),
            ..Self::default()
        }
    }

    /// Signals that the host's addresses may have changed, so the certificate may need new names.
    pub fn addresses_changed(&self) {
        self.moved.send_modify(|()| ());
    }

    /// Maintains the server certificate and client list until cancelled, then rejects all clients.
    pub async fn maintain(
        self,
        identity: Arc<Identity>,
        addresses: impl Fn() -> Vec<IpAddr>,
        hostname: String,
        managers: watch::Receiver<Vec<String>>,
        session: impl Stream<Item = Option<SessionInfo>> + Unpin,
        cancel: CancellationToken,
    ) {
        let Some(names) = self.names.clone() else {
            return;
        };
        let names = || names_of(&hostname, &names, addresses());
        tokio::select! {
            () = cancel.cancelled() => {}
            () = self.follow_clients(session) => {}
            () = self.renew_certificate(&identity, names, managers) => {}
        }
        self.access.send_replace(Access::default());
    }

    async fn follow_clients(&self, mut session: impl Stream<Item = Option<SessionInfo>> + Unpin) {
        // The stream ends when the agent has left the cluster.
        while let Some(info) = session.next().await {
            if let Some(info) = info {
                let admins = info
                    .docker_clients
                    .into_iter()
                    .map(|known| (known, Some(Rights::default())));
                let others = info
                    .restricted_clients
                    .into_iter()
                    .map(|known| (known.fingerprint, known.rights));
                let clients: BTreeMap<Fingerprint, Rights> = admins
                    .chain(others)
                    .filter_map(|(known, rights)| Some((known[..].try_into().ok()?, rights?)))
                    .collect();
                self.access.send_if_modified(|access| {
                    let changed = access.clients != clients;
                    access.clients = clients;
                    changed
                });
            }
        }
    }

    async fn renew_certificate(
        &self,
        identity: &Arc<Identity>,
        names: impl Fn() -> Vec<String>,
        mut managers: watch::Receiver<Vec<String>>,
    ) {
        let mut moved = self.moved.subscribe();
        let mut renewed = identity.changed();
        let mut retry = RETRY;
        let mut known = None;
        let mut since = Instant::now();
        loop {
            moved.borrow_and_update();
            let addrs = managers.borrow_and_update().clone();
            // A new certificate is needed when the host names, addresses or root CA change.
            let wanted = (names(), identity.root_digest());
            let wait = match &known {
                Some((names, validity)) if *names == wanted => {
                    let validity: &swarm_identity::Validity = validity;
                    match validity.renewal(RENEW_AT, SystemTime::now()) {
                        // A short-lived certificate may be due as soon as it is issued, so
                        // rate-limit renewals.
                        Renewal::Due => RENEW_INTERVAL_MIN.saturating_sub(since.elapsed()),
                        Renewal::In(wait) => wait,
                    }
                }
                _ => Duration::ZERO,
            };
            if wait.is_zero() {
                match request(identity, &addrs, &wanted.0).await {
                    Ok(server) => {
                        if !server.refused.is_empty() {
                            tracing::warn!(
                                names = ?server.refused,
                                "the Docker API certificate omits host names or addresses that another node also uses"
                            );
                        }
                        retry.reset();
                        since = Instant::now();
                        known = Some((wanted, server.validity));
                        let cluster = identity.cluster_id();
                        self.access
                            .send_modify(|access| access.server = Some((server, cluster)));
                        continue;
                    }
                    Err(reason) => tracing::warn!(
                        reason,
                        "cannot obtain a TLS certificate for the Docker API; retrying"
                    ),
                }
            }
            tokio::select! {
                () = tokio::time::sleep(if wait.is_zero() { retry.next_delay() } else { wait }) => {}
                Ok(()) = moved.changed() => {}
                Ok(()) = renewed.changed() => {}
                Ok(()) = managers.changed(), if wait.is_zero() => {}
            }
        }
    }

    /// Returns an endless stream of authorized client connections. Without a listener, the stream
    /// never yields.
    pub fn incoming(
        self,
        listener: Option<TcpListener>,
    ) -> impl Stream<Item = io::Result<server::Client>> + Send {
        let acceptor = listener.map(|listener| Acceptor {
            docker_tls: self,
            listener,
            pool: Pool::default(),
            users: Quota::new(USER_CONNECTIONS_MAX, CONNECTIONS_MAX),
            handshakes: JoinSet::new(),
        });
        stream::unfold(acceptor, |acceptor| async move {
            let Some(mut acceptor) = acceptor else {
                return std::future::pending().await;
            };
            let connection = acceptor.next().await;
            let person = Arc::clone(&connection.person);
            let client = server::Client::new(connection).with_principal(Some(person));
            Some((Ok(client), Some(acceptor)))
        })
    }
}

/// Lists the names and addresses to include in the server certificate.
fn names_of(hostname: &str, more: &[String], mut addresses: Vec<IpAddr>) -> Vec<String> {
    let mut names: Vec<String> = LOOPBACK_NAMES.map(str::to_owned).to_vec();
    names.extend(more.iter().cloned());
    if swarm_identity::docker::is_server_name(hostname) {
        names.push(hostname.to_owned());
    }
    addresses.sort_unstable();
    names.extend(addresses.iter().map(IpAddr::to_string));
    let mut seen = BTreeSet::new();
    names.retain(|name| seen.insert(name.clone()));
    names.truncate(NAMES_MAX);
    names
}

/// Requests a server certificate from each manager in turn, until one issues it.
async fn request(
    identity: &Arc<Identity>,
    managers: &[String],
    names: &[String],
) -> Result<DockerServer, String> {
    let mut refused = "no manager address is known".to_owned();
    for addr in managers {
        match request_server(addr, identity, names.to_vec()).await {
            Ok(server) => return Ok(server),
            Err(error) => refused = chain(&error),
        }
    }
    Err(refused)
}

struct Acceptor {
    docker_tls: DockerTls,
    listener: TcpListener,
    pool: Pool,
    users: Quota,
    handshakes: JoinSet<Option<TlsConnection>>,
}

impl Acceptor {
    async fn next(&mut self) -> TlsConnection {
        loop {
            tokio::select! {
                Some(done) = self.handshakes.join_next() => match done {
                    Ok(Some(connection)) => return connection,
                    Ok(None) => {}
                    Err(error) => tracing::error!(%error, "a TLS handshake task panicked or was cancelled"),
                },
                (stream, peer, ticket) = self.pool.accept(|| self.listener.accept()) => {
                    let (access, users) = (self.docker_tls.access.subscribe(), self.users.clone());
                    self.handshakes.spawn(async move {
                        admit(stream, ticket, access, &users).await.unwrap_or_else(|reason| {
                            tracing::warn!(%peer, reason, "Docker API client rejected");
                            None
                        })
                    });
                }
            }
        }
    }
}

/// Authenticates a client. Its connection then counts against the user's quota instead of the pool
/// of unauthenticated connections. Returns `None` if the pool evicts the connection during the
/// handshake.
async fn admit(
    stream: TcpStream,
    ticket: Ticket,
    access: watch::Receiver<Access>,
    users: &Quota,
) -> Result<Option<TlsConnection>, String> {
    let text = |error: io::Error| error.to_string();
    let server = access.borrow().server.clone();
    let (server, cluster) = server.ok_or(
        "this node has no server certificate: it is not in a swarm or cannot reach a manager",
    )?;
    // Do not time out a client that stops reading, since users may suspend their terminals. TCP
    // keepalives detect dead peers.
    stream.set_nodelay(true).map_err(text)?;
    setsockopt(&stream, sockopt::KeepAlive, &true)
        .and_then(|()| setsockopt(&stream, sockopt::TcpKeepIdle, &KEEP_ALIVE))
        .map_err(|error| text(error.into()))?;
    let handshake = ticket.handshake(stream, server.config, HANDSHAKE_TIMEOUT);
    let mut stream = match handshake.await {
        Err(error) if is_eviction(&error) => return Ok(None),
        done => done.map_err(text)?,
    };
    let certificates = stream.get_ref().1.peer_certificates();
    let certificate = certificates
        .and_then(<[_]>::first)
        .ok_or("the client sent no certificate")?;
    let client = client_of(certificate, &cluster).map_err(|error| error.to_string())?;
    let rights = access.borrow().clients.get(&client.fingerprint).cloned();
    let rights = rights.ok_or_else(|| format!("the certificate of {} was revoked", client.name))?;
    let permit = match users.acquire(&client.name) {
        Ok(permit) => permit,
        Err(exceeded) => {
            let name = &client.name;
            let reason = format!("too many connections for {name}: {exceeded}; close idle ones");
            let refusal = tokio::time::timeout(HANDSHAKE_TIMEOUT, refuse(&mut stream, &reason));
            tokio::select! {
                _ = refusal => {}
                () = ticket.evicted() => {}
            }
            return Err(reason);
        }
    };
    ticket.authenticated();
    // Duplicate the file descriptor, so that revoking the client's certificate can shut down the
    // socket even while another task is blocked on it.
    let socket = stream.get_ref().0.as_fd().try_clone_to_owned();
    let socket = socket.map_err(text)?;
    let from = stream
        .get_ref()
        .0
        .peer_addr()
        .map_err(text)?
        .ip()
        .to_canonical()
        .to_string();
    let person = Arc::new(Principal {
        author: Author {
            name: client.name.clone(),
            from,
        },
        rights,
    });
    tracing::debug!(name = client.name, "Docker API client connected");
    Ok(Some(TlsConnection {
        person,
        stream,
        _guard: AbortOnDropHandle::new(tokio::spawn(close_on_revocation(access, client, socket))),
        _permit: permit,
    }))
}

/// Responds to the client's first request with status 429.
async fn refuse(stream: &mut TlsStream<TcpStream>, reason: &str) -> io::Result<()> {
    // Read the request first: HTTP clients ignore a response that arrives before they have sent
    // one.
    let _request = stream.read(&mut vec![0; 16 << 10]).await?;
    let body = serde_json::json!({ "message": reason }).to_string();
    let response = format!(
        "HTTP/1.1 429 Too Many Requests\r\nContent-Type: application/json\r\nContent-Length: {}\r\nConnection: close\r\n\r\n{body}",
        body.len()
    );
    stream.write_all(response.as_bytes()).await?;
    stream.shutdown().await
}

/// Shuts down a connection as soon as its client is no longer authorized.
async fn close_on_revocation(mut access: watch::Receiver<Access>, client: Client, socket: OwnedFd) {
    // An error means that the sender was dropped because the process is exiting.
    let _ = access.wait_for(|access| !access.admits(&client)).await;
    tracing::info!(
        name = client.name,
        "closing a Docker API connection: the client certificate is no longer authorized"
    );
    // The socket may already be closed.
    let _ = shutdown(socket.as_raw_fd(), Shutdown::Both);
}

/// The TLS connection of an authorized user.
#[derive(Debug)]
pub struct TlsConnection {
    person: Arc<Principal>,
    stream: TlsStream<TcpStream>,
    _guard: AbortOnDropHandle<()>,
    _permit: QuotaPermit,
}

impl AsyncRead for TlsConnection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buf)
    }
}

impl AsyncWrite for TlsConnection {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        match buf {
            // This asks whether the peer is gone, which only the socket knows.
            [] => Pin::new(self.stream.get_mut().0).poll_write(cx, buf),
            _ => Pin::new(&mut self.stream).poll_write(cx, buf),
        }
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
