//! A random operator: applies seeded operations and faults to a cluster whose tasks write to
//! volumes, and checks after each step that no slot has lost an acknowledged record.
//!
//! `step` draws the operations, `actions` performs them, and `ledger` holds the acknowledged
//! records. Hosts have disks of their own, so a power cut loses what was not synced. Meanwhile,
//! `status_check` verifies that `swarm status` is never healthy while a slot stays silent.

mod actions;
mod ledger;
mod stack;
mod status_check;
mod step;
mod world;

use std::collections::BTreeMap;
use std::fmt;
use std::time::Instant;

use anyhow::{Context as _, Result};

use self::status_check::StatusCheck;
use self::step::Steps;
use self::world::World;

/// The result of a run without a violation.
#[derive(Debug)]
pub struct Summary {
    /// Number of steps of each kind.
    pub steps: BTreeMap<&'static str, usize>,
    /// Number of moves that completed.
    pub moves: usize,
    /// Number of acknowledged records that the last check found in the volumes.
    pub records: usize,
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (kind, count) in &self.steps {
            writeln!(f, "{count:6} {kind}")?;
        }
        let steps: usize = self.steps.values().sum();
        let Self { moves, records, .. } = self;
        write!(
            f,
            "{steps} steps, {moves} completed moves, {records} acknowledged records, none lost"
        )
    }
}

/// Creates a lab and runs `count` steps. The first steps are one of each kind.
///
/// # Errors
/// Fails if a record is lost, an operation fails, the services do not run again after a step, or
/// `swarm status` overlooks a failing service.
pub fn run(seed: u64, count: usize) -> Result<Summary> {
    let mut world = World::start()?;
    let status = StatusCheck::start(&world.ledger.0)?;
    let mut moves = 0;
    let mut steps = BTreeMap::new();
    for (number, step) in (1..=count).zip(Steps::new(seed)) {
        let begin = Instant::now();
        let has_moved = actions::perform(&mut world, &step)
            .and_then(|has_moved| world.check().map(|_| has_moved))
            .and_then(|has_moved| status.verdict().map(|()| has_moved))
            .with_context(|| world.diagnosis())
            .with_context(|| format!("seed {seed}, step {number}: {step:?}"))?;
        eprintln!("{number:5} {:5.1?} {step:?}", begin.elapsed());
        moves += usize::from(has_moved);
        *steps.entry(step.kind()).or_default() += 1;
    }
    let records = world.check_all_slots()?;
    Ok(Summary {
        steps,
        moves,
        records,
    })
}
