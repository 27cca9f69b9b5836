//! Moves tasks off nodes that are draining, shutting down or overloaded, and takes tasks on down
//! nodes out of load balancing.
//!
//! A task itself never moves: its slot gets a new task, as in an update and with the same
//! parallelism and failure action.

use swarm_proto::task_model::Phase;
use swarm_proto::v1::Task;

use super::budget;
use super::node_down::excused_until;
use super::slot::{Pass, Slot};
use super::view::{changed, has_no_place, is_lost, is_serving, on_departing_node};
use crate::timing::ABANDON_AFTER;

/// Starts as many moves as the service's parallelism allows.
pub(crate) fn decide<'a>(pass: &mut Pass<'a>, slots: &[Slot<'a>]) {
    if !slots.iter().any(|slot| slot.moves) {
        return;
    }
    follow_tasks(pass);
    // Cancel a rebalancing move if all its replacement tasks failed; the old task keeps running.
    for slot in slots
        .iter()
        .filter(|slot| slot.moves && slot.clean.is_none() && !slot.touched)
    {
        if let Some(task) = slot
            .dirty
            .filter(|task| task.moving && pass.has_given_up(slot))
        {
            pass.decision
                .push(vec![changed(task, |task| task.moving = false)]);
        }
    }
    let mut moving = slots
        .iter()
        .filter(|slot| slot.moves)
        .flat_map(|slot| slot.dirty);
    let overlaps = moving.all(|task| pass.move_overlaps(task));
    let obstacles = budget::obstacles(pass, slots, |pass, slot| {
        if overlaps {
            return slot.has_old_and_new();
        }
        // The parallelism limits how many replicas may be unavailable, for whatever reason.
        slot.is_in_progress() || !slot.may_start || budget::is_on_probation(pass, slot)
    });
    let at_once = if obstacles.is_paused {
        0
    } else {
        budget::remaining(&pass.service.rollout_config(), obstacles.busy + pass.begun)
    };
    let due = slots.iter().filter(|slot| {
        slot.moves && slot.clean.is_none() && !slot.touched && !pass.has_given_up(slot)
    });
    // A host that shuts down waits for one task after another only if that keeps replicas serving.
    let hurries = overlaps
        || obstacles.is_paused
        || slots
            .iter()
            .flat_map(|slot| slot.clean)
            .any(|task| has_no_place(task));
    let (urgent, others): (Vec<_>, Vec<_>) = due.partition(|slot| {
        let departs = slot
            .dirty
            .is_some_and(|task| on_departing_node(pass.state, task));
        // A failed replacement is tried again, since only that can end a pause.
        (hurries && departs) || pass.failed_beside(slot).is_some()
    });
    for slot in urgent.into_iter().chain(others.into_iter().take(at_once)) {
        pass.renew(slot);
    }
}

/// Takes tasks that keep their slot on a down node out of load balancing, and puts them back when
/// the node returns. If the service has no other serving task, they stay in load balancing: the
/// node may have lost contact only with the managers and still be serving.
pub(crate) fn sideline(pass: &mut Pass<'_>, slots: &[Slot<'_>]) {
    let (state, now) = (pass.state, pass.now);
    let down_node = |task: &Task| state.node(&task.node_id).filter(|node| is_lost(node));
    let mut on_up_nodes = slots
        .iter()
        .flat_map(|slot| slot.clean.into_iter().chain(slot.dirty))
        .filter(|task| is_serving(task) && down_node(task).is_none());
    let others_serve =
        on_up_nodes.any(|task| task.phase() != Phase::StandIn || pass.takes_traffic(task));
    // An update or a move may have begun to replace a task since its slot was reconciled.
    let replaced = pass.decision.touched();
    for task in slots
        .iter()
        .filter(|slot| !slot.touched)
        .filter_map(|slot| slot.stranded.or(slot.clean).or(slot.dirty))
        .filter(|task| !replaced.contains(&task.id))
    {
        let node = down_node(task);
        let sidelined = match node.map(|node| excused_until(node, task)) {
            None => false,
            Some(until) if until > now => {
                pass.decision.wake(until);
                false
            }
            Some(_) => {
                follow_tasks(pass);
                others_serve
            }
        };
        let is_abandoned = sidelined
            && task.phase() == Phase::Stranded
            && node.is_some_and(|node| pass.has_waited(node, ABANDON_AFTER));
        if task.is_sidelined() != sidelined || is_abandoned {
            pass.decision.push(vec![changed(task, |task| {
                task.sideline(sidelined);
                if is_abandoned {
                    task.abandon();
                }
            })]);
        }
    }
}

/// Requests a new decision whenever one of the service's own tasks changes.
fn follow_tasks(pass: &mut Pass<'_>) {
    pass.decision.waits_for.push(pass.service.name().to_owned());
}
