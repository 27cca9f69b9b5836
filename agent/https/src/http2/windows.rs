//! Sizes a connection's receive windows. What exceeds [`WINDOW`] is borrowed from a pool that all
//! connections share, until the connection ends: HTTP/2 cannot take credit back.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use swarm_proto::windows::BULK;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::limits::{STREAM_WINDOW, WINDOW};

/// Bytes of window per microsecond of round trip. Two thirds of it fill a gigabit link.
const BYTES_PER_MICROSECOND: u128 = 192;
/// Bytes of window that an upload earns per byte received. This outruns TCP's slow start.
const GROWTH: u64 = 8;
/// A connection borrows at most one in this many of the bytes that the others have left.
const SHARES: u32 = 8;

pub struct Windows {
    pool: Arc<Semaphore>,
    loan: Arc<Mutex<Vec<OwnedSemaphorePermit>>>,
    stream: u32,
    connection: u32,
}

impl Windows {
    /// `pool` has one permit per byte.
    pub fn new(pool: Arc<Semaphore>) -> Self {
        Self {
            pool,
            loan: Arc::default(),
            stream: STREAM_WINDOW,
            connection: WINDOW,
        }
    }

    /// Returns a guard that keeps the bytes borrowed, for data that may outlive the connection.
    pub fn loan(&self) -> Arc<dyn Send + Sync> {
        self.loan.clone()
    }

    /// Returns the stream window for a client at this distance. Two fit into its share.
    pub fn widen_streams(&mut self, round_trip: Duration) -> u32 {
        let wanted = (round_trip.as_micros() * BYTES_PER_MICROSECOND).min(BULK.into()) as u32;
        self.stream = wanted.min(self.share() / 2).max(STREAM_WINDOW);
        self.stream
    }

    /// Returns the bytes that this connection may borrow in total.
    fn share(&self) -> u32 {
        (self.pool.available_permits() as u32 + self.connection - WINDOW) / SHARES
    }

    /// Returns a larger connection window if the `unread` bytes leave no room for another stream.
    /// `largest` is the number of bytes that the longest current upload has sent.
    pub fn widen_connection(&mut self, unread: usize, largest: u64) -> Option<u32> {
        let room = (largest * GROWTH).clamp(STREAM_WINDOW.into(), self.stream.into()) as u32;
        let wanted = (unread as u32 + room).next_multiple_of(STREAM_WINDOW);
        let allowed = WINDOW + self.share() / STREAM_WINDOW * STREAM_WINDOW;
        let missing = wanted.min(allowed).saturating_sub(self.connection);
        if missing == 0 {
            return None;
        }
        let permit = Arc::clone(&self.pool).try_acquire_many_owned(missing);
        self.loan.lock().push(permit.ok()?);
        self.connection += missing;
        Some(self.connection)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::limits::UPLOAD_POOL;

    const FAR: Duration = Duration::from_millis(150);
    const LARGE: u64 = 1 << 30;

    #[test]
    fn only_large_distant_or_paused_uploads_borrow() {
        let mut windows = Windows::new(Arc::new(Semaphore::new(UPLOAD_POOL)));
        assert_eq!(
            windows.widen_streams(Duration::from_millis(1)),
            STREAM_WINDOW
        );
        assert_eq!(
            windows.widen_connection(STREAM_WINDOW as usize, LARGE),
            None
        );
        assert_eq!(windows.widen_streams(FAR), BULK);
        assert_eq!(windows.widen_connection(16_000, 50_000), None);
        assert_eq!(windows.widen_connection(0, LARGE), Some(BULK));
        assert_eq!(
            windows.widen_connection(BULK as usize, LARGE),
            Some(2 * BULK)
        );
    }

    #[test]
    fn stalled_connections_leave_a_share_to_the_next() {
        let pool = Arc::new(Semaphore::new(UPLOAD_POOL));
        let mut all = Vec::from_iter((0..100).map(|_| Windows::new(Arc::clone(&pool))));
        for windows in &mut all {
            windows.widen_streams(FAR);
            while windows
                .widen_connection(windows.connection as usize, LARGE)
                .is_some()
            {}
            assert!(windows.connection >= 2 * windows.stream);
        }
        assert_eq!((all[4].stream, all[99].stream), (BULK, STREAM_WINDOW));
        drop(all);
        assert_eq!(pool.available_permits(), UPLOAD_POOL);
    }
}
