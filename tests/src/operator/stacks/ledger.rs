//! What the stores and their client have logged outside the hosts, and the rules that need only that.

use std::collections::{BTreeMap, HashSet};
use std::fs;
use std::path::{Path, PathBuf};

use super::store::Backing;

/// Refusals in a row that a slow update of the load balancers cannot explain. There are two a second.
const REFUSALS_MAX: usize = 12;

/// The directory of the logs. Power cuts do not affect it.
pub(super) struct Ledger(pub(super) PathBuf);

/// A number of acknowledged records for each slot.
pub(super) type Marks = BTreeMap<String, usize>;

/// What a task has said about itself before its first record.
pub(super) struct Writer {
    pub(super) host: String,
    /// What it has at each directory to which it writes.
    pub(super) places: BTreeMap<String, Backing>,
}

impl Ledger {
    /// Returns the tasks by their IDs.
    pub(super) fn writers(&self) -> BTreeMap<String, Writer> {
        let parse = |line: &String| {
            let mut words = line.split_whitespace();
            let (task, host) = (words.next()?.to_owned(), words.next()?.to_owned());
            let places = words.filter_map(|it| it.split_once('='));
            let places = places
                .map(|(path, it)| (path.to_owned(), Backing::parse(it)))
                .collect();
            Some((task, Writer { host, places }))
        };
        self.lines("tasks").iter().filter_map(parse).collect()
    }

    /// Returns the complete lines of a file: the records of a slot such as "s0.1", or "s0.calls".
    pub(super) fn lines(&self, file: &str) -> Vec<String> {
        let text = read(&self.0.join(file));
        text.split_inclusive('\n')
            .filter_map(|it| it.strip_suffix('\n'))
            .map(str::to_owned)
            .collect()
    }

    pub(super) fn calls(&self, store: &str) -> Vec<String> {
        self.lines(&format!("{store}.calls"))
    }

    /// Returns the current length of each file.
    pub(super) fn marks(&self) -> Marks {
        let files = fs::read_dir(&self.0).into_iter().flatten().flatten();
        let names = files.map(|it| it.file_name().to_string_lossy().into_owned());
        names
            .map(|name| (name.clone(), self.lines(&name).len()))
            .collect()
    }
}

/// Returns the ID of the task that has written a record.
pub(super) fn task_of(record: &str) -> &str {
    record.split_once(' ').map_or(record, |it| it.0)
}

/// Returns a file's text; none if it does not exist.
pub(super) fn read(path: &Path) -> String {
    String::from_utf8_lossy(&fs::read(path).unwrap_or_default()).into_owned()
}

/// Returns the records in a slot's data with which a task went on after another task had written. A
/// first record begins a new run: a restored state may start a task again.
pub(super) fn late_records(data: &str) -> Vec<&str> {
    let (mut seen, mut current) = (HashSet::new(), None);
    let late = data.lines().filter_map(|record| {
        let (task, number) = record.split_once(' ')?;
        (current.replace(task) != Some(task) && !seen.insert(task) && number != "1")
            .then_some(record)
    });
    late.collect()
}

/// Returns the task, if any, that had served and was not yet signalled while clients were refused.
pub(super) fn refusing_task(calls: &[String]) -> Option<&str> {
    let (mut task, mut refusals) = ("", None);
    for line in calls {
        match (line.as_str(), line.strip_prefix("runs ")) {
            ("served", _) => refusals = Some(0),
            ("refused", _) => refusals = refusals.map(|it| it + 1),
            (_, Some(other)) if other != task => (task, refusals) = (other, None),
            (_, Some(_)) if refusals > Some(REFUSALS_MAX) => return Some(task),
            _ => {}
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_is_late_only_after_another_task_has_written() {
        assert!(late_records("\na 1\n\0\0\na 2\n\nb 1\nb 2").is_empty());
        assert_eq!(late_records("a 1\nb 1\na 2\nb 2\nb 3"), ["a 2", "b 2"]);
        assert_eq!(late_records("a 1\nb 1\na 1\na 2\nb 2"), ["b 2"]);
    }

    #[test]
    fn refusals_count_only_between_a_tasks_service_and_its_signal() {
        let refuses = |before: &str, after: &str| {
            let lines = format!("{before},{}{after}", "refused,".repeat(20));
            refusing_task(&Vec::from_iter(lines.split(',').map(str::to_owned))).is_some()
        };
        assert!(refuses("runs a,served", "runs a"));
        assert!(!refuses("runs a,served", "runs b,runs b") && !refuses("served,runs a", "runs a"));
    }
}
