//! Starts the leader's loops when this manager gains leadership, and stops them when it loses it.
//!
//! [`Leader`] watches leadership. For each term in which this manager leads, [`start_term`] starts
//! every loop, and [`Term::stop`] cancels and joins them. Loops write only through their
//! [`LoopContext`], which puts the term into every transaction, so the state machine rejects the
//! writes of a loop that outlives its term.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt};
use prost::Message;
use swarm_proto::NodeId;
use swarm_proto::bug_injection::Bug;
use swarm_proto::defaults::TRANSACTION_MAX;
use swarm_proto::time::timestamp;
use swarm_proto::v1::{StoreAction, Transaction, rejection, store_action};
use swarm_store::store::Change;
use swarm_store::{Consensus, Event, ProposeError, State, Watch, WatchError};
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::Instrument;

use crate::clock::Clock;
use crate::timing::{RESPAWN, RETRY};

/// Maximum number of objects that one transaction of a loop changes. While a transaction is being
/// applied, all other transactions wait.
pub const ACTIONS_MAX: usize = 2000;
/// Maximum number of concurrent proposals per pass.
const IN_FLIGHT: usize = 8;

/// Actions that are committed together, or one by one if they are too large for one transaction.
pub type ActionGroup = Vec<StoreAction>;

/// A loop that runs while this manager leads: a name for the log, and an async function that
/// returns soon after its context is cancelled.
#[derive(Clone)]
pub struct LeaderLoop {
    name: &'static str,
    run: Arc<dyn Fn(LoopContext) -> BoxFuture<'static, ()> + Send + Sync>,
}

impl LeaderLoop {
    /// Creates a loop that calls `run` once per term, and again if it panics.
    pub fn new<F, R>(name: &'static str, run: R) -> Self
    where
        R: Fn(LoopContext) -> F + Send + Sync + 'static,
        F: Future<Output = ()> + Send + 'static,
    {
        Self {
            name,
            run: Arc::new(move |context| run(context).boxed()),
        }
    }
}

/// The resources available to a leader loop.
#[derive(Clone)]
pub struct LoopContext {
    /// The Raft group.
    pub consensus: Arc<dyn Consensus>,
    /// The term in which this manager leads.
    pub term: u64,
    /// This manager's node, recorded as the proposer.
    pub node_id: NodeId,
    /// The loop's wall clock.
    pub clock: Clock,
    /// Cancelled when the term is over or the manager stops.
    pub cancel: CancellationToken,
}

/// The outcome of proposing several groups of actions.
#[derive(Debug, Default)]
pub struct Proposed {
    /// Groups of actions that the state machine rejected because of a concurrent change. The caller
    /// should decide again from a newer state.
    pub refused: Vec<ActionGroup>,
    /// Set when the outcome of some groups is not known, or there is no leader.
    pub failed: Option<ProposeError>,
}

impl LoopContext {
    /// Returns the time since the Unix epoch.
    #[must_use]
    pub fn now(&self) -> Duration {
        (self.clock)()
    }

    /// Commits actions as one transaction of this term. Returns the index.
    ///
    /// # Errors
    /// Fails if [`Consensus::propose`] does.
    pub async fn propose(&self, actions: Vec<StoreAction>) -> Result<u64, ProposeError> {
        self.consensus.propose(self.transaction(actions)).await
    }

    /// Returns a transaction of this term.
    pub(crate) fn transaction(&self, actions: Vec<StoreAction>) -> Transaction {
        Transaction {
            actions,
            proposed_at: Some(timestamp(self.now())),
            proposer: self.node_id.as_str().to_owned(),
            term: if Bug::LoopsGoOn.enabled() {
                0
            } else {
                self.term
            },
            ..Transaction::default()
        }
    }

    /// Commits groups of actions, packing as many as fit into each transaction. A group is split
    /// only if it is too large for one transaction, and a rejected group does not block the others.
    pub async fn propose_groups(&self, groups: Vec<ActionGroup>) -> Proposed {
        let mut outcome = Proposed::default();
        let mut batches = futures::stream::iter(pack(groups))
            .map(|batch| self.propose_batch(batch))
            .buffer_unordered(IN_FLIGHT);
        while let Some(part) = batches.next().await {
            outcome.refused.extend(part.refused);
            outcome.failed = outcome.failed.or(part.failed);
        }
        outcome
    }

    async fn propose_batch(&self, mut batch: Vec<ActionGroup>) -> Proposed {
        let mut outcome = Proposed::default();
        while !batch.is_empty() {
            let rejection = match self.propose(batch.concat()).await {
                Ok(_) => break,
                Err(ProposeError::Rejected(rejection))
                    if rejection.code() != rejection::Code::StaleTerm =>
                {
                    rejection
                }
                // This should not happen: a group of actions has at most one large spec, and the
                // largest valid spec fits into a transaction.
                Err(error @ ProposeError::TooLarge { .. }) => {
                    tracing::error!(%error, "cannot commit a control loop's changes");
                    outcome.refused.append(&mut batch);
                    break;
                }
                Err(error) => {
                    outcome.failed = Some(error);
                    break;
                }
            };
            let mut end = 0;
            let culprit = batch
                .iter()
                .position(|group| {
                    end += group.len();
                    (rejection.action as usize) < end
                })
                .unwrap_or(0);
            tracing::debug!(reason = %rejection.message, "a control loop's transaction was rejected because of a concurrent change");
            outcome.refused.push(batch.remove(culprit));
        }
        outcome
    }

    /// After a write with an unknown outcome, waits until the local state shows whether the write
    /// was committed. Returns `false` when the Raft term is over.
    pub async fn settle(&self, error: &ProposeError) -> bool {
        tracing::warn!(%error, "failed to commit a control loop's changes; recomputing them");
        if matches!(error, ProposeError::Rejected(_) | ProposeError::Stopping) {
            // The term is over, although this manager may not know it yet.
            self.cancel.cancelled().await;
            return false;
        }
        loop {
            tokio::select! {
                () = self.cancel.cancelled() => return false,
                () = tokio::time::sleep(RETRY) => {}
            }
            tokio::select! {
                () = self.cancel.cancelled() => return false,
                read = self.consensus.read() => if read.is_ok() { return true },
            }
        }
    }

    /// Proposes the groups, and settles a failure, after which the caller must read the state anew.
    /// Returns `None` if the loop must end.
    pub(crate) async fn submit(&self, groups: Vec<ActionGroup>) -> Option<Proposed> {
        let proposing = self.propose_groups(groups);
        let proposed = self.cancel.run_until_cancelled(proposing).await?;
        if let Some(error) = &proposed.failed
            && !self.settle(error).await
        {
            return None;
        }
        Some(proposed)
    }
}

/// Sleeps until `at`, or forever if it is `None`.
pub async fn sleep_until(at: Option<Instant>) {
    match at {
        Some(at) => tokio::time::sleep_until(at).await,
        None => std::future::pending().await,
    }
}

/// The stream of store changes for a loop that starts by scanning the whole state. If the loop
/// falls so far behind that changes were discarded, it receives the difference between its last
/// state and the newest one. A second full scan would be too expensive under such load.
#[derive(Debug)]
pub struct Feed {
    watch: Watch,
    /// The state after the last change that was returned.
    state: Arc<State>,
}

/// Maximum number of events collected into one batch of changes.
const DRAIN: usize = 4096;

/// Units of work (events, tasks or actions, a few microseconds each) after which a loop yields.
/// Sessions and requests share their threads with the loops.
const YIELD_AFTER: usize = 1024;

/// Makes a CPU-bound loop yield to the runtime regularly.
#[derive(Debug, Default)]
pub(crate) struct YieldBudget(usize);

impl YieldBudget {
    /// Records `work` units of work, and yields to the runtime once `YIELD_AFTER` units have
    /// accumulated.
    pub(crate) async fn spent(&mut self, work: usize) {
        self.0 += work;
        if self.0 >= YIELD_AFTER {
            self.0 = 0;
            tokio::task::yield_now().await;
        }
    }

    /// Calls `take` with chunks of events and the state after those events, and yields to the
    /// runtime between chunks.
    pub(crate) async fn each(
        &mut self,
        changes: &[Change],
        mut take: impl FnMut(&State, &[Event]),
    ) {
        for change in changes {
            for part in change.events.chunks(YIELD_AFTER) {
                take(&change.state, part);
                self.spent(part.len()).await;
            }
        }
    }
}

impl Feed {
    /// Starts from the current state.
    #[must_use]
    pub fn new(context: &LoopContext) -> Self {
        let (state, watch) = context.consensus.store().watch();
        Self { watch, state }
    }

    /// Returns the state after the last change that [`Self::next`] returned.
    #[must_use]
    pub fn state(&self) -> &Arc<State> {
        &self.state
    }

    /// Waits for a change, then returns all pending changes in order. Returns `None` when the store
    /// is closed. Cancel-safe.
    pub async fn next(&mut self, context: &LoopContext) -> Option<Vec<Change>> {
        let changes = match self.watch.next().await {
            Ok(first) => self.watch.drain(first, DRAIN),
            Err(error) => Err(error),
        };
        let changes = match changes {
            Ok(changes) => changes,
            Err(WatchError::Lagged { .. }) => {
                let (state, watch) = context.consensus.store().watch();
                self.watch = watch;
                vec![Change::between(&self.state, state)]
            }
            Err(WatchError::Closed) => return None,
        };
        if let Some(last) = changes.last() {
            self.state = last.state.clone();
        }
        Some(changes)
    }
}

/// Returns the number of objects that an action changes.
pub(crate) fn weight(action: &StoreAction) -> usize {
    match &action.action {
        Some(store_action::Action::AssignTasks(decided)) => decided.assignments.len().max(1),
        Some(store_action::Action::CreateTasks(wanted)) => wanted.tasks.len().max(1),
        _ => 1,
    }
}

/// Packs groups of actions into batches within the limits on action count and transaction size.
fn pack(groups: Vec<ActionGroup>) -> Vec<Vec<ActionGroup>> {
    // Room for the transaction's own fields.
    const SIZE_MAX: usize = TRANSACTION_MAX - 1024;
    let mut batches: Vec<Vec<ActionGroup>> = Vec::new();
    let (mut count, mut size) = (0, 0);
    for group in groups {
        let group_size: usize = group.iter().map(|action| action.encoded_len() + 8).sum();
        let group_weight: usize = group.iter().map(weight).sum();
        let fits = count + group_weight <= ACTIONS_MAX && size + group_size <= SIZE_MAX;
        match batches.last_mut() {
            Some(batch) if fits => batch.push(group),
            _ => {
                (count, size) = (0, 0);
                batches.push(vec![group]);
            }
        }
        count += group_weight;
        size += group_size;
    }
    batches
}

/// Owns the leader's loops of this manager.
#[derive(Debug)]
pub struct Leader {
    cancel: CancellationToken,
    handle: JoinHandle<()>,
}

impl Leader {
    /// Starts watching leadership. `loops` run whenever this manager leads.
    #[must_use]
    pub fn start(
        consensus: Arc<dyn Consensus>,
        node_id: NodeId,
        clock: Clock,
        loops: Vec<LeaderLoop>,
    ) -> Self {
        let cancel = CancellationToken::new();
        let watching = watch_leadership(consensus, node_id, clock, loops, cancel.clone());
        Self {
            cancel,
            handle: tokio::spawn(watching.instrument(tracing::info_span!("leader"))),
        }
    }

    /// Stops the loops, if any run, and returns once they have ended.
    pub async fn stop(self) {
        self.cancel.cancel();
        if let Err(error) = self.handle.await {
            tracing::error!(%error, "the leadership watcher failed");
        }
    }
}

async fn watch_leadership(
    consensus: Arc<dyn Consensus>,
    node_id: NodeId,
    clock: Clock,
    loops: Vec<LeaderLoop>,
    cancel: CancellationToken,
) {
    let mut leadership = consensus.leadership();
    let (mut going_on, mut last_led) = (Vec::new(), None);
    while !cancel.is_cancelled() {
        let (term, leads) = {
            let now = leadership.borrow_and_update();
            (now.term, now.is_leader)
        };
        let context = LoopContext {
            consensus: consensus.clone(),
            term,
            node_id: node_id.clone(),
            clock: clock.clone(),
            cancel: cancel.child_token(),
        };
        // The quorum has returned within one term. The loops must see what they proposed before they
        // stopped, or they would propose it again.
        if leads && last_led.replace(term) == Some(term) {
            let _ = cancel
                .run_until_cancelled(context.propose(Vec::new()))
                .await;
        }
        let running = leads.then(|| start_term(context, &loops));
        let changed = leadership.wait_for(|now| (now.term, now.is_leader) != (term, leads));
        let closed = tokio::select! {
            () = cancel.cancelled() => false,
            changed = changed => changed.is_err(),
        };
        if let Some(running) = running {
            if Bug::LoopsGoOn.enabled() && !closed && !cancel.is_cancelled() {
                going_on.push(running);
                continue;
            }
            running.stop().await;
        }
        if closed {
            return;
        }
    }
}

/// The loops of one term.
#[derive(Debug)]
struct Term {
    term: u64,
    cancel: CancellationToken,
    loops: JoinSet<()>,
}

fn start_term(context: LoopContext, loops: &[LeaderLoop]) -> Term {
    tracing::info!(
        term = context.term,
        "this manager is the leader; starting the control loops"
    );
    let mut set = JoinSet::new();
    for leader_loop in loops {
        let span = tracing::info_span!("loop", name = leader_loop.name, term = context.term);
        set.spawn(supervise(leader_loop.clone(), context.clone()).instrument(span));
    }
    Term {
        term: context.term,
        cancel: context.cancel,
        loops: set,
    }
}

impl Term {
    async fn stop(mut self) {
        self.cancel.cancel();
        while let Some(ended) = self.loops.join_next().await {
            if let Err(error) = ended {
                tracing::error!(%error, "a control loop failed during shutdown");
            }
        }
        tracing::info!(term = self.term, "the leader's control loops have stopped");
    }
}

/// Runs a loop until the term ends, restarting it if it panics or returns early.
async fn supervise(leader_loop: LeaderLoop, context: LoopContext) {
    loop {
        let run = AssertUnwindSafe((leader_loop.run)(context.clone())).catch_unwind();
        match run.await {
            _ if context.cancel.is_cancelled() => return,
            Ok(()) => tracing::warn!("a control loop exited unexpectedly; restarting it"),
            Err(_) => tracing::error!("a control loop panicked; restarting it"),
        }
        tokio::select! {
            () = context.cancel.cancelled() => return,
            () = tokio::time::sleep(RESPAWN) => {}
        }
    }
}

#[cfg(test)]
mod tests;
