//! Benchmark results: samples and tables, rendered as Markdown and JSON.

use std::fmt::Write as _;

use serde_json::{Value, json};

use super::machine::Conditions;

/// Samples of one measurement, all in the same unit.
#[derive(Clone, Debug, Default)]
pub struct Samples(Vec<f64>);

impl Samples {
    /// Adds a sample.
    pub fn push(&mut self, value: f64) {
        self.0.push(value);
    }

    /// Returns the number of samples.
    #[must_use]
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Whether nothing was measured.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the quantile for `share` (0 to 1), or 0 without samples. With few samples the 99th
    /// percentile equals the maximum.
    #[must_use]
    pub fn quantile(&self, share: f64) -> f64 {
        let mut sorted = self.0.clone();
        sorted.sort_by(f64::total_cmp);
        let rank = (share * sorted.len() as f64).ceil() as usize;
        let last = sorted.len().saturating_sub(1);
        sorted
            .get(rank.saturating_sub(1).min(last))
            .copied()
            .unwrap_or(0.0)
    }

    /// The median.
    #[must_use]
    pub fn p50(&self) -> f64 {
        self.quantile(0.5)
    }

    /// Returns the median of the ratios to `others`, which were measured in the same rounds.
    #[must_use]
    pub fn ratio_to(&self, others: &Self) -> f64 {
        let pairs = self.0.iter().zip(&others.0);
        Self(pairs.map(|(own, other)| own / other).collect()).p50()
    }

    /// The largest.
    #[must_use]
    pub fn max(&self) -> f64 {
        self.quantile(1.0)
    }
}

/// An upper or lower target for a measurement.
#[derive(Clone, Copy, Debug)]
pub enum Goal {
    /// No more than this.
    AtMost(f64),
    /// No less than this.
    AtLeast(f64),
}

impl Goal {
    /// Formats the goal, and whether `value` meets it.
    #[must_use]
    pub fn verdict(self, value: f64) -> String {
        let met = if self.met(value) { "met" } else { "not met" };
        match self {
            Self::AtMost(limit) => format!("≤ {}: {met}", number(limit)),
            Self::AtLeast(limit) => format!("≥ {}: {met}", number(limit)),
        }
    }

    /// Whether `value` is good enough.
    #[must_use]
    pub fn met(self, value: f64) -> bool {
        match self {
            Self::AtMost(limit) => value <= limit,
            Self::AtLeast(limit) => value >= limit,
        }
    }
}

/// A result that is compared with the recorded one; see [`super::baseline`].
#[derive(Clone, Debug)]
pub struct Headline {
    /// The name under which it is recorded.
    pub name: String,
    /// The result.
    pub value: f64,
    /// The goal, which also says whether more is better.
    pub goal: Goal,
}

/// One table of the report, with the machine conditions during its measurement.
#[derive(Debug)]
pub struct Section {
    title: String,
    header: Vec<String>,
    rows: Vec<Vec<String>>,
    notes: Vec<String>,
    headlines: Vec<Headline>,
    results: serde_json::Map<String, Value>,
    conditions: Option<Conditions>,
}

impl Section {
    /// An empty table with these columns.
    #[must_use]
    pub fn new(title: &str, header: &[&str]) -> Self {
        Self {
            title: title.to_owned(),
            header: header.iter().map(|&column| column.to_owned()).collect(),
            rows: Vec::new(),
            notes: Vec::new(),
            headlines: Vec::new(),
            results: serde_json::Map::new(),
            conditions: None,
        }
    }

    /// Creates a table with columns for median, 99th percentile, maximum, count and goal.
    #[must_use]
    pub fn with_percentiles(title: &str) -> Self {
        Self::new(title, &["", "p50", "p99", "max", "n", "goal (p50)"])
    }

    /// Adds a row to a table created by [`Section::with_percentiles`].
    pub fn add_samples(&mut self, name: &str, samples: &Samples, goal: Option<Goal>) {
        let goal_text = goal.map_or_else(String::new, |goal| goal.verdict(samples.p50()));
        self.row(vec![
            name.to_owned(),
            number(samples.p50()),
            number(samples.quantile(0.99)),
            number(samples.max()),
            samples.len().to_string(),
            goal_text,
        ]);
        self.value(
            name,
            json!({
                "p50": samples.p50(), "p99": samples.quantile(0.99), "max": samples.max(),
                "samples": samples.0,
            }),
        );
    }

    /// Adds a result to the summary at the end of the report.
    pub fn headline(&mut self, name: impl Into<String>, value: f64, goal: Goal) {
        let name = name.into();
        self.headlines.push(Headline { name, value, goal });
    }

    /// Adds a row.
    pub fn row(&mut self, cells: Vec<String>) {
        self.rows.push(cells);
    }

    /// Records a value that appears only in the JSON output.
    pub fn value(&mut self, name: &str, value: Value) {
        self.results.insert(name.to_owned(), value);
    }

    /// Adds a note below the table.
    pub fn note(&mut self, text: impl Into<String>) {
        self.notes.push(text.into());
    }

    /// Records the machine conditions during the measurement.
    pub fn set_conditions(&mut self, conditions: Conditions) {
        self.conditions = Some(conditions);
    }

    pub(super) fn markdown(&self) -> String {
        let mut text = format!("### {}\n\n", self.title);
        let line = |cells: &[String]| format!("| {} |\n", cells.join(" | "));
        if !self.rows.is_empty() {
            text += &line(&self.header);
            text += &line(&vec!["---".to_owned(); self.header.len()]);
            for row in &self.rows {
                text += &line(row);
            }
            text.push('\n');
        }
        for note in &self.notes {
            let _ = writeln!(text, "{note}\n");
        }
        if let Some(conditions) = &self.conditions {
            let _ = writeln!(text, "{conditions}\n");
        }
        text
    }
}

/// The results of all benchmarks.
#[derive(Debug, Default)]
pub struct Report {
    heading: String,
    sections: Vec<Section>,
}

impl Report {
    /// Creates an empty report; `heading` names the commit and the machine.
    #[must_use]
    pub fn new(heading: String) -> Self {
        Self {
            heading,
            sections: Vec::new(),
        }
    }

    /// Adds a section and prints it immediately, so that an interrupted run still has results.
    pub fn add(&mut self, section: Section) {
        println!("{}", section.markdown());
        self.sections.push(section);
    }

    /// Returns the headline results of all sections.
    #[must_use]
    pub fn headlines(&self) -> Vec<Headline> {
        let all = self.sections.iter().flat_map(|section| &section.headlines);
        all.cloned().collect()
    }

    /// Renders all sections as Markdown.
    #[must_use]
    pub fn markdown(&self) -> String {
        let mut text = format!("{}\n\n", self.heading);
        for section in &self.sections {
            text += &section.markdown();
        }
        text
    }

    /// Every sample, by section and name.
    #[must_use]
    pub fn json(&self) -> Value {
        let sections: serde_json::Map<String, Value> = self
            .sections
            .iter()
            .map(|section| {
                let value = json!({
                    "figures": section.results,
                    "notes": section.notes,
                    "machine": section.conditions.as_ref().map(Conditions::json),
                });
                (section.title.clone(), value)
            })
            .collect();
        json!({ "heading": self.heading, "sections": sections })
    }
}

/// Formats a number with about three significant digits and thousands separators.
#[must_use]
pub fn number(value: f64) -> String {
    let digits = match value.abs() {
        v if v == 0.0 || v >= 100.0 => 0,
        v if v >= 10.0 => 1,
        v if v >= 1.0 => 2,
        _ => 3,
    };
    let text = format!("{value:.digits$}");
    let (whole, rest) = match text.split_once('.') {
        Some((whole, rest)) => (whole, Some(rest)),
        None => (text.as_str(), None),
    };
    let mut grouped = String::new();
    for (index, digit) in whole.chars().enumerate() {
        if index > 0 && (whole.len() - index) % 3 == 0 && digit.is_ascii_digit() && whole.len() > 4
        {
            grouped.push(',');
        }
        grouped.push(digit);
    }
    match rest {
        Some(rest) => format!("{grouped}.{rest}"),
        None => grouped,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantiles_are_of_the_samples_themselves() {
        let mut samples = Samples::default();
        assert_eq!(samples.p50(), 0.0);
        for value in [4.0, 1.0, 3.0, 2.0] {
            samples.push(value);
        }
        assert_eq!((samples.p50(), samples.max()), (2.0, 4.0));
        assert_eq!(samples.quantile(0.99), 4.0);
    }

    #[test]
    fn numbers_have_three_significant_digits() {
        for (value, text) in [
            (0.0, "0"),
            (0.3214, "0.321"),
            (2.345, "2.35"),
            (23.45, "23.4"),
            (5300.4, "5300"),
            (19530.0, "19,530"),
        ] {
            assert_eq!(number(value), text);
        }
    }

    #[test]
    fn a_goal_is_met_or_not() {
        assert!(Goal::AtMost(0.6).met(0.6) && !Goal::AtMost(0.6).met(0.61));
        assert!(Goal::AtLeast(2.5).met(2.5) && !Goal::AtLeast(2.5).met(2.4));
    }
}
