//! The leader loop that drives open deployments.

use std::collections::HashMap;
use std::time::Duration;

use swarm_store::State;
use tokio::time::Instant;

use super::outcome::{Next, decide};
use super::records;
use crate::control::Control;
use crate::leader::{LoopContext, sleep_until};
use crate::timing::RETRY;

/// Minimum time between two passes, each of which reads all tasks of the open deployments.
const PACE: Duration = Duration::from_millis(100);

/// Runs until the term ends.
pub(crate) async fn run(context: LoopContext, control: Control) {
    let mut driver = Driver {
        control: control.in_term(context.term),
        first_seen: HashMap::new(),
    };
    let store = context.consensus.store();
    let passes = async {
        loop {
            let state = store.state();
            let wait = driver.pass(&state, context.now()).await;
            let wake_at = wait.and_then(|wait| Instant::now().checked_add(wait));
            let next = state.index() + 1;
            drop(state);
            tokio::time::sleep(PACE).await;
            tokio::select! {
                _ = store.wait_for(next) => {}
                () = sleep_until(wake_at) => {}
            }
        }
    };
    let _: Option<()> = context.cancel.run_until_cancelled(passes).await;
}

struct Driver {
    control: Control,
    /// When each open record, by ID and version, was first seen, and its age then. Timeouts count
    /// from there, so that a jump of the wall clock rolls nothing back.
    first_seen: HashMap<(String, u64), (Instant, Duration)>,
}

impl Driver {
    /// Advances each open deployment. Returns the time after which another pass is due.
    async fn pass(&mut self, state: &State, now: Duration) -> Option<Duration> {
        let open: Vec<_> = state
            .stack_revisions()
            .filter(|head| records::outcome(head).is_open())
            .collect();
        let known = std::mem::take(&mut self.first_seen);
        let mut waits = Vec::new();
        for head in open {
            let key = (head.id.clone(), head.version());
            // The time without a quorum before a recovery does not count.
            let since = records::since(head).max(state.epoch_began());
            let first = (Instant::now(), now.saturating_sub(since));
            let (seen, age) = known.get(&key).copied().unwrap_or(first);
            self.first_seen.insert(key, (seen, age));
            match decide(state, head, age + seen.elapsed(), now) {
                Next::Wait(wait) => waits.extend(wait),
                Next::Conclude(verdict) => {
                    if let Err(error) = self.control.conclude_deployment(head, verdict).await {
                        tracing::debug!(stack = %head.stack, %error, "cannot record a deployment's outcome; retrying");
                        waits.push(RETRY);
                    }
                }
            }
        }
        waits.into_iter().min()
    }
}
