//! Locks and threads for calls that may never return.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tokio::sync::{OwnedMutexGuard, oneshot};

/// One lock per name. A lock exists only while it is held or awaited.
#[derive(Default)]
pub(super) struct Locks(Mutex<BTreeMap<String, Weak<tokio::sync::Mutex<()>>>>);

impl Locks {
    pub async fn lock(&self, name: &str) -> OwnedMutexGuard<()> {
        let lock = {
            let mut locks = self.0.lock();
            locks.retain(|_, lock| lock.strong_count() > 0);
            let lock = locks.get(name).and_then(Weak::upgrade).unwrap_or_default();
            locks.insert(name.to_owned(), Arc::downgrade(&lock));
            lock
        };
        lock.lock_owned().await
    }
}

/// Runs `work` on a thread of its own. Unlike a thread of tokio's blocking pool, it does not delay
/// the exit of the process if it hangs.
pub(super) async fn detached<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let (done, result) = oneshot::channel();
    let thread = std::thread::Builder::new().name("volume".to_owned());
    thread.spawn(move || drop(done.send(work())))?;
    result.await.map_err(io::Error::other)?
}
