//! This node's TLS identity: its certificate, key and trusted roots, replaceable at run time.
//!
//! Every new inbound or outbound connection uses the latest certificate and roots; existing
//! connections are unaffected. This module opens connections but starts no background tasks.

mod nodes;
pub mod trust;

use std::any::Any;
use std::fmt;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use arc_swap::ArcSwap;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use hyper_util::rt::TokioIo;
use rustls::client::danger::ServerCertVerifier;
use rustls::client::{Resumption, WantsClientCert};
use rustls::server::NoServerSessionStorage;
use rustls::{ClientConfig, RootCertStore, ServerConfig};
use rustls_pki_types::ServerName;
use swarm_proto::defaults::{ROLE_MANAGER, SESSION_PROBE_INTERVAL, SESSION_PROBE_TIMEOUT};
use swarm_proto::v1::NodeRole;
use swarm_proto::{ClusterId, NodeId, windows};
use tokio::sync::watch;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tonic::transport::{Channel, Endpoint};
use zeroize::Zeroizing;

use self::trust::{Distrust, Trust};
use crate::PeerIdentity;
use crate::ca::RootDigest;
use crate::cert::{self, CertError, Leaf, Renewal, Validity};
use crate::net::{BoxStream, Net, PingWatch, Tcp, restart_if_abandoned};
use crate::verify::{self, provider};

/// Timeout of the TCP connect. On channels other than an agent's session, it also covers the TLS
/// handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Upper bound for the TCP connect and TLS handshake of an agent's session with a manager. The
/// agent applies its own timeout, which never needs to be longer.
pub const SESSION_CONNECT_MAX: Duration = Duration::from_secs(60);
/// The connect timeout and HTTP/2 keep-alive settings of a channel.
#[derive(Clone, Copy)]
pub(crate) struct ChannelTimeouts {
    /// Idle time before a keep-alive ping.
    interval: Duration,
    /// Time to wait for the reply to a ping before closing the connection, on a short, idle path.
    timeout: Duration,
    /// Timeout of the TCP connect and TLS handshake together.
    connect: Duration,
}

/// Timeouts for ordinary gRPC requests. They are short, so that a waiting client soon learns of a
/// dead server.
pub(crate) const CALLS: ChannelTimeouts = ChannelTimeouts {
    interval: Duration::from_secs(2),
    timeout: Duration::from_secs(2),
    connect: CONNECT_TIMEOUT,
};
/// Settings for an agent's session, which must detect a hung manager.
const SESSIONS: ChannelTimeouts = ChannelTimeouts {
    interval: SESSION_PROBE_INTERVAL,
    timeout: SESSION_PROBE_TIMEOUT,
    connect: SESSION_CONNECT_MAX,
};
/// Timeout of a ping even while data moves. [`PingWatch`] detects a silent server much sooner.
const PING_MAX: Duration = Duration::from_secs(120);
/// Start of the renewal window, as a fraction of the validity period. Each node picks a random
/// point up to `RENEW_UNTIL`, so that nodes that joined together do not renew together.
const RENEW_FROM: f64 = 0.5;
const RENEW_UNTIL: f64 = 0.8;

/// A node's certificate chain, private key and trusted roots, as PEM.
#[derive(Clone)]
pub struct KeyMaterial {
    /// The node's certificate, its issuing root, then the certificates that link earlier roots to
    /// that root by cross-signing.
    pub chain_pem: String,
    /// The private key of the node's certificate, in PKCS#8.
    pub key_pem: Zeroizing<String>,
    /// The roots used to verify peers' certificates.
    pub root_pem: String,
}

impl fmt::Debug for KeyMaterial {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("KeyMaterial")
    }
}

/// Key material that cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    /// A certificate or the key cannot be parsed.
    #[error(transparent)]
    Certificate(#[from] CertError),
    /// The certificate, key and root do not match.
    #[error("the certificate, key and root CA do not match: {0}")]
    Tls(#[source] rustls::Error),
    /// The certificate verifier cannot be built.
    #[error("cannot build a certificate verifier for this root CA: {0}")]
    Verifier(#[source] rustls::server::VerifierBuilderError),
    /// The new certificate belongs to another node or cluster than the current one.
    #[error("the new certificate is for {new}, but the current one is for {old}")]
    WrongNode {
        /// Node and cluster of the new certificate.
        new: String,
        /// Node and cluster of the current certificate.
        old: String,
    },
}

struct Live {
    material: KeyMaterial,
    leaf: Leaf,
    renew_at: f64,
    server: Arc<ServerConfig>,
    client: Arc<ClientConfig>,
    /// Like `client`, but also offers the ALPN protocol that marks priority connections (Raft and
    /// liveness traffic).
    urgent: Arc<ClientConfig>,
}

impl Live {
    fn new(material: KeyMaterial) -> Result<Self, IdentityError> {
        let leaf = Leaf::from_chain_pem(material.chain_pem.as_bytes())?;
        let server = server_config(&material)?;
        let client = client_config(&material)?;
        let mut urgent = client.clone();
        urgent.alpn_protocols.insert(0, URGENT.to_vec());
        Ok(Self {
            leaf,
            renew_at: rand::random_range(RENEW_FROM..RENEW_UNTIL),
            server: Arc::new(server),
            client: Arc::new(client),
            urgent: Arc::new(urgent),
            material,
        })
    }
}

/// This node's TLS certificate, key and trusted roots. They can be replaced while in use.
pub struct Identity {
    live: ArcSwap<Live>,
    generation: watch::Sender<u64>,
    net: Arc<dyn Net>,
    trust: Trust,
}

impl Identity {
    /// Creates an identity from stored or newly issued key material, using the host's network.
    ///
    /// # Errors
    /// Fails if the certificate, key or root cannot be parsed, or if they do not match.
    pub fn new(material: KeyMaterial) -> Result<Arc<Self>, IdentityError> {
        Self::on(material, Tcp::shared())
    }

    /// Like [`Identity::new`], but uses the given network.
    ///
    /// # Errors
    /// Fails as [`Identity::new`] does.
    pub fn on(material: KeyMaterial, net: Arc<dyn Net>) -> Result<Arc<Self>, IdentityError> {
        Ok(Arc::new(Self {
            live: ArcSwap::from_pointee(Live::new(material)?),
            generation: watch::Sender::new(0),
            net,
            trust: Trust::default(),
        }))
    }

    /// Returns this node's record of the current managers and of the cluster's latest disaster
    /// recovery. Each server that the node connects to is checked against that record.
    #[must_use]
    pub fn trust(&self) -> &Trust {
        &self.trust
    }

    /// Returns the network used for connections.
    #[must_use]
    pub fn net(&self) -> &Arc<dyn Net> {
        &self.net
    }

    /// Returns the identity in the current certificate.
    #[must_use]
    pub fn peer(&self) -> PeerIdentity {
        self.live.load().leaf.identity.clone()
    }

    /// Returns this node's ID, which never changes.
    #[must_use]
    pub fn node_id(&self) -> NodeId {
        self.live.load().leaf.identity.node_id.clone()
    }

    /// Returns the role in the current certificate.
    #[must_use]
    pub fn role(&self) -> NodeRole {
        self.live.load().leaf.identity.role
    }

    /// Returns the cluster's ID, which never changes.
    #[must_use]
    pub fn cluster_id(&self) -> ClusterId {
        self.live.load().leaf.identity.cluster_id.clone()
    }

    /// Returns the trusted roots as PEM.
    #[must_use]
    pub fn root_pem(&self) -> String {
        self.live.load().material.root_pem.clone()
    }

    /// Returns the digest of the first trusted root.
    #[must_use]
    pub fn root_digest(&self) -> RootDigest {
        RootDigest::of_pem(self.live.load().material.root_pem.as_bytes())
            .expect("the root was parsed when it was loaded")
    }

    /// Returns the digest of the root that issued this node's certificate. During a CA rotation, it
    /// can differ from [`Identity::root_digest`].
    #[must_use]
    pub fn issuer_digest(&self) -> RootDigest {
        let chain = cert::chain_from_pem(self.live.load().material.chain_pem.as_bytes())
            .unwrap_or_default();
        chain
            .get(1)
            .map_or_else(|| self.root_digest(), |der| RootDigest::of_der(der))
    }

    /// Returns the validity period of the current certificate.
    #[must_use]
    pub fn validity(&self) -> Validity {
        self.live.load().leaf.validity
    }

    /// Returns whether the current certificate is due for renewal at `now`.
    #[must_use]
    pub fn renewal(&self, now: SystemTime) -> Renewal {
        let live = self.live.load();
        live.leaf.validity.renewal(live.renew_at, now)
    }

    /// Returns a copy of the certificate chain, key and roots.
    #[must_use]
    pub fn material(&self) -> KeyMaterial {
        self.live.load().material.clone()
    }

    /// Installs a renewed certificate, possibly with another role or root, for new connections.
    ///
    /// # Errors
    /// Fails without changes if the material is inconsistent or belongs to another node or cluster.
    pub fn replace(&self, material: KeyMaterial) -> Result<(), IdentityError> {
        self.check_successor(&material)?;
        self.live.store(Arc::new(Live::new(material)?));
        self.generation.send_modify(|generation| *generation += 1);
        Ok(())
    }

    /// Checks that [`Identity::replace`] would accept `material`.
    ///
    /// # Errors
    /// Fails as [`Identity::replace`] does.
    pub fn check_successor(&self, material: &KeyMaterial) -> Result<(), IdentityError> {
        let (is, was) = (check(material)?.identity, self.peer());
        if is.node_id != was.node_id || is.cluster_id != was.cluster_id {
            let name =
                |peer: &PeerIdentity| format!("node {} of {}", peer.node_id, peer.cluster_id);
            return Err(IdentityError::WrongNode {
                new: name(&is),
                old: name(&was),
            });
        }
        Ok(())
    }

    /// Returns a receiver that is notified on every [`Identity::replace`]. Owners of long-lived
    /// connections use it to reconnect when the role changes.
    #[must_use]
    pub fn changed(&self) -> watch::Receiver<u64> {
        self.generation.subscribe()
    }

    /// Returns a channel to the manager at `addr` (host:port). It connects on first use and after a
    /// connection loss, each time with the latest certificate. The server must be a current manager
    /// of this cluster: see [`trust`].
    ///
    /// # Errors
    /// Fails if `addr` is not host:port.
    pub fn channel(self: &Arc<Self>, addr: &str) -> Result<Channel, AddrError> {
        self.connect(addr, CALLS, |live| &live.client, Some(self.admission(addr)))
    }

    /// Like [`Identity::channel`], but for an agent's long-lived session. The caller must send a
    /// message every few seconds. The TLS handshake may take up to [`SESSION_CONNECT_MAX`].
    ///
    /// # Errors
    /// Fails if `addr` is not host:port.
    pub fn session_channel(self: &Arc<Self>, addr: &str) -> Result<Channel, AddrError> {
        self.connect(
            addr,
            SESSIONS,
            |live| &live.client,
            Some(self.admission(addr)),
        )
    }

    /// Like [`Identity::channel`], but for requests that must not queue behind the server's other
    /// work: see [`crate::Listener::incoming_with_urgent`]. Accepts any manager certificate without
    /// checking that the server is still a manager. That check may need a quorum, so it would block
    /// elections. Skipping it is safe because the receiver of a Raft message checks that the
    /// message is addressed to it and that the sender does not predate the last disaster recovery.
    ///
    /// # Errors
    /// Fails if `addr` is not host:port.
    pub fn urgent_channel(self: &Arc<Self>, addr: &str) -> Result<Channel, AddrError> {
        self.connect(addr, CALLS, |live| &live.urgent, None)
    }

    fn admission(self: &Arc<Self>, addr: &str) -> ServerCheck {
        let (identity, addr) = (Arc::clone(self), Arc::<str>::from(addr));
        Arc::new(move |node_id| {
            trust::admit(Arc::clone(&identity), Arc::clone(&addr), node_id).boxed()
        })
    }

    /// Creates a lazy channel that uses the TLS configuration current at each connection attempt.
    fn connect(
        self: &Arc<Self>,
        addr: &str,
        timeouts: ChannelTimeouts,
        config: fn(&Live) -> &Arc<ClientConfig>,
        check: Option<ServerCheck>,
    ) -> Result<Channel, AddrError> {
        let identity = Arc::clone(self);
        let config = move || Arc::clone(config(&identity.live.load()));
        connect_checked(Arc::clone(&self.net), addr, timeouts, config, check)
    }

    /// Returns the TLS configuration for the next accepted connection.
    pub(crate) fn server_config(&self) -> Arc<ServerConfig> {
        Arc::clone(&self.live.load().server)
    }
}

impl fmt::Debug for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Identity({})", self.peer())
    }
}

/// An address that is not host:port.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid address {addr:?}: expected host:port")]
pub struct AddrError {
    /// The address as given.
    pub addr: String,
}

/// Creates a lazy TLS channel that calls `config` on each connection attempt.
pub(crate) fn connect_lazy(
    net: Arc<dyn Net>,
    addr: &str,
    timeouts: ChannelTimeouts,
    config: impl Fn() -> Arc<ClientConfig> + Clone + Send + Sync + 'static,
) -> Result<Channel, AddrError> {
    connect_checked(net, addr, timeouts, config, None)
}

/// A check of the server's node ID that runs after each handshake, before any request is sent.
type ServerCheck = Arc<dyn Fn(NodeId) -> BoxFuture<'static, Result<(), Distrust>> + Send + Sync>;

fn connect_checked(
    net: Arc<dyn Net>,
    addr: &str,
    timeouts: ChannelTimeouts,
    config: impl Fn() -> Arc<ClientConfig> + Clone + Send + Sync + 'static,
    check: Option<ServerCheck>,
) -> Result<Channel, AddrError> {
    let wrong = || AddrError {
        addr: addr.to_owned(),
    };
    let (host, port) = addr.rsplit_once(':').ok_or_else(wrong)?;
    if host.is_empty() || port.parse::<u16>().map_or(true, |port| port == 0) {
        return Err(wrong());
    }
    // The scheme is http because TLS is done by the connector.
    let endpoint = Endpoint::from_shared(format!("http://{addr}"))
        .map_err(|_| wrong())?
        .http2_keep_alive_interval(timeouts.interval)
        .keep_alive_timeout(PING_MAX)
        .keep_alive_while_idle(true)
        .initial_stream_window_size(windows::BULK)
        .initial_connection_window_size(windows::CONNECTION);
    let target: Arc<str> = addr.into();
    let attempt = move || {
        let (net, target, config) = (Arc::clone(&net), Arc::clone(&target), config());
        let check = check.clone();
        async move {
            let connect = async {
                let connecting = tokio::time::timeout(CONNECT_TIMEOUT, net.connect(&target));
                let stream = connecting
                    .await
                    .map_err(|_| timeout_error(&target, CONNECT_TIMEOUT))??;
                let name = ServerName::try_from(ROLE_MANAGER).expect("a constant DNS name");
                let stream = TlsConnector::from(config).connect(name, stream).await?;
                if let Some(check) = check {
                    let chain = stream.get_ref().1.peer_certificates().unwrap_or_default();
                    let leaf = Leaf::from_der(chain.first().map_or(&[][..], |der| der.as_ref()));
                    let node_id = leaf.map_err(std::io::Error::other)?.identity.node_id;
                    check(node_id).await.map_err(std::io::Error::other)?;
                }
                let stream = PingWatch::new(stream, socket_of, timeouts.timeout);
                Ok::<_, std::io::Error>(TokioIo::new(stream))
            };
            tokio::time::timeout(timeouts.connect, connect)
                .await
                .map_err(|_| timeout_error(&target, timeouts.connect))?
        }
    };
    let connector = tower::service_fn(move |_: http::Uri| restart_if_abandoned(attempt.clone()));
    Ok(endpoint.connect_with_connector_lazy(connector))
}

fn socket_of(stream: &TlsStream<BoxStream>) -> &dyn Any {
    &**stream.get_ref().0
}

fn timeout_error(target: &str, waited: Duration) -> std::io::Error {
    let message = format!("connection to {target} timed out after {waited:?}");
    std::io::Error::new(std::io::ErrorKind::TimedOut, message)
}

pub(crate) fn root_store(root_pem: &str) -> Result<RootCertStore, IdentityError> {
    let mut roots = RootCertStore::empty();
    for root in cert::chain_from_pem(root_pem.as_bytes())? {
        roots.add(root).map_err(IdentityError::Tls)?;
    }
    Ok(roots)
}

/// Verifies that the certificate, key and root match, and returns the parsed certificate.
pub(crate) fn check(material: &KeyMaterial) -> Result<Leaf, IdentityError> {
    let live = Live::new(material.clone())?;
    cert::verify(material.chain_pem.as_bytes(), &material.root_pem)?;
    Ok(live.leaf)
}

const ALPN: &[u8] = b"h2";
/// ALPN protocol name that marks a priority connection (Raft and liveness traffic). The connection
/// still uses HTTP/2.
pub(crate) const URGENT: &[u8] = b"swarm-urgent";

fn server_config(material: &KeyMaterial) -> Result<ServerConfig, IdentityError> {
    let verifier =
        verify::callers(root_store(&material.root_pem)?).map_err(IdentityError::Verifier)?;
    let mut config = ServerConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(IdentityError::Tls)?
        .with_client_cert_verifier(verifier)
        .with_single_cert(
            cert::chain_from_pem(material.chain_pem.as_bytes())?,
            cert::key_from_pem(material.key_pem.as_bytes())?,
        )
        .map_err(IdentityError::Tls)?;
    config.alpn_protocols = vec![URGENT.to_vec(), ALPN.to_vec()];
    // Disable TLS session resumption: a session could outlive an expired or replaced certificate.
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    Ok(config)
}

fn client_config(material: &KeyMaterial) -> Result<ClientConfig, IdentityError> {
    let config = client_builder(
        verify::managers(root_store(&material.root_pem)?).map_err(IdentityError::Verifier)?,
    )?
    .with_client_auth_cert(
        cert::chain_from_pem(material.chain_pem.as_bytes())?,
        cert::key_from_pem(material.key_pem.as_bytes())?,
    )
    .map_err(IdentityError::Tls)?;
    Ok(finish_client(config))
}

pub(crate) fn client_builder(
    verifier: Arc<dyn ServerCertVerifier>,
) -> Result<rustls::ConfigBuilder<ClientConfig, WantsClientCert>, IdentityError> {
    Ok(ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(IdentityError::Tls)?
        .dangerous()
        .with_custom_certificate_verifier(verifier))
}

pub(crate) fn finish_client(mut config: ClientConfig) -> ClientConfig {
    config.alpn_protocols = vec![ALPN.to_vec()];
    config.resumption = Resumption::disabled();
    config
}
