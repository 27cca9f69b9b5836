//! Programs the assigned network tables into the data plane.
//!
//! A single loop always works on the newest assignments, so changes that arrive during
//! programming are coalesced. A revision counts as programmed once the tables of all its networks
//! are in the kernel and cached DNS responses with removed addresses have expired. A network that
//! fails is retried; this delays acknowledging the revision, but not programming other networks. A
//! network is removed only when no local task is attached to it.

mod pacing;

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use imbl::OrdMap;
use swarm_network::{Dataplane, NetworkView};
use swarm_proto::NetworkId;
use swarm_sys::retry::RETRY;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until, timeout_at};
use tokio_util::sync::CancellationToken;

use super::state::AssignmentState;

/// The desired state of the data plane.
#[derive(Clone, Debug, Default)]
pub(crate) struct Goal {
    pub held: AssignmentState,
    /// Networks of tasks that are still being removed.
    pub lingering: BTreeSet<NetworkId>,
    /// Whether the node is leaving the swarm. If so, the managers' assignments are ignored.
    pub is_leaving: bool,
}

/// The state last programmed into the data plane.
#[derive(Clone, Debug, Default)]
pub(crate) struct Programmed {
    /// Newest revision of the assignments that is fully in effect: its tables are in the kernel,
    /// and DNS responses from earlier revisions have expired. 0 if there is none.
    pub revision: u64,
    /// The tables as last programmed.
    pub networks: OrdMap<NetworkId, Arc<NetworkView>>,
}

pub(crate) async fn run(
    dataplane: Arc<dyn Dataplane>,
    mut goal: watch::Receiver<Goal>,
    programmed: watch::Sender<Programmed>,
    cancel: CancellationToken,
) {
    // Assignment revisions that are in the kernel, each with the time at which cached DNS responses
    // from before that revision expire.
    let mut settling: VecDeque<(u64, Instant)> = VecDeque::new();
    let mut forgotten = Instant::now();
    let mut leaving = BTreeSet::new();
    let mut paused_until = Instant::now();
    loop {
        if Instant::now() < paused_until {
            let current = programmed.borrow().networks.clone();
            let urgent = goal.wait_for(|goal| !pacing::can_wait(&current, &goal.held.networks));
            drop(timeout_at(paused_until, urgent).await);
        }
        let (wanted, began) = (goal.borrow_and_update().clone(), Instant::now());
        let (succeeded, remembered) = program(dataplane.as_ref(), &wanted, &programmed).await;
        let now = Instant::now();
        paused_until = paused_until.max(now + pacing::pause_after(now - began));
        forgotten = forgotten.max(now + remembered);
        let last = settling.back().map(|(revision, _)| *revision);
        let last = last.unwrap_or_else(|| programmed.borrow().revision);
        if succeeded && last != wanted.held.revision {
            settling.push_back((wanted.held.revision, forgotten));
        }
        while let Some((revision, _)) = settling.pop_front_if(|(_, at)| *at <= now) {
            programmed.send_modify(|state| state.revision = revision);
        }
        forget(dataplane.as_ref(), &goal, &programmed, &mut leaving).await;
        let complete = succeeded && leaving.is_empty();
        let settled = async {
            match settling.front() {
                Some((_, at)) => sleep_until(*at).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            () = cancel.cancelled() => return,
            changed = goal.changed() => if changed.is_err() { return },
            () = tokio::time::sleep(RETRY), if !complete => {}
            () = settled => {}
        }
    }
}

/// Programs the tables that have changed. Returns whether all succeeded, and how long clients may
/// still use earlier DNS responses.
async fn program(
    dataplane: &dyn Dataplane,
    wanted: &Goal,
    programmed: &watch::Sender<Programmed>,
) -> (bool, Duration) {
    let current = programmed.borrow().networks.clone();
    let changed = wanted.held.networks.iter().filter(|(id, view)| {
        current
            .get(*id)
            .is_none_or(|current_view| !Arc::ptr_eq(current_view, view))
    });
    let set = join_all(changed.map(|(id, view)| async move {
        let result = dataplane.set_network(view.as_ref().clone()).await;
        if let Err(error) = &result {
            tracing::warn!(network = %id, %error, "cannot configure the network in the kernel; retrying");
        } else {
            // Publish each network separately: a task waits only for its own networks.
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

/// Removes the tables of unused networks. `leaving` keeps those whose removal has failed.
async fn forget(
    dataplane: &dyn Dataplane,
    goal: &watch::Receiver<Goal>,
    programmed: &watch::Sender<Programmed>,
    leaving: &mut BTreeSet<NetworkId>,
) {
    // A network stops counting as programmed before its removal begins, and in one step with the
    // look at the newest goal. A task that arrives later waits until it is programmed again.
    programmed.send_if_modified(|state| {
        let wanted = goal.borrow();
        let is_used =
            |id: &NetworkId| wanted.held.networks.contains_key(id) || wanted.lingering.contains(id);
        let unused = Vec::from_iter(state.networks.keys().filter(|id| !is_used(id)).cloned());
        for id in &unused {
            state.networks.remove(id);
        }
        leaving.extend(unused.iter().cloned());
        leaving.retain(|id| !state.networks.contains_key(id));
        !unused.is_empty()
    });
    let removals = std::mem::take(leaving).into_iter().map(|id| async move {
        let error = dataplane.forget_network(&id).await.err()?;
        tracing::warn!(network = %id, %error, "cannot remove the network from this node; retrying");
        Some(id)
    });
    leaving.extend(join_all(removals).await.into_iter().flatten());
}

#[cfg(test)]
mod tests {
    use swarm_network::fake::FakeDataplane;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_revision_counts_once_older_dns_responses_have_expired() {
        let dataplane = FakeDataplane::new(Arc::default());
        let (goal, wanted) = watch::channel(Goal::default());
        let (programmed, mut current) = watch::channel(Programmed::default());
        let cancel = CancellationToken::new();
        let running = run(dataplane.clone(), wanted, programmed, cancel.clone());
        let running = tokio::spawn(running);
        let program = |revision, named: &str| {
            goal.send_modify(|goal| {
                goal.held.revision = revision;
                let view = Arc::new(NetworkView::default());
                goal.held.networks.insert(named.into(), view);
            });
        };
        program(1, "a");
        current.wait_for(|state| state.revision == 1).await.unwrap();
        let wait = Duration::from_secs(1);
        dataplane.change(|state| state.cache_lifetime = wait);
        let start = Instant::now();
        program(2, "b");
        current
            .wait_for(|state| state.networks.len() == 2)
            .await
            .unwrap();
        dataplane.change(|state| state.cache_lifetime = Duration::ZERO);
        // Revision 3 needs no delay of its own, but must wait for revision 2.
        program(3, "c");
        current
            .wait_for(|state| state.networks.len() == 3)
            .await
            .unwrap();
        assert_eq!(
            (current.borrow().revision, start.elapsed()),
            (1, Duration::ZERO)
        );
        current.wait_for(|state| state.revision == 3).await.unwrap();
        assert_eq!(start.elapsed(), wait);
        cancel.cancel();
        running.await.unwrap();
    }

    #[tokio::test]
    async fn a_network_that_is_being_removed_does_not_count_as_programmed() {
        let fuse = Arc::default();
        let dataplane = FakeDataplane::new(Arc::clone(&fuse));
        let mut first = Goal::default();
        first.held.networks.insert("a".into(), Arc::default());
        let (goal, wanted) = watch::channel(first);
        let (programmed, mut current) = watch::channel(Programmed::default());
        tokio::spawn(run(dataplane, wanted, programmed, CancellationToken::new()));
        current.wait_for(|it| it.networks.len() == 1).await.unwrap();
        // The removal hangs.
        fuse.arm(1);
        goal.send_replace(Goal::default());
        fuse.burnt().await;
        assert!(current.borrow().networks.is_empty());
    }
}
