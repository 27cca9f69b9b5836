//! Tells both sides when a path between two nodes works again, so that they check their connections.
//!
//! Meanwhile either side may have ended a connection without the other one learning of it. One side's
//! verdict is enough: a node that was suspended, or had no traffic, may not have noticed the outage.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use futures::stream::{FuturesUnordered, StreamExt as _};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::sleep;

use crate::timing::RETURN_DELAYS;

/// The peers whose return has yet to be announced.
#[derive(Debug, Default)]
pub struct Returns {
    peers: Mutex<BTreeSet<Ipv4Addr>>,
    added: Notify,
}

impl Returns {
    /// Records that these peers were unreachable, or may have been.
    pub fn add(&self, peers: impl IntoIterator<Item = Ipv4Addr>) {
        let mut pending = self.peers.lock();
        pending.extend(peers);
        if !pending.is_empty() {
            self.added.notify_one();
        }
    }

    /// Calls `announce` with the peers that have returned, after each of the [`RETURN_DELAYS`].
    /// Never returns.
    pub async fn follow<F: Future<Output = ()>>(&self, announce: impl Fn(Vec<Ipv4Addr>) -> F) {
        let announce = &announce;
        let repeat = |peers: Vec<Ipv4Addr>| async move {
            for delay in RETURN_DELAYS {
                sleep(delay).await;
                announce(peers.clone()).await;
            }
        };
        let mut running = FuturesUnordered::new();
        loop {
            tokio::select! {
                () = self.added.notified() => {
                    let peers = Vec::from_iter(std::mem::take(&mut *self.peers.lock()));
                    if !peers.is_empty() {
                        running.push(repeat(peers));
                    }
                }
                Some(()) = running.next() => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::time::{Instant, timeout};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn each_return_is_announced_several_times_and_postpones_no_other() {
        let (returns, start) = (Returns::default(), Instant::now());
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
