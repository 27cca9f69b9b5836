//! Simulates agent crashes in tests. Shared by the fake runtime and the fake network data plane.

use tokio::sync::watch;

/// A crash simulator for tests. It counts down each time a fake implementation reaches a point
/// where the agent could crash ([`Fuse::point`]). At zero, every call to a fake hangs forever.
#[derive(Debug)]
pub struct Fuse {
    left: watch::Sender<Option<u32>>,
}

impl Default for Fuse {
    fn default() -> Self {
        Self {
            left: watch::Sender::new(None),
        }
    }
}

impl Fuse {
    /// Sets the number of crash points until the simulated crash.
    pub fn arm(&self, points: u32) {
        self.left.send_replace(Some(points));
    }

    /// Cancels the simulated crash. Calls that already hang stay hung.
    pub fn disarm(&self) {
        self.left.send_replace(None);
    }

    /// Waits for the simulated crash, which happens when the countdown reaches zero.
    pub async fn burnt(&self) {
        let mut left = self.left.subscribe();
        // Cannot fail: `self` owns the sender.
        let _ = left.wait_for(|left| *left == Some(0)).await;
    }

    /// Marks a point where the agent can crash, before or after a call takes effect. Hangs forever
    /// if the countdown has reached zero.
    pub async fn point(&self) {
        let mut burnt = false;
        self.left.send_if_modified(|left| match left {
            Some(0) => {
                burnt = true;
                false
            }
            Some(points) => {
                *points -= 1;
                burnt = *points == 0;
                true
            }
            None => false,
        });
        if burnt {
            std::future::pending::<()>().await;
        }
    }
}
