//! Remembers whether a backend accepts connections.

use std::io;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// How long a backend must refuse every connection before that is reported.
const REFUSAL_MIN: Duration = Duration::from_secs(10);

#[derive(Default)]
pub struct Reach(Mutex<Attempts>);

#[derive(Clone, Copy, Default)]
pub struct Attempts {
    pub last: Option<Instant>,
    /// The first and the last refusal since the last connection.
    pub refused: Option<(Instant, Instant)>,
}

impl Reach {
    /// Notes an attempt to connect. An error other than a refusal says nothing about the task.
    pub fn note(&self, error: Option<io::ErrorKind>) {
        let (now, mut attempts) = (Instant::now(), self.0.lock());
        attempts.last = Some(now);
        attempts.refused = match (error, attempts.refused) {
            (None, _) => None,
            (Some(io::ErrorKind::ConnectionRefused), earlier) => {
                Some((earlier.map_or(now, |(first, _)| first), now))
            }
            (Some(_), earlier) => earlier,
        };
    }

    pub fn attempts(&self) -> Attempts {
        *self.0.lock()
    }

    pub fn keeps_refusing(&self) -> bool {
        self.attempts()
            .refused
            .is_some_and(|(first, last)| last - first >= REFUSAL_MIN)
    }
}
