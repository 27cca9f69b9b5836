//! Access to the record format for the fuzz targets.

use std::collections::BTreeMap;
use std::path::Path;

use swarm_disk::Changes;

use super::LocalError;
use super::batch::WriteBatch;
use super::contents::LocalState;
use super::records::{Checksum, SUM, put_parts, read_all, split_key};
use crate::assignments::state::AssignmentState;

/// The records that a batch adds to an empty store.
pub(crate) fn records(batch: &WriteBatch) -> BTreeMap<Vec<u8>, Vec<u8>> {
    let mut changes = Changes::new();
    for (key, value) in &batch.writes {
        if let Some(value) = value {
            put_parts(&mut changes, key, value);
        }
    }
    let written = changes.into_iter();
    written
        .filter_map(|(key, value)| Some((key, value?)))
        .collect()
}

/// Parses these records as a store, after adding the correct checksum.
pub(crate) fn read(mut records: BTreeMap<Vec<u8>, Vec<u8>>) -> Result<LocalState, LocalError> {
    let name = |key: &[u8]| split_key(key).map(|(name, _)| name);
    records.retain(|key, _| name(key).as_deref() != Some(SUM));
    let mut sum = Checksum::default();
    for (key, value) in &records {
        sum.add(key, value);
    }
    let mut changes = Changes::new();
    put_parts(&mut changes, SUM, &sum.encode());
    records.extend(
        changes
            .into_iter()
            .filter_map(|(key, value)| Some((key, value?))),
    );
    let read = read_all(records.into_iter().map(Ok), Path::new("db"));
    read.map(|(state, _)| state)
}

/// Writes `held` to an empty store and reads it back.
pub(crate) fn reread(held: &AssignmentState) -> Result<LocalState, LocalError> {
    let mut batch = WriteBatch::default();
    batch.assignments(&AssignmentState::default(), held);
    read(records(&batch))
}

/// Whether these records, including their checksum, form a valid store.
pub(crate) fn is_store(records: BTreeMap<Vec<u8>, Vec<u8>>) -> bool {
    read_all(records.into_iter().map(Ok), Path::new("db")).is_ok()
}
