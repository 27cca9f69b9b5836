//! The syslog log driver, over UDP, TCP, TLS or a Unix socket.

use std::os::fd::{AsFd, BorrowedFd};
use std::path::Path;
use std::sync::Arc;

use futures::FutureExt;
use jiff::Timestamp;
use jiff::tz::TimeZone;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use rustls_platform_verifier::BuilderVerifierExt;
use swarm_proto::log_driver::{Syslog, SyslogAddress, SyslogFormat};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpStream, UdpSocket, UnixDatagram, UnixStream};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use super::journald::at;
use super::{LogMetadata, SendError, text};
use crate::LogLine;

/// Paths of the local syslog socket on various systems.
const LOCAL: [&str; 3] = ["/dev/log", "/var/run/syslog", "/var/run/log"];

/// Syslog severities: error and informational.
const ERROR: u8 = 3;
const INFO: u8 = 6;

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

pub(super) struct Server {
    to: Syslog,
    hostname: String,
    connection: Option<Connection>,
}

impl Server {
    pub fn new(to: Syslog) -> Self {
        let hostname = nix::unistd::gethostname().unwrap_or_default();
        Self {
            to,
            hostname: hostname.to_string_lossy().into_owned(),
            connection: None,
        }
    }

    pub async fn send(
        &mut self,
        metadata: &LogMetadata,
        lines: &[LogLine],
        done: &mut usize,
    ) -> Result<(), SendError> {
        // Move the connection out of `self` while sending, so that an error or cancellation drops
        // it and the next call reconnects.
        let mut connection = match self.connection.take() {
            Some(Connection::Stream(stream)) => match still_open(stream) {
                Some(stream) => Connection::Stream(stream),
                None => connect(&self.to.address).await?,
            },
            Some(datagrams) => datagrams,
            None => connect(&self.to.address).await?,
        };
        match &mut connection {
            Connection::Stream(stream) => {
                let mut all = Vec::new();
                for line in &lines[*done..] {
                    let message = self.message(metadata, line);
                    if self.counts_bytes() {
                        all.extend_from_slice(format!("{} ", message.len()).as_bytes());
                    }
                    all.extend_from_slice(&message);
                }
                stream.write_all(&all).await?;
                stream.flush().await?;
                *done = lines.len();
            }
            datagrams => {
                while let Some(line) = lines.get(*done) {
                    let message = self.message(metadata, line);
                    match datagrams {
                        Connection::Udp(socket) => socket.send(&message).await?,
                        Connection::Datagrams(socket) => socket.send(&message).await?,
                        Connection::Stream(_) => {
                            unreachable!("stream connections are handled above")
                        }
                    };
                    *done += 1;
                }
            }
        }
        self.connection = Some(connection);
        Ok(())
    }

    /// Returns whether messages are length-prefixed, which RFC 5425 requires for syslog over TLS.
    fn counts_bytes(&self) -> bool {
        let is_new = matches!(
            self.to.format,
            SyslogFormat::Rfc5424 | SyslogFormat::Rfc5424Micro
        );
        is_new && matches!(self.to.address, SyslogAddress::Tls { .. })
    }

    fn message(&self, metadata: &LogMetadata, line: &LogLine) -> Vec<u8> {
        let severity = if line.stderr { ERROR } else { INFO };
        let priority = self.to.facility * 8 + severity;
        let mut message = head(
            self.to.format,
            priority,
            line.time_nanos,
            &self.hostname,
            &metadata.tag,
        );
        message.extend_from_slice(text(line));
        message.push(b'\n');
        message
    }
}

/// Formats the syslog header. As in Docker, the PID field is the daemon's, not the container's.
fn head(format: SyslogFormat, priority: u8, nanos: i128, hostname: &str, tag: &str) -> Vec<u8> {
    let time = Timestamp::from_nanosecond(nanos).unwrap_or_default();
    let time = time.to_zoned(TimeZone::system());
    let pid = std::process::id();
    let head = match format {
        SyslogFormat::Local => {
            format!(
                "<{priority}>{} {tag}[{pid}]: ",
                time.strftime("%b %e %H:%M:%S")
            )
        }
        SyslogFormat::Rfc3164 => {
            let time = time.strftime("%b %e %H:%M:%S");
            format!("<{priority}>{time} {hostname} {tag}[{pid}]: ")
        }
        SyslogFormat::Rfc5424 | SyslogFormat::Rfc5424Micro => {
            let time = time.strftime(match format {
                SyslogFormat::Rfc5424 => "%Y-%m-%dT%H:%M:%S%:z",
                _ => "%Y-%m-%dT%H:%M:%S.%6f%:z",
            });
            format!("<{priority}>1 {time} {hostname} {tag} {pid} {tag} - ")
        }
    };
    head.into_bytes()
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

async fn connect(address: &SyslogAddress) -> Result<Connection, SendError> {
    let unavailable =
        |endpoint: &str, err: std::io::Error| SendError::Unavailable(format!("{endpoint}: {err}"));
    match address {
        SyslogAddress::Local => {
            let there = LOCAL.iter().find(|path| Path::new(path).exists());
            match there {
                Some(path) => unix(path).await,
                None => Err(SendError::Unavailable(format!(
                    "no syslog socket found on this node: tried {}",
                    LOCAL.join(", ")
                ))),
            }
        }
        SyslogAddress::Unix(path) => unix(path).await,
        SyslogAddress::Udp(endpoint) => {
            let connected = async {
                let to = tokio::net::lookup_host(endpoint).await?.next();
                let to = to.ok_or_else(|| {
                    std::io::Error::other(
                        "cannot resolve the syslog server's hostname to an address",
                    )
                })?;
                let own = if to.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" };
                let socket = UdpSocket::bind(own).await?;
                socket.connect(to).await?;
                Ok(socket)
            };
            let socket = connected.await.map_err(|err| unavailable(endpoint, err))?;
            Ok(Connection::Udp(socket))
        }
        SyslogAddress::Tcp(endpoint) => {
            let stream = TcpStream::connect(endpoint).await;
            let stream = stream.map_err(|err| unavailable(endpoint, err))?;
            Ok(Connection::Stream(Box::new(stream)))
        }
        SyslogAddress::Tls { address, ca, own } => {
            let config = tls(ca.as_deref(), own.as_ref()).map_err(SendError::Unavailable)?;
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

/// Builds the TLS configuration from an optional CA file and an optional client certificate and
/// key.
fn tls(ca: Option<&str>, own: Option<&(String, String)>) -> Result<ClientConfig, String> {
    let builder = ClientConfig::builder();
    let builder = match ca {
        None => builder
            .with_platform_verifier()
            .map_err(|err| err.to_string())?,
        Some(path) => {
            let mut roots = RootCertStore::empty();
            for root in certificates(path)? {
                roots.add(root).map_err(|err| format!("{path}: {err}"))?;
            }
            builder.with_root_certificates(roots)
        }
    };
    match own {
        None => Ok(builder.with_no_client_auth()),
        Some((certificate, key)) => {
            let secret =
                PrivateKeyDer::from_pem_file(key).map_err(|err| format!("{key}: {err}"))?;
            let config = builder.with_client_auth_cert(certificates(certificate)?, secret);
            config.map_err(|err| format!("{certificate}: {err}"))
        }
    }
}

fn certificates(path: &str) -> Result<Vec<CertificateDer<'static>>, String> {
    let read = CertificateDer::pem_file_iter(path).and_then(Iterator::collect);
    let read: Vec<_> = read.map_err(|err| format!("{path}: {err}"))?;
    match read.is_empty() {
        true => Err(format!("{path}: the file contains no certificate")),
        false => Ok(read),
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
