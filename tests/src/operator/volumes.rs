//! A workload whose tasks write to volumes of every kind. No slot may lose an acknowledged record.
//!
//! `step` draws the operations, `actions` and `disasters` perform them, and `ledger` holds the acknowledged
//! records. Meanwhile, `status_check` verifies that `swarm status` is never healthy while a slot
//! stays silent.

mod actions;
mod disasters;
mod ledger;
mod stack;
mod status_check;
mod step;
mod world;

use std::fmt;

use anyhow::{Context as _, Result, ensure};

use self::world::World;
use super::steps::{Selection, Steps, Tally};

/// The result of a run without a violation.
#[derive(Debug)]
pub struct Summary {
    /// The steps that were performed.
    pub steps: Tally,
    /// Number of moves that completed.
    pub moves: usize,
    /// Number of acknowledged records that the last check found in the volumes.
    pub records: usize,
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            steps,
            moves,
            records,
        } = self;
        write!(
            f,
            "{steps}, {moves} completed moves, {records} acknowledged records, none lost"
        )
    }
}

/// Creates a lab and runs `count` steps. The first steps are one of each kind.
///
/// # Errors
/// Fails if a record is lost, an operation fails, the services do not run again after a step, or
/// `swarm status` overlooks a failing service.
pub fn run(selection: &Selection, count: usize) -> Result<Summary> {
    let steps = Steps::new(selection.seed, &selection.only)?;
    let mut world = World::start()?;
    disasters::back_up(&mut world, true)?;
    let status = status_check::start(&world.ledger.0)?;
    let mut moves = 0;
    let steps = steps.run(count, |step| {
        moves += usize::from(actions::perform(&mut world, step)?);
        world.check()?;
        let violations = status.take();
        ensure!(violations.is_empty(), "{}", violations[0]);
        Ok(())
    });
    let steps = steps.with_context(|| world.diagnosis())?;
    let records = world.check_all_slots()?;
    Ok(Summary {
        steps,
        moves,
        records,
    })
}
