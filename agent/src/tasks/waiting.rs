//! Tells users what a task waits for, once the wait is long enough to matter.

use std::pin::pin;

use tokio::sync::mpsc;

use super::machine::Event;
use crate::timing::VOLUME_WAIT_NOTICE;

/// The sender of a task's [`Event::WaitingForVolume`].
pub(crate) struct Waiting(pub mpsc::UnboundedSender<Event>);

impl Waiting {
    /// Runs `work`. If it is slow, the task's status becomes "waiting for" and `what`.
    pub async fn on<T>(&self, what: String, work: impl Future<Output = T>) -> T {
        let mut work = pin!(work);
        if let Ok(done) = tokio::time::timeout(VOLUME_WAIT_NOTICE, &mut work).await {
            return done;
        }
        // The receiver is gone when the agent stops.
        let _ = self
            .0
            .send(Event::WaitingForVolume(format!("waiting for {what}")));
        work.await
    }
}
