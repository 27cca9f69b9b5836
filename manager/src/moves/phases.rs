//! The transitions of a move. Each function returns the actions of one transaction. Pure.
//!
//! ```text
//!       caught_up, its turn       tasks have ended            verified
//! COPYING ────────────▶ STOPPING ─────────────────▶ FINISHING ─────────▶ COMPLETE
//!    ▲                     │                            │
//!    └─────────────────────┴────────────────────────────┘ a node is down, or no progress
//! ```
//!
//! Every active phase can also lead to FAILED or CANCELLED. Each transaction is conditional on the
//! move's version, so only one of two concurrent transitions is committed.

use std::sync::Arc;

use prost::Message as _;
use swarm_proto::actions::update;
use swarm_proto::v1::move_update::Update;
use swarm_proto::v1::{
    ClusterVolume, MovePhase, Node, NodeState, StoreAction, SupersededCopy, Task, TaskState,
    VolumeBinding, VolumeMove,
};
use swarm_store::State;
use tonic::Status;

use super::plan;
use crate::orchestrator::view::{has_ended, is_live, is_lost, is_shutting_down};
use crate::scheduler::volume_affinity::mounts_volume;
use crate::volumes::record::MOVE_CUT_OFF;

/// Maximum size in bytes of a target's addresses.
pub(crate) const ENDPOINT_MAX: usize = 4096;
/// Maximum number of characters that are kept of a node's error message.
pub(crate) const MESSAGE_MAX: usize = 1000;
/// Number of attempts after which a move fails if it stalls. Each attempt stops its tasks.
pub(super) const ATTEMPTS_MAX: u64 = 5;

/// Applies an update that the node `caller` sends about its `attempt`. A repeated update has no
/// further effect.
///
/// # Errors
/// Fails if the node may not send the update, or not in the present phase or attempt.
pub(crate) fn report(
    state: &State,
    moving: &VolumeMove,
    caller: &str,
    attempt: u64,
    reported: &Update,
) -> Result<Vec<StoreAction>, Status> {
    let source_may_send = matches!(reported, Update::Progress(_) | Update::Failure(_));
    if caller != moving.target && !(caller == moving.source && source_may_send) {
        return Err(Status::permission_denied(format!(
            "this node may not send that update about move {}",
            moving.id
        )));
    }
    if attempt != moving.attempt {
        return Err(Status::aborted(
            "the move was interrupted and has restarted",
        ));
    }
    match (moving.phase(), reported) {
        (MovePhase::Complete, Update::Verified(true)) | (MovePhase::Failed, Update::Failure(_)) => {
            return Ok(Vec::new());
        }
        _ if !moving.is_active() => return Err(Status::aborted("the move has ended")),
        _ => {}
    }
    if let Err(reason) = check_possible(state, moving) {
        return Ok(vec![fail(moving, reason)]);
    }
    let mut next = moving.clone();
    match (moving.phase(), reported) {
        (_, Update::Endpoint(endpoint)) if endpoint.encoded_len() > ENDPOINT_MAX => {
            return Err(Status::invalid_argument(format!(
                "the move's addresses exceed the limit of {ENDPOINT_MAX} bytes"
            )));
        }
        (_, Update::Endpoint(endpoint)) => next.endpoint = Some(endpoint.clone()),
        (_, Update::Progress(progress)) => {
            next.progress = Some(*progress);
            if !moving.awaits_turn() {
                next.message = waiting_message(state, moving).unwrap_or_default();
            }
        }
        (_, Update::Failure(reason)) => {
            let reason: String = reason.chars().take(MESSAGE_MAX).collect();
            let host = state.hostname_of(caller);
            return Ok(vec![fail(moving, format!("node {host}: {reason}"))]);
        }
        (MovePhase::Copying, Update::CaughtUp(true)) => {
            check_nodes(state, moving).map_err(Status::unavailable)?;
            next.caught_up = true;
        }
        (MovePhase::Finishing, Update::Verified(true)) => return Ok(switch(state, moving)),
        (_, Update::Verified(true)) => {
            return Err(Status::failed_precondition(
                "the move cannot complete while tasks may still write to its volumes",
            ));
        }
        (_, Update::CaughtUp(_) | Update::Verified(false)) => {}
    }
    Ok((next != *moving)
        .then(|| update(next))
        .into_iter()
        .collect())
}

/// Cancels an active move. The source's copies remain authoritative.
///
/// # Errors
/// Fails if the move has completed or failed.
pub(crate) fn cancel(moving: &VolumeMove) -> Result<Vec<StoreAction>, Status> {
    match moving.phase() {
        MovePhase::Cancelled => Ok(Vec::new()),
        _ if moving.is_active() => Ok(vec![end(moving, MovePhase::Cancelled, String::new())]),
        _ => Err(Status::failed_precondition(format!(
            "cannot cancel the move of volume {}: it has already ended",
            moving.names()
        ))),
    }
}

/// Returns the leader's transition for an active move, if one is due. `is_stalled` is whether the
/// move has been FINISHING without any progress for too long.
pub(super) fn supervise(
    state: &State,
    moving: &VolumeMove,
    is_stalled: bool,
) -> Option<StoreAction> {
    if let Err(reason) = check_possible(state, moving) {
        return Some(fail(moving, reason));
    }
    match (moving.phase(), waiting_message(state, moving)) {
        // The copy falls behind, so the target must catch up again.
        (MovePhase::Copying, Some(message)) if moving.caught_up => Some(interrupt(moving, message)),
        (MovePhase::Copying, Some(message)) if message != moving.message => {
            Some(update(VolumeMove {
                message,
                ..moving.clone()
            }))
        }
        (MovePhase::Stopping | MovePhase::Finishing, Some(message)) => {
            Some(interrupt(moving, message))
        }
        (MovePhase::Stopping, None) if !is_in_use(state, moving) => Some(update(VolumeMove {
            phase: MovePhase::Finishing.into(),
            ..moving.clone()
        })),
        (MovePhase::Finishing, None) if is_stalled => {
            let cause = "the transfer of the last changes made no progress";
            Some(if moving.attempt + 1 < ATTEMPTS_MAX {
                interrupt(moving, format!("{cause}; trying again"))
            } else {
                fail(moving, format!("{cause}: check the logs of both nodes"))
            })
        }
        _ => None,
    }
}

/// Fails with the reason if the move can never complete.
fn check_possible(state: &State, moving: &VolumeMove) -> Result<(), String> {
    // An epoch is the first log index after a recovery. The nodes may have got further with the
    // move than the recovered state shows.
    if moving.version() < state.epoch() {
        return Err(MOVE_CUT_OFF.to_owned());
    }
    member(state, &moving.source, "source")?;
    let target = member(state, &moving.target, "target")?;
    for moved in &moving.volumes {
        let cause = match state.volume(&moved.id) {
            None => "was removed",
            Some(volume) if volume.missing => "is missing",
            Some(volume) if volume.node_id != moving.source => "is no longer on the source node",
            Some(_) => {
                plan::check_name_is_free(state, &moved.name, target)?;
                continue;
            }
        };
        return Err(format!("volume {} {cause}", moved.name));
    }
    Ok(())
}

/// Returns the move's source or target, unless it will never return under this ID.
fn member<'a>(state: &'a State, id: &str, role: &str) -> Result<&'a Node, String> {
    let Some(node) = state.node(id) else {
        return Err(format!("the {role} node was removed from the cluster"));
    };
    let is = |node: &Node, wanted| node.status.iter().any(|status| status.state() == wanted);
    let host = node.hostname();
    if is(node, NodeState::Disconnected) {
        return Err(format!("node {host} has left the cluster"));
    }
    let is_successor = |other: &Arc<Node>| other.hostname() == host && is(other, NodeState::Ready);
    if is_lost(node) && state.nodes().any(is_successor) {
        return Err(format!(
            "host {host} has joined the cluster as a new node: start the move again"
        ));
    }
    Ok(node)
}

/// Returns the move's message if one of its nodes is down or shutting down.
fn waiting_message(state: &State, moving: &VolumeMove) -> Option<String> {
    let mut nodes = [&moving.source, &moving.target]
        .into_iter()
        .filter_map(|id| state.node(id));
    let host = nodes
        .find(|node| is_lost(node) || is_shutting_down(node))?
        .hostname();
    Some(format!("waiting for node {host}, which is down"))
}

/// Whether a task on the source may still write to the move's volumes.
fn is_in_use(state: &State, moving: &VolumeMove) -> bool {
    let may_run = |task: &&Arc<Task>| task.state() >= TaskState::Assigned && !has_ended(task);
    let mut tasks = state.tasks_on_node(&moving.source).filter(may_run);
    tasks.any(|task| is_user(state, moving, task))
}

/// Whether a task mounts one of the move's volumes.
pub(super) fn is_user(state: &State, moving: &VolumeMove, task: &Task) -> bool {
    volumes(state, moving).any(|volume| mounts_volume(state, task, volume))
}

/// Checks that the source and the target can finish the move at present.
pub(super) fn check_nodes(state: &State, moving: &VolumeMove) -> Result<(), String> {
    [&moving.source, &moving.target]
        .into_iter()
        .filter_map(|id| state.node(id))
        .try_for_each(|node| plan::check_node(node))
}

/// Enters STOPPING, and binds the slots of the tasks that will stop, so that they all follow.
pub(super) fn stop_tasks(state: &State, moving: &VolumeMove) -> Vec<StoreAction> {
    if let Err(reason) = plan::recheck(state, moving) {
        return vec![fail(moving, reason)];
    }
    let mut actions = vec![update(VolumeMove {
        phase: MovePhase::Stopping.into(),
        message: String::new(),
        ..moving.clone()
    })];
    for volume in volumes(state, moving) {
        let mut bound = volume.clone();
        for task in state.tasks_on_node(&moving.source) {
            let (service, slot) = (task.service_name(), task.slot);
            if is_live(task)
                && slot != 0
                && mounts_volume(state, task, volume)
                && !bound.is_bound_to(service, slot)
                && !state
                    .volumes_named(volume.name())
                    .any(|one| one.is_bound_to(service, slot))
            {
                bound.bindings.push(VolumeBinding {
                    service_name: service.to_owned(),
                    slot,
                    service_id: task.service_id.clone(),
                    ..VolumeBinding::default()
                });
            }
        }
        if bound.bindings.len() > volume.bindings.len() {
            actions.push(update(bound));
        }
    }
    actions
}

/// Makes the target's copies authoritative, and completes the move.
fn switch(state: &State, moving: &VolumeMove) -> Vec<StoreAction> {
    let records = volumes(state, moving).map(|volume| {
        let mut superseded = volume.superseded.clone();
        superseded.retain(|copy| copy.node_id != moving.source && copy.node_id != moving.target);
        superseded.push(SupersededCopy {
            node_id: moving.source.clone(),
            hostname: volume.hostname.clone(),
            generation: volume.generation,
            size_bytes: volume.details.as_ref().and_then(|one| one.size_bytes),
            // The node reports the rest.
            ..SupersededCopy::default()
        });
        // A global service's slot is its node, so it cannot follow.
        let mut bindings = volume.bindings.clone();
        bindings.retain(|binding| binding.slot != 0);
        update(ClusterVolume {
            node_id: moving.target.clone(),
            hostname: state.hostname_of(&moving.target).to_owned(),
            generation: volume.generation.saturating_add(1),
            epoch: state.epoch(),
            superseded,
            bindings,
            ..volume.clone()
        })
    });
    let completed = end(moving, MovePhase::Complete, String::new());
    records.chain([completed]).collect()
}

/// Returns to COPYING, so that the tasks run on the source again. They may then write, so the new
/// attempt invalidates whatever the target has verified.
fn interrupt(moving: &VolumeMove, message: String) -> StoreAction {
    update(VolumeMove {
        phase: MovePhase::Copying.into(),
        attempt: moving.attempt + 1,
        caught_up: false,
        endpoint: None,
        message,
        ..moving.clone()
    })
}

fn fail(moving: &VolumeMove, reason: String) -> StoreAction {
    end(moving, MovePhase::Failed, reason)
}

fn end(moving: &VolumeMove, phase: MovePhase, message: String) -> StoreAction {
    update(VolumeMove {
        phase: phase.into(),
        endpoint: None,
        message,
        ..moving.clone()
    })
}

fn volumes<'a>(
    state: &'a State,
    moving: &'a VolumeMove,
) -> impl Iterator<Item = &'a ClusterVolume> {
    moving
        .volumes
        .iter()
        .filter_map(|moved| Some(&**state.volume(&moved.id)?))
}
