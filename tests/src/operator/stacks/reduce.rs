//! Shortens the script of a violation.

use super::plan::Step;

/// Maximum number of further runs. Each creates a lab.
const RUNS_MAX: usize = 24;

/// Returns the shortest script found that `fails` as `steps` did at their last.
pub(super) fn shortest(mut steps: Vec<Step>, mut fails: impl FnMut(&[Step]) -> bool) -> Vec<Step> {
    let mut runs = 0..RUNS_MAX;
    while let Some(shorter) = candidates(&steps)
        .into_iter()
        .find(|it| runs.next().is_some() && fails(it))
    {
        steps = shorter;
    }
    steps
}

/// Returns the script's ends, the script without one step, and with one pair as a single operation.
fn candidates(steps: &[Step]) -> Vec<Vec<Step>> {
    let count = steps.len();
    let lengths = std::iter::successors(Some(1), |it| Some(it * 2)).take_while(|it| *it < count);
    let mut all = Vec::from_iter(lengths.map(|length| steps[count - length..].to_vec()));
    let replaced = |at: usize, new: &[Step]| [&steps[..at], new, &steps[at + 1..]].concat();
    all.extend(
        (0..count.saturating_sub(1))
            .filter(|_| count > 2)
            .map(|at| replaced(at, &[])),
    );
    for (at, pair) in steps.iter().enumerate().filter(|it| it.1.second.is_some()) {
        all.extend(pair.operations().map(|it| replaced(at, &[it.into()])));
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_operations_that_matter_remain() {
        let script = "deploy scale kill+5+update prune move+1+kill backup drain+9+lose-node";
        let steps = script.split(' ').map(|it| it.parse().unwrap()).collect();
        let has = |steps: &[Step], name| {
            steps
                .iter()
                .flat_map(Step::operations)
                .any(|it| it.kind.name == name)
        };
        let short = shortest(steps, |steps| has(steps, "move") && has(steps, "lose-node"));
        assert_eq!(
            Vec::from_iter(short.iter().map(Step::to_string)),
            ["move:0", "lose-node:0"]
        );
    }
}
