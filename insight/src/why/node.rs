//! Why a node is as it is: whether it is heard, what it holds, and what keeps tasks away from it.

use std::sync::Arc;

use swarm_manager::orchestrator::view::{availability, is_lost};
use swarm_proto::size;
use swarm_proto::v1::{Node, NodeAvailability, NodeState};

use super::service::runs;
use super::{Explained, View, advice_for, bad, good};
use crate::words::{self, count, lasting};

/// Names of tasks in one line.
const TASKS_SHOWN: usize = 8;

/// "silent", in words for a person.
pub(crate) fn why_down(node: &Node) -> &'static str {
    let status = node.status.as_ref();
    match status.map_or("", |status| status.message.as_str()) {
        "left" => "it has left the swarm",
        _ => {
            "no manager hears its agent: the machine or its swarmd is off, or the network between them is cut"
        }
    }
}

/// Explains a node.
pub(super) fn explain(view: &View<'_>, node: &Arc<Node>) -> Explained {
    let name = node.hostname().to_owned();
    let mut explained = Explained::default();
    let told = &mut explained.explanation;
    let since = node.meta.as_ref().and_then(|meta| meta.updated_at.as_ref());
    let tasks: Vec<String> = (view.state.tasks_on_node(&node.id))
        .filter(|task| runs(task))
        .map(|task| words::task(view.state, task))
        .collect();
    let state = node.status.as_ref().map(|status| status.state());
    let wish = availability(node);
    if is_lost(node) {
        let text = format!("is down{}: {}", lasting(since, view.now), why_down(node));
        told.summary = format!("{name} {text}");
        told.code = "node-down".to_owned();
        told.advice.push(advice_for("node-down", "", ""));
        told.parts.push(bad("state", text, Vec::new()));
    } else if state == Some(NodeState::Ready) {
        let tasks = count(tasks.len(), "task");
        told.parts
            .push(good("state", "is ready: its agent is heard"));
        (told.summary, told.code) = match wish {
            NodeAvailability::Active => {
                (format!("{name} is ready, and runs {tasks}"), String::new())
            }
            NodeAvailability::Pause => (
                format!("{name} is paused: it keeps its {tasks}, and gets no new ones"),
                "paused".to_owned(),
            ),
            NodeAvailability::Drain => (
                format!("{name} is drained: its tasks have gone elsewhere"),
                "drained".to_owned(),
            ),
        };
    } else {
        told.summary = format!("{name} was never heard of");
        told.code = "node-down".to_owned();
        told.parts
            .push(bad("state", "its agent was never heard", Vec::new()));
    }
    if wish != NodeAvailability::Active {
        let text = match wish {
            NodeAvailability::Pause => "pause: no new tasks",
            _ => "drain: no tasks",
        };
        told.parts.push(bad("availability", text, Vec::new()));
        told.advice.push(format!(
            "`swarm node update --availability active {name}` gives it tasks again"
        ));
    }
    let problems = node.description.iter().flat_map(|known| &known.problems);
    for problem in problems {
        if told.code.is_empty() {
            told.code = "node-problem".to_owned();
            told.summary = format!("{name} is ready, but {problem}");
        }
        told.parts.push(bad("problem", problem, Vec::new()));
    }
    let description = node.description.clone().unwrap_or_default();
    if let Some(all) = description.resources {
        let (mut cpus, mut memory) = (0, 0);
        for task in view.state.tasks_on_node(&node.id).filter(|task| runs(task)) {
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
        told.parts.push(good("reserved", text));
    }
    if !tasks.is_empty() {
        told.parts
            .push(good("tasks", words::few(&tasks, TASKS_SHOWN)));
    }
    told.well = told.code.is_empty();
    told.name = name;
    explained
}
