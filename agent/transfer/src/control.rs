//! Lets another thread watch and stop a copy within one node.

use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// The state that a [`copy`](crate::copy()) or a [`clone_tree`](crate::clone_tree) shares with its caller.
#[derive(Debug, Default)]
pub struct Control {
    work: AtomicU64,
    is_stopped: AtomicBool,
}

impl Control {
    /// Makes the copy fail soon, and any later one that uses this value.
    pub fn stop(&self) {
        self.is_stopped.store(true, Ordering::Relaxed);
    }

    /// Returns roughly the bytes that have been copied. It also grows while files are compared.
    pub fn work(&self) -> u64 {
        self.work.load(Ordering::Relaxed)
    }

    /// Counts work. Fails if the copy must stop.
    pub(crate) fn advance(&self, bytes: u64) -> io::Result<()> {
        self.work.fetch_add(bytes, Ordering::Relaxed);
        if self.is_stopped.load(Ordering::Relaxed) {
            Err(io::Error::other("the copy was stopped"))
        } else {
            Ok(())
        }
    }
}
