//! Limits what `h2` reads in one turn. It would otherwise queue every frame that the socket has.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, ReadBuf};

use crate::filtered::Filter;

/// Bytes after which a turn starts no further read: four TLS records.
const TURN: usize = 64 << 10;

/// Counts the bytes of the current turn, and makes the reader yield after them.
#[derive(Clone, Default)]
pub struct Allowance(Arc<AtomicUsize>);

impl Allowance {
    /// Begins the next turn.
    pub fn renew(&self) {
        self.0.store(0, Relaxed);
    }
}

impl Filter for Allowance {
    fn poll_read(
        &mut self,
        stream: Pin<&mut impl AsyncRead>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.0.load(Relaxed) >= TURN {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        let before = buf.filled().len();
        let read = stream.poll_read(cx, buf);
        let count = buf.filled().len() - before;
        self.0.fetch_add(count, Relaxed);
        read
    }
}
