//! Docker's API over TCP with mutual TLS, for people with a certificate of the cluster.
//!
//! While this node is in a swarm, two loops keep what connections need: the certificate that clients see, asked for at a
//! manager, and whom the cluster lets in, as the session tells. Without either, every connection is refused. One whose
//! certificate is revoked is ended at once, whatever passes on it.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::os::fd::{AsFd as _, AsRawFd as _, OwnedFd};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant, SystemTime};

use futures::stream::{self, Stream};
use nix::sys::socket::{Shutdown, setsockopt, shutdown, sockopt};
use swarm_agent::session::SessionState;
use swarm_docker as docker;
use swarm_identity::admission::{HANDSHAKE_TIMEOUT, Pool, Quota, QuotaPermit, Ticket, is_eviction};
use swarm_identity::docker::{Client, DockerServer, Fingerprint, client_of, request_server};
use swarm_identity::{Identity, Person, Renewal};
use swarm_proto::ClusterId;
use swarm_proto::errors::chain;
use swarm_proto::v1::{Author, Rights};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_rustls::server::TlsStream;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use crate::environment::Host;
use crate::timing::{KEEP_ALIVE, START_RETRY, START_RETRY_MAX};

/// Authenticated connections of one listener: half of what the API serves, so that its unix socket stays usable.
const CONNECTIONS_MAX: usize = 2048;
/// Connections of one user to one listener.
const USER_CONNECTIONS_MAX: usize = 512;
/// Part of the life of a certificate after which the next is asked for.
const RENEW_AT: f64 = 0.5;
/// Between two certificates for the same names, however short they live.
const PAUSE: Duration = Duration::from_secs(60);
/// By which every machine reaches itself.
const OWN_NAMES: [&str; 2] = ["localhost", "127.0.0.1"];
/// Most names that a manager takes.
const NAMES_MAX: usize = 64;

/// What connections need. Shared by whoever accepts them and the node's membership.
#[derive(Clone, Debug, Default)]
pub struct Remote {
    /// Names that people reach this node by, beside the host's own; `None`: the API is not served on TCP.
    names: Option<Arc<[String]>>,
    access: Arc<watch::Sender<Access>>,
    /// Changes with the addresses of this machine.
    moved: Arc<watch::Sender<()>>,
}

#[derive(Clone, Debug, Default)]
struct Access {
    /// With the cluster whose it is.
    server: Option<(DockerServer, ClusterId)>,
    clients: BTreeMap<Fingerprint, Rights>,
}

impl Access {
    fn admits(&self, client: &Client) -> bool {
        self.server.is_some() && self.clients.contains_key(&client.fingerprint)
    }
}

impl Remote {
    /// For a node that people reach by these names, too.
    #[must_use]
    pub fn new(names: Vec<String>) -> Self {
        Self {
            names: Some(names.into()),
            ..Self::default()
        }
    }

    /// The machine may have other addresses now.
    pub fn look_at_addresses(&self) {
        self.moved.send_modify(|()| ());
    }

    /// Keeps certificate and clients while this node is a member; afterwards nobody is let in.
    pub async fn keep(
        self,
        identity: Arc<Identity>,
        host: Arc<dyn Host>,
        hostname: String,
        managers: watch::Receiver<Vec<String>>,
        session: watch::Receiver<SessionState>,
        cancel: CancellationToken,
    ) {
        let Some(names) = self.names.clone() else {
            return;
        };
        let names = || names_of(&hostname, &names, &*host);
        tokio::select! {
            () = cancel.cancelled() => {}
            () = self.follow_clients(session) => {}
            () = self.keep_certificate(&identity, names, managers) => {}
        }
        self.access.send_replace(Access::default());
    }

    async fn follow_clients(&self, mut session: watch::Receiver<SessionState>) {
        loop {
            let info = session.borrow_and_update().info.clone();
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
                    let news = access.clients != clients;
                    access.clients = clients;
                    news
                });
            }
            if session.changed().await.is_err() {
                // The agent has left the cluster.
                return;
            }
        }
    }

    async fn keep_certificate(
        &self,
        identity: &Arc<Identity>,
        names: impl Fn() -> Vec<String>,
        mut managers: watch::Receiver<Vec<String>>,
    ) {
        let mut moved = self.moved.subscribe();
        let mut renewed = identity.changed();
        let mut retry = START_RETRY;
        let mut known = None;
        let mut since = Instant::now();
        loop {
            moved.borrow_and_update();
            let addrs = managers.borrow_and_update().clone();
            // Of another root, it is another one.
            let wanted = (names(), identity.root_digest());
            let wait = match &known {
                Some((names, validity)) if *names == wanted => {
                    let validity: &swarm_identity::Validity = validity;
                    match validity.renewal(RENEW_AT, SystemTime::now()) {
                        // One with a short life may be due from the beginning.
                        Renewal::Due => PAUSE.saturating_sub(since.elapsed()),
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
                                "people cannot reach Docker's API of this node by names that are another node's too"
                            );
                        }
                        retry = START_RETRY;
                        since = Instant::now();
                        known = Some((wanted, server.validity));
                        let cluster = identity.cluster_id();
                        self.access
                            .send_modify(|access| access.server = Some((server, cluster)));
                        continue;
                    }
                    Err(reason) => tracing::warn!(
                        reason,
                        "no certificate for Docker's API on TCP, will try again"
                    ),
                }
            }
            tokio::select! {
                () = tokio::time::sleep(if wait.is_zero() { retry } else { wait }) => {}
                Ok(()) = moved.changed() => {}
                Ok(()) = renewed.changed() => {}
                Ok(()) = managers.changed(), if wait.is_zero() => {}
            }
            if wait.is_zero() {
                retry = (retry * 2).min(START_RETRY_MAX);
            }
        }
    }

    /// Connections of people whom the cluster lets in; none ever without a listener. Never ends by itself.
    pub fn incoming(
        self,
        listener: Option<TcpListener>,
    ) -> impl Stream<Item = io::Result<docker::Client>> + Send {
        let accepting = listener.map(|listener| Accepting {
            remote: self,
            listener,
            pool: Pool::default(),
            users: Quota::new(USER_CONNECTIONS_MAX, CONNECTIONS_MAX),
            handshakes: JoinSet::new(),
        });
        stream::unfold(accepting, |accepting| async move {
            let Some(mut accepting) = accepting else {
                return std::future::pending().await;
            };
            let connection = accepting.next().await;
            let person = Arc::clone(&connection.person);
            let client = docker::Client::new(connection).of(Some(person));
            Some((Ok(client), Some(accepting)))
        })
    }
}

/// Names and addresses that people may reach this node by.
fn names_of(hostname: &str, more: &[String], host: &dyn Host) -> Vec<String> {
    let mut names: Vec<String> = OWN_NAMES.map(str::to_owned).to_vec();
    names.extend(more.iter().cloned());
    if swarm_identity::docker::is_server_name(hostname) {
        names.push(hostname.to_owned());
    }
    let addresses = host.addresses().unwrap_or_default().into_iter();
    // Bridges of containers come and go, and nobody reaches the API there.
    let addresses =
        addresses.filter(|address| !crate::address::is_for_containers(&address.interface));
    let mut addresses: Vec<IpAddr> = addresses.map(|address| address.addr).collect();
    addresses.sort_unstable();
    names.extend(addresses.iter().map(IpAddr::to_string));
    let mut seen = BTreeSet::new();
    names.retain(|name| seen.insert(name.clone()));
    names.truncate(NAMES_MAX);
    names
}

/// Asks one manager after the other.
async fn request(
    identity: &Arc<Identity>,
    managers: &[String],
    names: &[String],
) -> Result<DockerServer, String> {
    let mut refused = "no manager is known".to_owned();
    for addr in managers {
        match request_server(addr, identity, names.to_vec()).await {
            Ok(server) => return Ok(server),
            Err(error) => refused = chain(&error),
        }
    }
    Err(refused)
}

struct Accepting {
    remote: Remote,
    listener: TcpListener,
    pool: Pool,
    users: Quota,
    handshakes: JoinSet<Option<RemoteConnection>>,
}

impl Accepting {
    async fn next(&mut self) -> RemoteConnection {
        loop {
            tokio::select! {
                Some(done) = self.handshakes.join_next() => match done {
                    Ok(Some(connection)) => return connection,
                    Ok(None) => {}
                    Err(error) => tracing::error!(%error, "a TLS handshake ended abnormally"),
                },
                (stream, peer, ticket) = self.pool.accept(|| self.listener.accept()) => {
                    let (access, users) = (self.remote.access.subscribe(), self.users.clone());
                    self.handshakes.spawn(async move {
                        admit(stream, ticket, access, &users).await.unwrap_or_else(|reason| {
                            tracing::warn!(%peer, reason, "client of Docker's API refused");
                            None
                        })
                    });
                }
            }
        }
    }
}

/// Authenticates a client, and moves its connection from the pool to its user's quota. `None` if it is evicted first.
async fn admit(
    stream: TcpStream,
    ticket: Ticket,
    access: watch::Receiver<Access>,
    users: &Quota,
) -> Result<Option<RemoteConnection>, String> {
    let text = |error: io::Error| error.to_string();
    let server = access.borrow().server.clone();
    let (server, cluster) = server
        .ok_or("this node has no certificate for it now: it is in no swarm, or hears no manager")?;
    // No limit for what is not read: people stop their terminals. One that has gone is found by the probes below.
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
        .ok_or("it has no certificate")?;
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
    // To end the connection from outside, whoever waits on it.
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
    let person = Arc::new(Person {
        author: Author {
            name: client.name.clone(),
            from,
        },
        rights,
    });
    tracing::debug!(name = client.name, "client of Docker's API");
    Ok(Some(RemoteConnection {
        person,
        stream,
        _guard: AbortOnDropHandle::new(tokio::spawn(guard(access, client, socket))),
        _permit: permit,
    }))
}

/// Responds to the client's first request with status 429.
async fn refuse(stream: &mut TlsStream<TcpStream>, reason: &str) -> io::Result<()> {
    // Clients ignore a response that precedes their request.
    let _request = stream.read(&mut vec![0; 16 << 10]).await?;
    let body = serde_json::json!({ "message": reason }).to_string();
    let response = format!(
        "HTTP/1.1 429 Too Many Requests\r\nContent-Type: application/json\r\nContent-Length: {}\r\nConnection: close\r\n\r\n{body}",
        body.len()
    );
    stream.write_all(response.as_bytes()).await?;
    stream.shutdown().await
}

/// Ends a connection as soon as its client is not let in any more.
async fn guard(mut access: watch::Receiver<Access>, client: Client, socket: OwnedFd) {
    // An error: nobody keeps the access any more, since the process ends.
    let _ = access.wait_for(|access| !access.admits(&client)).await;
    tracing::info!(
        name = client.name,
        "connection to Docker's API ended: its certificate does not count any more"
    );
    // It may be closed already.
    let _ = shutdown(socket.as_raw_fd(), Shutdown::Both);
}

/// A connection of a person whom the cluster lets in.
#[derive(Debug)]
pub struct RemoteConnection {
    person: Arc<Person>,
    stream: TlsStream<TcpStream>,
    _guard: AbortOnDropHandle<()>,
    _permit: QuotaPermit,
}

impl AsyncRead for RemoteConnection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buf)
    }
}

impl AsyncWrite for RemoteConnection {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
