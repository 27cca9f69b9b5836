//! The invariants of the replicated state, and of each change to it.

use std::collections::{BTreeMap, BTreeSet};

use swarm_proto::task_model::{Phase, may_follow};
use swarm_proto::task_state::is_terminal;
use swarm_proto::v1::{NodeAvailability, NodeState, Task, TaskState};
use swarm_store::{Event, State};

/// Checks that a healthy task on a down node is given up only once its successor has served. Leaves out
/// the tasks that a drain or a constraint may have ended, and those with data.
pub(super) fn check_failover(state: &State, event: &Event) -> Result<(), String> {
    let Event::Task {
        old: Some(old),
        new: Some(new),
    } = event
    else {
        return Ok(());
    };
    let is_silent = state.node(&new.node_id).is_some_and(|node| {
        node.state() == NodeState::Down && node.availability() == NodeAvailability::Active
    });
    let is_free = state.service(&new.service_id).is_some_and(|service| {
        service
            .placement()
            .is_none_or(|placement| placement.constraints.is_empty())
    });
    let was_serving = old.phase().is_stranded()
        && (old.state(), old.desired_state()) == (TaskState::Running, TaskState::Running)
        && old.status.iter().all(|status| status.healthy)
        && (old.slot > 0 && old.run == 0 && old.written_mounts().next().is_none());
    if !(was_serving && is_silent && is_free && new.desired_state() == TaskState::Shutdown) {
        return Ok(());
    }
    let has_served = |other: &Task| {
        let is_successor =
            other.original_id() == Some(&new.id) || other.desired_state() == TaskState::Running;
        other.slot == new.slot && is_successor && other.running_since.is_some()
    };
    if state
        .tasks_of_service(&new.service_id)
        .any(|it| has_served(it))
    {
        Ok(())
    } else {
        Err(format!(
            "task {} was given up before a successor served",
            new.id
        ))
    }
}

pub(super) fn check_event(event: &Event, index: u64) -> Result<(), String> {
    if let Event::Task {
        old: Some(old),
        new: Some(new),
    } = event
    {
        if !may_follow(old.phase(), new.phase()) {
            return Err(format!(
                "task {} went from the phase {:?} to {:?}, which the table of transitions lacks",
                new.id,
                old.phase(),
                new.phase()
            ));
        }
        if (new.state() as i32) < old.state() as i32 {
            return Err(format!(
                "task {} went back from {:?} to {:?}",
                new.id,
                old.state(),
                new.state()
            ));
        }
        if new.desired_state < old.desired_state {
            return Err(format!("the desired state of task {} went back", new.id));
        }
        if !old.node_id.is_empty() && old.node_id != new.node_id {
            return Err(format!(
                "task {} moved from {} to {}",
                new.id, old.node_id, new.node_id
            ));
        }
        if is_terminal(old.state()) && old.status != new.status {
            return Err(format!("the final status of task {} was changed", new.id));
        }
    }
    if let Some(new) = event.after()
        && new.version() != index
    {
        return Err(format!(
            "{} was given version {}",
            event.id(),
            new.version()
        ));
    }
    if event.before().is_some_and(|old| old.version() > index) {
        return Err(format!("the version of {} went back", event.id()));
    }
    Ok(())
}

pub(super) fn check_state(state: &State, start_first: &BTreeSet<String>) -> Result<(), String> {
    let mut held = BTreeSet::new();
    for service in state.services() {
        let endpoint = service.endpoint.as_ref();
        for vip in endpoint.iter().flat_map(|endpoint| &endpoint.virtual_ips) {
            if !held.insert((vip.network_id.as_str(), plain(&vip.addr))) {
                return Err(format!("virtual address {} is held twice", vip.addr));
            }
        }
    }
    for node in state.nodes() {
        for addr in node.ingress.iter().flat_map(|place| &place.addresses) {
            let place = (state.ingress_network().unwrap_or_default(), plain(addr));
            if !held.insert(place) {
                return Err(format!("address {addr} is held twice, by node {}", node.id));
            }
        }
    }
    check_published(state)?;
    // Agents may have tasks of different deployments.
    if !crate::scenario::with(|scenario| scenario.has_adopted) {
        check_stacks(state)?;
    }
    check_files(state)?;
    let mut ports = BTreeSet::new();
    let mut slots: BTreeMap<(&str, u64, &str), u32> = BTreeMap::new();
    for task in state.tasks() {
        if is_terminal(task.state()) {
            continue;
        }
        for attachment in &task.networks {
            for addr in &attachment.addresses {
                if !held.insert((attachment.network_id.as_str(), plain(addr))) {
                    return Err(format!("address {addr} is held twice, by task {}", task.id));
                }
            }
        }
        let endpoint = task.endpoint.as_ref();
        // A global service's task names its node before it gets the port.
        if task.state() >= TaskState::Assigned && task.desired_state <= TaskState::Running as i32 {
            for port in endpoint.iter().flat_map(|endpoint| &endpoint.ports) {
                let host = port.publish_mode() == swarm_proto::v1::PublishMode::Host;
                if host
                    && port.published_port != 0
                    && !ports.insert((task.node_id.as_str(), port.protocol, port.published_port))
                {
                    return Err(format!(
                        "port {} of node {} is allocated twice",
                        port.published_port, task.node_id
                    ));
                }
            }
        }
        let original = task.original_id().and_then(|id| state.task(id));
        let stands_in = (task.phase() == Phase::StandIn || task.node_id.is_empty())
            && original.is_some_and(|it| it.desired_state() == TaskState::Running);
        if task.desired_state == TaskState::Running as i32 && !stands_in {
            let node = if task.slot == 0 { &*task.node_id } else { "" };
            let key = (task.service_id.as_str(), task.slot, node);
            *slots.entry(key).or_default() += 1;
        }
    }
    for ((service, slot, node), count) in slots {
        // A start-first update allows two tasks per slot, even after a later update supersedes it.
        if count > 1 + u32::from(start_first.contains(service)) {
            let tasks = state
                .tasks_of_service(service)
                .filter(|task| task.slot == slot && (slot != 0 || task.node_id == node));
            let tasks: Vec<String> = tasks
                .map(|task| {
                    format!(
                        "{} {:?}, desired state {}, spec version {:?}, version {:?}",
                        task.id,
                        task.state(),
                        task.desired_state,
                        task.spec_version.map(|version| version.index),
                        task.meta.and_then(|meta| meta.version),
                    )
                })
                .collect();
            return Err(format!(
                "{count} tasks of service {service} have desired state running in slot \
                 {slot}{node}: {tasks:#?}"
            ));
        }
    }
    let mut vnis = BTreeSet::new();
    let mut subnets: Vec<(u32, u32)> = Vec::new();
    for network in state.networks() {
        for subnet in &network.subnets {
            if !vnis.insert(subnet.vni) {
                return Err(format!("VNI {} is held twice", subnet.vni));
            }
            // The subnet of a network that is being removed may be reused.
            let pool = subnet.pool.as_ref().filter(|_| !network.removing);
            let Some(pool) = pool else { continue };
            let Some((from, to)) = range(&pool.subnet) else {
                return Err(format!("subnet {} is invalid", pool.subnet));
            };
            if subnets
                .iter()
                .any(|(low, high)| from <= *high && *low <= to)
            {
                return Err(format!("subnet {} overlaps another", pool.subnet));
            }
            subnets.push((from, to));
            if held.contains(&(network.id.as_str(), plain(&pool.gateway))) {
                return Err(format!("gateway address {} was allocated", pool.gateway));
            }
        }
    }
    Ok(())
}

/// Checks that each ingress port belongs to exactly one service.
fn check_published(state: &State) -> Result<(), String> {
    let mut owners: BTreeMap<(i32, u32), &str> = BTreeMap::new();
    for service in state.services() {
        let ports = service.endpoint.iter().flat_map(|endpoint| &endpoint.ports);
        let ingress = swarm_proto::v1::PublishMode::Ingress;
        for port in ports.filter(|port| port.publish_mode() == ingress) {
            let key = (port.protocol, port.published_port);
            let owner = *owners.entry(key).or_insert(&service.id);
            if owner != service.id || port.published_port == 0 {
                return Err(format!(
                    "port {} of service {} is unassigned or already belongs to {owner}",
                    port.published_port, service.id
                ));
            }
        }
    }
    Ok(())
}

/// Checks that all objects of a stack come from one deployment, identified by its `mark` label.
fn check_stacks(state: &State) -> Result<(), String> {
    let services = state.services().map(|service| {
        let spec = service.spec.as_ref();
        spec.and_then(|spec| spec.annotations.as_ref())
    });
    let configs = state.configs_after("").map(|config| {
        let spec = config.spec.as_ref();
        spec.and_then(|spec| spec.annotations.as_ref())
    });
    let mut marks: BTreeMap<&str, &str> = BTreeMap::new();
    for annotations in services.chain(configs).flatten() {
        let label = |name: &str| annotations.labels.get(name).map(String::as_str);
        let (Some(stack), Some(mark)) = (label("com.docker.stack.namespace"), label("mark")) else {
            continue;
        };
        let first = *marks.entry(stack).or_insert(mark);
        if first != mark {
            return Err(format!(
                "{} is from deployment {mark}, but other objects of stack {stack} are from {first}",
                annotations.name
            ));
        }
    }
    Ok(())
}

/// Checks that every secret that a service references exists.
fn check_files(state: &State) -> Result<(), String> {
    for service in state.services() {
        let spec = service.spec.as_ref().and_then(|spec| spec.task.as_ref());
        let Some(container) = spec.and_then(|task| task.container.as_ref()) else {
            continue;
        };
        let secrets = container.secrets.iter();
        let mut missing = secrets.filter(|file| state.secret(&file.id).is_none());
        if let Some(file) = missing.next() {
            let (service, file) = (&service.id, &file.name);
            return Err(format!(
                "service {service} uses secret {file}, which is gone"
            ));
        }
    }
    Ok(())
}

fn plain(addr: &str) -> &str {
    addr.split_once('/').map_or(addr, |(plain, _)| plain)
}

fn range(cidr: &str) -> Option<(u32, u32)> {
    let (addr, length) = cidr.split_once('/')?;
    let addr: u32 = addr.parse::<std::net::Ipv4Addr>().ok()?.into();
    let length: u32 = length.parse().ok()?;
    let mask = u32::MAX.checked_shl(32 - length).unwrap_or(0);
    Some((addr & mask, addr | !mask))
}
