//! The transient status line on standard error, which shows that a silent command is still at work.
//!
//! It appears only on a terminal, and all other output erases it first.

use std::io::{IsTerminal as _, Write as _};
use std::pin::pin;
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

static IS_DRAWN: AtomicBool = AtomicBool::new(false);
static SILENT_TICKS: AtomicU32 = AtomicU32::new(0);

/// Awaits `work`. Whenever it prints nothing for a while, shows `label` and the elapsed time.
pub async fn during<T>(label: &str, work: impl Future<Output = T>) -> T {
    if !std::io::stderr().is_terminal() {
        return work.await;
    }
    let (started, mut work) = (Instant::now(), pin!(work));
    let mut ticks = tokio::time::interval_at(started + TICK, TICK);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            done = &mut work => {
                erase();
                return done;
            }
            _ = ticks.tick() => {
                if SILENT_TICKS.fetch_add(1, Ordering::Relaxed) + 1 >= SILENT_TICKS_MAX {
                    draw(&format!("{label} ({}s)", started.elapsed().as_secs()));
                }
            }
        }
    }
}

/// Shows a measure of progress in place of the elapsed time.
pub fn show(text: &str) {
    SILENT_TICKS.store(0, Ordering::Relaxed);
    if std::io::stderr().is_terminal() {
        draw(text);
    }
}

/// Erases the line. Call it before any other output.
pub fn erase() {
    SILENT_TICKS.store(0, Ordering::Relaxed);
    if IS_DRAWN.swap(false, Ordering::Relaxed) {
        let _ = std::io::stderr().write_all(ERASE.as_bytes());
    }
}

fn draw(text: &str) {
    IS_DRAWN.store(true, Ordering::Relaxed);
    let _ = std::io::stderr().write_all(format!("{ERASE}{text}").as_bytes());
}
