//! Keeps image garbage collection away from pulls.

use std::sync::Arc;

use tokio::sync::{Notify, OwnedRwLockReadGuard, RwLock};

/// Mutual exclusion between pulls and image garbage collection.
///
/// Only pulls need the lock: once pulled, an image is never collected while a task in the status
/// cache refers to it, even if that task is slow to start.
#[derive(Debug, Default)]
pub(crate) struct Images {
    /// Read-locked during a pull, write-locked during garbage collection.
    pub lock: Arc<RwLock<()>>,
    /// Notified when a read lock is released.
    pub released: Notify,
    /// The images of the tasks whose standbys the node keeps. They are not collected either.
    pub for_standbys: parking_lot::Mutex<Vec<String>>,
}

/// A guard that blocks image garbage collection during a pull.
pub(crate) struct Pulling {
    images: Arc<Images>,
    guard: Option<OwnedRwLockReadGuard<()>>,
}

impl Pulling {
    pub async fn begin(images: Arc<Images>) -> Self {
        let guard = Some(images.lock.clone().read_owned().await);
        Self { images, guard }
    }
}

impl Drop for Pulling {
    fn drop(&mut self) {
        self.guard = None;
        self.images.released.notify_one();
    }
}
