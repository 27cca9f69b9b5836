//! The timeout of a client's HTTP/2 keep-alive pings.
//!
//! hyper sends the pings, but its own timeout is fixed before the path is known, and also runs while
//! a ping or its reply queues behind bulk data. [`PingWatch`] counts only time without progress.

use std::any::Any;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep, sleep};

use super::path::{PathTracker, SAMPLE_INTERVAL};

/// Bytes that a client sends before its first frame.
const PREFACE: usize = 24;
/// The type and flags of a ping, and of its reply.
const PING: [u8; 2] = [6, 0];
const PONG: [u8; 2] = [6, 1];

/// Follows the frame boundaries in one direction of a connection.
#[derive(Default)]
struct Frames {
    header: [u8; 9],
    filled: usize,
    /// Bytes before the next header.
    skip: usize,
}

impl Frames {
    /// Consumes `bytes`, and returns whether they complete a header with this type and flags.
    fn find(&mut self, mut bytes: &[u8], wanted: [u8; 2]) -> bool {
        let mut found = false;
        loop {
            let skipped = self.skip.min(bytes.len());
            self.skip -= skipped;
            let Some((byte, rest)) = bytes[skipped..].split_first() else {
                return found;
            };
            bytes = rest;
            self.header[self.filled] = *byte;
            self.filled = (self.filled + 1) % self.header.len();
            if self.filled == 0 {
                let [high, middle, low, kind, flags, ..] = self.header;
                self.skip = u32::from_be_bytes([0, high, middle, low]) as usize;
                found |= [kind, flags] == wanted;
            }
        }
    }
}

/// The client's end of an HTTP/2 connection. Reads fail once a ping is overdue.
pub(crate) struct PingWatch<S> {
    stream: S,
    socket: fn(&S) -> &dyn Any,
    timeout: Duration,
    tracker: PathTracker,
    sent: Frames,
    received: Frames,
    /// While a ping awaits its reply: the time of the last progress, and the next check.
    awaited: Option<(Instant, Pin<Box<Sleep>>)>,
}

impl<S> PingWatch<S> {
    /// `socket` returns the transport under `stream`, and `timeout` applies to a short path.
    pub fn new(stream: S, socket: fn(&S) -> &dyn Any, timeout: Duration) -> Self {
        Self {
            stream,
            socket,
            timeout,
            tracker: PathTracker::default(),
            sent: Frames {
                skip: PREFACE,
                ..Frames::default()
            },
            received: Frames::default(),
            awaited: None,
        }
    }

    fn poll_overdue(&mut self, cx: &mut Context<'_>) -> Poll<io::Error> {
        let Some((progress, check)) = &mut self.awaited else {
            return Poll::Pending;
        };
        loop {
            ready!(check.as_mut().poll(cx));
            self.tracker.update((self.socket)(&self.stream));
            let (path, now) = (self.tracker.path, Instant::now());
            if path.is_draining() {
                *progress = now;
            }
            let deadline = *progress + path.extend(self.timeout);
            if deadline <= now {
                let error = io::Error::new(io::ErrorKind::TimedOut, "keep-alive timed out");
                return Poll::Ready(error);
            }
            check.as_mut().reset(deadline.min(now + SAMPLE_INTERVAL));
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for PingWatch<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let (this, before) = (self.get_mut(), buf.filled().len());
        let Poll::Ready(read) = Pin::new(&mut this.stream).poll_read(cx, buf) else {
            return this.poll_overdue(cx).map(Err);
        };
        if this.received.find(&buf.filled()[before..], PONG) {
            this.awaited = None;
        } else if let Some((progress, _)) = &mut this.awaited {
            *progress = Instant::now();
        }
        Poll::Ready(read)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for PingWatch<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[io::IoSlice::new(buf)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        this.tracker.update((this.socket)(&this.stream));
        let written = ready!(Pin::new(&mut this.stream).poll_write_vectored(cx, bufs))?;
        let mut left = written;
        for buf in bufs {
            let count = left.min(buf.len());
            left -= count;
            if this.sent.find(&buf[..count], PING) {
                this.awaited = Some((Instant::now(), Box::pin(sleep(SAMPLE_INTERVAL))));
                // The next read starts the timer.
                cx.waker().wake_by_ref();
            }
        }
        Poll::Ready(Ok(written))
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::time::timeout;

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(2);

    fn frame([kind, flags]: [u8; 2], payload: &[u8]) -> Vec<u8> {
        let header = [0, 0, payload.len() as u8, kind, flags, 0, 0, 0, 0];
        [&header[..], payload].concat()
    }

    #[tokio::test(start_paused = true)]
    async fn a_ping_times_out_only_while_nothing_arrives() {
        let (near, mut far) = tokio::io::duplex(1024);
        let mut near = PingWatch::new(near, |stream| stream, TIMEOUT);
        let (ping, pong) = (frame(PING, &[0; 8]), frame(PONG, &[0; 8]));
        near.write_all(&[1; PREFACE]).await.unwrap();
        near.write_all(&ping).await.unwrap();
        for byte in [frame([0, 0], b"bulk"), pong].concat() {
            assert!(timeout(TIMEOUT / 2, near.read_u8()).await.is_err());
            far.write_u8(byte).await.unwrap();
            near.read_u8().await.unwrap();
        }
        // A ping of a tunnelled connection is only data.
        near.write_all(&frame([0, 0], &ping)).await.unwrap();
        assert!(timeout(TIMEOUT * 9, near.read_u8()).await.is_err());
        near.write_all(&ping).await.unwrap();
        let error = near.read_u8().await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
    }
}
