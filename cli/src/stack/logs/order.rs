//! Orders log entries by their time. No I/O.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use tokio::time::Instant;

use crate::logs::json::first_word;
use crate::terminal::Chunk;

/// How long a followed line waits for earlier lines from other nodes.
pub const HOLD: Duration = Duration::from_millis(250);
/// Maximum total size of the lines that wait, in bytes.
const HELD_MAX: usize = 16 << 20;

/// An entry of a service's log.
pub struct Entry {
    /// The name of the service.
    pub service: String,
    /// The entry as the daemon has sent it.
    pub chunk: Chunk,
    time: String,
    task: String,
}

impl Entry {
    pub fn new(service: &str, chunk: Chunk) -> Self {
        let (time, rest) = first_word(&chunk.data);
        let (task, _) = first_word(rest);
        Self {
            service: service.to_owned(),
            chunk,
            time,
            task,
        }
    }

    /// Returns the time in UTC. It has a fixed width, so it sorts as text.
    pub fn time(&self) -> &str {
        &self.time
    }
}

/// The time of the latest line that was printed of each task.
#[derive(Default)]
pub struct Printed(HashMap<String, String>);

impl Printed {
    pub fn add(&mut self, entry: &Entry) {
        let latest = self.0.entry(entry.task.clone()).or_default();
        if entry.time > *latest {
            latest.clone_from(&entry.time);
        }
    }

    /// Returns whether the entry is no newer than what was printed of its task.
    pub fn has(&self, entry: &Entry) -> bool {
        self.0.get(&entry.task).is_some_and(|it| entry.time <= *it)
    }
}

/// Holds each entry for at most [`HOLD`], and releases the entries in the order of their times.
#[derive(Default)]
pub struct Window {
    /// The entries, by their time and their number.
    entries: BTreeMap<(String, u64), Entry>,
    /// When each entry is due, by its number.
    deadlines: BTreeMap<u64, Instant>,
    count: u64,
    bytes: usize,
}

impl Window {
    pub fn push(&mut self, entry: Entry, now: Instant) {
        self.count += 1;
        self.bytes += entry.chunk.data.len();
        self.deadlines.insert(self.count, now + HOLD);
        self.entries.insert((entry.time.clone(), self.count), entry);
    }

    /// Returns when the next entry is due.
    pub fn due(&self) -> Option<Instant> {
        self.deadlines.values().next().copied()
    }

    /// Removes the earliest entry if any entry is due, or if the window is full.
    pub fn pop(&mut self, now: Instant) -> Option<Entry> {
        if self.due()? > now && self.bytes <= HELD_MAX {
            return None;
        }
        let ((_, number), entry) = self.entries.pop_first()?;
        self.deadlines.remove(&number);
        self.bytes -= entry.chunk.data.len();
        Some(entry)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(line: &'static str) -> Entry {
        let chunk = Chunk {
            stderr: false,
            data: line.into(),
        };
        Entry::new("web", chunk)
    }

    #[test]
    fn a_line_that_arrives_late_overtakes_those_that_wait() {
        let (start, mut window) = (Instant::now(), Window::default());
        window.push(entry("2 a x"), start);
        window.push(entry("3 a x"), start + HOLD / 2);
        window.push(entry("1 b x"), start + HOLD / 2);
        assert!(window.pop(start + HOLD / 2).is_none());
        let due = std::iter::from_fn(|| window.pop(start + HOLD));
        assert_eq!(Vec::from_iter(due.map(|it| it.time)), ["1", "2"]);
        assert_eq!(window.due(), Some(start + HOLD / 2 + HOLD));
    }

    #[test]
    fn only_the_earlier_lines_of_the_same_task_count_as_printed() {
        let mut printed = Printed::default();
        printed.add(&entry("2 a x"));
        let has = ["1 a x", "2 a x", "3 a x", "1 b x"].map(|it| printed.has(&entry(it)));
        assert_eq!(has, [true, true, false, false]);
    }
}
