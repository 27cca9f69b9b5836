//! Waits for tasks to leave their nodes during a drain or a rebalance, and explains what holds them.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use swarm_proto::names::task_short_name;
use swarm_proto::task_model::{fills_slot, is_serving};
use swarm_proto::task_state::{self, is_terminal};
use swarm_proto::v1::{
    Cause, ClusterVolume, ListTasksRequest, Node, NodeAvailability, NodeState, ObjectKind,
    ServiceAssessment, Task, TaskState, VolumeScope,
};

use super::halts;
use super::members::Absences;
use crate::daemon::Daemon;
use crate::failure::{Failure, Result};
use crate::judge::{self, Judge, Slots};
use crate::tasks::created;
use crate::volume::inventory::{self, Inventory};

/// A node that is being drained.
pub struct Drained<'a> {
    pub node_id: &'a str,
    /// The last lines of the error if tasks stay because of their volumes.
    pub advice: Vec<String>,
}

/// A task that has not left its node yet, or whose replacement is not running yet.
struct Departure<'a> {
    old: &'a Task,
    new: Option<&'a Task>,
    /// What the departure waits for.
    text: String,
}

impl Departure<'_> {
    /// Returns the scheduler's error if no node can run the replacement.
    fn obstacle(&self) -> Option<&str> {
        let status = self.new?.status.as_ref()?;
        (status.state() < TaskState::Assigned && !status.err.is_empty()).then_some(&status.err)
    }

    fn line(&self) -> String {
        format!("{}: {}", task_short_name(self.old), self.text)
    }

    /// Returns the names of the volumes that tie the task to `node`, and that are not moving.
    fn volumes(&self, node: &Node, records: &Inventory) -> Vec<String> {
        let task = self.old;
        let names = task
            .recorded_mounts()
            .filter_map(|mount| task.volume_name_on(mount, node));
        let is_held = |name: &String| {
            if !node.volumes_recorded && !name.starts_with('/') {
                // Without records, only the scheduler knows whether volumes are the obstacle.
                return self
                    .new
                    .is_some_and(|new| new.diagnosis().cause().is_volume_affinity());
            }
            records.volumes.iter().any(|volume: &ClusterVolume| {
                (volume.name(), volume.scope()) == (name.as_str(), VolumeScope::Local)
                    && volume.is_bound_to(task.service_name(), task.slot)
                    && records.move_of(volume).is_none()
            })
        };
        let kept = records.volumes.iter();
        let kept = kept.filter(|it| it.node_id == node.id && task.kept_path(it).is_some());
        let kept = kept.map(|it| it.name().to_owned());
        names.chain(kept).filter(is_held).collect()
    }
}

/// Waits until the tasks for which `leaves` returns true have stopped and their replacements are
/// running. Prints the progress of each task, and returns the slots for the judge.
///
/// With `drained`, fails once no task can make progress and volumes, failures or a paused update
/// hold at least one, or if another command ends the drain.
pub async fn wait_until_gone(
    daemon: &Daemon,
    leaves: impl Fn(&Task) -> bool,
    drained: Option<&Drained<'_>>,
) -> Result<Slots> {
    let judge = Judge::of_restart(daemon);
    // The history may no longer have a task when its replacement is judged.
    let replaced = RefCell::new(BTreeSet::new());
    let absences = RefCell::new(Absences::default());
    let check = async || {
        let all = ListTasksRequest {
            with_one_offs: true,
            ..Default::default()
        };
        let tasks = daemon.tasks(all).await?;
        let nodes = daemon.nodes(Default::default()).await?;
        let mut waiting = departures(&tasks, &nodes, &leaves);
        let id = drained.map(|drained| drained.node_id);
        let node = nodes.iter().find(|node| Some(node.id.as_str()) == id);
        let mut recheck = None;
        let replicas = Vec::from_iter(
            tasks
                .iter()
                .filter(|it| leaves(it) && it.slot > 0 && it.run == 0 && !it.is_one_off()),
        );
        let has_successor = |old: &&&Task| {
            tasks
                .iter()
                .any(|new| succeeds(new, old) && created(new) > created(old))
        };
        replaced.borrow_mut().extend(
            replicas
                .iter()
                .filter(has_successor)
                .map(|it| (it.service_name().to_owned(), it.slot)),
        );
        if !waiting.is_empty() {
            node.map_or(Ok(()), check_still_drained)?;
            let assessed = assess_beside(&judge, &replicas).await?;
            let failed = Vec::from_iter(assessed.iter().flat_map(|it| it.failed_task_ids.clone()));
            let services = daemon.services(Default::default()).await?;
            let mut halted: Vec<_> = services
                .iter()
                .flat_map(|service| halts::find(service, &tasks, &failed, &leaves))
                .collect();
            absences.borrow_mut().update(&assessed, Instant::now());
            recheck = note_absences(&absences.borrow(), &mut waiting, &mut halted);
            check_halted(&halted, &tasks, &nodes, &leaves, drained.is_some())?;
        }
        if let Some((drained, node)) = drained.zip(node).filter(|_| are_stuck(&waiting)) {
            check_volumes(daemon, &waiting, node, drained).await?;
        }
        Ok((waiting.iter().map(Departure::line).collect(), recheck))
    };
    daemon
        .follow_timed(
            &[ObjectKind::Task, ObjectKind::Node, ObjectKind::Service],
            false,
            check,
        )
        .await?;
    Ok(replaced.take())
}

/// Fails if volumes or bound directories keep some of the `waiting` tasks on the drained node.
async fn check_volumes(
    daemon: &Daemon,
    waiting: &[Departure<'_>],
    node: &Node,
    drained: &Drained<'_>,
) -> Result {
    let records = if node.volumes_recorded || waiting.iter().any(|it| it.old.binds_directories) {
        Inventory::fetch(daemon, inventory::on_node(&node.id)).await?
    } else {
        Inventory::default()
    };
    let Some(mut lines) = held_by_volumes(waiting, node, &records) else {
        return Ok(());
    };
    let held = Vec::from_iter(waiting.iter().map(|it| it.volumes(node, &records)));
    let directories = records
        .volumes
        .iter()
        .filter(|it| it.is_directory() && held.iter().flatten().any(|name| name == it.name()));
    lines.extend(
        directories.map(|it| format!("A bind mount does not move: {}.", it.release_advice())),
    );
    if held
        .iter()
        .any(|names| !names.is_empty() && !names.iter().any(|it| it.starts_with('/')))
    {
        lines.extend_from_slice(&drained.advice);
    }
    Err(Failure::Lines(lines))
}

fn check_still_drained(node: &Node) -> Result {
    if node.availability() == NodeAvailability::Drain {
        return Ok(());
    }
    Err(format!("another command has ended the drain of {}", node.hostname()).into())
}

/// Says which departures wait for a member, and adds those that have waited too long to `halted`.
/// Returns the time until the next of them has.
fn note_absences<'a>(
    absences: &Absences,
    waiting: &mut [Departure<'a>],
    halted: &mut Vec<(&'a Task, String)>,
) -> Option<Duration> {
    let (now, mut times) = (Instant::now(), Vec::new());
    for departure in waiting.iter_mut().filter(|it| it.obstacle().is_none()) {
        let Some(wait) = absences.wait_of(departure.old, departure.new, now) else {
            continue;
        };
        if !wait.left.is_zero() {
            times.push(wait.left);
        } else if halted.iter().all(|(old, _)| old.id != departure.old.id) {
            halted.push((departure.old, wait.text.clone()));
        }
        departure.text = wait.text;
    }
    times.into_iter().min()
}

/// Assesses the services of the `leaving` tasks, without these tasks.
async fn assess_beside(judge: &Judge<'_>, leaving: &[&Task]) -> Result<Vec<ServiceAssessment>> {
    let mut services = BTreeMap::new();
    for task in leaving {
        let service = services
            .entry(&task.service_id)
            .or_insert_with(|| judge::whole(&task.service_id));
        service.replaced_task_ids.push(task.id.clone());
    }
    let response = judge.ask(&Vec::from_iter(services.into_values())).await?;
    Ok(response.services)
}

/// Whether `new` is another replica in the slot of `old`.
fn succeeds(new: &Task, old: &Task) -> bool {
    new.id != old.id
        && old.slot > 0
        && !old.is_one_off()
        && !new.is_one_off()
        && (&new.service_id, new.slot) == (&old.service_id, old.slot)
}

/// Fails if some tasks are `halted` and no other can make progress.
fn check_halted(
    halted: &[(&Task, String)],
    tasks: &[Task],
    nodes: &[Node],
    leaves: impl Fn(&Task) -> bool,
    is_drain: bool,
) -> Result {
    if halted.is_empty() {
        return Ok(());
    }
    let others = departures(tasks, nodes, |task| {
        leaves(task) && halted.iter().all(|(old, _)| old.id != task.id)
    });
    if !others.is_empty() && !are_stuck(&others) {
        return Ok(());
    }
    let (what, alternative) = if is_drain {
        ("drain", ", or use --force to stop the remaining tasks")
    } else {
        ("rebalancing", "")
    };
    let mut lines = vec![format!("the {what} cannot finish:")];
    lines.extend(
        halted
            .iter()
            .map(|(old, why)| format!("  {}: {why}", task_short_name(old))),
    );
    lines.extend(others.iter().map(|one| format!("  {}", one.line())));
    lines.push(format!(
        "Fix the cause (see `swarm why SERVICE`){alternative}."
    ));
    Err(Failure::Lines(lines))
}

fn departures<'a>(
    tasks: &'a [Task],
    nodes: &[Node],
    leaves: impl Fn(&Task) -> bool,
) -> Vec<Departure<'a>> {
    let is_down = |id: &str| {
        let node = nodes.iter().find(|node| node.id == id);
        node.is_some_and(|node| node.state() == NodeState::Down)
    };
    let departure = |old: &'a Task| {
        let new = tasks
            .iter()
            .find(|new| succeeds(new, old) && fills_slot(new));
        let is_gone = is_terminal(old.state()) || (!fills_slot(old) && is_down(&old.node_id));
        let text = waits_for(old, is_gone, new)?;
        Some(Departure { old, new, text })
    };
    let leaving = tasks.iter().filter(|task| leaves(task));
    leaving.filter_map(departure).collect()
}

fn waits_for(old: &Task, is_gone: bool, new: Option<&Task>) -> Option<String> {
    let coming = new
        .filter(|new| !is_serving(new))
        .and_then(|new| new.status.as_ref());
    let diagnosis = new.map(Task::diagnosis).unwrap_or_default();
    let holder = match diagnosis.cause() {
        Cause::VolumesSplit => format!("different nodes ({})", diagnosis.subject),
        _ => diagnosis.subject.clone(),
    };
    match coming {
        // The task's error has advice for a node that is lost, such as to abandon the data.
        Some(_) if diagnosis.cause().is_volume_affinity() && fills_slot(old) => Some(format!(
            "keeps running because its replacement cannot start: its volumes are on {holder}"
        )),
        Some(status) if status.state() == TaskState::Starting && !status.err.is_empty() => {
            Some(format!("its replacement is starting: {}", status.err))
        }
        Some(status) if !status.err.is_empty() && fills_slot(old) => Some(format!(
            "keeps running because its replacement cannot start: {} (`node drain --force` stops it and keeps its volumes)",
            status.err
        )),
        Some(status) if !status.err.is_empty() => {
            Some(format!("its replacement cannot start: {}", status.err))
        }
        Some(status) if status.state() < TaskState::Assigned => Some(format!(
            "its replacement is {}",
            task_state::name(status.state())
        )),
        Some(_) => Some("its replacement is starting".to_owned()),
        None if is_gone => None,
        None if fills_slot(old) && old.is_one_off() => {
            Some("waiting for its command to end".to_owned())
        }
        None if fills_slot(old) && new.is_none() => {
            Some("waiting to be moved; if this persists, run `swarm why`".to_owned())
        }
        None => Some("stopping".to_owned()),
    }
}

/// Whether every departure has an obstacle, or awaits its turn behind a task of its service that
/// has one.
fn are_stuck(waiting: &[Departure<'_>]) -> bool {
    let is_stuck = |one: &Departure<'_>| match one.new {
        Some(_) => {
            one.obstacle().is_some() && (fills_slot(one.old) || is_terminal(one.old.state()))
        }
        None => {
            let mut blocked = waiting.iter().filter(|other| other.obstacle().is_some());
            fills_slot(one.old) && blocked.any(|other| other.old.service_id == one.old.service_id)
        }
    };
    !waiting.is_empty() && waiting.iter().all(is_stuck)
}

/// Lists the tasks that cannot leave `node`, or returns `None` if volumes hold none of them.
fn held_by_volumes(
    waiting: &[Departure<'_>],
    node: &Node,
    records: &Inventory,
) -> Option<Vec<String>> {
    let host = node.hostname();
    let mut lines = vec![format!("some tasks cannot leave {host}:")];
    let mut is_any_held = false;
    for one in waiting {
        let names = one.volumes(node, records);
        is_any_held |= !names.is_empty();
        let volumes = match &names[..] {
            [] => {
                lines.push(format!("  {}", one.line()));
                continue;
            }
            [name] => format!("volume {name} is"),
            names => format!("volumes {} are", names.join(", ")),
        };
        let outcome = if fills_slot(one.old) {
            "keeps running because"
        } else {
            "has stopped, and"
        };
        lines.push(format!(
            "  {}: {outcome} its replacement cannot start: {volumes} on {host}",
            task_short_name(one.old)
        ));
    }
    is_any_held.then_some(lines)
}

#[cfg(test)]
mod tests {
    use swarm_proto::v1::{Cause, ContainerSpec, Diagnosis, Mount, MountType, TaskSpec};

    use super::*;
    use crate::tasks::tests::task;
    use crate::volume::inventory::tests::{inventory, moving, volume};

    /// Builds a running task on h1 that mounts the volume "data".
    fn on_h1(id: &str, slot: u64) -> Task {
        let container = ContainerSpec {
            mounts: vec![Mount {
                r#type: MountType::Volume.into(),
                source: "data".to_owned(),
                ..Mount::default()
            }],
            ..ContainerSpec::default()
        };
        let spec = TaskSpec {
            container: Some(container),
            ..TaskSpec::default()
        };
        Task {
            node_id: "id-h1".to_owned(),
            spec: Some(spec.into()),
            ..task(id, slot, 1, TaskState::Running, "")
        }
    }

    fn leaving(tasks: &[Task]) -> Vec<Departure<'_>> {
        departures(tasks, &[], |task| task.node_id == "id-h1")
    }

    #[test]
    fn a_drain_is_stuck_only_when_no_task_can_make_progress() {
        let blocked = task("c", 1, 2, TaskState::Pending, "no suitable node");
        let mut tasks = vec![on_h1("a", 1), on_h1("b", 2)];
        assert!(!are_stuck(&leaving(&tasks)));
        tasks.push(blocked);
        assert!(are_stuck(&leaving(&tasks)));
        tasks.push(task("d", 2, 2, TaskState::Preparing, ""));
        assert!(!are_stuck(&leaving(&tasks)));
    }

    #[test]
    fn a_volume_holds_its_task_unless_it_is_moving() {
        let mut data = volume("data", "h1");
        data.bindings[0].service_name = "web".to_owned();
        let mut records = inventory(vec![data.clone()]);
        let mut node = records.nodes["id-h1"].clone();
        let error = "its volumes are on h1: no suitable node";
        let mut next = task("b", 1, 2, TaskState::Pending, error);
        let reason = next
            .status
            .get_or_insert_default()
            .reason
            .get_or_insert_default();
        reason.diagnosis = Some(Diagnosis::new(Cause::VolumesOnNode, "h1", ""));
        let tasks = [on_h1("a", 1), next];
        assert!(
            leaving(&tasks)[0]
                .line()
                .ends_with(": its volumes are on h1")
        );
        let expected =
            "  web.1: keeps running because its replacement cannot start: volume data is on h1";
        for is_recorded in [false, true] {
            node.volumes_recorded = is_recorded;
            let lines = held_by_volumes(&leaving(&tasks), &node, &records).unwrap();
            assert_eq!(lines[1], expected);
        }
        records.moves.push(moving(&data));
        assert_eq!(held_by_volumes(&leaving(&tasks), &node, &records), None);
    }
}
