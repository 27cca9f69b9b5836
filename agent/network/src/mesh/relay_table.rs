//! Tracks the relay table, and remembers across a restart of `swarmd` that there was one.

use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Instant;

use crate::NetworkView;
use crate::timing::RELAY_TABLE_TIMEOUT;

/// The relay table that the encrypted mesh follows.
#[derive(Debug)]
pub struct RelayTable {
    current: Option<Arc<NetworkView>>,
    /// A file that exists while there is a table.
    marker: PathBuf,
    /// Whether the previous process had a table, and this one has not received it yet.
    is_missing: bool,
    deadline: Option<Instant>,
}

impl RelayTable {
    pub fn open(marker: PathBuf) -> Self {
        Self {
            current: None,
            is_missing: marker.exists(),
            marker,
            deadline: None,
        }
    }

    /// Limits the wait for the table, which the managers may have withdrawn during the restart.
    pub fn start_deadline(&mut self) {
        self.deadline
            .get_or_insert(Instant::now() + RELAY_TABLE_TIMEOUT);
    }

    /// Whether the tunnels of the previous process must stay, because its table is still expected.
    pub fn is_awaited(&self) -> bool {
        self.is_missing && self.deadline.is_none_or(|at| Instant::now() < at)
    }

    /// Records the table. Returns true if it has changed.
    pub fn set(&mut self, table: &Arc<NetworkView>) -> bool {
        self.is_missing = false;
        let old = self.current.replace(Arc::clone(table));
        if old.is_none() {
            // Without the marker, a restart only interrupts the relayed traffic.
            let _ = fs::write(&self.marker, "");
        }
        old.is_none_or(|old| !Arc::ptr_eq(&old, table))
    }

    pub fn clear(&mut self) {
        (self.current, self.is_missing) = (None, false);
        let _ = fs::remove_file(&self.marker);
    }
}
