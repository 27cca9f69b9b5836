//! Holds back the output of `attach` and `exec` until the client has read the response headers.
//!
//! docker-py reads the headers through a buffer and the output from the socket itself, so it loses
//! any output that has arrived by the time it reads the headers.

use std::io::{self, IoSlice};
use std::os::fd::AsRawFd as _;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use nix::sys::socket::{MsgFlags, send};
use tokio::io::{AsyncRead, AsyncWrite, Interest, ReadBuf};
use tokio::net::UnixStream;

/// The start of the response after which a connection carries a raw stream.
const UPGRADED: &[u8] = b"HTTP/1.1 101 ";

/// A connection that pauses its writes after an upgrade response.
pub(super) struct HijackGate<C> {
    connection: C,
    /// Returns the connection's socket. Only a unix socket reveals what its peer has read.
    socket: fn(&C) -> Option<&UnixStream>,
    is_paused: bool,
}

impl<C> HijackGate<C> {
    pub(super) fn new(connection: C, socket: fn(&C) -> Option<&UnixStream>) -> Self {
        Self {
            connection,
            socket,
            is_paused: false,
        }
    }

    fn poll_resume(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while let Some(socket) = (self.socket)(&self.connection).filter(|_| self.is_paused) {
            // The kernel signals writability again each time the peer has read a message.
            ready!(socket.poll_write_ready(cx))?;
            match socket.try_io(Interest::WRITABLE, || check_drained(socket)) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                drained => self.is_paused = drained.map(|()| false)?,
            }
        }
        Poll::Ready(Ok(()))
    }
}

/// Fails with `WouldBlock` while the peer has not read everything that was sent.
fn check_drained(socket: &UnixStream) -> io::Result<()> {
    let fd = socket.as_raw_fd();
    // An empty message fails if the peer has shut down, and so will never read.
    send(fd, &[], MsgFlags::MSG_NOSIGNAL)?;
    let mut queued: libc::c_int = 0;
    // SAFETY: `TIOCOUTQ` writes one int, and `queued` is one.
    nix::errno::Errno::result(unsafe { libc::ioctl(fd, libc::TIOCOUTQ, &raw mut queued) })?;
    // The value is the memory of the unread messages, each of which takes hundreds of bytes. The
    // last byte is released only after the wake-up.
    match queued {
        ..=1 => Ok(()),
        _ => Err(io::ErrorKind::WouldBlock.into()),
    }
}

impl<C: AsyncRead + Unpin> AsyncRead for HijackGate<C> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.connection).poll_read(cx, buf)
    }
}

impl<C: AsyncWrite + Unpin> AsyncWrite for HijackGate<C> {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        match buf {
            // This asks whether the peer is gone. An empty `writev` never fails.
            [] => Pin::new(&mut self.get_mut().connection).poll_write(cx, buf),
            _ => self.poll_write_vectored(cx, &[IoSlice::new(buf)]),
        }
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_resume(cx))?;
        let written = ready!(Pin::new(&mut self.connection).poll_write_vectored(cx, bufs))?;
        self.is_paused = bufs.first().is_some_and(|buf| buf.starts_with(UPGRADED));
        Poll::Ready(Ok(written))
    }

    fn is_write_vectored(&self) -> bool {
        self.connection.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.connection).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.connection).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    async fn after(response: &[u8]) -> (HijackGate<UnixStream>, UnixStream) {
        let (ours, client) = UnixStream::pair().unwrap();
        let mut gate = HijackGate::new(ours, |socket| Some(socket));
        gate.write_all(response).await.unwrap();
        (gate, client)
    }

    #[tokio::test]
    async fn output_follows_only_after_the_headers_have_been_read() {
        let (mut gate, mut client) = after(UPGRADED).await;
        assert!(gate.write_all(b"hello").now_or_never().is_none());
        let mut buffer = [0; 100];
        assert_eq!(client.read(&mut buffer).await.unwrap(), UPGRADED.len());
        gate.write_all(b"hello").await.unwrap();
        assert!(gate.write_all(b"!").now_or_never().is_some());
        assert_eq!(client.read(&mut buffer).await.unwrap(), 6);
    }

    #[tokio::test]
    async fn other_responses_are_not_held_back() {
        let (mut gate, _client) = after(b"HTTP/1.1 200 OK").await;
        assert!(gate.write_all(b"body").now_or_never().is_some());
    }

    #[tokio::test]
    async fn a_client_that_shuts_down_without_reading_ends_the_wait() {
        let (mut gate, client) = after(UPGRADED).await;
        assert!(gate.write_all(b"hello").now_or_never().is_none());
        let client = client.into_std().unwrap();
        client.shutdown(std::net::Shutdown::Both).unwrap();
        gate.write_all(b"hello").await.unwrap_err();
    }
}
