//! Draws the steps of a run, and reads and writes them as a script. They depend only on the seed.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use rand::rngs::StdRng;
use rand::seq::SliceRandom as _;
use rand::{RngExt as _, SeedableRng as _};

use super::kinds::{KINDS, Kind, Trait};
use crate::operator::steps::Selection;

/// Written as "KIND:SEED". It draws its parameters from the seed.
#[derive(Clone, Copy, Debug)]
pub(super) struct Operation {
    pub(super) kind: &'static Kind,
    pub(super) seed: u64,
}

/// Written as "FIRST" or "FIRST+MILLISECONDS+SECOND".
#[derive(Clone, Copy, Debug)]
pub(super) struct Step {
    pub(super) first: Operation,
    pub(super) second: Option<(Duration, Operation)>,
}

impl Step {
    pub(super) fn operations(&self) -> impl Iterator<Item = Operation> + use<> {
        [self.first].into_iter().chain(self.second.map(|it| it.1))
    }

    pub(super) fn count(&self, wanted: Trait) -> usize {
        self.operations().filter(|it| it.kind.has(wanted)).count()
    }
}

impl From<Operation> for Step {
    fn from(first: Operation) -> Self {
        Self {
            first,
            second: None,
        }
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.first.kind.name, self.first.seed)?;
        self.second.map_or(Ok(()), |(delay, it)| {
            write!(f, "+{}+{}", delay.as_millis(), Self::from(it))
        })
    }
}

impl FromStr for Step {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> Result<Self> {
        let operation = |text: &str| -> Result<Operation> {
            let (name, seed) = text.split_once(':').unwrap_or((text, "0"));
            Ok(Operation {
                kind: named(name)?,
                seed: seed.parse()?,
            })
        };
        match Vec::from_iter(text.split('+'))[..] {
            [only] => Ok(operation(only)?.into()),
            [first, delay, second] => Ok(Self {
                first: operation(first)?,
                second: Some((Duration::from_millis(delay.parse()?), operation(second)?)),
            }),
            _ => bail!("invalid step {text:?}: expected one such as move:7 or move:7+300+kill:2"),
        }
    }
}

fn named(name: &str) -> Result<&'static Kind> {
    let all = || Vec::from_iter(KINDS.iter().map(|it| it.name)).join(", ");
    KINDS
        .iter()
        .find(|it| it.name == name)
        .with_context(|| format!("unknown kind {name:?}; choose from: {}", all()))
}

fn may_overlap(first: &Kind, second: &Kind, nodes: usize) -> bool {
    first.nodes.max(second.nodes) <= nodes
        && !(first.has(Trait::Membership) && second.has(Trait::Membership))
}

/// Returns rounds of all pairs, those that change data first. Every fourth step is a single operation,
/// which nothing can excuse.
pub(super) fn draw(selection: &Selection, nodes: usize, count: usize) -> Result<Vec<Step>> {
    let mut kinds: Vec<&Kind> = selection
        .only
        .iter()
        .map(|it| named(it))
        .collect::<Result<_>>()?;
    if kinds.is_empty() {
        kinds.extend(KINDS);
    }
    kinds.retain(|it| it.nodes <= nodes);
    ensure!(
        !kinds.is_empty(),
        "these kinds need more nodes: set --nodes"
    );
    let mut rng = StdRng::seed_from_u64(selection.seed);
    let (mut singles, mut pairs, mut steps) = (Vec::new(), Vec::new(), Vec::new());
    while steps.len() < count {
        if singles.is_empty() {
            singles.clone_from(&kinds);
            singles.shuffle(&mut rng);
        }
        if pairs.is_empty() {
            pairs.extend(
                kinds
                    .iter()
                    .flat_map(|first| kinds.iter().map(|second| [*first, *second])),
            );
            pairs.retain(|[first, second]| may_overlap(first, second, nodes));
            pairs.shuffle(&mut rng);
            pairs.sort_by_key(|pair| pair.iter().any(|it| it.has(Trait::Data)));
        }
        // Most phases are short, and come early.
        let phase = rng.random::<f64>().powi(2);
        let mut operation = |kind| Operation {
            kind,
            seed: rng.random_range(0..1000),
        };
        steps.extend(match pairs.pop_if(|_| steps.len() % 4 != 0) {
            Some([first, second]) => Some(Step {
                first: operation(first),
                second: Some((
                    Duration::from_secs(first.seconds).mul_f64(phase),
                    operation(second),
                )),
            }),
            None => singles.pop().map(|it| operation(it).into()),
        });
    }
    Ok(steps)
}

/// A table of the pairs that have run.
pub(super) struct Coverage<'a> {
    pub(super) done: &'a [Step],
    pub(super) nodes: usize,
}

impl fmt::Display for Coverage<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let letters = || ('a'..='z').chain('A'..).zip(KINDS);
        writeln!(
            f,
            "{:18}{}",
            "first \\ second",
            String::from_iter(letters().map(|it| it.0))
        )?;
        let mut all = String::new();
        for (letter, first) in letters() {
            let row = String::from_iter(KINDS.iter().map(|second| {
                if self.done.iter().any(|it| {
                    it.operations()
                        .map(|it| it.kind.name)
                        .eq([first.name, second.name])
                }) {
                    '#'
                } else if may_overlap(first, second, self.nodes) {
                    '.'
                } else {
                    ' '
                }
            }));
            writeln!(f, "{letter} {:16}{row}", first.name)?;
            all += &row;
        }
        write!(
            f,
            "{} pairs run (#), {} not run (.)",
            all.matches('#').count(),
            all.matches('.').count()
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_round_covers_every_pair_and_survives_as_a_script() {
        let steps = draw(&Selection::new(7, &[]), 4, KINDS.len().pow(2) * 4 / 3).unwrap();
        let done = Vec::from_iter(
            steps
                .iter()
                .map(|it| it.to_string().parse::<Step>().unwrap()),
        );
        assert!(
            done.iter()
                .map(Step::to_string)
                .eq(steps.iter().map(Step::to_string))
        );
        assert!(
            Coverage {
                done: &done,
                nodes: 4
            }
            .to_string()
            .ends_with(", 0 not run (.)")
        );
        assert!(
            done[..100]
                .iter()
                .all(|it| it.second.is_none() || it.count(Trait::Data) > 0)
        );
    }
}
