//! Lets the backups of many volumes take turns, so that they neither overload the nodes nor wait for
//! one whose command hangs.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use swarm_proto::v1::{ClusterVolume, VolumeArchiveChunk};
use tokio::sync::{Mutex, MutexGuard, OwnedSemaphorePermit, Semaphore, SemaphorePermit};
use tokio::time::Instant;

/// How long a backup may read nothing before the next one starts.
const STALL: Duration = Duration::from_secs(3);
/// Maximum number of backups in progress. Each uses one of a manager's relay connections.
const CONCURRENT_MAX: usize = 64;
/// Maximum number of those for the volumes of one service, whose commands may all hang.
const PER_SERVICE_MAX: usize = 8;

/// A queue of backups, served in order.
pub struct Turns {
    reading: Mutex<()>,
    begun: Semaphore,
    shares: Mutex<BTreeMap<String, Arc<Semaphore>>>,
}

impl Default for Turns {
    fn default() -> Self {
        Self {
            reading: Mutex::default(),
            begun: Semaphore::new(CONCURRENT_MAX),
            shares: Mutex::default(),
        }
    }
}

impl Turns {
    /// Waits until the volume's service is below its limit, and then until every earlier backup has
    /// ended or stalled.
    pub async fn wait(&self, volume: &ClusterVolume) -> Turn<'_> {
        let key = volume
            .bindings
            .first()
            .map_or(&volume.id, |it| &it.service_name);
        let share = {
            let mut shares = self.shares.lock().await;
            shares.retain(|_, share| Arc::strong_count(share) > 1);
            let new = || Arc::new(Semaphore::new(PER_SERVICE_MAX));
            shares.entry(key.clone()).or_insert_with(new).clone()
        };
        Turn {
            _share: share.acquire_owned().await.ok(),
            _begun: self.begun.acquire().await.ok(),
            reading: Some(self.reading.lock().await),
            progress: None,
        }
    }
}

/// The turn of one backup. The default value is for a backup outside a queue.
#[derive(Default)]
pub struct Turn<'a> {
    _share: Option<OwnedSemaphorePermit>,
    _begun: Option<SemaphorePermit<'a>>,
    reading: Option<MutexGuard<'a, ()>>,
    /// The bytes read so far, and when that number last changed.
    progress: Option<(u64, Instant)>,
}

impl Turn<'_> {
    /// Notes the progress in a message from the volume's node, which sends one at least each second.
    pub fn observe(&mut self, chunk: &VolumeArchiveChunk) {
        let read_bytes = chunk.read_bytes;
        match self.progress {
            Some((before, since)) if before == read_bytes && chunk.data.is_empty() => {
                drop(self.reading.take_if(|_| since.elapsed() >= STALL));
            }
            _ => self.progress = Some((read_bytes, Instant::now())),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::task::{Context, Poll, Waker};

    use swarm_proto::v1::VolumeBinding;

    use super::*;

    /// Returns a stalled turn, unless the backup has to wait.
    fn stalled<'a>(turns: &'a Turns, service: &str) -> Option<Turn<'a>> {
        let binding = VolumeBinding {
            service_name: service.to_owned(),
            ..VolumeBinding::default()
        };
        let volume = ClusterVolume {
            bindings: vec![binding],
            ..ClusterVolume::default()
        };
        let waiting = pin!(turns.wait(&volume));
        let Poll::Ready(mut turn) = waiting.poll(&mut Context::from_waker(Waker::noop())) else {
            return None;
        };
        turn.reading = None;
        Some(turn)
    }

    #[test]
    fn one_service_cannot_take_all_turns() {
        let turns = Turns::default();
        let hanging: Vec<_> = (0..CONCURRENT_MAX)
            .filter_map(|_| stalled(&turns, "a"))
            .collect();
        assert_eq!(hanging.len(), PER_SERVICE_MAX);
        assert!(stalled(&turns, "b").is_some());
        drop(hanging);
        assert!(stalled(&turns, "a").is_some());
    }
}
