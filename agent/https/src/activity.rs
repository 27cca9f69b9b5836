//! Tracks what happens on a connection, so that one timer can enforce its timeouts.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU64, AtomicUsize};
use std::time::Duration;

use tokio::time::{Instant, sleep_until};

use crate::limits::{FIRST_REQUEST_TIMEOUT, IDLE_TIMEOUT, PROXY_IDLE_TIMEOUT, STREAM_TIMEOUT};

pub struct Activity {
    opened: Instant,
    idle_timeout: Duration,
    /// Microseconds from `opened` to the last progress of a request; 0 before the first request.
    progress: AtomicU64,
    requests: AtomicUsize,
}

/// Counts as a request in progress until it is dropped.
pub struct Busy(pub Arc<Activity>);

impl Activity {
    pub fn new(is_of_proxy: bool) -> Arc<Self> {
        Arc::new(Self {
            idle_timeout: if is_of_proxy {
                PROXY_IDLE_TIMEOUT
            } else {
                IDLE_TIMEOUT
            },
            opened: Instant::now(),
            progress: AtomicU64::new(0),
            requests: AtomicUsize::new(0),
        })
    }

    pub fn begin(self: &Arc<Self>) -> Busy {
        self.requests.fetch_add(1, Relaxed);
        self.touch();
        Busy(Arc::clone(self))
    }

    /// Records that data has moved.
    pub fn touch(&self) {
        let micros = self.opened.elapsed().as_micros() as u64;
        self.progress.store(micros.max(1), Relaxed);
    }

    /// Whether no request has arrived yet.
    pub fn is_new(&self) -> bool {
        self.progress.load(Relaxed) == 0
    }

    pub fn is_busy(&self) -> bool {
        self.requests.load(Relaxed) > 0
    }

    /// Returns once the connection has exceeded a timeout.
    pub async fn expired(&self) {
        loop {
            let progress = Duration::from_micros(self.progress.load(Relaxed));
            let limit = match (progress.is_zero(), self.is_busy()) {
                (true, _) => FIRST_REQUEST_TIMEOUT,
                (_, true) => STREAM_TIMEOUT,
                (_, false) => self.idle_timeout,
            };
            let (deadline, now) = (self.opened + progress + limit, Instant::now());
            if deadline <= now {
                return;
            }
            // The deadline comes closer when the last request ends.
            sleep_until(deadline.min(now + IDLE_TIMEOUT)).await;
        }
    }
}

impl Drop for Busy {
    fn drop(&mut self) {
        self.0.touch();
        self.0.requests.fetch_sub(1, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_timeout_depends_on_what_the_connection_does() {
        let expiry = async |activity: &Activity| {
            let start = Instant::now();
            activity.expired().await;
            start.elapsed().as_secs()
        };
        let activity = Activity::new(false);
        assert_eq!(expiry(&activity).await, FIRST_REQUEST_TIMEOUT.as_secs());
        let request = activity.begin();
        assert_eq!(expiry(&activity).await, STREAM_TIMEOUT.as_secs());
        drop(request);
        assert_eq!(expiry(&activity).await, IDLE_TIMEOUT.as_secs());
        let of_proxy = Activity::new(true);
        drop(of_proxy.begin());
        assert!((601..700).contains(&expiry(&of_proxy).await));
    }
}
