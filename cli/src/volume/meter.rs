//! The progress line of a backup or restore.

use std::io::{IsTerminal as _, Write as _};
use std::time::{Duration, Instant};

use crate::output::human::show_bytes;

/// Minimum time between two updates of the line.
const INTERVAL: Duration = Duration::from_millis(200);
/// Moves the cursor to the start of its line, and erases the line.
const ERASE: &str = "\r\u{1b}[2K";

/// Shows progress on standard error if that is a terminal, since standard output may carry the
/// backup. Erases the line when it is dropped.
pub struct Meter {
    verb: &'static str,
    drawn: Option<Instant>,
}

impl Meter {
    pub fn new(verb: &'static str) -> Self {
        Self { verb, drawn: None }
    }

    /// Updates the line. `total` is an estimate, or 0 if it is unknown.
    pub fn show(&mut self, done: u64, total: u64) {
        let mut stderr = std::io::stderr();
        if self.drawn.is_some_and(|at| at.elapsed() < INTERVAL) || !stderr.is_terminal() {
            return;
        }
        self.drawn = Some(Instant::now());
        let of = match done <= total {
            true => format!(" of {}", show_bytes(total)),
            false => String::new(),
        };
        let _ = write!(stderr, "{ERASE}{} {}{of}", self.verb, show_bytes(done));
    }
}

impl Drop for Meter {
    fn drop(&mut self) {
        if self.drawn.is_some() {
            let _ = write!(std::io::stderr(), "{ERASE}");
        }
    }
}
