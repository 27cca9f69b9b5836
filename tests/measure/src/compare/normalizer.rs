//! Normalizes command output by masking IDs, times and host names.
//!
//! Masking preserves identity: an ID is named after the position where it first appeared, so both
//! engines must repeat IDs in the same positions. An ID-like string that both engines print is an
//! ordinary word or an image digest, and is compared unchanged.

use std::collections::BTreeSet;
use std::time::{Duration, SystemTime};

use anyhow::Result;
use regex::{Captures, Regex};

/// Matches container and image IDs, other object IDs, and the short form of both.
const ID: &str = r"\b([0-9a-f]{64}|[0-9a-z]{25}|[0-9a-z]{12})\b";

/// Returns all ID-like strings in a text.
///
/// # Errors
/// Fails only if a built-in regular expression is invalid.
pub fn identifiers(text: &str) -> Result<BTreeSet<String>> {
    let found = Regex::new(ID)?;
    let found = found.find_iter(text).map(|id| id.as_str().to_owned());
    Ok(found.collect())
}

/// Normalizes the outputs of one engine, in script order.
#[derive(Debug)]
pub struct Normalizer<'a> {
    own: Vec<(String, &'static str)>,
    both: &'a BTreeSet<String>,
    id: Regex,
    moment: Regex,
    time: Regex,
    layout: [(Regex, &'static str); 3],
    /// IDs seen so far, with their placeholders.
    ids: Vec<(String, String)>,
    /// Number of the current script line.
    line: usize,
    in_line: usize,
    /// Yesterday's date. Timestamps from then on are masked; older ones are compared.
    begin: String,
}

impl<'a> Normalizer<'a> {
    /// Creates a normalizer. `own` maps engine-specific words to placeholders; `both` holds the
    /// [`identifiers`] that both engines print.
    ///
    /// # Errors
    /// Fails only if a built-in regular expression is invalid.
    pub fn new(
        own: impl IntoIterator<Item = (String, &'static str)>,
        both: &'a BTreeSet<String>,
    ) -> Result<Self> {
        // Scripts that begin before midnight end after it.
        let yesterday = SystemTime::now() - Duration::from_secs(86_400);
        let yesterday = prost_types::Timestamp::from(yesterday).to_string();
        Ok(Self {
            own: own.into_iter().collect(),
            both,
            id: Regex::new(ID)?,
            moment: Regex::new(
                r"(?i)(Up )?(About |Less than )?(an?|\d+) (seconds?|minutes?)( ago)?",
            )?,
            time: Regex::new(
                r"(\d{4}-\d\d-\d\d)([T ])\d\d:\d\d:\d\d(\.\d+)?( \+0000 UTC|Z|\+00:00)?",
            )?,
            layout: [
                (Regex::new(r" {2,}")?, "  "),
                (Regex::new(r"\s+\n")?, "\n"),
                // Prefix added by the client's gRPC library.
                (Regex::new(r"rpc error: code = \w+ desc = ")?, ""),
            ],
            ids: Vec::new(),
            line: 0,
            in_line: 0,
            begin: yesterday.chars().take(10).collect(),
        })
    }

    /// Advances to the output of the next script line.
    pub fn next_line(&mut self) {
        self.line += 1;
        self.in_line = 0;
    }

    /// Normalizes a text and joins it into one line.
    pub fn text(&mut self, text: &str) -> String {
        let mut text = text.to_owned();
        for (word, instead) in &self.own {
            text = replace_word(&text, word, instead);
        }
        let id = self.id.clone();
        text = id
            .replace_all(&text, |found: &Captures<'_>| self.name(&found[0]))
            .into_owned();
        text = self
            .time
            .replace_all(&text, |found: &Captures<'_>| {
                if found[1] < *self.begin {
                    found[0].to_owned()
                } else {
                    let zone = found.get(4).map_or("", |zone| zone.as_str());
                    format!("(now{}{zone})", &found[2])
                }
            })
            .into_owned();
        text = self
            .moment
            .replace_all(&text, |found: &Captures<'_>| {
                match (found.get(1), found.get(5)) {
                    (Some(_), _) => "Up (moment)".to_owned(),
                    (None, Some(_)) => "(moment) ago".to_owned(),
                    // A timeout or delay, which must match.
                    (None, None) => found[0].to_owned(),
                }
            })
            .into_owned();
        for (pattern, instead) in &self.layout {
            text = pattern.replace_all(&text, *instead).into_owned();
        }
        text.trim_end().replace('\n', " ⏎ ")
    }

    /// Returns the placeholder for an ID. Short and long forms get the same placeholder.
    fn name(&mut self, id: &str) -> String {
        if self.both.iter().any(|word| word.starts_with(id)) {
            return id.to_owned();
        }
        let same = |known: &str| known.starts_with(id) || id.starts_with(known);
        if let Some((_, name)) = self.ids.iter().find(|(known, _)| same(known)) {
            return name.clone();
        }
        self.in_line += 1;
        let name = format!("(id {}.{})", self.line, self.in_line);
        self.ids.push((id.to_owned(), name.clone()));
        name
    }
}

/// Replaces a word, and not a part of another one: "h1" is not in "sh123".
fn replace_word(text: &str, word: &str, instead: &str) -> String {
    let inside = |char: Option<char>| char.is_some_and(|char| char.is_alphanumeric());
    let (mut done, mut rest, mut before) = (String::new(), text, None);
    while let Some(at) = rest.find(word) {
        let (head, tail) = (&rest[..at], &rest[at + word.len()..]);
        let last = head.chars().next_back().or(before);
        done.push_str(head);
        done.push_str(if inside(last) || inside(tail.chars().next()) {
            word
        } else {
            instead
        });
        before = word.chars().next_back();
        rest = tail;
    }
    done + rest
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_ids_get_the_same_placeholder() -> Result<()> {
        let (first, second) = ("0123456789ab".repeat(6), "ba9876543210".repeat(6));
        let (first, second) = (&first[..64], &second[..64]);
        let both = identifiers("an image: feedfeedfeed, and experimental")?;
        let mut normalizer = Normalizer::new([("h1".to_owned(), "(host)")], &both)?;
        normalizer.next_line();
        assert_eq!(normalizer.text(&format!("{first}\n")), "(id 1.1)");
        normalizer.next_line();
        let text = format!("{}   h1 {} sh1", &second[..12], &first[..12]);
        assert_eq!(normalizer.text(&text), "(id 2.1)  (host) (id 1.1) sh1");
        assert_eq!(
            normalizer.text("feedfeedfeed"),
            "feedfeedfeed",
            "an image's digest"
        );
        // Identifiers of letters only do happen.
        assert_eq!(
            normalizer.text("mergckjtsfzf is experimental"),
            "(id 2.2) is experimental"
        );
        Ok(())
    }

    #[test]
    fn only_recent_times_are_masked() -> Result<()> {
        let none = BTreeSet::new();
        let mut normalizer = Normalizer::new([], &none)?;
        let now = prost_types::Timestamp::from(SystemTime::now()).to_string();
        assert_eq!(normalizer.text(&now), "(nowTZ)");
        for text in [
            "0001-01-01T00:00:00Z",
            "2023-11-14T22:13:20Z",
            "in 10 seconds",
        ] {
            assert_eq!(normalizer.text(text), text);
        }
        assert_eq!(
            normalizer.text("Up 3 seconds (healthy)"),
            "Up (moment) (healthy)"
        );
        assert_eq!(
            normalizer.text("Exited (1) About a minute ago"),
            "Exited (1) (moment) ago"
        );
        Ok(())
    }
}
