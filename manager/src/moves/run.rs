//! The leader loop that supervises moves.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use swarm_proto::v1::{
    MovePhase, ObjectKind, ObjectRef, RemoveObject, StoreAction, VolumeMove, store_action,
};
use swarm_store::State;
use tokio::time::Instant;

use super::phases;
use crate::leader::{ActionGroup, Feed, LoopContext, sleep_until};
use crate::timing::MOVE_STALL_MAX;

/// Number of ended moves that are kept.
pub(super) const ENDED_KEPT: usize = 20;

/// Returns the transitions that are due, and deletes the oldest ended moves. Pure.
pub(crate) fn decide(state: &State, is_stalled: impl Fn(&VolumeMove) -> bool) -> Vec<ActionGroup> {
    let (active, mut ended): (Vec<_>, Vec<_>) =
        state.volume_moves().partition(|moving| moving.is_active());
    ended.sort_by_key(|moving| Reverse(moving.version()));
    let transitions =
        (active.iter()).filter_map(|moving| phases::supervise(state, moving, is_stalled(moving)));
    let removals = ended.iter().skip(ENDED_KEPT).map(|moving| remove(moving));
    transitions
        .chain(removals)
        .map(|action| vec![action])
        .collect()
}

fn remove(moving: &VolumeMove) -> StoreAction {
    StoreAction {
        action: Some(store_action::Action::Remove(RemoveObject {
            r#ref: Some(ObjectRef {
                kind: ObjectKind::VolumeMove.into(),
                id: moving.id.clone(),
            }),
            expected_version: moving.version(),
        })),
    }
}

/// Supervises moves until the term ends.
pub(crate) async fn run(context: LoopContext) {
    let mut feed = Feed::new(&context);
    let mut deadlines = Deadlines::default();
    loop {
        let now = Instant::now();
        deadlines.update(feed.state(), now);
        let groups = decide(feed.state(), |moving| deadlines.has_passed(moving, now));
        if !groups.is_empty() {
            let proposed = tokio::select! {
                () = context.cancel.cancelled() => return,
                proposed = context.propose_groups(groups) => proposed,
            };
            // A rejected write needs no retry: its move has changed, which triggers another pass.
            if let Some(error) = proposed.failed {
                if !context.settle(&error).await {
                    return;
                }
                feed = Feed::new(&context);
                continue;
            }
        }
        tokio::select! {
            () = context.cancel.cancelled() => return,
            fed = feed.next(&context) => if fed.is_none() { return },
            () = sleep_until(deadlines.next_after(now)) => {}
        }
    }
}

/// For each FINISHING move, its version and the time by which it must have another. The times are
/// monotonic, so a jump of the wall clock interrupts no move. A new leader starts them afresh.
#[derive(Debug, Default)]
struct Deadlines(BTreeMap<String, (u64, Instant)>);

impl Deadlines {
    fn update(&mut self, state: &State, now: Instant) {
        let finishing = (state.volume_moves()).filter(|one| one.phase() == MovePhase::Finishing);
        let deadlines = finishing.map(|moving| {
            let known = self.0.get(&moving.id).copied();
            let known = known.filter(|(version, _)| *version == moving.version());
            let deadline = known.unwrap_or((moving.version(), now + MOVE_STALL_MAX));
            (moving.id.clone(), deadline)
        });
        self.0 = deadlines.collect();
    }

    fn has_passed(&self, moving: &VolumeMove, now: Instant) -> bool {
        self.0.get(&moving.id).is_some_and(|(_, at)| *at <= now)
    }

    fn next_after(&self, now: Instant) -> Option<Instant> {
        self.0
            .values()
            .map(|(_, at)| *at)
            .filter(|at| *at > now)
            .min()
    }
}
