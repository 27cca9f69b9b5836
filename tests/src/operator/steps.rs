//! Draws and runs a sequence of steps. It depends only on the seed, not on the state of the cluster.

use std::collections::BTreeMap;
use std::fmt;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use rand::rngs::StdRng;
use rand::seq::SliceRandom as _;
use rand::{RngExt as _, SeedableRng as _};

/// The options that determine the steps of a run.
#[derive(Clone, Debug, clap::Args)]
pub struct Selection {
    /// Random seed for the operations
    #[arg(long, default_value_t = 1)]
    pub seed: u64,
    /// Only draw these kinds of operation (repeatable, or separated by commas)
    #[arg(long, value_name = "KIND", value_delimiter = ',')]
    pub only: Vec<String>,
}

impl Selection {
    /// Selects the kinds in `only`, or all if it is empty.
    #[must_use]
    pub fn new(seed: u64, only: &[&str]) -> Self {
        let only = only.iter().map(ToString::to_string).collect();
        Self { seed, only }
    }
}

/// The steps of a workload.
pub(super) trait Draw: Clone + fmt::Debug {
    /// Returns one step of each kind, with its weight.
    fn choices(rng: &mut StdRng) -> Vec<(usize, Self)>;
    /// Returns the name for `--only` and the summary.
    fn kind(&self) -> &'static str;
}

/// An endless sequence of steps: one of each kind, and then weighted draws.
pub(super) struct Steps<S> {
    seed: u64,
    rng: StdRng,
    kinds: Vec<&'static str>,
    first_round: Vec<S>,
}

impl<S: Draw> Steps<S> {
    /// Fails if `only` names an unknown kind.
    pub(super) fn new(seed: u64, only: &[String]) -> Result<Self> {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut first_round: Vec<S> = S::choices(&mut rng)
            .into_iter()
            .map(|(_, step)| step)
            .collect();
        let mut kinds: Vec<_> = first_round.iter().map(S::kind).collect();
        for kind in only {
            ensure!(
                kinds.contains(&kind.as_str()),
                "unknown kind {kind:?}; choose from: {}",
                kinds.join(", ")
            );
        }
        kinds.retain(|kind| only.is_empty() || only.iter().any(|name| name == kind));
        first_round.retain(|step| kinds.contains(&step.kind()));
        first_round.shuffle(&mut rng);
        Ok(Self {
            seed,
            rng,
            kinds,
            first_round,
        })
    }

    /// Performs `count` steps, or stops at the first that fails.
    pub(super) fn run(
        self,
        count: usize,
        mut perform: impl FnMut(&S) -> Result<()>,
    ) -> Result<Tally> {
        let (seed, mut tally) = (self.seed, Tally::default());
        for (number, step) in (1..=count).zip(self) {
            let begin = Instant::now();
            perform(&step).with_context(|| format!("seed {seed}, step {number}: {step:?}"))?;
            eprintln!("{number:5} {:5.1?} {step:?}", begin.elapsed());
            let (count, time) = tally.0.entry(step.kind()).or_default();
            *count += 1;
            *time += begin.elapsed();
        }
        Ok(tally)
    }
}

impl<S: Draw> Iterator for Steps<S> {
    type Item = S;

    fn next(&mut self) -> Option<S> {
        self.first_round.pop().or_else(|| {
            let mut weighted: Vec<S> = S::choices(&mut self.rng)
                .into_iter()
                .filter(|(_, step)| self.kinds.contains(&step.kind()))
                .flat_map(|(weight, step)| std::iter::repeat_n(step, weight))
                .collect();
            Some(weighted.swap_remove(self.rng.random_range(0..weighted.len())))
        })
    }
}

pub(super) fn pick<T: Copy>(rng: &mut StdRng, from: &[T]) -> T {
    from[rng.random_range(0..from.len())]
}

/// The number and total duration of the steps of each kind.
#[derive(Debug, Default)]
pub struct Tally(BTreeMap<&'static str, (usize, Duration)>);

impl fmt::Display for Tally {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (kind, (count, time)) in &self.0 {
            writeln!(f, "{count:6} {:5} s  {kind}", time.as_secs())?;
        }
        let steps: usize = self.0.values().map(|(count, _)| count).sum();
        write!(f, "{steps} steps")
    }
}
