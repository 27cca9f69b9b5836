//! Sizes a connection's receive windows. What exceeds [`WINDOW`] is borrowed from a pool that all
//! connections share, until the connection ends: HTTP/2 cannot take credit back.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use swarm_proto::windows::BULK;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::limits::{STREAM_WINDOW, WINDOW, WINDOW_MAX};

/// Bytes of window per microsecond of round trip. Two thirds of it fill a gigabit link.
const BYTES_PER_MICROSECOND: u128 = 192;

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

    /// Returns the stream window for a client at this distance. It leaves most of the pool to others.
    pub fn widen_streams(&mut self, round_trip: Duration) -> u32 {
        let wanted = (round_trip.as_micros() * BYTES_PER_MICROSECOND).min(BULK.into()) as u32;
        let share = (self.pool.available_permits() / 8) as u32;
        self.stream = wanted.min(share).max(STREAM_WINDOW);
        self.stream
    }

    /// Returns a larger connection window if the `unread` bytes leave no room for another stream.
    pub fn widen_connection(&mut self, unread: usize) -> Option<u32> {
        let wanted = (unread as u32 + self.stream).next_multiple_of(STREAM_WINDOW);
        let missing = wanted.min(WINDOW_MAX).saturating_sub(self.connection);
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

    #[test]
    fn windows_follow_distance_and_unread_data_within_the_pool() {
        let pool = Arc::new(Semaphore::new(UPLOAD_POOL));
        let mut all = Vec::from_iter((0..100).map(|_| Windows::new(Arc::clone(&pool))));
        let (near, far) = (Duration::from_millis(1), Duration::from_millis(150));
        assert_eq!(all[0].widen_streams(near), STREAM_WINDOW);
        assert_eq!(all[0].widen_connection(STREAM_WINDOW as usize), None);
        assert_eq!(all[1].widen_streams(far), BULK);
        assert_eq!(all[1].widen_connection(BULK as usize), Some(2 * BULK));
        for windows in &mut all {
            windows.widen_streams(far);
            while (windows.widen_connection(windows.connection as usize)).is_some() {}
            assert!(windows.connection <= WINDOW_MAX);
        }
        let borrowed: u32 = all.iter().map(|it| it.connection - WINDOW).sum();
        assert_eq!(borrowed as usize, UPLOAD_POOL);
        assert_eq!(all[99].stream, STREAM_WINDOW);
        drop(all);
        assert_eq!(pool.available_permits(), UPLOAD_POOL);
    }
}
