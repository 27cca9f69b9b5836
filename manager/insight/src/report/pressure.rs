//! Findings about nodes whose containers are running out of memory or processes.

use swarm_proto::v1::{Node, Pressure, ScarceResource};
use swarm_store::State;

use super::code::Code;
use super::findings::Findings;
use super::objects;
use crate::display;

pub(super) fn check(state: &State, node: &Node, pressure: &Pressure, found: &mut Findings) {
    let (what, for_services, for_containers) = match pressure.resource() {
        ScarceResource::Memory => ("of memory", "--limit-memory SIZE", "--memory SIZE"),
        ScarceResource::Processes => ("processes", "--limit-pids NUMBER", "--pids-limit NUMBER"),
    };
    let [used, limit, most] = [pressure.used, pressure.limit, pressure.largest_used].map(|it| {
        match pressure.resource() {
            ScarceResource::Memory => format!("{} MiB", it >> 20),
            ScarceResource::Processes => it.to_string(),
        }
    });
    let task = state
        .task(&pressure.largest)
        .filter(|task| task.node_id == node.id);
    let (name, advice) = match task {
        Some(task) => (
            display::task(state, task),
            format!(
                "`swarm service update {for_services} {}`",
                task.service_name()
            ),
        ),
        None => (
            format!("container {}", pressure.largest),
            format!(
                "`swarm update {for_containers} {} --node {}`",
                pressure.largest,
                node.hostname()
            ),
        ),
    };
    let text = format!(
        "the containers use {used} of the {limit} {what} that the host can spare, and {name} uses {most}"
    );
    let advice = format!("limit it with {advice}, or move tasks to other nodes");
    let finding = found.add(Code::Pressure, objects::node(node), text, advice);
    if let Some(task) = task {
        found[finding].affects_task(state, task);
    }
}
