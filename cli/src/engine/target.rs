//! Selects the swarmd to connect to: the local one, or a remote one by SSH or with a client
//! certificate.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use rustls::pki_types::ServerName;
use rustls::{CertificateError, ClientConfig, RootCertStore};
use tokio::net::{TcpStream, UnixStream};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_util::either::Either;

use crate::contexts::{Context, Contexts};
use crate::failure::{Failure, Result};
use crate::ssh::{self, Destination};

/// The default port of the Docker API over TLS.
const PORT: u16 = 2376;
const CONNECT_MAX: Duration = Duration::from_secs(15);

type Any = Box<dyn std::error::Error + Send + Sync>;

/// The clap ID of `-H`.
const HOST_ID: &str = "remote_host";
const HEADING: &str = "Global Options";
const SOCKET: &str = "/run/swarm/swarm.sock";

/// An API that swarmd serves on a socket of its own.
#[derive(clap::ValueEnum, Clone, Copy, Debug)]
pub enum Api {
    /// The gRPC API
    Grpc,
    /// The Docker API of the node
    Docker,
    /// The Docker API of the whole cluster as one engine
    Cluster,
}

#[derive(clap::Args, Clone, Debug, Default)]
pub struct Target {
    /// Path to the swarmd socket
    #[arg(
        long,
        global = true,
        help_heading = HEADING,
        env = "SWARM_SOCKET",
        default_value = SOCKET
    )]
    pub socket: PathBuf,
    /// Remote node to connect to ("ssh://USER@HOST", or "tcp://HOST:2376" if it has docker-listen
    /// set)
    #[arg(
        id = HOST_ID,
        short = 'H',
        long = "host",
        value_name = "HOST",
        global = true,
        help_heading = HEADING,
        env = "SWARM_HOST"
    )]
    pub host: Option<String>,
    /// Directory with the client certificate for -H, from `swarm cert create`
    /// (default $DOCKER_CERT_PATH)
    #[arg(long, global = true, help_heading = HEADING, env = "SWARM_CERT_PATH")]
    pub cert_path: Option<PathBuf>,
    /// Name of the context to connect with (default $SWARM_CONTEXT, or that of `swarm context use`)
    #[arg(long, global = true, help_heading = HEADING)]
    pub context: Option<String>,
    /// Whether `--socket` is on the command line, even if with the default path.
    #[arg(skip)]
    pub has_socket_flag: bool,
    /// Whether to use the socket that serves the cluster as one engine.
    #[arg(skip)]
    pub whole_cluster: bool,
    /// The ID of a task to whose node the manager forwards all requests.
    #[arg(skip)]
    pub task: Option<String>,
    /// The ID of a node to which the manager forwards all requests for the Docker API.
    #[arg(skip)]
    pub forwarded_node: Option<String>,
    /// The addresses of all managers, if `node add` has recorded them in the context.
    #[arg(skip)]
    pub managers: Vec<String>,
    /// The ID of the cluster, if `node add` has recorded it in the context.
    #[arg(skip)]
    pub cluster_id: Option<String>,
    /// Whether `host` stands in for the first of `managers`.
    #[arg(skip)]
    pub is_stand_in: bool,
    /// The port of `task` that `port-forward` connects to, for the manager's audit log.
    #[arg(skip)]
    pub forwarded_port: Option<u16>,
}

impl Target {
    /// Returns `-H` without its long form, for a command that has a `--host` of its own.
    pub fn short_host_flag() -> clap::Arg {
        clap::Arg::new(HOST_ID)
            .short('H')
            .value_name("HOST")
            .global(true)
            .help_heading(HEADING)
            .help("Remote node to connect to (\"ssh://USER@HOST\" or \"tcp://HOST:2376\")")
    }

    /// Returns the target for the swarmd of this machine.
    pub fn local() -> Self {
        Self {
            socket: SOCKET.into(),
            ..Self::default()
        }
    }

    /// Returns the target for a machine that is reached by SSH.
    pub fn by_ssh(machine: &Destination) -> Self {
        Self {
            host: Some(machine.url()),
            ..Self::default()
        }
    }

    /// Returns whether a flag or a variable names a host or a socket.
    pub fn is_explicit(&self) -> bool {
        self.remote().is_some() || self.has_socket_flag || self.socket != Path::new(SOCKET)
    }

    /// Applies the context: that of `--context`, or else the current one if no host or socket is
    /// named.
    pub fn in_context(mut self) -> Result<Self> {
        if self.context.is_none() && self.is_explicit() {
            return Ok(self);
        }
        if self.remote().is_some() && self.host != std::env::var("SWARM_HOST").ok() {
            return Err("conflicting options: specify either --host or --context, not both".into());
        }
        let all = Contexts::load()?;
        let context = all.get(&self.context.take().unwrap_or_else(|| all.active()))?;
        self.host = context.map(|context| context.host.clone());
        let recorded = context.filter(|context| !context.managers.is_empty());
        self.managers = recorded.map(Context::hosts).unwrap_or_default();
        let cluster_id = context.map(|context| context.cluster_id.clone());
        self.cluster_id = cluster_id.filter(|id| !id.is_empty());
        self.cert_path = context
            .and_then(|it| it.cert_path.clone())
            .or(self.cert_path);
        Ok(self)
    }

    /// Returns the target for a task on any node, by way of this manager.
    pub fn for_task(&self, id: &str) -> Self {
        Self {
            task: Some(id.to_owned()),
            ..self.clone()
        }
    }

    /// Returns whether the node may serve the Docker API: it is remote, or has the socket.
    pub fn has_docker_api(&self) -> bool {
        self.remote().is_some() || self.socket_of(self.docker_api()).exists()
    }

    /// Returns the address of the remote node, if one is given.
    pub fn remote(&self) -> Option<&str> {
        self.host.as_deref().filter(|host| !host.is_empty())
    }

    /// Returns the address of the remote node if it is reached by TLS, which carries only the
    /// node's Docker API.
    pub fn tls_host(&self) -> Option<&str> {
        self.remote()
            .filter(|host| !host.starts_with(Destination::SCHEME))
    }

    /// Returns the path of a local socket.
    pub fn socket_of(&self, api: Api) -> PathBuf {
        match api {
            Api::Grpc => self.socket.clone(),
            Api::Docker => self.socket.with_file_name("docker.sock"),
            Api::Cluster => self.socket.with_file_name("cluster.sock"),
        }
    }

    fn docker_api(&self) -> Api {
        if self.whole_cluster {
            Api::Cluster
        } else {
            Api::Docker
        }
    }

    /// Connects to a socket of swarmd, on this machine or by SSH.
    pub async fn open_socket(&self, api: Api) -> Result<UnixStream> {
        let Some(host) = self.remote() else {
            let socket = self.socket_of(api);
            let opened = UnixStream::connect(&socket).await;
            return opened.map_err(|error| Failure::connect_failed(&socket, &error));
        };
        let name = format!("{api:?}").to_ascii_lowercase();
        let opened = ssh::dial(&host.parse()?, &name).await;
        opened.map_err(|cause| format!("Cannot connect to {host}: {cause}").into())
    }

    /// Opens a connection to the Docker API.
    pub(super) async fn connect(&self) -> Result<Either<UnixStream, TlsStream<TcpStream>>> {
        let Some(host) = self.tls_host() else {
            return self.open_socket(self.docker_api()).await.map(Either::Left);
        };
        if host.contains('@') && !host.contains("://") {
            let host = swarm_text::secrets::mask_address(host);
            return Err(
                format!("invalid host {host:?}: to connect by SSH, use ssh://{host}").into(),
            );
        }
        let dir = self
            .cert_path
            .clone()
            .or_else(|| std::env::var_os("DOCKER_CERT_PATH").map(PathBuf::from));
        let dir =
            dir.ok_or("--host requires --cert-path, a directory written by `swarm cert create`")?;
        let config =
            tls(&dir).map_err(|error| format!("cannot use the client certificate: {error}"))?;
        let opened = tokio::time::timeout(CONNECT_MAX, open(host, config))
            .await
            .unwrap_or_else(|_| Err("connection timed out".into()));
        opened.map(Either::Right).map_err(|error| {
            let advice = advice_for(&error);
            format!("Cannot connect to the swarm daemon at {host}: {error}. {advice}").into()
        })
    }
}

/// Returns what to do about a TLS connection that has failed.
fn advice_for(error: &Any) -> &'static str {
    let io_error = error.downcast_ref::<std::io::Error>();
    match io_error.and_then(|it| it.get_ref()?.downcast_ref()) {
        Some(rustls::Error::InvalidCertificate(
            CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. },
        )) => {
            "Connect to the address that the node advertises, or add this name to docker-names in its swarmd.toml."
        }
        Some(rustls::Error::InvalidCertificate(_)) => {
            "Check that ca.pem in --cert-path is from this swarm, and that this machine's clock is right."
        }
        _ => "Is docker-listen set in its swarmd.toml?",
    }
}

fn tls(dir: &Path) -> std::result::Result<ClientConfig, Any> {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(swarm_pem::read_file(dir.join("ca.pem"), swarm_pem::roots)?);
    let mut own = swarm_pem::read_file(dir.join("cert.pem"), swarm_pem::certificates)?;
    own.truncate(1);
    let key = swarm_pem::read_file(dir.join("key.pem"), swarm_pem::private_key)?;
    let builder = ClientConfig::builder_with_provider(Arc::new(swarm_tls::provider()));
    let config = builder
        .with_safe_default_protocol_versions()?
        .with_root_certificates(roots)
        .with_client_auth_cert(own, key);
    config.map_err(|error| {
        let dir = dir.display();
        format!("key.pem in {dir} is not a usable key for cert.pem ({error}): copy both again")
            .into()
    })
}

async fn open(host: &str, config: ClientConfig) -> std::result::Result<TlsStream<TcpStream>, Any> {
    let uri: http::Uri = host.parse()?;
    let name = uri
        .host()
        .ok_or("the address has no host name")?
        .trim_matches(['[', ']'])
        .to_owned();
    let stream = TcpStream::connect((name.as_str(), uri.port_u16().unwrap_or(PORT))).await?;
    stream.set_nodelay(true)?;
    Ok(TlsConnector::from(Arc::new(config))
        .connect(ServerName::try_from(name)?, stream)
        .await?)
}

#[cfg(test)]
mod tests {
    use std::io::{Error, ErrorKind};

    use super::*;

    #[test]
    fn a_name_that_the_certificate_lacks_is_not_blamed_on_the_listener() {
        let wrong_name = rustls::Error::InvalidCertificate(CertificateError::NotValidForName);
        let wrong_name = Error::new(ErrorKind::InvalidData, wrong_name);
        assert!(advice_for(&wrong_name.into()).contains("docker-names"));
        let refused = Error::from(ErrorKind::ConnectionRefused);
        assert!(advice_for(&refused.into()).contains("docker-listen"));
    }
}
