//! Measures the disk usage of volumes. Mounted volumes are not measured: their data is elsewhere.

use std::sync::Arc;
use std::time::Duration;

use swarm_sys::tree;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::rules::is_plain;
use super::threads::detached;
use super::{Result, Volumes, cannot};

/// Shortest interval between two measurements of the volumes in use.
const INTERVAL: Duration = Duration::from_secs(10);
/// The pause after measuring the volumes in use, as a multiple of the time that it took.
const PERIODIC_PAUSE: u32 = 200;
/// The same for any measurement. It limits the cost of a container that keeps restarting.
const PAUSE: u32 = 10;
/// How long a caller waits for a measurement. After this time, it continues in the background.
const MEASURE_WAIT: Duration = Duration::from_secs(30);

impl Volumes {
    /// Measures a volume and returns its size in bytes.
    pub async fn size(self: &Arc<Self>, name: &str) -> Result<u64> {
        const WHAT: &str = "get the size of volume";
        if !is_plain(&self.get(name)?) {
            return Err(cannot(WHAT, name, "its data is on another file system"));
        }
        let measured = timeout(MEASURE_WAIT, async {
            let turn = self.measuring.lock(name).await;
            let (volumes, name) = (self.clone(), name.to_owned());
            let measure = move || {
                let _turn = turn;
                let size = tree::size(&volumes.path(&name))?;
                let exists = volumes.last_known(&name).is_some();
                if exists && volumes.sizes.lock().insert(name, size) != Some(size) {
                    volumes.changed.send_replace(());
                }
                Ok(size)
            };
            detached(measure).await
        });
        match measured.await {
            Ok(size) => size.map_err(|error| cannot(WHAT, name, error)),
            Err(elapsed) => {
                let last = self.sizes.lock().get(name).copied();
                last.ok_or_else(|| cannot(WHAT, name, elapsed))
            }
        }
    }

    /// Measures new and released volumes, and periodically those in use. Never returns, and does
    /// not wake up while no volume is in use.
    pub async fn keep_measuring(self: Arc<Self>) {
        let mut next_round = Instant::now() + INTERVAL;
        loop {
            let started = Instant::now();
            let is_round = started >= next_round;
            let mut names = std::mem::take(&mut *self.unmeasured.lock());
            if is_round {
                names.extend(self.taken.lock().keys().cloned());
            }
            for name in &names {
                if let Err(error) = self.size(name).await {
                    tracing::trace!(%error, "a volume was not measured");
                }
            }
            let took = started.elapsed();
            if is_round {
                next_round = Instant::now() + INTERVAL.max(took * PERIODIC_PAUSE);
            }
            sleep(took * PAUSE).await;
            let any_in_use = !self.taken.lock().is_empty();
            tokio::select! {
                () = self.size_wanted.notified() => {}
                () = sleep_until(next_round), if any_in_use => {}
            }
        }
    }
}
