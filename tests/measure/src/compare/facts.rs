//! Parses, normalizes and compares the facts from two engines, and reads documented differences.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use regex::Regex;

/// Values reported by the probe and the engine, by key.
pub type Facts = BTreeMap<String, String>;

/// Parses `key = value` lines. Values of a repeated key are concatenated.
#[must_use]
pub fn parse(text: &str) -> Facts {
    let mut facts = Facts::new();
    for line in text.lines() {
        let Some((key, value)) = line.split_once(" = ") else {
            continue;
        };
        facts
            .entry(key.to_owned())
            .and_modify(|old| {
                old.push_str("; ");
                old.push_str(value);
            })
            .or_insert_with(|| value.to_owned());
    }
    facts
}

/// Masks values that vary per container: its ID, address, and times since `begin` (Unix seconds).
///
/// # Errors
/// Fails only if a built-in regular expression is invalid.
pub fn comparable(facts: Facts, begin: i64) -> Result<Facts> {
    let id = Regex::new("^[0-9a-z]{12}$")?;
    let id = facts
        .get("host name")
        .filter(|name| id.is_match(name))
        .cloned();
    let address = Regex::new(r"\b172\.(17|18)\.\d+\.\d+\b")?;
    let time = Regex::new(r", (\d+)\.\d{9}")?;
    let content = Regex::new(r"^file of \d+ \([0-9a-f]+\)")?;
    let clean = |(key, mut value): (String, String)| {
        if let Some(id) = &id {
            value = value.replace(id, "(id)");
        }
        value = address.replace_all(&value, "(address)").into_owned();
        // The content of these is compared line by line.
        if ["/etc/hosts", "/etc/hostname", "/etc/resolv.conf"]
            .iter()
            .any(|path| key.ends_with(path))
        {
            value = content.replace(&value, "file").into_owned();
        }
        let now = |found: &regex::Captures<'_>| {
            if found[1]
                .parse::<i64>()
                .is_ok_and(|seconds| seconds >= begin)
            {
                ", now".to_owned()
            } else {
                found[0].to_owned()
            }
        };
        value = time.replace_all(&value, now).into_owned();
        (key, value)
    };
    Ok(facts.into_iter().map(clean).collect())
}

/// A fact whose values differ.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Difference {
    /// Its key.
    pub fact: String,
    /// The expected value.
    pub expected: String,
    /// The value from `swarm`.
    pub actual: String,
}

/// Key of the fact that describes how the container ended.
pub const ENDS: &str = "ends";

/// Returns the differences by key. If the probe ran on only one engine, compares only [`ENDS`].
#[must_use]
pub fn differences(expected: &Facts, actual: &Facts) -> Vec<Difference> {
    // The probe's output always starts with its arguments.
    let only_the_end = expected.contains_key("args") != actual.contains_key("args");
    let keys: std::collections::BTreeSet<&String> = expected.keys().chain(actual.keys()).collect();
    let value = |facts: &Facts, key: &String| {
        facts
            .get(key)
            .cloned()
            .unwrap_or_else(|| "(absent)".to_owned())
    };
    keys.into_iter()
        .filter(|key| !only_the_end || *key == ENDS)
        .map(|key| Difference {
            fact: key.clone(),
            expected: value(expected, key),
            actual: value(actual, key),
        })
        .filter(|difference| difference.expected != difference.actual)
        .collect()
}

/// An intended difference: one row of a table in `tests/cases/docker-differences.md`.
#[derive(Debug)]
pub struct Reason {
    /// The row's text, for display.
    pub line: String,
    patterns: [Regex; 4],
}

impl Reason {
    /// Whether the row matches `case` by name rather than applying to all cases.
    #[must_use]
    pub fn names(&self, case: &str) -> bool {
        !self.patterns[0].is_match("") && self.patterns[0].is_match(case)
    }

    /// Whether the row matches this difference.
    #[must_use]
    pub fn explains(&self, case: &str, difference: &Difference) -> bool {
        let texts = [
            case,
            &difference.fact,
            &difference.expected,
            &difference.actual,
        ];
        self.patterns
            .iter()
            .zip(texts)
            .all(|(pattern, text)| pattern.is_match(text))
    }
}

/// Reads the first table after the text `below` ("" for the first in the file). Its columns are
/// cases, fact, Docker's value, our value and reason; `*` is a wildcard.
///
/// # Errors
/// Fails if the file has no such table, or a line of it lacks a column.
pub fn reasons(file: &Path, below: &str) -> Result<Vec<Reason>> {
    let text = std::fs::read_to_string(file).with_context(|| file.display().to_string())?;
    let at = text.find(below).with_context(|| below.to_owned())?;
    parse_reasons(&text[at..]).with_context(|| file.display().to_string())
}

fn parse_reasons(text: &str) -> Result<Vec<Reason>> {
    let mut lines = text
        .lines()
        .skip_while(|line| !line.starts_with("| Cases |"));
    ensure!(
        lines.next().is_some(),
        "no table that begins with `| Cases |`"
    );
    let mut reasons = Vec::new();
    for line in lines.skip(1).take_while(|line| line.starts_with('|')) {
        let plain = line.replace("\\|", "\u{1}");
        let cells: Vec<String> = plain
            .trim_matches('|')
            .split('|')
            .map(|cell| cell.trim().trim_matches('`').replace('\u{1}', "|"))
            .collect();
        let [cases, fact, expected, actual, reason] = &cells[..] else {
            anyhow::bail!("not five columns: {line}");
        };
        ensure!(!reason.is_empty(), "no reason: {line}");
        let pattern =
            |text: &String| Regex::new(&format!("^{}$", regex::escape(text).replace("\\*", ".*")));
        let patterns = [
            pattern(cases)?,
            pattern(fact)?,
            pattern(expected)?,
            pattern(actual)?,
        ];
        reasons.push(Reason {
            line: line.to_owned(),
            patterns,
        });
    }
    Ok(reasons)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn per_container_values_are_masked() -> Result<()> {
        let docker = "host name = c9a7992ee470\nenv/HOSTNAME = \"c9a7992ee470\"\ntree/a = file of 1 (aa), 644 0:0, 100.000000001\n\
                      tree/etc/hosts = file of 9 (bb), 644 0:0, 5000.000000001\nhosts = 172.17.0.2 x\n";
        let ours = "host name = aao8e4ons35q\nenv/HOSTNAME = \"aao8e4ons35q\"\ntree/a = file of 1 (aa), 644 0:0, 100.000000002\n\
                    tree/etc/hosts = file of 8 (cc), 644 0:0, 5001.000000001\nhosts = 172.18.0.9 x\n";
        let found = differences(
            &comparable(parse(docker), 4000)?,
            &comparable(parse(ours), 4000)?,
        );
        assert_eq!(found.len(), 1, "{found:?}");
        assert_eq!(
            found[0].fact, "tree/a",
            "an old time is the image's: it counts to the last digit"
        );
        Ok(())
    }

    #[test]
    fn a_reason_explains_what_it_names_and_nothing_else() -> Result<()> {
        let table = "text\n\n| Cases | Fact | Docker | Here | Reason |\n|---|---|---|---|---|\n| `tty-*` | `a*c` | `1` | `*` | better |\n\nmore";
        let reasons = parse_reasons(table)?;
        let difference = |fact: &str, expected: &str| Difference {
            fact: fact.to_owned(),
            expected: expected.to_owned(),
            actual: "2".to_owned(),
        };
        assert!(reasons[0].explains("tty-1", &difference("a/b.c", "1")));
        assert!(!reasons[0].explains("user", &difference("a/b.c", "1")));
        assert!(!reasons[0].explains("tty-1", &difference("a/b.c", "11")));
        assert!(
            parse_reasons("| Cases | Fact | Docker | Here | Reason |\n|---|\n| a | b | c | d | |")
                .is_err()
        );
        Ok(())
    }
}
