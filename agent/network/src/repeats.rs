//! Repeats an announcement or a prompt at growing intervals, because nothing confirms its arrival.

use std::collections::BTreeSet;

use futures::stream::{FuturesUnordered, StreamExt as _};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::sleep;

use crate::timing::RETURN_DELAYS;

/// The recipients whose repetitions have yet to begin.
#[derive(Debug)]
pub struct Repeats<T> {
    recipients: Mutex<BTreeSet<T>>,
    added: Notify,
}

impl<T> Default for Repeats<T> {
    fn default() -> Self {
        Self {
            recipients: Mutex::default(),
            added: Notify::new(),
        }
    }
}

impl<T: Clone + Ord> Repeats<T> {
    /// Begins the repetitions for these recipients.
    pub fn add(&self, recipients: impl IntoIterator<Item = T>) {
        let mut pending = self.recipients.lock();
        pending.extend(recipients);
        if !pending.is_empty() {
            self.added.notify_one();
        }
    }

    /// Calls `send` with the added recipients, in order, after each of the [`RETURN_DELAYS`].
    /// Never returns.
    pub async fn follow<F: Future<Output = ()>>(&self, send: impl Fn(Vec<T>) -> F) {
        let send = &send;
        let repeat = |recipients: Vec<T>| async move {
            for delay in RETURN_DELAYS {
                sleep(delay).await;
                send(recipients.clone()).await;
            }
        };
        let mut running = FuturesUnordered::new();
        loop {
            tokio::select! {
                () = self.added.notified() => {
                    let recipients = Vec::from_iter(std::mem::take(&mut *self.recipients.lock()));
                    if !recipients.is_empty() {
                        running.push(repeat(recipients));
                    }
                }
                Some(()) = running.next() => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;
    use std::time::Duration;

    use tokio::time::{Instant, timeout};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn each_return_is_announced_several_times_and_postpones_no_other() {
        let (returns, start) = (Repeats::<Ipv4Addr>::default(), Instant::now());
        let announced = Mutex::new(Vec::new());
        let follow = returns.follow(|peers| {
            let times = peers
                .into_iter()
                .map(|it| (it.octets()[3], start.elapsed()));
            announced.lock().extend(times);
            async {}
        });
        let later = Duration::from_millis(100);
        let add = async {
            returns.add([]);
            returns.add([Ipv4Addr::new(240, 0, 0, 1)]);
            sleep(later).await;
            returns.add([Ipv4Addr::new(240, 0, 0, 2)]);
        };
        let _ = tokio::join!(timeout(Duration::from_secs(600), follow), add);
        let (mut expected, mut at) = (Vec::new(), Duration::ZERO);
        for delay in RETURN_DELAYS {
            at += delay;
            expected.extend([(1, at), (2, at + later)]);
        }
        assert_eq!(announced.into_inner(), expected);
    }
}
