//! Turns signals into an error at the points where an import can be undone.

use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::failure::Result;

/// Catches Ctrl-C, SIGTERM and a closed terminal. A signal that arrives outside [`Self::allow`]
/// takes effect at its next call.
pub struct Interrupts([Signal; 3]);

impl Interrupts {
    pub fn catch() -> Result<Self> {
        let catch = |kind| signal(kind).map_err(|error| format!("cannot handle signals: {error}"));
        Ok(Self([
            catch(SignalKind::interrupt())?,
            catch(SignalKind::terminate())?,
            catch(SignalKind::hangup())?,
        ]))
    }

    /// Runs `work`, but drops it and fails if a signal arrives.
    pub async fn allow<T>(&mut self, work: impl Future<Output = Result<T>>) -> Result<T> {
        let [interrupt, terminate, hangup] = &mut self.0;
        tokio::select! {
            biased;
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
            _ = hangup.recv() => {}
            done = work => return done,
        }
        Err("interrupted".into())
    }
}
