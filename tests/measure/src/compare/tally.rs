//! Counts and prints the differences between the two engines' outputs for a script.

use std::collections::BTreeSet;
use std::process::ExitCode;

use super::facts::{Difference, Facts, Reason, differences};

/// Maximum number of characters printed per output.
const SHOWN: usize = 600;

/// Running totals of the comparison.
#[derive(Debug)]
pub struct Tally<'a> {
    reasons: &'a [Reason],
    /// Whether to also print documented differences.
    all: bool,
    used: BTreeSet<usize>,
    same: usize,
    explained: usize,
    unexplained: usize,
}

impl<'a> Tally<'a> {
    /// Creates an empty tally.
    #[must_use]
    pub fn new(reasons: &'a [Reason], all: bool) -> Self {
        Self {
            reasons,
            all,
            used: BTreeSet::new(),
            same: 0,
            explained: 0,
            unexplained: 0,
        }
    }

    /// Compares the outputs of one script and prints the differences.
    pub fn compare(&mut self, script: &str, expected: &Facts, actual: &Facts) {
        let found = differences(expected, actual);
        self.same += expected.len().saturating_sub(found.len());
        for difference in found {
            let mut reasons = self.reasons.iter();
            let reason = reasons.position(|reason| reason.explains(script, &difference));
            match reason {
                Some(number) => {
                    self.used.insert(number);
                    self.explained += 1;
                }
                None => self.unexplained += 1,
            }
            if reason.is_some() && !self.all {
                continue;
            }
            let Difference {
                fact,
                expected,
                actual,
            } = difference;
            let [expected, actual] =
                [expected, actual].map(|text| -> String { text.chars().take(SHOWN).collect() });
            println!("{script}: {fact}\n    docker  {expected}\n    swarm   {actual}");
            if let Some(number) = reason {
                println!("    {}", self.reasons[number].line);
            }
        }
    }

    /// Records and prints a failure that no documented reason can explain.
    pub fn fail(&mut self, text: &str) {
        self.unexplained += 1;
        println!("{text}");
    }

    /// Returns the reasons that name one of these scripts but matched no difference.
    pub fn unused(&self, scripts: &[&str]) -> Vec<&'a Reason> {
        let reasons = self.reasons.iter().enumerate();
        let unused = reasons.filter(|(number, reason)| {
            !self.used.contains(number) && scripts.iter().any(|script| reason.names(script))
        });
        unused.map(|(_, reason)| reason).collect()
    }

    /// Prints the totals. Returns status 1 if any difference is undocumented.
    pub fn finish(self) -> ExitCode {
        println!(
            "{} answers equal, {} different with a reason, {} different without one",
            self.same, self.explained, self.unexplained
        );
        ExitCode::from(u8::from(self.unexplained > 0))
    }
}
