//! Converts the records of volumes that earlier releases have stored.

use swarm_proto::v1::Volume;

/// Returns the record with the owners that a release without record files has assigned since it was
/// written. Such a release changes only the index, and drops the identity.
pub(super) fn with_indexed_owners(record: &Volume, indexed: &Volume) -> Option<Volume> {
    (indexed.identity.is_empty() && indexed.ownership != record.ownership).then(|| Volume {
        ownership: indexed.ownership.clone(),
        ..record.clone()
    })
}
