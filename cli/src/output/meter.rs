//! The progress line of a transfer.

use std::io::{self, Read, Seek, SeekFrom, Write};
use std::time::{Duration, Instant};

use super::activity;
use super::human::show_bytes;

/// Minimum time before the first update of the line, and between two updates.
const INTERVAL: Duration = Duration::from_millis(200);

/// Shows progress on standard error, since standard output may carry the data. Erases the line
/// when it is dropped.
pub struct Meter {
    verb: &'static str,
    updated: Instant,
}

impl Meter {
    /// Creates a meter whose line starts with `verb`, such as "Copied".
    pub fn new(verb: &'static str) -> Self {
        let updated = Instant::now();
        Self { verb, updated }
    }

    /// Updates the line. `total` is an estimate, or 0 if it is unknown.
    pub fn show(&mut self, done: u64, total: u64) {
        if self.updated.elapsed() < INTERVAL {
            return;
        }
        self.updated = Instant::now();
        let of = if done <= total {
            format!(" of {}", show_bytes(total))
        } else {
            String::new()
        };
        activity::show(&format!("{} {}{of}", self.verb, show_bytes(done)));
    }
}

impl Drop for Meter {
    fn drop(&mut self) {
        activity::erase();
    }
}

/// A reader or writer that shows how many bytes have passed.
pub struct Metered<T> {
    inner: T,
    meter: Option<Meter>,
    done: u64,
}

impl<T> Metered<T> {
    /// Wraps `inner`. Shows nothing if `quiet` is set.
    pub fn new(inner: T, verb: &'static str, quiet: bool) -> Self {
        Self {
            inner,
            meter: (!quiet).then(|| Meter::new(verb)),
            done: 0,
        }
    }

    fn count(&mut self, bytes: usize) {
        self.done += bytes as u64;
        if let Some(meter) = &mut self.meter {
            meter.show(self.done, 0);
        }
    }
}

impl<T: Read> Read for Metered<T> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.inner.read(buffer).inspect(|bytes| self.count(*bytes))
    }
}

impl<T: Seek> Seek for Metered<T> {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        self.inner.seek(to)
    }
}

impl<T: Write> Write for Metered<T> {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        self.inner.write(data).inspect(|bytes| self.count(*bytes))
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}
