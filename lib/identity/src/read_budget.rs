//! Bounds the data that is buffered for a client without a certificate.
//!
//! Reading from the connection pauses once `BYTES_MAX` bytes have been read while a handler holds a
//! request body, and resumes when all bodies are dropped. An oversized request thus gets its error
//! response, the rest of it is discarded, and the connection stays usable.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll};

use futures::task::AtomicWaker;

/// Maximum bytes read from a connection while a handler holds one of its request bodies. This is
/// twice the size of the largest request to the CA.
const BYTES_MAX: usize = 128 << 10;

/// The request bodies of one connection that a handler still holds.
#[derive(Debug, Default)]
pub(crate) struct OpenBodies {
    count: AtomicUsize,
    reader: AtomicWaker,
}

impl OpenBodies {
    /// Counts a request body as held by a handler until the returned guard is dropped.
    pub fn open(self: &Arc<Self>) -> OpenBody {
        self.count.fetch_add(1, Ordering::SeqCst);
        OpenBody(Arc::clone(self))
    }
}

/// A guard that counts one request body as in use until it is dropped.
pub(crate) struct OpenBody(Arc<OpenBodies>);

impl Drop for OpenBody {
    fn drop(&mut self) {
        self.0.count.fetch_sub(1, Ordering::SeqCst);
        self.0.reader.wake();
    }
}

/// Tracks the bytes read from one connection, to pause reading at `BYTES_MAX`.
#[derive(Debug, Default)]
pub(crate) struct ReadBudget {
    pub bodies: Arc<OpenBodies>,
    received: usize,
    has_yielded: bool,
}

impl ReadBudget {
    /// Records bytes that were read.
    pub fn spend(&mut self, bytes: usize) {
        self.received += bytes;
    }

    /// Returns `Ready` when more data may be read.
    pub fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if self.received <= BYTES_MAX {
            return Poll::Ready(());
        }
        // Yield once before checking the number of open request bodies. The server dispatches the
        // requests it has just read, which opens their bodies, only after a read returns `Pending`.
        if !std::mem::replace(&mut self.has_yielded, true) {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        self.bodies.reader.register(cx.waker());
        if self.bodies.count.load(Ordering::SeqCst) > 0 {
            return Poll::Pending;
        }
        (self.received, self.has_yielded) = (0, false);
        Poll::Ready(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reading_pauses_beyond_the_budget_until_the_bodies_are_dropped() {
        let cx = &mut Context::from_waker(std::task::Waker::noop());
        let mut budget = ReadBudget::default();
        budget.spend(BYTES_MAX);
        assert!(budget.poll_ready(cx).is_ready());
        budget.spend(1);
        assert!(budget.poll_ready(cx).is_pending());
        let body = budget.bodies.open();
        assert!(budget.poll_ready(cx).is_pending());
        drop(body);
        assert!(budget.poll_ready(cx).is_ready());
    }
}
