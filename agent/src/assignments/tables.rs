//! Keeps the data plane's tables equal to the held set.
//!
//! One loop. It always works on the newest held set, so changes that arrive
//! while the kernel is being programmed are taken together. A revision counts
//! as programmed when the tables of all its networks are in the kernel, and no client of
//! ours may still use an address that it has taken out of names; a
//! network that fails is tried again and holds back the acknowledgement, not
//! the others. A network is forgotten only when none of our tasks is on it.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use imbl::OrdMap;
use swarm_proto::NetworkId;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;

use super::held::Held;
use crate::network::{Dataplane, NetworkView};
use crate::timing::RETRY;

/// What the kernel should have.
#[derive(Clone, Debug, Default)]
pub(crate) struct Goal {
    pub held: Held,
    /// Networks of tasks that are still being taken down.
    pub lingering: BTreeSet<NetworkId>,
    /// The node holds nothing because it leaves, whatever the managers have.
    pub is_leaving: bool,
}

/// What the kernel was told.
#[derive(Clone, Debug, Default)]
pub(crate) struct Programmed {
    /// Newest revision of which the kernel has everything, and names are forgotten; 0 = none.
    pub revision: u64,
    /// The tables, as last told.
    pub networks: OrdMap<NetworkId, Arc<NetworkView>>,
}

pub(crate) async fn run(
    dataplane: Arc<dyn Dataplane>,
    mut goal: watch::Receiver<Goal>,
    programmed: watch::Sender<Programmed>,
    cancel: CancellationToken,
) {
    // Revisions that the kernel has, each with the time from which on nobody uses older names.
    let mut settling: VecDeque<(u64, Instant)> = VecDeque::new();
    let mut forgotten = Instant::now();
    loop {
        let wanted = goal.borrow_and_update().clone();
        let (told, remembered) = tell(dataplane.as_ref(), &wanted, &programmed).await;
        let now = Instant::now();
        forgotten = forgotten.max(now + remembered);
        let last = settling.back().map(|(revision, _)| *revision);
        let last = last.unwrap_or_else(|| programmed.borrow().revision);
        if told && last != wanted.held.revision {
            settling.push_back((wanted.held.revision, forgotten));
        }
        while let Some((revision, _)) = settling.pop_front_if(|(_, at)| *at <= now) {
            programmed.send_modify(|state| state.revision = revision);
        }
        let complete = forget(dataplane.as_ref(), &wanted, &programmed).await && told;
        let retry = async {
            if complete {
                std::future::pending::<()>().await;
            }
            tokio::time::sleep(RETRY).await;
        };
        let settled = async {
            match settling.front() {
                Some((_, at)) => sleep_until(*at).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            () = cancel.cancelled() => return,
            changed = goal.changed() => if changed.is_err() { return },
            () = retry => {}
            () = settled => {}
        }
    }
}

/// Gives the kernel the tables that have changed. True if it has them all; and for how long clients may still use what names
/// gave before.
async fn tell(
    dataplane: &dyn Dataplane,
    wanted: &Goal,
    programmed: &watch::Sender<Programmed>,
) -> (bool, Duration) {
    let told = programmed.borrow().networks.clone();
    let changed = wanted.held.networks.iter().filter(|(id, view)| {
        told.get(*id)
            .is_none_or(|told_view| !Arc::ptr_eq(told_view, view))
    });
    let set = join_all(changed.map(|(id, view)| async move {
        let result = dataplane.set_network(view.as_ref().clone()).await;
        if let Err(error) = &result {
            tracing::warn!(network = %id, %error, "cannot program network, trying again");
        } else {
            // Tasks wait for their networks, not for all of them.
            programmed.send_modify(|state| {
                state.networks.insert(id.clone(), view.clone());
            });
        }
        result.ok()
    }))
    .await;
    let complete = set.iter().all(Option::is_some);
    (
        complete,
        set.into_iter().flatten().max().unwrap_or_default(),
    )
}

/// Removes the tables that nobody needs any more. True if they are gone.
async fn forget(
    dataplane: &dyn Dataplane,
    wanted: &Goal,
    programmed: &watch::Sender<Programmed>,
) -> bool {
    let told = programmed.borrow().networks.clone();
    let unused = told
        .keys()
        .filter(|id| !wanted.held.networks.contains_key(*id) && !wanted.lingering.contains(*id));
    let gone = join_all(unused.map(|id| async move {
        let result = dataplane.forget_network(id).await;
        if let Err(error) = &result {
            tracing::warn!(network = %id, %error, "cannot forget network, trying again");
        } else {
            programmed.send_modify(|state| {
                state.networks.remove(id);
            });
        }
        result.is_ok()
    }))
    .await;
    gone.iter().all(|&done| done)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::network::fake::FakeDataplane;

    #[tokio::test(start_paused = true)]
    async fn a_revision_counts_when_nobody_uses_older_names_any_more() {
        let dataplane = FakeDataplane::new(Arc::default());
        let (goal, wanted) = watch::channel(Goal::default());
        let (programmed, mut told) = watch::channel(Programmed::default());
        let cancel = CancellationToken::new();
        let running = run(dataplane.clone(), wanted, programmed, cancel.clone());
        let running = tokio::spawn(running);
        let tell = |revision, named: &str| {
            goal.send_modify(|goal| {
                goal.held.revision = revision;
                let view = Arc::new(NetworkView::default());
                goal.held.networks.insert(named.into(), view);
            });
        };
        tell(1, "a");
        told.wait_for(|state| state.revision == 1).await.unwrap();
        let wait = Duration::from_secs(1);
        dataplane.change(|state| state.remembered = wait);
        let start = Instant::now();
        tell(2, "b");
        told.wait_for(|state| state.networks.len() == 2)
            .await
            .unwrap();
        dataplane.change(|state| state.remembered = Duration::ZERO);
        // A later one has nothing to wait for itself, but what came before it has.
        tell(3, "c");
        told.wait_for(|state| state.networks.len() == 3)
            .await
            .unwrap();
        assert_eq!(
            (told.borrow().revision, start.elapsed()),
            (1, Duration::ZERO)
        );
        told.wait_for(|state| state.revision == 3).await.unwrap();
        assert_eq!(start.elapsed(), wait);
        cancel.cancel();
        running.await.unwrap();
    }
}
