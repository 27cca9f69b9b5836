//! Generated stacks under overlapping operations, judged by the content of their data.
//!
//! `application` draws the stack, and `plan` the steps: single operations and pairs from `kinds`.
//! `world` performs a step and repairs its faults, and `verdict` checks the result. `judge` decides
//! which records are owed. `reduce` shortens the script of a violation.

mod advice;
mod application;
mod changes;
mod containers;
#[cfg(test)]
mod coverage;
mod disasters;
mod faults;
mod front;
mod images;
mod interruptions;
mod judge;
mod kinds;
mod ledger;
mod moves;
mod plan;
mod reduce;
mod serving;
mod sharing;
mod silence;
mod standbys;
mod status_check;
mod store;
mod subscribers;
mod survivors;
mod verdict;
mod violation;
mod world;

use std::time::{Duration, Instant};
use std::{fmt, thread};

use anyhow::{Result, anyhow};
use rand::SeedableRng as _;
use rand::rngs::StdRng;

use self::plan::{Coverage, Operation, Step};
use self::verdict::Examiner;
use self::violation::{Rule, Violation};
use self::world::World;
use super::site::FileSystem;
use super::steps::Selection;

/// What determines a run.
#[derive(Clone, Debug, clap::Args)]
pub struct Options {
    #[command(flatten)]
    selection: Selection,
    /// Number of steps; each has one operation or two
    #[arg(long, default_value_t = 2000)]
    steps: usize,
    /// Begin no step after this time
    #[arg(long)]
    minutes: Option<u64>,
    /// Number of nodes (default: 4, 2 or 1, by the seed)
    #[arg(long, value_parser = clap::value_parser!(u8).range(1..=4))]
    nodes: Option<u8>,
    /// Run these steps, as a report prints them
    #[arg(long)]
    script: Option<String>,
    /// Report every violation, instead of reducing the first
    #[arg(long)]
    keep_going: bool,
}

impl Options {
    /// Selects the stack of `seed`, and the steps of `script`.
    #[must_use]
    pub fn scripted(seed: u64, nodes: u8, script: &str) -> Self {
        Self {
            selection: Selection::new(seed, &[]),
            steps: usize::MAX,
            minutes: None,
            nodes: Some(nodes),
            script: Some(script.to_owned()),
            keep_going: true,
        }
    }

    fn plan(&self) -> Result<Vec<Step>> {
        match &self.script {
            Some(script) => script.split_whitespace().map(str::parse).collect(),
            None => plan::draw(&self.selection, self.nodes(), self.steps),
        }
    }

    fn nodes(&self) -> usize {
        self.nodes
            .map_or([1, 4, 2][(self.selection.seed % 3) as usize], usize::from)
    }
}

/// The result of a run.
#[derive(Debug)]
pub struct Summary {
    /// Number of acknowledged records that the last check found.
    pub records: usize,
    done: Vec<Step>,
    nodes: usize,
    /// Each with the number of its step.
    violations: Vec<(usize, Violation)>,
}

impl Summary {
    fn first_broken(&self) -> Option<Rule> {
        self.violations.first().map(|it| it.1.rule)
    }
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "{}",
            Coverage {
                done: &self.done,
                nodes: self.nodes
            }
        )?;
        for (number, violation) in &self.violations {
            writeln!(f, "step {number}: {violation}")?;
        }
        write!(
            f,
            "{} steps, {} acknowledged records, {} violations",
            self.done.len(),
            self.records,
            self.violations.len()
        )
    }
}

/// Creates a lab and runs the steps.
///
/// # Errors
/// Fails after a violation, with a command that repeats it.
pub fn run(options: &Options) -> Result<Summary> {
    let summary = attempt(options, &options.plan()?)?;
    let Some(rule) = summary.first_broken() else {
        return Ok(summary);
    };
    let script = if options.keep_going {
        summary.done.clone()
    } else {
        reduce::shortest(summary.done.clone(), |steps| {
            attempt(options, steps).is_ok_and(|it| it.first_broken() == Some(rule))
        })
    };
    let script = Vec::from_iter(script.iter().map(Step::to_string)).join(" ");
    Err(anyhow!(
        "{summary}\ntests/fire stacks --seed {} --nodes {} --script '{script}'",
        options.selection.seed,
        options.nodes()
    ))
}

/// Like [`run`], against programs with an injected bug.
///
/// # Errors
/// Fails unless there is a violation.
pub fn catch(options: &Options) -> Result<Summary> {
    let summary = attempt(options, &options.plan()?)?;
    match summary.first_broken() {
        Some(_) => Ok(summary),
        None => Err(anyhow!("{summary}\nnot caught")),
    }
}

fn attempt(options: &Options, steps: &[Step]) -> Result<Summary> {
    let (began, nodes) = (Instant::now(), options.nodes());
    let limit = options.minutes.map_or(Duration::MAX, |it| {
        Duration::from_secs(it.saturating_mul(60))
    });
    let mut operations = steps.iter().flat_map(Step::operations);
    let file_system = if operations.any(|it| it.kind.has(kinds::Trait::Reflinks)) {
        FileSystem::Xfs
    } else {
        FileSystem::Ext4
    };
    let world = World::start(options.selection.seed, nodes, file_system)?;
    let mut examiner = Examiner::start(&world, steps)?;
    let mut summary = Summary {
        records: 0,
        done: Vec::new(),
        nodes,
        violations: Vec::new(),
    };
    for (number, step) in (1..).zip(steps).take_while(|_| began.elapsed() < limit) {
        let begin = Instant::now();
        let results = perform(&world, step)?;
        let violations = examiner.after(step, results);
        eprintln!("{number:5} {:5.1?} {step}", begin.elapsed());
        summary.done.push(*step);
        let transcript = world.take_transcript();
        if !violations.is_empty() {
            eprintln!("{transcript}\n{}", world.diagnosis());
        }
        violations.iter().for_each(|it| eprintln!("{it}"));
        let is_stuck = violations.iter().any(|it| it.rule == Rule::Stuck);
        summary
            .violations
            .extend(violations.into_iter().map(|it| (number, it)));
        if is_stuck || (!options.keep_going && summary.first_broken().is_some()) {
            break;
        }
    }
    summary.records = examiner.records;
    Ok(summary)
}

/// Returns the result of each of the step's operations.
fn perform(world: &World, step: &Step) -> Result<Vec<Result<()>>> {
    world.begin(step);
    let one = |it: Operation| (it.kind.perform)(world, &mut StdRng::seed_from_u64(it.seed));
    thread::scope(|scope| {
        let first = thread::Builder::new().spawn_scoped(scope, || one(step.first))?;
        let second = step.second.map(|(delay, operation)| {
            // This chooses the phase of the first operation in which the second begins.
            thread::sleep(delay);
            one(operation)
        });
        let first = first
            .join()
            .map_err(|_| anyhow!("an operation has panicked"))?;
        Ok([first].into_iter().chain(second).collect())
    })
}
