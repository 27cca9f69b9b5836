//! The deadline at which a shim stops its container, unless the agent keeps moving it.
//!
//! The deadline is in a file, so that renewing it needs nothing from the shim, and it outlasts a
//! restart of `swarmd`. It is a time of `CLOCK_BOOTTIME`, which also advances while the host sleeps.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};

/// The state of a container's fence.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Fence {
    /// The container had no deadline when it started, or its shim is from an earlier release or has ended.
    #[default]
    Absent,
    /// The shim watches the deadline.
    Armed,
    /// The shim has stopped the container.
    Tripped,
}

/// When a shim stops its container.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Deadline {
    /// The time from now until the stop signal. SIGKILL follows after the stop grace period.
    pub left: Duration,
    /// The least notice with which the deadline is ever brought forward.
    pub notice: Duration,
}

pub(crate) fn now() -> Duration {
    clock_gettime(ClockId::Boottime)
        .try_into()
        .unwrap_or_default()
}

/// Returns the file for the container with this run directory, which may not exist yet.
pub(crate) fn path(run_dir: &Path) -> PathBuf {
    run_dir.with_extension("deadline")
}

/// Writes in place, which needs no space, and keeps the file that the shim has open.
pub(crate) fn write(path: &Path, deadline: Deadline) -> io::Result<()> {
    let millis = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
    let words = [now().saturating_add(deadline.left), deadline.notice];
    let file = File::options()
        .create(true)
        .truncate(false)
        .write(true)
        .open(path)?;
    file.write_all_at(words.map(|it| millis(it).to_ne_bytes()).as_flattened(), 0)
}

/// Returns the time of the deadline, and its notice.
pub(crate) fn read(file: &File) -> io::Result<[Duration; 2]> {
    let mut words = [[0; 8]; 2];
    file.read_exact_at(words.as_flattened_mut(), 0)?;
    Ok(words.map(|word| Duration::from_millis(u64::from_ne_bytes(word))))
}

pub(crate) fn remove(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    }
}
