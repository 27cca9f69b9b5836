//! Explains a node: reachability, reservations, tasks and volumes.

use swarm_manager::orchestrator::view::is_lost;
use swarm_proto::size;
use swarm_proto::v1::{Finding, Node, NodeState, VolumeScope};

use super::{Explained, bad, good, headline};
use crate::display::{self, count, for_duration};
use crate::replica::is_running;
use crate::view::View;

/// Maximum number of task or volume names per line.
const TASKS_SHOWN: usize = 8;

/// Explains a node.
pub(super) fn explain(view: &View<'_>, node: &Node, cause: Option<&Finding>) -> Explained {
    let name = node.hostname().to_owned();
    let mut explained = Explained::default();
    let explanation = &mut explained.explanation;
    let since = node.meta.as_ref().and_then(|meta| meta.updated_at.as_ref());
    let tasks: Vec<String> = view
        .state
        .tasks_on_node(&node.id)
        .filter(|task| is_running(task))
        .map(|task| display::task(view.state, task))
        .collect();
    let state = node.status.as_ref().map(|status| status.state());
    let (state, word) = match state {
        _ if is_lost(node) => {
            let text = format!("down{}", for_duration(since, view.now));
            (bad("state", text, Vec::new()), "down")
        }
        Some(NodeState::Ready) => (
            good("state", "ready: the managers receive its heartbeats"),
            "ready",
        ),
        _ => (
            bad("state", "the managers have no heartbeat yet", Vec::new()),
            "not connected yet",
        ),
    };
    explanation.parts.push(state);
    explanation.summary = match cause {
        Some(cause) => headline(&name, &node.id, cause),
        None => format!("{name} is {word}, and runs {}", count(tasks.len(), "task")),
    };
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
    explanation.name = name;
    explained
}
