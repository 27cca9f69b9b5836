//! Findings about services whose failover would not work as their users expect.

use swarm_manager::images::kept;
use swarm_manager::orchestrator::view::{is_live, is_serving};
use swarm_manager::volumes::spread;
use swarm_proto::v1::{PullPolicy, Service};
use swarm_store::State;

use super::code::Code;
use super::findings::Findings;
use super::objects;
use super::updates::is_in_progress;
use crate::display;

/// Maximum number of tasks that a finding's text names.
const NAMES_SHOWN: usize = 3;

pub(super) fn check(state: &State, found: &mut Findings) {
    for service in state.services() {
        on_one_node(state, service, found);
        login(state, service, found);
        fences(state, service, found);
    }
}

/// Reports a service without data whose replicas have all ended up on one node.
fn on_one_node(state: &State, service: &Service, found: &mut Findings) -> Option<()> {
    let replicas = service.spec.as_ref()?.replicated()?.replicas?;
    let tasks = || {
        state
            .tasks_of_service(&service.id)
            .filter(|task| is_live(task))
    };
    let node = state.node(&tasks().next()?.node_id)?;
    let is_gathered = replicas > 1
        && node.is_ready()
        && tasks().all(|task| is_serving(task) && task.node_id == node.id)
        && tasks().count() as u64 == replicas
        && !is_in_progress(service)
        && state.volumes_of_service(service.name()).next().is_none();
    if !is_gathered {
        return None;
    }
    spread::alternative(state, service, &node.id)?;
    let (name, host) = (service.name(), node.hostname());
    let text = format!("all {replicas} replicas run on {host}, and stop if it fails");
    let advice = format!(
        "spread them with `swarm rebalance` or `swarm service update --force {name}`; if one node is intended, add the constraint `node.hostname=={host}`"
    );
    found.add(
        Code::ReplicasOnOneNode,
        objects::service(service),
        text,
        advice,
    );
    Some(())
}

fn login(state: &State, service: &Service, found: &mut Findings) -> Option<()> {
    let container = service
        .container()
        .filter(|it| kept::needs_login(it) && !kept::can_keep(it));
    let name = service.name();
    let (why, advice) = match container?.pull_policy() {
        _ if state.nodes().nth(1).is_none() => return None,
        PullPolicy::Always => (
            "it pulls its image for every task",
            format!(
                "run `swarm service update --pull missing {name}`, or give the nodes a credential helper"
            ),
        ),
        _ => (
            "its image is not pinned to a digest",
            format!(
                "log in, and run `swarm service update --with-registry-auth --image {} {name}`",
                container?.image
            ),
        ),
    };
    let text = format!(
        "its tasks could not start on another node once its stored registry login expires, because {why}"
    );
    found.add(Code::NeedsLogin, objects::service(service), text, advice);
    Some(())
}

fn fences(state: &State, service: &Service, found: &mut Findings) {
    let tasks = Vec::from_iter(state.tasks_of_service(&service.id).filter(|task| {
        task.spec.iter().any(|spec| spec.stops_after().is_some())
            && is_serving(task)
            && !task.status.iter().any(|status| status.fenced)
    }));
    if tasks.is_empty() {
        return;
    }
    let names = Vec::from_iter(tasks.iter().map(|task| display::task(state, task)));
    let text = format!(
        "--on-silence stop holds only while swarmd runs for {}, whose shim is from an earlier release or was killed",
        display::short_list(&names, NAMES_SHOWN)
    );
    let advice = format!(
        "upgrade all nodes, then replace the tasks with `swarm service update --force {}`",
        service.name()
    );
    let finding = found.add(Code::NotFenced, objects::service(service), text, advice);
    for task in tasks {
        found[finding].affects_task(state, task);
    }
}
