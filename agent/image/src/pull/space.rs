//! Refuses a pull that cannot fit on the disk, and cleans up after one that did not.

use std::time::{Duration, Instant};

use swarm_space::Room;

use super::Puller;
use super::manifest::Descriptor;
use crate::error::ImageError;

/// How long a pull that did not fit makes the garbage collection delete all unused images. A task
/// that has failed for that reason causes a collection well within this time.
const SHORTAGE_LIFETIME: Duration = Duration::from_secs(300);

impl Puller {
    /// Runs `fetch`, which stores the `layers` of the image `id`, unless they are known not to fit.
    /// Each layer is given with its diff ID.
    pub(super) async fn if_room_for(
        &self,
        id: &str,
        layers: &[(&String, &Descriptor)],
        fetch: impl Future<Output = Result<(), ImageError>>,
    ) -> Result<(), ImageError> {
        let room = || Room::at(&self.store.layers_dir());
        let needs = layers.iter().map(|(id, layer)| self.needs(id, layer));
        let needed = needs.fold(0, u64::saturating_add);
        if needed > 0 {
            let checked = self.shortfalls.check(id, room(), needed);
            if let Err(shortage) = checked {
                *self.lacked_room.lock() = Some(Instant::now());
                return Err(ImageError::NoSpace(shortage));
            }
        }
        let fetched = fetch.await;
        if let Err(ImageError::NoSpace(cause)) = &fetched {
            for (diff_id, layer) in layers {
                // The lock also waits until a partly unpacked layer has been deleted.
                let _unused = self.locks.lock(diff_id).await;
                let _ = tokio::fs::remove_file(self.store.download(&layer.digest, diff_id)).await;
            }
            self.shortfalls.record(id, room(), cause);
            *self.lacked_room.lock() = Some(Instant::now());
        }
        fetched
    }

    /// Whether an image has recently not fitted on the disk. Each such pull is reported once.
    pub fn take_lacked_room(&self) -> bool {
        let last = self.lacked_room.lock().take();
        last.is_some_and(|time| time.elapsed() < SHORTAGE_LIFETIME)
    }

    /// Returns the bytes that a layer needs at least. Manifests do not give the unpacked size.
    fn needs(&self, diff_id: &str, layer: &Descriptor) -> u64 {
        let has_blob = self.store.blob_file(&layer.digest).is_some();
        let copies = u64::from(!has_blob) + u64::from(!self.store.has_layer(diff_id));
        // Another pull may be writing both copies at this moment.
        let part = self.store.download(&layer.digest, diff_id).metadata();
        let rest = layer.size.saturating_sub(part.map_or(0, |part| part.len()));
        rest.saturating_mul(copies)
    }
}
