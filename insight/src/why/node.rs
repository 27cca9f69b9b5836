//! Explains a node: reachability, availability, problems, reservations and tasks.

use std::sync::Arc;

use swarm_manager::orchestrator::view::{availability, is_lost};
use swarm_manager::scheduler::volume_affinity::{Affinity, affinity};
use swarm_proto::names::is_attachment;
use swarm_proto::size;
use swarm_proto::v1::{Node, NodeAvailability, NodeState, TaskState, VolumeScope};

use super::service::is_running;
use super::{Explained, View, advice_for, bad, good};
use crate::display::{self, count, for_duration};

/// Maximum number of task or volume names per line.
const TASKS_SHOWN: usize = 8;

/// Returns a readable reason why a node is down.
pub(crate) fn why_down(node: &Node) -> &'static str {
    let status = node.status.as_ref();
    match status.map_or("", |status| status.message.as_str()) {
        "left" => "the node has left the swarm",
        _ => "no heartbeat: the host or its swarmd is stopped, or it cannot reach the managers",
    }
}

/// The tasks that a drained node still runs.
pub(crate) struct Draining {
    /// Such as "draining, but still runs db.1".
    pub text: String,
    /// How to move the tasks that volumes tie to the node; `None` if there are none.
    pub advice: Option<String>,
}

/// Describes the tasks on a drained node. Returns `None` if the node is not drained or runs none.
pub(crate) fn draining(view: &View<'_>, node: &Node) -> Option<Draining> {
    if availability(node) != NodeAvailability::Drain {
        return None;
    }
    let tasks: Vec<_> = (view.state.tasks_on_node(&node.id))
        .filter(|task| task.state() == TaskState::Running && !is_attachment(task))
        .collect();
    let names: Vec<String> = (tasks.iter())
        .map(|task| display::task(view.state, task))
        .collect();
    let mut staying = tasks
        .iter()
        .filter(|task| is_running(task) && task.slot != 0);
    let is_held = staying.any(|task| matches!(affinity(view.state, task), Affinity::Node(_)));
    (!names.is_empty()).then(|| Draining {
        text: format!("draining, but still runs {}", display::short_list(&names, TASKS_SHOWN)),
        advice: is_held.then(|| {
            format!(
                "run `swarm node drain --move-volumes {}` to move the remaining tasks with their volumes",
                node.hostname()
            )
        }),
    })
}

/// Explains a node.
pub(super) fn explain(view: &View<'_>, node: &Arc<Node>) -> Explained {
    let name = node.hostname().to_owned();
    let mut explained = Explained::default();
    let explanation = &mut explained.explanation;
    let since = node.meta.as_ref().and_then(|meta| meta.updated_at.as_ref());
    let tasks: Vec<String> = (view.state.tasks_on_node(&node.id))
        .filter(|task| is_running(task))
        .map(|task| display::task(view.state, task))
        .collect();
    let state = node.status.as_ref().map(|status| status.state());
    let desired = availability(node);
    if is_lost(node) {
        let text = format!(
            "is down{}: {}",
            for_duration(since, view.now),
            why_down(node)
        );
        explanation.summary = format!("{name} {text}");
        explanation.code = "node-down".to_owned();
        explanation.advice.push(advice_for("node-down", "", ""));
        explanation.parts.push(bad("state", text, Vec::new()));
    } else if state == Some(NodeState::Ready) {
        let tasks = count(tasks.len(), "task");
        explanation
            .parts
            .push(good("state", "ready: the managers receive its heartbeats"));
        (explanation.summary, explanation.code) = match desired {
            NodeAvailability::Active => {
                (format!("{name} is ready, and runs {tasks}"), String::new())
            }
            NodeAvailability::Pause => (
                format!("{name} is paused: it keeps its {tasks}, and gets no new ones"),
                "paused".to_owned(),
            ),
            NodeAvailability::Drain => {
                let text = match draining(view, node) {
                    Some(Draining { text, advice }) => {
                        explanation.advice.extend(advice);
                        text
                    }
                    None => "drained: it runs no tasks".to_owned(),
                };
                (format!("{name} is {text}"), "drained".to_owned())
            }
        };
    } else {
        explanation.summary = format!("{name} has never connected");
        explanation.code = "node-down".to_owned();
        explanation.parts.push(bad(
            "state",
            "the node's agent has never sent a heartbeat",
            Vec::new(),
        ));
    }
    if desired != NodeAvailability::Active {
        let text = match desired {
            NodeAvailability::Pause => "pause: no new tasks",
            _ => "drain: no new tasks, and running ones leave if they can",
        };
        explanation
            .parts
            .push(bad("availability", text, Vec::new()));
        explanation.advice.push(format!(
            "run `swarm node update --availability active {name}` to let the node accept tasks again"
        ));
    }
    let problems = node.description.iter().flat_map(|known| &known.problems);
    for problem in problems {
        if explanation.code.is_empty() {
            explanation.code = "node-problem".to_owned();
            explanation.summary = format!("{name} is ready, but {problem}");
        }
        explanation.parts.push(bad("problem", problem, Vec::new()));
    }
    let description = node.description.clone().unwrap_or_default();
    if let Some(all) = description.resources {
        let (mut cpus, mut memory) = (0, 0);
        for task in view
            .state
            .tasks_on_node(&node.id)
            .filter(|task| is_running(task))
        {
            let resources = task.spec.as_ref().and_then(|spec| spec.resources);
            let reserved = resources.and_then(|resources| resources.reservations);
            let reserved = reserved.unwrap_or_default();
            cpus += reserved.nano_cpus;
            memory += reserved.memory_bytes;
        }
        #[allow(clippy::cast_precision_loss)] // one digit is shown
        let text = format!(
            "{:.1} of {} CPUs and {} of {} of memory",
            cpus as f64 / 1e9,
            all.nano_cpus / 1_000_000_000,
            size::show(memory),
            size::show(all.memory_bytes)
        );
        explanation.parts.push(good("reserved", text));
    }
    if !tasks.is_empty() {
        explanation
            .parts
            .push(good("tasks", display::short_list(&tasks, TASKS_SHOWN)));
    }
    let volumes = view.state.volumes_on_node(&node.id);
    let used = volumes
        .filter(|volume| volume.scope() == VolumeScope::Local && !volume.bindings.is_empty());
    let mut volumes: Vec<String> = used.map(|volume| volume.name().to_owned()).collect();
    if !volumes.is_empty() {
        volumes.sort();
        let text = display::short_list(&volumes, TASKS_SHOWN);
        explanation.parts.push(good("volumes", text));
    }
    explanation.well = explanation.code.is_empty();
    explanation.name = name;
    explained
}
