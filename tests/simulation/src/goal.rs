//! The convergence check, applied after all faults have ended: every service matches its spec, and
//! every node runs exactly what the state assigns to it. Written from the object model alone, so it
//! shares no logic with the code under test.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use swarm_proto::task_state::is_terminal;
use swarm_proto::v1::service_mode::Mode;
use swarm_proto::v1::{
    Node, NodeAvailability, NodeState, Placement, RunState, Service, ServiceSpec, Task, TaskSpec,
    TaskState,
};
use swarm_runtime::{ContainerFile, ContainerState};
use swarm_store::State;

use crate::machine::Machine;
use crate::volumes::ledger;
use crate::{certificates, images, nodes, scenario};

fn live<'a>(tasks: impl Iterator<Item = &'a Arc<Task>>) -> impl Iterator<Item = &'a Arc<Task>> {
    tasks.filter(|task| !is_terminal(task.state()))
}

/// Describes the first difference from the desired state, or returns `None` if converged.
pub fn missing(state: &State, machines: &[Arc<Machine>]) -> Option<String> {
    tasks_missing(state, machines)
        .or_else(|| ledger::unsettled(state))
        .or_else(|| images::ledger::unsettled(state))
        .or_else(|| certificates::ledger::unsettled(state))
}

/// Like [`missing`], for the nodes and the services alone.
pub fn tasks_missing(state: &State, machines: &[Arc<Machine>]) -> Option<String> {
    if let Some(node) = scenario::stale(state).first() {
        return Some(format!(
            "node {}, whose machine is gone, is still there",
            node.id
        ));
    }
    for machine in machines {
        if let Some(reason) = node_missing(state, machine) {
            return Some(reason);
        }
    }
    let ready = state.nodes().count();
    if ready != machines.len() {
        return Some(format!("{ready} nodes on {} machines", machines.len()));
    }
    for service in state.services() {
        if let Some(reason) = service_missing(state, service, machines.len()) {
            return Some(format!("{reason}; its tasks: {}", tasks_of(state, service)));
        }
    }
    if let Some(task) = live(state.tasks()).find(|task| state.service(&task.service_id).is_none()) {
        return Some(format!(
            "task {} of a removed service is still live",
            task.id
        ));
    }
    None
}

/// Returns the number of live tasks that a rolling update has yet to replace.
pub fn outdated_tasks(state: &State) -> usize {
    let is_outdated = |task: &&Arc<Task>| {
        let service = state.service(&task.service_id);
        let spec = service.and_then(|service| service.spec.as_ref());
        spec.is_some_and(|spec| of_older_spec(task, spec))
    };
    live(state.tasks()).filter(is_outdated).count()
}

/// Lists a service's tasks on one line, to explain why it has not converged.
fn tasks_of(state: &State, service: &Service) -> String {
    let describe = |task: &Arc<Task>| {
        let created = task.meta.as_ref().and_then(|meta| meta.created_at);
        format!(
            "[{} slot {} on {:?} version {} {:?}/{:?} created {} ran {} {:?}]",
            task.id,
            task.slot,
            state.node(&task.node_id).map_or("", |node| node.hostname()),
            task.spec_version.unwrap_or_default().index,
            task.state(),
            task.desired_state(),
            created.unwrap_or_default(),
            task.running_since.unwrap_or_default(),
            task.status.as_ref().map_or("", |status| &status.err),
        )
    };
    state.tasks_of_service(&service.id).map(describe).collect()
}

fn service_missing(state: &State, service: &Service, nodes: usize) -> Option<String> {
    let spec = service.spec.as_ref()?;
    let name = &spec.annotations.as_ref()?.name;
    let mode = spec.mode.as_ref().and_then(|mode| mode.mode);
    let fitting = state.nodes().filter(|node| fits(spec, node));
    let wanted = match mode {
        Some(Mode::Replicated(replicated)) => replicated.replicas.unwrap_or(1) as usize,
        Some(Mode::ReplicatedJob(job)) => {
            let slots = 1..=job.total_completions.unwrap_or(1);
            return job_missing(state, service, slots.map(|slot| slot.to_string()));
        }
        Some(Mode::GlobalJob(_)) => {
            return job_missing(state, service, fitting.map(|node| node.id.clone()));
        }
        _ => fitting.count().min(nodes),
    };
    let mut places = BTreeSet::new();
    for task in live(state.tasks_of_service(&service.id)) {
        if task.state() != TaskState::Running || task.desired_state != TaskState::Running as i32 {
            return Some(format!(
                "task {} of {name} is {:?}, desired state {}: {:?}; {mode:?}, {:?}",
                task.id,
                task.state(),
                task.desired_state,
                task.status
                    .as_ref()
                    .and_then(|status| status.reason.clone()),
                service.update_status,
            ));
        }
        if task.spec_version != service.spec_version && of_older_spec(task, spec) {
            return Some(format!(
                "task {} of {name} has an outdated spec; update status: {:?}",
                task.id, service.update_status
            ));
        }
        if state
            .node(&task.node_id)
            .is_none_or(|node| !fits(spec, node))
        {
            return Some(format!(
                "task {} of {name} runs on a node that violates its constraints",
                task.id
            ));
        }
        places.insert((
            task.slot,
            if task.slot == 0 {
                task.node_id.clone()
            } else {
                String::new()
            },
        ));
    }
    if places.len() != wanted {
        return Some(format!(
            "{} tasks of {name} are running, expected {wanted}",
            places.len()
        ));
    }
    None
}

/// Checks that a job's last run has a completed task for each slot or node, and no live task.
fn job_missing(
    state: &State,
    service: &Service,
    mut places: impl Iterator<Item = String>,
) -> Option<String> {
    let name = service.name();
    let Some(run) = service.runs.last() else {
        return Some(format!("job {name} has never run"));
    };
    // A rollback ends the run in progress, and starts no other.
    let was_rolled_back = service.is_dormant() && run.state() != RunState::Running;
    if run.state() != RunState::Complete && !was_rolled_back {
        return Some(format!("run {} of job {name} is {run:?}", run.number));
    }
    if let Some(task) = live(state.tasks_of_service(&service.id)).next() {
        return Some(format!("task {} of job {name} is still live", task.id));
    }
    if was_rolled_back {
        return None;
    }
    let tasks = state.tasks_of_service(&service.id);
    let done = tasks.filter(|task| task.run == run.number && task.state() == TaskState::Complete);
    let done = done.map(|task| match task.slot {
        0 => task.node_id.clone(),
        slot => slot.to_string(),
    });
    let done: BTreeSet<String> = done.collect();
    let place = places.find(|place| !done.contains(place))?;
    Some(format!(
        "no task of job {name} completed for slot or node {place}"
    ))
}

/// Evaluates the only kind of constraint that the workload uses: `node.hostname != NAME`.
fn fits(spec: &ServiceSpec, node: &Node) -> bool {
    let placement = spec.task.as_ref().and_then(|task| task.placement.as_ref());
    let hostname = node.description.as_ref().map(|known| &*known.hostname);
    let mut constraints = placement
        .iter()
        .flat_map(|placement| &placement.constraints);
    constraints.all(|constraint| constraint.strip_prefix("node.hostname != ") != hostname)
}

/// Returns whether the task's spec is outdated. Ignores the restart policy and constraints, which
/// can change without replacing tasks.
fn of_older_spec(task: &Task, spec: &ServiceSpec) -> bool {
    let seen = |spec: Option<&TaskSpec>| {
        let mut spec = spec.cloned().unwrap_or_default();
        spec.restart = None;
        if let Some(placement) = &mut spec.placement {
            placement.constraints.clear();
        }
        spec.placement = spec.placement.filter(|rest| *rest != Placement::default());
        spec
    };
    seen(task.spec.as_deref()) != seen(spec.task.as_deref())
}

/// Checks that a container has the latest value of each of its secrets and configs.
fn file_missing(state: &State, task: &Task, held: &[ContainerFile]) -> Option<String> {
    let spec = task.spec.as_ref()?.container.as_ref()?;
    let secrets = spec.secrets.iter().map(|file| {
        let secret = state.secret(&file.id);
        (file, secret.and_then(|secret| secret.spec.as_ref()))
    });
    let configs = spec.configs.iter().map(|file| {
        let config = state.config(&file.id);
        (file, config.and_then(|config| config.spec.as_ref()))
    });
    for (file, newest) in secrets.chain(configs) {
        let data = newest.map(|spec| &spec.data);
        if !held.iter().any(|held| Some(&held.data) == data) {
            let (task, file) = (&task.id, &file.name);
            return Some(format!(
                "task {task} does not have the latest value of {file}"
            ));
        }
    }
    None
}

fn node_missing(state: &State, machine: &Machine) -> Option<String> {
    let host = machine.host;
    let id = nodes::node(host)?.with_membership(|member| member.identity.node_id().to_string())?;
    let Some(node) = state.node(&id) else {
        return Some(format!("the state has no node for h{host}"));
    };
    let status = node.status.as_ref().map(|status| status.state());
    if status != Some(NodeState::Ready) {
        return Some(format!("h{host} is {status:?}"));
    }
    let spec = node.spec.as_ref()?;
    if spec.availability() != NodeAvailability::Active {
        return Some(format!("h{host} is not active"));
    }
    if spec.desired_role() != node.role() {
        return Some(format!("h{host} does not have its desired role"));
    }
    let tasks: Vec<&Arc<Task>> = live(state.tasks_on_node(&id)).collect();
    let held = machine.runtime.state();
    let running = held
        .containers
        .iter()
        .filter(|(_, container)| matches!(container.state, ContainerState::Running { .. }));
    let running: BTreeSet<&str> = running.map(|(task, _)| task.as_str()).collect();
    let expected: BTreeSet<&str> = tasks.iter().map(|task| task.id.as_str()).collect();
    if running != expected {
        let state = tasks.iter().map(|task| {
            let status = task.status.as_ref();
            let error = status.map_or("", |status| status.err.as_str());
            (task.state(), error)
        });
        let state: Vec<_> = state.collect();
        let views =
            nodes::node(host)?.with_membership(|member| format!("{:?}", member.agent.tasks()));
        let session = nodes::node(host)?
            .with_membership(|member| format!("{:?}", member.agent.session().borrow().last_error));
        return Some(format!(
            "h{host} runs {running:?}, but should run {expected:?}, which are {state:?}; its \
             agent reports {views:?}, session {session:?}"
        ));
    }
    for task in &tasks {
        let container = held.containers.get(&task.id)?;
        if let Some(reason) = file_missing(state, task, &container.config.files) {
            return Some(reason);
        }
    }
    let kernel = machine.dataplane.state();
    if let Some(conflict) = kernel.conflicts.first() {
        return Some(format!("two sandboxes of h{host} had address {conflict}"));
    }
    let of_tasks = tasks.iter().flat_map(|task| &task.networks);
    let networks: BTreeSet<&str> = of_tasks
        .chain(node.ingress.as_ref().filter(|_| state.publishes()))
        .map(|attachment| attachment.network_id.as_str())
        .collect();
    let present: BTreeSet<&str> = kernel.networks.keys().map(|id| id.as_str()).collect();
    if present != networks {
        return Some(format!(
            "h{host} holds networks {present:?}, but should hold {networks:?}"
        ));
    }
    for (network, view) in &kernel.networks {
        // An encrypted network's rows name the node, whose address in the tunnel follows from that.
        let mut rows = view.endpoints.values();
        if !view.network.is_encrypted() || rows.any(|row| !row.vtep.is_empty()) {
            return Some(format!("network {network} is not encrypted on h{host}"));
        }
        let generation = state.network(network).map(|it| it.key_generation);
        if generation != Some(view.network.key_generation) {
            return Some(format!("h{host} lacks a key rotation of network {network}"));
        }
        let rows: BTreeMap<&str, (&str, &str)> = view
            .endpoints
            .iter()
            .map(|(task, row)| (task.as_str(), (row.addr.as_str(), row.node_id.as_str())))
            .collect();
        let mut wanted = BTreeMap::new();
        for task in live(state.tasks_on_network(network)) {
            let attachment = task
                .networks
                .iter()
                .find(|a| a.network_id == network.as_str());
            let described = state
                .node(&task.node_id)
                .and_then(|node| node.description.as_ref());
            if let (Some(attachment), Some(_)) = (attachment, described) {
                let addr = attachment
                    .addresses
                    .first()
                    .map_or("", |addr| addr.as_str());
                wanted.insert(task.id.as_str(), (addr, task.node_id.as_str()));
            }
        }
        for node in state.nodes() {
            let place = node.ingress.as_ref();
            let place = place.filter(|place| place.network_id == network.as_str());
            if let (Some(place), Some(_)) = (place, &node.description) {
                let addr = place.addresses.first().map_or("", String::as_str);
                wanted.insert(node.id.as_str(), (addr, node.id.as_str()));
            }
        }
        if rows != wanted {
            return Some(format!(
                "the table of network {network} on h{host} is {rows:?}, expected {wanted:?}"
            ));
        }
    }
    None
}
