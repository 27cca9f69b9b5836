//! Work that must undo its effects on containers before swarmd exits or the containers stop.

use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// A group of tasks that clean up when they are asked to stop. Clones share state.
#[derive(Clone, Debug, Default)]
pub struct Interruptible {
    pub(crate) stopping: CancellationToken,
    pub(crate) tasks: TaskTracker,
}

impl Interruptible {
    /// Asks the tasks to stop, also later ones, and waits until they have ended.
    pub async fn stop(&self) {
        self.stopping.cancel();
        self.tasks.close();
        self.tasks.wait().await;
    }
}
