//! A public interface as plain data, and its comparison with those of the releases in `tests/cases/releases`.
//!
//! Shared by the tests of `swarm` and `swarmd`. `docs/reference/compatibility.md` describes the files.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::fs;
use std::io::Write as _;
use std::path::{Path, PathBuf};

/// Names a release whose missing files the tests write.
const RECORD: &str = "SWARM_RECORD_RELEASE";

/// Items (a flag, a metric, a field) with the properties that clients rely on. A compatible change only adds to it.
#[derive(Debug, Default, PartialEq)]
pub struct Interface(BTreeMap<String, BTreeSet<String>>);

impl Interface {
    /// Adds an item, or more properties to an existing one.
    pub fn add(&mut self, item: String, properties: impl IntoIterator<Item = impl Into<String>>) {
        let known = self.0.entry(item).or_default();
        known.extend(properties.into_iter().map(Into::into));
    }

    /// Parses lines of the form `item: property, property`.
    pub fn parse(text: &str) -> Self {
        let mut interface = Self::default();
        for line in lines(text) {
            let (item, properties) = line.split_once(": ").unwrap_or((line, ""));
            let properties = properties.split(", ").filter(|text| !text.is_empty());
            interface.add(item.to_owned(), properties);
        }
        interface
    }

    /// The text that [`Self::parse`] reads.
    pub fn to_text(&self) -> String {
        let mut text = String::new();
        for (item, properties) in &self.0 {
            let separator = if properties.is_empty() { "" } else { ": " };
            let _ = writeln!(text, "{item}{separator}{}", join(properties));
        }
        text
    }

    /// Describes each item of this interface that `current` lacks, or has with a property missing.
    pub fn breaks(&self, current: &Self) -> Vec<String> {
        let describe = |(item, properties): (&String, &BTreeSet<String>)| {
            let Some(kept) = current.0.get(item) else {
                return Some(format!("{item}: removed"));
            };
            let lost = join(properties.difference(kept));
            (!lost.is_empty()).then(|| format!("{item}: lost {lost}"))
        };
        self.0.iter().filter_map(describe).collect()
    }
}

fn join<'a>(properties: impl IntoIterator<Item = &'a String>) -> String {
    Vec::from_iter(properties.into_iter().map(String::as_str)).join(", ")
}

/// The lines that are neither empty nor comments.
fn lines(text: &str) -> impl Iterator<Item = &str> {
    text.lines()
        .filter(|line| !line.is_empty() && !line.starts_with('#'))
}

fn releases() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/cases/releases")
}

/// Writes `file` of the release that is being recorded, if any. Never replaces a file.
pub fn record(file: &str, contents: &[u8]) {
    let Some(release) = std::env::var_os(RECORD) else {
        return;
    };
    let path = releases().join(release).join(file);
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::File::create_new(&path)
        .and_then(|mut file| file.write_all(contents))
        .unwrap_or_else(|error| panic!("cannot record {}: {error}", path.display()));
}

/// Compares `current` with `file` of every release. A release's `exceptions.txt` lists the breaks that are accepted.
pub fn breaks_of_releases(
    file: &str,
    current: &Interface,
    read: impl Fn(&[u8]) -> Interface,
) -> Vec<String> {
    let mut breaks = Vec::new();
    for release in fs::read_dir(releases()).unwrap() {
        let release = release.unwrap();
        if Some(release.file_name()) == std::env::var_os(RECORD) {
            continue;
        }
        let path = release.path().join(file);
        let recorded = fs::read(&path)
            .unwrap_or_else(|error| panic!("cannot read {}: {error}", path.display()));
        let exceptions = fs::read_to_string(release.path().join("exceptions.txt"));
        let exceptions = exceptions.unwrap_or_default();
        for found in read(&recorded).breaks(current) {
            if !lines(&exceptions).any(|accepted| accepted == found) {
                breaks.push(format!("{}: {found}", release.file_name().display()));
            }
        }
    }
    breaks
}

/// Reads a file that holds [`Interface::to_text`].
pub fn read_text(bytes: &[u8]) -> Interface {
    Interface::parse(std::str::from_utf8(bytes).unwrap())
}

/// Fails with the list of breaks, unless it is empty.
pub fn assert_compatible(breaks: &[String]) {
    assert!(
        breaks.is_empty(),
        "these changes break clients of a release; restore each item or keep an alias \
         (docs/reference/compatibility.md):\n{}",
        breaks.join("\n")
    );
}

/// Records `current` as a text file if requested, then fails if it breaks any release.
pub fn check_text(file: &str, current: &Interface) {
    record(file, current.to_text().as_bytes());
    assert_compatible(&breaks_of_releases(file, current, read_text));
}
