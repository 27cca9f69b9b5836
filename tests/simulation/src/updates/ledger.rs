//! Passes every committed state to the current rollout, and records its progress.

use std::cell::RefCell;

use swarm_store::State;

use super::rollout::Rollout;

/// The progress of the latest rollout.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Progress {
    #[default]
    Running,
    /// It has had its predicted outcome.
    Ended,
    /// The late effect of a fault has made its outcome unpredictable.
    Abandoned,
}

#[derive(Default)]
struct Ledger {
    /// The latest rollout. It is still checked after its end.
    rollout: Option<Rollout>,
    progress: Progress,
    ended: u64,
}

thread_local! {
    static LEDGER: RefCell<Ledger> = RefCell::default();
}

/// Starts to check `rollout` instead of the previous one.
pub fn begin(rollout: Rollout) {
    LEDGER.with_borrow_mut(|ledger| {
        ledger.rollout = Some(rollout);
        ledger.progress = Progress::Running;
    });
}

/// Stops checking.
pub fn finish() {
    LEDGER.with_borrow_mut(|ledger| ledger.rollout = None);
}

/// Whether a rollout is being checked.
pub fn is_active() -> bool {
    LEDGER.with_borrow(|ledger| ledger.rollout.is_some())
}

/// Returns the progress of the latest rollout.
pub fn progress() -> Progress {
    LEDGER.with_borrow(|ledger| ledger.progress)
}

/// Returns the number of rollouts that have ended, including the service's creation.
pub fn count() -> u64 {
    LEDGER.with_borrow(|ledger| ledger.ended)
}

/// Describes the rollout that is being checked, if any.
pub fn unsettled(state: &State) -> Option<String> {
    LEDGER.with_borrow(|it| {
        Some(
            it.rollout
                .as_ref()?
                .explain(state, "a change has not ended"),
        )
    })
}

/// Checks a newly committed state.
pub fn follow(state: &State) -> Result<(), String> {
    LEDGER.with_borrow_mut(|ledger| {
        if ledger
            .rollout
            .take_if(|it| it.is_disturbed(state))
            .is_some()
        {
            ledger.progress = Progress::Abandoned;
        }
        let Some(rollout) = &mut ledger.rollout else {
            return Ok(());
        };
        let mut result = rollout.check(state);
        if ledger.progress == Progress::Running && rollout.has_ended(state) {
            ledger.progress = Progress::Ended;
            ledger.ended += 1;
            result = result.and(rollout.check_spread(state));
        }
        result.map_err(|reason| rollout.explain(state, &reason))
    })
}
