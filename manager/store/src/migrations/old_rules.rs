//! The rules by which earlier releases have applied their entries. A replay must follow them, or an
//! entry would have another effect than it had.

use swarm_proto::network::Driver;
use swarm_proto::v1::{Network, Node, NodeDescription, NodeRole, Service, Task, TaskState};

use super::level_16;
use crate::draft::Draft;
use crate::state::State;

/// Whether a manager runs the first release, which has no levels. Two rules differ then: a task
/// that is ending still prevents the removal of its network, and a change of role invalidates no
/// certificate.
pub(crate) fn has_unversioned_manager(state: &State) -> bool {
    let is_unversioned =
        |it: &NodeDescription| it.feature_level == 0 && !it.engine_version.is_empty();
    state.level <= 1
        && state
            .nodes()
            .filter(|node| node.role() == NodeRole::Manager || node.manager_status.is_some())
            .any(|node| node.description.as_ref().is_some_and(is_unversioned))
}

/// Whether the node may have tasks on the ingress network, which came with level 2.
pub(crate) fn supports_ingress(node: &Node) -> bool {
    node.reported_level().is_some_and(|level| level >= 2)
}

/// Whether an agent has stopped keeping its volume records current, by going back below level 9.
pub(crate) fn ignores_volume_records(description: &NodeDescription) -> bool {
    description.reported_level().is_some_and(|level| level < 9)
}

/// Clears the flags of the rule for data, which a proposal from just before level 16 may have.
pub(crate) fn settle_service_flags(state: &State, service: &mut Service) {
    if state.level >= level_16::LEVEL {
        level_16::clear_flags(service);
    }
}

/// Gives a new task its rule for data. Below level 16, that is its service's.
pub(crate) fn settle_task_flags(state: &State, service: &Service, task: &mut Task) {
    let has_one_rule = state.level >= level_16::LEVEL;
    task.binds_directories = has_one_rule || service.binds_directories;
    task.keeps_data = has_one_rule || service.keeps_data;
}

/// Returns `NetworkAttachment::level`: below level 16, the level that a node needs for the network.
pub(crate) fn attachment_level(state: &State, network: &str) -> u32 {
    match state.network(network) {
        Some(network) if state.level < level_16::LEVEL => level_to_join(network),
        _ => 0,
    }
}

fn level_to_join(network: &Network) -> u32 {
    if network.follows_cluster_encryption() && network.has_tunnel() {
        return 13;
    }
    let is_beyond_ipv4_overlay = network.is(|spec| {
        let pools = spec.ipam.as_ref().map_or(&[][..], |ipam| &ipam.configs);
        spec.ipv6
            || spec.asks_for_encryption()
            || spec.policy.is_some()
            || spec.kind() != Driver::Overlay
            || network.subnets.len() > pools.len().max(1)
            || pools
                .iter()
                .any(|pool| !pool.auxiliary_addresses.is_empty())
    });
    if is_beyond_ipv4_overlay { 6 } else { 0 }
}

/// Copies a network's [`attachment_level`] to its unassigned tasks.
pub(crate) fn update_attachment_levels(draft: &mut Draft, network: &str) {
    let level = attachment_level(&draft.state, network);
    let unassigned: Vec<Task> = draft
        .state
        .tasks_on_network(network)
        .filter(|task| task.state() < TaskState::Assigned)
        .map(|task| Task::clone(task))
        .collect();
    for mut task in unassigned {
        let stale = task
            .networks
            .iter_mut()
            .find(|it| it.network_id == network && it.level != level);
        if let Some(attachment) = stale {
            attachment.level = level;
            task.meta = draft.updated_meta(&task.meta);
            draft.put(task);
        }
    }
}

/// Moves the tasks that use volumes from a removed node to the node that replaces it on the same
/// host, so that their replacements are scheduled where the volumes are. Only a node from before
/// level 9 needs this: a recorded volume is recognized by its identity.
pub(crate) fn move_volume_affinity(draft: &mut Draft, old: &Node, new: &Node) {
    if old.hostname() != new.hostname() || old.volumes_recorded {
        return;
    }
    let state = draft.state.clone();
    for task in state.tasks_on_node(&old.id).filter(|task| task.slot != 0) {
        if task.named_volumes().next().is_some() {
            draft.put(Task {
                meta: draft.updated_meta(&task.meta),
                node_id: new.id.clone(),
                ..Task::clone(task)
            });
        }
    }
}
