//! Compares the headline results of a run with recorded ones, so that a regression is noticed.
//!
//! Most results are ratios to another system in the same run, and so depend little on the machine.

use std::collections::BTreeMap;

use super::report::{Goal, Headline, Section, number};

/// A result that is worse than its recorded value by this fraction is marked.
const TOLERANCE: f64 = 0.25;

/// Recorded results by name.
pub type Baseline = BTreeMap<String, f64>;

fn is_worse(result: &Headline, recorded: f64) -> bool {
    match result.goal {
        Goal::AtMost(_) => result.value >= recorded * (1.0 + TOLERANCE),
        Goal::AtLeast(_) => result.value <= recorded * (1.0 - TOLERANCE),
    }
}

/// Builds the table of the results with their goals and recorded values.
#[must_use]
pub fn compare(results: &[Headline], baseline: &Baseline) -> Section {
    let mut section = Section::new("Summary", &["", "this run", "goal", "recorded"]);
    for result in results {
        let recorded = match baseline.get(&result.name) {
            Some(&recorded) if is_worse(result, recorded) => {
                format!("{}: **REGRESSION**", number(recorded))
            }
            Some(&recorded) => number(recorded),
            None => "none".to_owned(),
        };
        section.row(vec![
            result.name.clone(),
            number(result.value),
            result.goal.verdict(result.value),
            recorded,
        ]);
        section.value(&result.name, result.value.into());
    }
    section
}

/// Replaces the recorded values of these results, and keeps the others.
pub fn record(results: &[Headline], baseline: &mut Baseline) {
    let rounded = |value: f64| (value * 1000.0).round() / 1000.0;
    baseline.extend(
        results
            .iter()
            .map(|result| (result.name.clone(), rounded(result.value))),
    );
}

#[cfg(test)]
mod tests {
    use super::*;

    fn result(value: f64, goal: Goal) -> Headline {
        let name = "writes".to_owned();
        Headline { name, value, goal }
    }

    #[test]
    fn a_result_is_marked_when_it_is_a_quarter_worse() {
        let mut baseline = Baseline::new();
        record(&[result(2.0, Goal::AtMost(1.0))], &mut baseline);
        for (value, goal, is_marked) in [
            (2.4, Goal::AtMost(1.0), false),
            (2.5, Goal::AtMost(9.0), true),
            (1.0, Goal::AtMost(1.0), false),
            (1.6, Goal::AtLeast(3.0), false),
            (1.5, Goal::AtLeast(1.0), true),
            (4.0, Goal::AtLeast(3.0), false),
        ] {
            let table = compare(&[result(value, goal)], &baseline).markdown();
            assert_eq!(table.contains("REGRESSION"), is_marked, "{table}");
        }
    }
}
