//! Shows on standard error that a silent command is still at work.
//!
//! A terminal gets a transient line, which all other output erases first. A file or a pipe gets an
//! occasional plain line.

use std::io::{IsTerminal as _, Write as _};
use std::pin::pin;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use tokio::time::{Instant, MissedTickBehavior};

/// Moves the cursor to the start of its line, and erases the line.
const ERASE: &str = "\r\u{1b}[2K";
/// Interval between two updates of the elapsed time.
const TICK: Duration = Duration::from_millis(500);
/// Number of ticks without output after which the line appears: two seconds. Ticks are
/// counted instead of time, so that the time at a prompt does not count.
const SILENT_TICKS_MAX: u32 = 4;
/// Number of ticks without output after which the first plain lines appear: 5 and 15 seconds.
const FIRST_PLAIN_TICKS: [u32; 2] = [10, 30];
/// Number of ticks between the later plain lines: 30 seconds.
const PLAIN_TICKS: u32 = 60;

static IS_DRAWN: AtomicBool = AtomicBool::new(false);
static SILENT_TICKS: AtomicU32 = AtomicU32::new(0);
/// Number of [`hidden`] calls in progress.
static HIDING: AtomicU32 = AtomicU32::new(0);
/// The latest measure of progress, for the next plain line.
static MEASURE: Mutex<Option<String>> = Mutex::new(None);

/// What a silent command is doing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Activity {
    /// A wait that only a terminal shows, because scripts expect Docker's empty standard error.
    Wait(&'static str),
    /// An operation that is expected to take long. A log shows it too.
    Operation(&'static str),
}

/// Awaits `work`. Whenever it prints nothing for a while, shows the activity and the elapsed time.
pub async fn during<T>(activity: Activity, work: impl Future<Output = T>) -> T {
    let is_terminal = std::io::stderr().is_terminal();
    let label = match activity {
        Activity::Wait(_) if !is_terminal => return work.await,
        Activity::Wait(label) | Activity::Operation(label) => label,
    };
    let (started, mut work) = (Instant::now(), pin!(work));
    let mut ticks = tokio::time::interval_at(started + TICK, TICK);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            done = &mut work => {
                erase();
                return done;
            }
            _ = ticks.tick() => {}
        }
        if HIDING.load(Ordering::Relaxed) > 0 {
            continue;
        }
        let silent = SILENT_TICKS.fetch_add(1, Ordering::Relaxed) + 1;
        let seconds = started.elapsed().as_secs();
        if is_terminal && silent >= SILENT_TICKS_MAX {
            draw(&format!("{label} ({seconds}s)"));
        } else if !is_terminal && is_plain_line_due(silent) {
            let text = swap_measure(None).unwrap_or_else(|| label.to_owned());
            let line = format!("{} ({seconds}s)\n", swarm_text::escape(&text));
            let _ = std::io::stderr().write_all(line.as_bytes());
        }
    }
}

/// Awaits `work` without showing the activity, because another program may use the terminal.
pub async fn hidden<T>(work: impl Future<Output = T>) -> T {
    struct Guard;
    impl Drop for Guard {
        fn drop(&mut self) {
            HIDING.fetch_sub(1, Ordering::Relaxed);
        }
    }
    erase();
    HIDING.fetch_add(1, Ordering::Relaxed);
    let _guard = Guard;
    work.await
}

fn is_plain_line_due(silent_ticks: u32) -> bool {
    FIRST_PLAIN_TICKS.contains(&silent_ticks) || silent_ticks.is_multiple_of(PLAIN_TICKS)
}

/// Shows a measure of progress in place of the activity's label.
pub fn show(text: &str) {
    if std::io::stderr().is_terminal() {
        SILENT_TICKS.store(0, Ordering::Relaxed);
        draw(&swarm_text::escape(text));
    } else {
        swap_measure(Some(text.to_owned()));
    }
}

/// Erases the line. Call it before any other output.
pub fn erase() {
    SILENT_TICKS.store(0, Ordering::Relaxed);
    swap_measure(None);
    if IS_DRAWN.swap(false, Ordering::Relaxed) {
        let _ = std::io::stderr().write_all(ERASE.as_bytes());
    }
}

fn swap_measure(text: Option<String>) -> Option<String> {
    std::mem::replace(&mut *MEASURE.lock().ok()?, text)
}

fn draw(text: &str) {
    IS_DRAWN.store(true, Ordering::Relaxed);
    let _ = std::io::stderr().write_all(format!("{ERASE}{text}").as_bytes());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plain_lines_become_rarer() {
        let due = (1..=200).filter(|ticks| is_plain_line_due(*ticks));
        let seconds: Vec<_> = due.map(|ticks| (TICK * ticks).as_secs()).collect();
        assert_eq!(seconds, [5, 15, 30, 60, 90]);
    }
}
