//! The service label with which `swarm import` sends each slot to the data that it had in Docker.
//!
//! A slot is bound to a volume only when a task mounts it. Until then the label stands in for the
//! binding, so that the slot waits for its node instead of starting empty on another. For a slot
//! without volumes, the label is only a preference.

use swarm_proto::v1::Task;

use crate::scheduler::HashMap;

/// The label. Its value is a list such as "1=NODE_ID,2=NODE_ID".
pub(in crate::scheduler) const SLOT_NODES: &str = "swarm.slot-nodes";

/// Returns the node ID for each slot of the task's service. Skips invalid entries.
pub(in crate::scheduler) fn of(task: &Task) -> HashMap<u64, String> {
    let label = task
        .service_annotations
        .as_ref()
        .and_then(|it| it.labels.get(SLOT_NODES));
    let entries = label.into_iter().flat_map(|list| list.split(','));
    let nodes = entries.filter_map(|entry| {
        let (slot, node_id) = entry.split_once('=')?;
        Some((slot.parse().ok()?, node_id.to_owned()))
    });
    nodes.collect()
}
