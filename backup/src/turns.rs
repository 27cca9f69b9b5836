//! Lets the backups of many volumes take turns, so that they neither overload the nodes nor wait for
//! one whose command hangs.

use std::time::Duration;

use tokio::sync::{Mutex, MutexGuard, Semaphore, SemaphorePermit};
use tokio::time::Instant;

/// How long a backup may read nothing before the next one starts.
const STALL: Duration = Duration::from_secs(3);
/// Maximum number of backups in progress. Each uses one of a manager's relay connections.
const CONCURRENT_MAX: usize = 64;

/// A queue of backups, served in order.
pub struct Turns {
    reading: Mutex<()>,
    begun: Semaphore,
}

impl Default for Turns {
    fn default() -> Self {
        Self {
            reading: Mutex::default(),
            begun: Semaphore::new(CONCURRENT_MAX),
        }
    }
}

impl Turns {
    /// Waits until every earlier backup has ended or stalled.
    pub async fn wait(&self) -> Turn<'_> {
        Turn {
            _begun: self.begun.acquire().await.ok(),
            reading: Some(self.reading.lock().await),
            progress: None,
        }
    }
}

/// The turn of one backup. The default value is for a backup outside a queue.
#[derive(Default)]
pub struct Turn<'a> {
    _begun: Option<SemaphorePermit<'a>>,
    reading: Option<MutexGuard<'a, ()>>,
    /// The bytes read so far, and when that number last changed.
    progress: Option<(u64, Instant)>,
}

impl Turn<'_> {
    /// Notes the progress in a message from the volume's node, which sends one at least each second.
    pub fn observe(&mut self, read_bytes: u64) {
        match self.progress {
            Some((before, since)) if before == read_bytes => {
                drop(self.reading.take_if(|_| since.elapsed() >= STALL));
            }
            _ => self.progress = Some((read_bytes, Instant::now())),
        }
    }
}
