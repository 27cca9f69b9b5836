//! A byte stream tunnelled through a bidirectional gRPC call.
//!
//! Each call has its own connection, so HTTP/2 flow control slows down only the sender whose peer
//! is not reading. Dropping a tunnel after its shutdown spawns a task that discards inbound data
//! until the peer disconnects.

use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::{fmt, io};

use bytes::{Buf as _, Bytes};
use futures::stream::{self, BoxStream, Stream, StreamExt as _};
use swarm_proto::v1::RelayChunk;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio_util::sync::{CancellationToken, PollSender, WaitForCancellationFutureOwned};
use tonic::Status;

/// Maximum size of a chunk in bytes.
pub const CHUNK_MAX: usize = 64 << 10;
/// Capacity of the outbound queue in chunks.
pub const CHUNKS: usize = 4;
/// The metadata key that holds the move's ID in a call of `VolumeTransfers.Pair`.
pub const MOVE_KEY: &str = "swarm-move";

/// Maximum inbound bytes that are read and discarded after this end of the tunnel is dropped.
/// Beyond that, the connection is aborted.
const UNREAD_MAX: usize = 4 << 20;

/// One end of a tunnel. If it is dropped without a shutdown, the peer sees a broken connection.
pub struct Tunnel {
    inbound: BoxStream<'static, Result<RelayChunk, Status>>,
    /// Bytes that were received but not yet read.
    rest: Bytes,
    read_all: bool,
    outbound: PollSender<RelayChunk>,
    written_all: bool,
    ended: Pin<Box<WaitForCancellationFutureOwned>>,
    permit: Option<OwnedSemaphorePermit>,
}

impl fmt::Debug for Tunnel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Tunnel").finish_non_exhaustive()
    }
}

impl Tunnel {
    /// Creates a tunnel over the two streams of a gRPC call. Cancelling the token `end` aborts the
    /// tunnel. The channel `outbound` should have a capacity of [`CHUNKS`].
    pub fn new(
        inbound: impl Stream<Item = Result<RelayChunk, Status>> + Send + 'static,
        outbound: mpsc::Sender<RelayChunk>,
        end: CancellationToken,
    ) -> Self {
        Self {
            inbound: inbound.fuse().boxed(),
            rest: Bytes::new(),
            read_all: false,
            outbound: PollSender::new(outbound),
            written_all: false,
            ended: Box::pin(end.cancelled_owned()),
            permit: None,
        }
    }

    /// Holds `permit` until the connection is closed.
    #[must_use]
    pub fn with_permit(mut self, permit: OwnedSemaphorePermit) -> Self {
        self.permit = Some(permit);
        self
    }

    fn poll_room(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.ended.as_mut().poll(cx).is_ready() {
            return Poll::Ready(Err(broken(STOPPED)));
        }
        self.outbound.poll_reserve(cx).map_err(|_| peer_closed())
    }

    /// Sends a chunk. `poll_room` must have succeeded first.
    fn send(&mut self, chunk: RelayChunk) -> io::Result<()> {
        self.outbound.send_item(chunk).map_err(|_| peer_closed())
    }
}

/// Dropping the inbound stream would cancel the call while written data may still be in flight. The
/// stream is therefore drained until the peer has received everything and disconnects.
impl Drop for Tunnel {
    fn drop(&mut self) {
        let Ok(runtime) = Handle::try_current() else {
            return;
        };
        if !self.written_all {
            return;
        }
        let mut inbound = std::mem::replace(&mut self.inbound, stream::empty().boxed());
        let stopped = CancellationToken::new().cancelled_owned();
        let stopped = std::mem::replace(&mut self.ended, Box::pin(stopped));
        let permit = self.permit.take();
        runtime.spawn(async move {
            let mut left = UNREAD_MAX;
            let draining = async {
                while let Some(Ok(chunk)) = inbound.next().await {
                    left = left.saturating_sub(chunk.data.len());
                    if left == 0 {
                        break;
                    }
                }
            };
            tokio::select! {
                () = draining => {}
                () = stopped => {}
            }
            drop(permit);
        });
    }
}

const STOPPED: &str = "the connection was closed locally";
const GONE: &str = "the connection was closed by the peer";

fn peer_closed() -> io::Error {
    io::Error::new(io::ErrorKind::BrokenPipe, GONE)
}

fn broken(reason: &str) -> io::Error {
    io::Error::new(io::ErrorKind::ConnectionReset, reason)
}

impl AsyncRead for Tunnel {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        while this.rest.is_empty() {
            if this.read_all {
                return Poll::Ready(Ok(()));
            }
            if this.ended.as_mut().poll(cx).is_ready() {
                return Poll::Ready(Err(broken(STOPPED)));
            }
            match ready!(this.inbound.poll_next_unpin(cx)) {
                Some(Ok(chunk)) => {
                    this.rest = chunk.data;
                    this.read_all = chunk.last;
                }
                Some(Err(status)) => return Poll::Ready(Err(broken(status.message()))),
                None => return Poll::Ready(Err(broken(GONE))),
            }
        }
        let length = this.rest.len().min(buf.remaining());
        buf.put_slice(&this.rest[..length]);
        this.rest.advance(length);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Tunnel {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        if this.written_all {
            return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
        }
        ready!(this.poll_room(cx))?;
        if buf.is_empty() {
            // After its last chunk, the peer's stream ends only when it drops the tunnel.
            let is_gone = this.read_all && this.inbound.poll_next_unpin(cx).is_ready();
            return Poll::Ready(if is_gone { Err(peer_closed()) } else { Ok(0) });
        }
        let length = buf.len().min(CHUNK_MAX);
        let chunk = RelayChunk {
            data: Bytes::copy_from_slice(&buf[..length]),
            ..RelayChunk::default()
        };
        Poll::Ready(this.send(chunk).map(|()| length))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        // There is nothing to flush: written chunks are already queued for sending.
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if this.written_all {
            return Poll::Ready(Ok(()));
        }
        // Errors are ignored: a peer that has disconnected needs no EOF.
        if ready!(this.poll_room(cx)).is_ok() {
            let last = RelayChunk {
                last: true,
                ..RelayChunk::default()
            };
            let _ = this.send(last);
        }
        this.written_all = true;
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio_stream::wrappers::ReceiverStream;

    use super::*;

    fn pair() -> (Tunnel, Tunnel, CancellationToken) {
        let end = CancellationToken::new();
        let (near, far_inbound) = mpsc::channel(CHUNKS);
        let (far, near_inbound) = mpsc::channel(CHUNKS);
        let inbound = |chunks| ReceiverStream::new(chunks).map(Ok);
        (
            Tunnel::new(inbound(near_inbound), near, end.clone()),
            Tunnel::new(inbound(far_inbound), far, CancellationToken::new()),
            end,
        )
    }

    #[tokio::test]
    async fn each_direction_ends_on_its_own_and_nothing_is_lost() {
        let (mut near, mut far, _end) = pair();
        let sent: Vec<u8> = (0..300_000_u32).map(|at| at as u8).collect();
        let writing = async {
            near.write_all(&sent).await.unwrap();
            near.shutdown().await.unwrap();
            let mut response = String::new();
            near.read_to_string(&mut response).await.unwrap();
            response
        };
        let reading = async {
            let mut read = Vec::new();
            far.read_to_end(&mut read).await.unwrap();
            far.write_all(b"thanks").await.unwrap();
            far.shutdown().await.unwrap();
            read
        };
        let (response, read) = tokio::join!(writing, reading);
        assert_eq!(response, "thanks");
        assert!(read == sent);
    }

    #[tokio::test]
    async fn a_dropped_tunnel_is_an_error_rather_than_eof() {
        let (mut near, far, _end) = pair();
        drop(far);
        assert!(near.read_u8().await.is_err());
        assert!(near.write_all(b"x").await.is_err());
        let (mut near, mut far, end) = pair();
        let reading = near.read_u8();
        end.cancel();
        assert!(reading.await.is_err());
        drop(near);
        assert!(far.read_u8().await.is_err());
    }

    #[tokio::test]
    async fn writes_block_when_the_peer_does_not_read() {
        let (mut near, far, _end) = pair();
        let piece = vec![0; CHUNK_MAX];
        let mut sent = 0;
        while let Some(written) = futures::FutureExt::now_or_never(near.write(&piece)) {
            sent += written.unwrap();
        }
        assert_eq!(sent, CHUNKS * CHUNK_MAX);
        drop(far);
    }

    #[tokio::test]
    async fn an_empty_write_tells_a_dropped_peer_from_a_half_closed_one() {
        let (mut near, mut far, _end) = pair();
        near.shutdown().await.unwrap();
        far.read_to_end(&mut Vec::new()).await.unwrap();
        assert_eq!(far.write(&[]).await.unwrap(), 0);
        drop(near);
        assert_eq!(
            far.write(&[]).await.unwrap_err().kind(),
            io::ErrorKind::BrokenPipe
        );
    }
}
