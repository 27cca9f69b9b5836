//! The IDs of volumes that users have removed, kept until the managers have recorded that.
//!
//! Without a tombstone, the managers list a removed volume as missing. That loses no data, so a
//! failed write does not prevent a removal, which may be meant to free a full disk.

use std::collections::BTreeMap;
use std::time::SystemTime;

use futures::executor::block_on;
use parking_lot::Mutex;
use swarm_proto::v1::Volume;

use crate::store::RecordStore;

/// Maximum number of tombstones. The oldest is dropped for a new one.
const TOMBSTONES_MAX: usize = 1000;

/// The tombstones of this node. Changes block.
pub(super) struct Tombstones {
    /// Each record has the ID as its name, and the time of the removal as its creation time.
    store: RecordStore<Volume>,
    /// The time of each removal in seconds since the Unix epoch, by ID.
    times: Mutex<BTreeMap<String, i64>>,
}

impl Tombstones {
    pub fn new(store: RecordStore<Volume>, records: Vec<Volume>) -> Self {
        let records = records.into_iter();
        let times = records.map(|one| (one.name, one.created_at.unwrap_or_default().seconds));
        Self {
            store,
            times: Mutex::new(times.collect()),
        }
    }

    pub fn ids(&self) -> Vec<String> {
        self.times.lock().keys().cloned().collect()
    }

    pub fn add(&self, id: String) {
        if let Some(oldest) = self.oldest_if_full() {
            self.remove(&oldest);
        }
        let now = prost_types::Timestamp::from(SystemTime::now());
        let record = Volume {
            name: id.clone(),
            created_at: Some(now),
            ..Volume::default()
        };
        if let Err(error) = block_on(self.store.write(&id, &record)) {
            tracing::warn!(%error, "cannot record the removal of a volume");
        }
        self.times.lock().insert(id, now.seconds);
    }

    pub fn remove(&self, id: &str) {
        let was_known = self.times.lock().remove(id).is_some();
        if was_known && let Err(error) = block_on(self.store.remove(id)) {
            tracing::warn!(%error, "cannot delete the record of a removed volume");
        }
    }

    fn oldest_if_full(&self) -> Option<String> {
        let times = self.times.lock();
        let (oldest, _) = times.iter().min_by_key(|(_, time)| **time)?;
        (times.len() >= TOMBSTONES_MAX).then(|| oldest.clone())
    }
}
