//! The transport between hosts: an abstraction over reliable byte streams.
//!
//! Production uses [`Tcp`]; simulations substitute their own network. Mutual TLS and the layers
//! above it are the same for both. This module does not handle certificates.

mod attempt;
mod path;
mod pings;

use std::any::Any;
use std::net::SocketAddr;
use std::os::fd::AsFd as _;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::net::sockopt;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};

pub(crate) use self::attempt::restart_if_abandoned;
use self::path::Path;
pub(crate) use self::path::PathTracker;
pub use self::path::UNACKNOWLEDGED_MAX;
pub(crate) use self::pings::PingWatch;

/// Either end of a connection.
pub trait Stream: AsyncRead + AsyncWrite + fmt::Debug + Send + Unpin + Any {}

impl<T: AsyncRead + AsyncWrite + fmt::Debug + Send + Unpin + Any> Stream for T {}

/// A boxed connection of any [`Net`].
pub type BoxStream = Box<dyn Stream>;

/// Re-registers a TCP connection with the current tokio runtime, so that its I/O no longer waits
/// behind the work of the runtime that created it. Leaves other kinds of streams unchanged.
pub(crate) fn move_here(stream: &mut BoxStream) -> io::Result<()> {
    let stream: &mut dyn Any = &mut **stream;
    if let Some(tcp) = stream.downcast_mut::<TcpStream>() {
        let copy = tcp.as_fd().try_clone_to_owned()?;
        *tcp = TcpStream::from_std(copy.into())?;
    }
    Ok(())
}

/// A network that opens and accepts connections.
#[async_trait::async_trait]
pub trait Net: fmt::Debug + Send + Sync + 'static {
    /// Connects to `target` (host:port) without sending anything.
    ///
    /// # Errors
    /// Fails if the connection is refused or times out.
    async fn connect(&self, target: &str) -> io::Result<BoxStream>;

    /// Listens at `addr` (ip:port; port 0 for any).
    ///
    /// # Errors
    /// Fails if the address cannot be bound.
    async fn listen(&self, addr: &str) -> io::Result<Box<dyn Acceptor>>;
}

/// A listening socket, closed when dropped.
#[async_trait::async_trait]
pub trait Acceptor: fmt::Debug + Send + Sync + 'static {
    /// Returns the bound address, with the actual port if port 0 was requested.
    ///
    /// # Errors
    /// Fails if the address cannot be queried.
    fn local_addr(&self) -> io::Result<SocketAddr>;

    /// Accepts the next connection and returns it with the peer's address. Cancel safe.
    ///
    /// # Errors
    /// Fails if no connection can be accepted now; a later call may succeed.
    async fn accept(&self) -> io::Result<(BoxStream, SocketAddr)>;
}

/// The host's TCP network.
#[derive(Clone, Copy, Debug, Default)]
pub struct Tcp;

impl Tcp {
    /// Returns this network as a shared trait object.
    #[must_use]
    pub fn shared() -> Arc<dyn Net> {
        Arc::new(Self)
    }
}

#[async_trait::async_trait]
impl Net for Tcp {
    async fn connect(&self, target: &str) -> io::Result<BoxStream> {
        let stream = TcpStream::connect(target).await?;
        prepare(&stream)?;
        Ok(Box::new(stream))
    }

    async fn listen(&self, addr: &str) -> io::Result<Box<dyn Acceptor>> {
        Ok(Box::new(TcpListener::bind(addr).await?))
    }
}

#[async_trait::async_trait]
impl Acceptor for TcpListener {
    fn local_addr(&self) -> io::Result<SocketAddr> {
        Self::local_addr(self)
    }

    async fn accept(&self) -> io::Result<(BoxStream, SocketAddr)> {
        loop {
            let (stream, peer) = Self::accept(self).await?;
            // Skip clients that timed out in the accept queue during a burst of connections.
            // Serving them would delay the following clients until those time out too.
            if is_closed(&stream) {
                tracing::debug!(%peer, "the client disconnected before it was accepted");
                continue;
            }
            match prepare(&stream) {
                Ok(()) => return Ok((Box::new(stream), peer)),
                // Only this connection is broken, so keep accepting.
                Err(error) => {
                    tracing::warn!(%peer, %error, "cannot set socket options; closing the connection")
                }
            }
        }
    }
}

/// Sets `TCP_NODELAY`, and `TCP_USER_TIMEOUT` to [`UNACKNOWLEDGED_MAX`], or more on a long path.
///
/// # Errors
/// Fails if the connection is already closed.
pub fn prepare(stream: &TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    Path::of(stream).apply(stream)
}

/// Prepares a TCP connection for bulk data. `TCP_USER_TIMEOUT` also closes a connection whose
/// receiver stops reading, as it does while it waits for its disk, so the timeout is raised to a
/// minute. Keep-alive probes detect a dead host while nothing is sent. Leaves other kinds of streams
/// unchanged.
pub(crate) fn prepare_for_bulk(stream: &BoxStream) -> io::Result<()> {
    const UNACKNOWLEDGED_MILLIS: u32 = 60_000;
    const PROBE_INTERVAL: Duration = Duration::from_secs(2);

    let stream: &dyn Any = &**stream;
    if let Some(tcp) = stream.downcast_ref::<TcpStream>() {
        sockopt::set_tcp_user_timeout(tcp, UNACKNOWLEDGED_MILLIS)?;
        sockopt::set_tcp_keepidle(tcp, PROBE_INTERVAL)?;
        sockopt::set_tcp_keepintvl(tcp, PROBE_INTERVAL)?;
        sockopt::set_socket_keepalive(tcp, true)?;
    }
    Ok(())
}

/// Returns whether the peer has closed the connection.
fn is_closed(stream: &TcpStream) -> bool {
    let closed = PollFlags::RDHUP | PollFlags::HUP | PollFlags::ERR;
    let mut fds = [PollFd::new(stream, closed)];
    let ready = poll(&mut fds, Some(&Timespec::default()));
    ready.is_ok_and(|count| count > 0) && fds[0].revents().intersects(closed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn connections_closed_before_accept_are_skipped() {
        let listener = Tcp.listen("127.0.0.1:0").await.expect("a free port");
        let addr = listener.local_addr().expect("bound").to_string();
        for _ in 0..3 {
            drop(Tcp.connect(&addr).await.expect("it listens"));
        }
        let stays = TcpStream::connect(&addr).await.expect("it listens");
        let (_, peer) = listener.accept().await.expect("one stays");
        assert_eq!(peer, stays.local_addr().expect("connected"));
    }

    #[tokio::test]
    async fn both_ends_set_the_tcp_user_timeout() {
        let listener = Tcp.listen("127.0.0.1:0").await.expect("a free port");
        let addr = listener.local_addr().expect("bound").to_string();
        let near = Tcp.connect(&addr).await.expect("it listens");
        let (far, _) = listener.accept().await.expect("it has asked");
        for end in [near, far] {
            let end: Box<dyn Any> = end;
            let tcp = end.downcast::<TcpStream>().expect("the machine's own");
            let timeout = sockopt::tcp_user_timeout(&*tcp).expect("a TCP socket");
            assert_eq!(u128::from(timeout), UNACKNOWLEDGED_MAX.as_millis());
        }
    }
}
