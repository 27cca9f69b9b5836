//! Records which operations on data have met each other, and which faults.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;

use crate::rng::Rng;
use crate::units::SECOND;
use crate::world;

/// How long an operation or a fault counts as in progress. Tasks need about that to stop and start.
const WINDOW: u64 = SECOND;

#[derive(Default)]
struct Log {
    /// When each kind last began.
    began: BTreeMap<String, u64>,
    pairs: BTreeSet<String>,
}

thread_local! {
    static LOG: RefCell<Log> = RefCell::default();
}

/// Returns the weights of operations or faults in a seed. Every third seed draws them evenly, so
/// that rare kinds meet.
pub fn weights<T: Copy>(seed: u64, rng: &mut Rng, base: &[(T, u64)]) -> Vec<(T, u64)> {
    match seed % 3 {
        0 => base.iter().map(|it| (it.0, 10)).collect(),
        _ => rng.stress(base),
    }
}

/// Records that an operation or a fault begins.
pub fn begin(kind: impl Debug) {
    let (second, now) = (format!("{kind:?}"), world::now());
    LOG.with_borrow_mut(|log| {
        let recent = log.began.iter().filter(|it| now < it.1 + WINDOW);
        log.pairs
            .extend(recent.map(|(first, _)| format!("{first}+{second}")));
        log.began.insert(second, now);
    });
}

/// Returns this seed's pairs as one word, such as "Move+Kill,Rename+Move".
pub fn covered() -> String {
    LOG.with_borrow(|log| Vec::from_iter(log.pairs.iter().map(String::as_str)).join(","))
}

/// Counts the pairs of `kinds` that are among `covered`, and lists the others.
pub fn summary(kinds: &[String], covered: &BTreeSet<String>) -> String {
    let all = kinds
        .iter()
        .flat_map(|first| kinds.iter().map(move |second| format!("{first}+{second}")));
    let (run, rest): (Vec<_>, Vec<_>) = all.partition(|it| covered.contains(it));
    format!(
        "{} pairs run, {} not run: [{}]",
        run.len(),
        rest.len(),
        rest.join(" ")
    )
}
