//! Sends the messages of a log driver over UDP, TCP, TLS or a Unix socket.

use std::os::fd::{AsFd, BorrowedFd};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::FutureExt;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustls::pki_types::ServerName;
use rustls::{ClientConfig, RootCertStore};
use rustls_platform_verifier::BuilderVerifierExt;
use swarm_proto::log_driver::LogAddress;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpStream, UdpSocket, UnixDatagram, UnixStream};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use super::SendError;
use super::journald::at;
use crate::LogLine;

/// How long a UDP server's address is used. No error would show that its name has another one now.
const RESOLVE_AFTER: Duration = Duration::from_secs(30);

/// Paths of the local syslog socket on various systems.
const LOCAL: [&str; 3] = ["/dev/log", "/var/run/syslog", "/var/run/log"];

trait Duplex: AsyncRead + AsyncWrite + Unpin + Send {
    fn socket(&self) -> BorrowedFd<'_>;
}

impl Duplex for TcpStream {
    fn socket(&self) -> BorrowedFd<'_> {
        self.as_fd()
    }
}

impl Duplex for UnixStream {
    fn socket(&self) -> BorrowedFd<'_> {
        self.as_fd()
    }
}

impl Duplex for TlsStream<TcpStream> {
    fn socket(&self) -> BorrowedFd<'_> {
        self.get_ref().0.as_fd()
    }
}

enum Connection {
    Udp(UdpSocket),
    Datagrams(UnixDatagram),
    Stream(Box<dyn Duplex>),
}

pub(super) struct Socket {
    address: LogAddress,
    connection: Option<Connection>,
    resolved: Instant,
}

impl Socket {
    pub fn new(address: LogAddress) -> Self {
        let connection = None;
        Self {
            address,
            connection,
            resolved: Instant::now(),
        }
    }

    /// Sends the messages that `encode` returns for each line after the first `done`.
    pub async fn send(
        &mut self,
        lines: &[LogLine],
        done: &mut usize,
        encode: impl Fn(&LogLine) -> Vec<Vec<u8>>,
    ) -> Result<(), SendError> {
        if matches!(self.connection, Some(Connection::Udp(_)))
            && self.resolved.elapsed() > RESOLVE_AFTER
        {
            (self.connection, self.resolved) = (None, Instant::now());
        }
        // Move the connection out of `self` while sending, so that an error or cancellation drops
        // it and the next call reconnects.
        let mut connection = match self.connection.take() {
            Some(Connection::Stream(stream)) => match still_open(stream) {
                Some(stream) => Connection::Stream(stream),
                None => connect(&self.address).await?,
            },
            Some(datagrams) => datagrams,
            None => connect(&self.address).await?,
        };
        while let Some(line) = lines.get(*done) {
            match &mut connection {
                Connection::Stream(stream) => {
                    let all = Vec::from_iter(lines[*done..].iter().flat_map(&encode));
                    stream.write_all(&all.concat()).await?;
                    stream.flush().await?;
                    *done = lines.len();
                    continue;
                }
                Connection::Udp(socket) => {
                    for message in encode(line) {
                        socket.send(&message).await?;
                    }
                }
                Connection::Datagrams(socket) => {
                    for message in encode(line) {
                        socket.send(&message).await?;
                    }
                }
            }
            *done += 1;
        }
        self.connection = Some(connection);
        Ok(())
    }
}

/// Returns the stream, or `None` if the server has closed the connection and further writes would
/// be lost.
fn still_open(mut stream: Box<dyn Duplex>) -> Option<Box<dyn Duplex>> {
    // Poll the socket directly: the kernel sees a hang-up before the async runtime does.
    let mut socket = [PollFd::from_borrowed_fd(stream.socket(), PollFlags::RDHUP)];
    if poll(&mut socket, Some(&Timespec::default())) == Ok(1) {
        return None;
    }
    // Also check for EOF, because a server may close the TLS session before the TCP connection.
    match stream.read(&mut [0; 64]).now_or_never() {
        None | Some(Ok(1..)) => Some(stream),
        Some(Ok(0) | Err(_)) => None,
    }
}

async fn connect(address: &LogAddress) -> Result<Connection, SendError> {
    let unavailable =
        |endpoint: &str, err: std::io::Error| SendError::Unavailable(format!("{endpoint}: {err}"));
    match address {
        LogAddress::Local => {
            let there = LOCAL.iter().find(|path| Path::new(path).exists());
            match there {
                Some(path) => unix(path).await,
                None => Err(SendError::Unavailable(format!(
                    "no syslog socket found on this node: tried {}",
                    LOCAL.join(", ")
                ))),
            }
        }
        LogAddress::Unix(path) => unix(path).await,
        LogAddress::Udp(endpoint) => {
            let connected = async {
                let to = tokio::net::lookup_host(endpoint).await?.next();
                let to = to.ok_or_else(|| {
                    std::io::Error::other("cannot resolve the server's hostname to an address")
                })?;
                let own = if to.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" };
                let socket = UdpSocket::bind(own).await?;
                socket.connect(to).await?;
                Ok(socket)
            };
            let socket = connected.await.map_err(|err| unavailable(endpoint, err))?;
            Ok(Connection::Udp(socket))
        }
        LogAddress::Tcp(endpoint) => {
            let stream = TcpStream::connect(endpoint).await;
            let stream = stream.map_err(|err| unavailable(endpoint, err))?;
            Ok(Connection::Stream(Box::new(stream)))
        }
        LogAddress::Tls { address, ca, own } => {
            let config = tls(ca.as_deref(), own.as_ref());
            let config = config.map_err(|err| SendError::Unavailable(err.to_string()))?;
            let host = address.rsplit_once(':').map_or(address.as_str(), |at| at.0);
            let host = host.trim_matches(['[', ']']).to_owned();
            let name = ServerName::try_from(host);
            let name = name.map_err(|err| SendError::Unavailable(format!("{address}: {err}")))?;
            let stream = TcpStream::connect(address).await;
            let stream = stream.map_err(|err| unavailable(address, err))?;
            let connector = TlsConnector::from(Arc::new(config));
            let stream = connector.connect(name, stream).await;
            let stream = stream.map_err(|err| unavailable(address, err))?;
            Ok(Connection::Stream(Box::new(stream)))
        }
    }
}

/// Connects to a Unix socket, first as a datagram socket (the more common type), then as a stream
/// socket.
async fn unix(path: &str) -> Result<Connection, SendError> {
    let socket = UnixDatagram::unbound()?;
    if socket.connect(path).is_ok() {
        return Ok(Connection::Datagrams(socket));
    }
    let stream = UnixStream::connect(path).await;
    let stream = stream.map_err(|err| SendError::Unavailable(at(Path::new(path), &err)))?;
    Ok(Connection::Stream(Box::new(stream)))
}

/// Why there is no TLS configuration.
#[derive(Debug, thiserror::Error)]
enum TlsError {
    #[error(transparent)]
    SystemRoots(rustls::Error),
    #[error(transparent)]
    File(#[from] swarm_pem::FileError),
    /// The file at this path has a certificate that cannot be used.
    #[error("{0}: {1}")]
    Certificate(String, rustls::Error),
}

/// Builds the TLS configuration from an optional CA file and an optional client certificate and
/// key.
fn tls(ca: Option<&str>, own: Option<&(String, String)>) -> Result<ClientConfig, TlsError> {
    let builder = ClientConfig::builder_with_provider(swarm_tls::provider().into())
        .with_safe_default_protocol_versions()
        .expect("the provider supports the default versions");
    let builder = match ca {
        None => builder
            .with_platform_verifier()
            .map_err(TlsError::SystemRoots)?,
        Some(path) => {
            let mut roots = RootCertStore::empty();
            for root in swarm_pem::read_file(path, swarm_pem::certificates)? {
                roots
                    .add(root)
                    .map_err(|err| TlsError::Certificate(path.to_owned(), err))?;
            }
            builder.with_root_certificates(roots)
        }
    };
    match own {
        None => Ok(builder.with_no_client_auth()),
        Some((certificate, key)) => {
            let secret = swarm_pem::read_file(key, swarm_pem::private_key)?;
            let chain = swarm_pem::read_file(certificate, swarm_pem::certificates)?;
            let config = builder.with_client_auth_cert(chain, secret);
            config.map_err(|err| TlsError::Certificate(certificate.clone(), err))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_hang_up_is_seen_at_once() {
        let (ours, theirs) = UnixStream::pair().unwrap();
        let ours = still_open(Box::new(ours)).unwrap();
        drop(theirs);
        assert!(still_open(ours).is_none());
    }
}
