//! Lets an election finish on slow disks.
//!
//! An election takes three syncs in sequence: the candidate saves its vote, the voters save it, and
//! the winner saves that it has won. If these outlast the election timeout, each new election
//! overtakes the one before. A member therefore starts none for a while after it has saved a vote,
//! in proportion to the time that the save took. On a fast disk this has no effect.

use std::sync::Arc;

use tokio::sync::watch;

use super::Group;
use crate::log::VoteSave;
use crate::timing::ELECTION_HOLD_MAX;

impl Group {
    /// Disables elections during and after each save of a vote. Runs until this member stops.
    pub(crate) async fn hold_elections(self: Arc<Self>, mut saves: watch::Receiver<VoteSave>) {
        let hold = async {
            while saves.changed().await.is_ok() {
                self.elections_held.send_replace(true);
                let VoteSave::Took(took) = *saves.borrow_and_update() else {
                    continue;
                };
                // The factor is random, so that members with equal disks do not split the vote.
                let hold = took.min(ELECTION_HOLD_MAX / 5);
                let hold = hold.mul_f64(rand::random_range(2.5..5.0));
                match tokio::time::timeout(hold, saves.changed()).await {
                    Ok(Ok(())) => saves.mark_changed(),
                    Ok(Err(_closed)) => return,
                    Err(_) => {
                        self.elections_held.send_replace(false);
                    }
                }
            }
        };
        self.stop.run_until_cancelled(hold).await;
    }
}
