//! The event that ends a prune request.

use swarm_engine::{Containers, EventKind};

/// Emits the "prune" event for a type of object, with the number of bytes reclaimed.
pub fn emit_prune(handle: &Containers, kind: EventKind, reclaimed: u64) {
    let attributes = [("reclaimed".to_owned(), reclaimed.to_string())];
    handle.emit(kind, "prune", "", attributes.into());
}
