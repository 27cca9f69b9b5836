//! Nodes of different versions in one cluster: what each of them can do.
//!
//! Managers keep one state only if each applies an entry of the log alike. So every transaction says which feature level
//! it needs, every node says which it has, and nothing is proposed that the oldest manager could not apply. Tasks go to
//! nodes that can run them, and an agent refuses assignments that need more than it has.

use crate::names::is_attachment;
use crate::network::{Driver, SLOT_ADDRESSES};
use crate::v1::service_mode::Mode;
use crate::v1::{
    ContainerSpec, MountType, Network, Object, PortConfig, PublishMode, ServiceSpec, StoreAction,
    Task, TaskSpec, Transaction, object, store_action,
};

/// What this build can do. One more with everything that an earlier build would refuse, ignore or do otherwise: a kind of
/// object, an action, a field that apply or an agent goes by.
///
/// 2: ports that every node publishes; numbered specs of services, and rollbacks.
/// 3: what only clients of Docker's API say of a service; persons' own containers on the cluster's networks;
/// ports of mode host at one address; containers that are made for the whole cluster; people's certificates for Docker's API;
/// managers reach the API of each node.
/// 4: secrets, configs and named volumes of services.
/// 5: jobs; what tasks have of their nodes; services that wait for others; stacks; what only clients of Docker's API say of
/// the cluster.
/// 6: networks that are encrypted, have IPv6, grow, have a policy, or are no overlays; addresses of slots.
/// 7: epochs, backups, new roots, autolock, roles of people; measured use; tasks that move, or wait for a silent node.
/// 8: volume claims and restricted volumes; agents report an image's unmounted `VOLUME`.
pub const LEVEL: u32 = 8;

/// Since this level agents check volume claims, and report an image's unmounted `VOLUME`.
pub const OWNERSHIP: u32 = 8;

/// Since this level a cluster can be recovered, rotate its root and upgrade itself.
pub const OPERATIONS: u32 = 7;

/// Since this level networks can be more than a plain overlay of IPv4.
pub const NETWORKS: u32 = 6;

/// Since this level an agent opens the connections to its node's API that managers ask for.
pub const RELAY: u32 = 3;

/// The level that a node must have to run this task.
#[must_use]
pub fn to_run(task: &Task) -> u32 {
    // An older agent ignores claims. It may go on serving the volumes that a service already had.
    if task.volume_claims.iter().any(|claim| !claim.inherited) {
        return OWNERSHIP;
    }
    if task
        .spec
        .as_ref()
        .is_some_and(|spec| spec.stops_after().is_some())
    {
        return OPERATIONS;
    }
    let mut ports = task.endpoint.iter().flat_map(|endpoint| &endpoint.ports);
    if task
        .networks
        .iter()
        .any(|network| network.level >= NETWORKS)
        || ports.any(is_at_ipv6)
    {
        return NETWORKS;
    }
    if task.spec.as_ref().is_some_and(|spec| is_since_fifth(spec)) {
        return 5;
    }
    if task.spec.as_ref().is_some_and(|spec| is_since_fourth(spec)) {
        return 4;
    }
    let ports = task.endpoint.iter().flat_map(|endpoint| &endpoint.ports);
    if is_attachment(task) || ports.clone().any(is_since_third) {
        return 3;
    }
    let second = task.networks.iter().any(|network| network.ingress)
        || task.spec.as_ref().is_some_and(|spec| is_asked_early(spec))
        || ports.into_iter().any(is_since_second);
    if second { 2 } else { 1 }
}

/// The level that a node must have to be on this network; 0 = any. An older one would send in the clear what is to be
/// encrypted, or let in who is to be refused.
#[must_use]
pub fn to_join(network: &Network) -> u32 {
    let is_new = network.is(|spec| {
        let pools = spec.ipam.as_ref().map_or(&[][..], |ipam| &ipam.configs);
        spec.ipv6
            || spec.is_encrypted()
            || spec.policy.is_some()
            || spec.kind() != Driver::Overlay
            || network.subnets.len() > pools.len().max(1)
            || pools
                .iter()
                .any(|pool| !pool.auxiliary_addresses.is_empty())
    });
    if is_new { NETWORKS } else { 0 }
}

fn is_at_ipv6(port: &PortConfig) -> bool {
    port.address.parse::<std::net::Ipv6Addr>().is_ok()
}

fn has_slot_addresses(spec: &ServiceSpec) -> bool {
    let mut networks = spec.task.iter().flat_map(|task| &task.networks);
    networks.any(|network| network.driver_opts.contains_key(SLOT_ADDRESSES))
}

/// Secrets, configs or named volumes.
fn is_since_fourth(spec: &TaskSpec) -> bool {
    spec.container.as_ref().is_some_and(|container| {
        !container.secrets.is_empty() || !container.configs.is_empty() || has_volumes(container)
    })
}

/// Options of the host, of the log, resources with names of their own, parts of volumes.
fn is_since_fifth(spec: &TaskSpec) -> bool {
    let mounts = (spec.container.iter()).flat_map(|container| &container.mounts);
    spec.host.is_some()
        || spec.log_driver.is_some()
        || !spec.generic_resources.is_empty()
        || mounts.into_iter().any(|mount| {
            !mount.sub_path.is_empty()
                || !mount.bind_recursive.is_empty()
                || mount.create_source
                || mount.bind_propagation.ends_with("shared")
        })
}

/// Jobs, services that wait for others, and what only their tasks have.
fn is_service_since_fifth(spec: &ServiceSpec) -> bool {
    let mode = spec.mode.and_then(|mode| mode.mode);
    spec.schedule.is_some()
        || !spec.depends_on.is_empty()
        || matches!(mode, Some(Mode::ReplicatedJob(_) | Mode::GlobalJob(_)))
        || spec.task.as_ref().is_some_and(|task| is_since_fifth(task))
}

/// Whether a container has what is on one node only.
#[must_use]
pub fn has_volumes(container: &ContainerSpec) -> bool {
    let mut mounts = container.mounts.iter();
    mounts.any(|mount| mount.r#type() == MountType::Volume)
}

/// How it is, more often while it starts.
fn is_asked_early(spec: &TaskSpec) -> bool {
    let container = spec.container.as_ref();
    let health = container.and_then(|container| container.healthcheck.as_ref());
    health.is_some_and(|health| health.start_interval.is_some())
}

/// Published on every node, or on some addresses only.
fn is_since_second(port: &PortConfig) -> bool {
    port.publish_mode() == PublishMode::Ingress || !port.address.is_empty()
}

/// On the nodes of the tasks, at one address.
fn is_since_third(port: &PortConfig) -> bool {
    port.publish_mode() == PublishMode::Host && !port.address.is_empty()
}

/// Whether it has a field that came with [`OPERATIONS`].
fn has_operations(object: &object::Object) -> bool {
    match object {
        object::Object::Cluster(cluster) => {
            cluster.epoch > 0
                || cluster.gathering
                || cluster.backup_schedule.is_some()
                || cluster
                    .root_ca
                    .iter()
                    .any(|root| root.next.is_some() || !root.former.is_empty())
                || cluster
                    .spec
                    .iter()
                    .any(|spec| spec.autolock || spec.rebalance_per_hour > 0)
                || cluster
                    .client_certificates
                    .iter()
                    .any(|known| known.rights.is_some())
        }
        object::Object::Node(node) => node
            .spec
            .iter()
            .any(|spec| spec.rolling_drain || spec.excused_until.is_some()),
        object::Object::Service(service) => service.spec.iter().any(|spec| {
            spec.autoscale().is_some() || spec.task.iter().any(|task| task.silence.is_some())
        }),
        object::Object::Task(task) => task.moving || task.sidelined,
        _ => false,
    }
}

/// Whether it has a field that came with [`OWNERSHIP`].
fn has_ownership(object: &object::Object) -> bool {
    match object {
        object::Object::Node(node) => !node.restricted_volumes.is_empty(),
        object::Object::Service(service) => !service.volume_claims.is_empty(),
        object::Object::Task(task) => !task.volume_claims.is_empty(),
        object::Object::StackRevision(revision) => {
            let mut changes = revision.changes.iter();
            changes.any(|change| !change.volume_claims.is_empty())
        }
        _ => false,
    }
}

/// The level that apply needs for what is in an object.
fn of_object(object: &Object) -> u32 {
    if object.object.iter().any(has_ownership) {
        return OWNERSHIP;
    }
    if object.object.iter().any(has_operations) {
        return OPERATIONS;
    }
    let publishes = |spec: &ServiceSpec| {
        let ports = spec.endpoint.iter().flat_map(|endpoint| &endpoint.ports);
        ports.into_iter().any(is_since_second)
    };
    let second = match &object.object {
        Some(object::Object::Service(service)) => {
            let spec = service.spec.as_ref();
            let task = spec.and_then(|spec| spec.task.as_ref());
            service.revision > 0
                || spec.is_some_and(publishes)
                || task.is_some_and(|t| is_asked_early(t))
        }
        Some(object::Object::Network(network)) => {
            network.spec.as_ref().is_some_and(|spec| spec.ingress)
        }
        _ => false,
    };
    let third = match &object.object {
        Some(object::Object::Service(service)) => {
            let specs = service.spec.iter().chain(&service.previous_spec);
            specs.into_iter().any(|spec| !spec.docker_extra.is_empty())
        }
        Some(object::Object::Task(task)) => is_attachment(task),
        Some(object::Object::Cluster(cluster)) => !cluster.client_certificates.is_empty(),
        _ => false,
    };
    let fourth = match &object.object {
        Some(object::Object::Service(service)) => {
            let specs = service.spec.iter().chain(&service.previous_spec);
            let mut tasks = specs.filter_map(|spec| spec.task.as_ref());
            tasks.any(|task| is_since_fourth(task))
        }
        Some(object::Object::Task(task)) => {
            task.spec.as_ref().is_some_and(|spec| is_since_fourth(spec))
        }
        _ => false,
    };
    let fifth = match &object.object {
        Some(object::Object::Service(service)) => {
            let mut specs = service.spec.iter().chain(&service.previous_spec);
            specs.any(is_service_since_fifth)
        }
        Some(object::Object::Task(task)) => {
            task.run > 0 || task.spec.as_ref().is_some_and(|spec| is_since_fifth(spec))
        }
        Some(object::Object::Cluster(cluster)) => {
            let spec = cluster.spec.as_ref();
            spec.is_some_and(|spec| !spec.allowed.is_empty() || !spec.docker_extra.is_empty())
        }
        Some(object::Object::StagedPart(part)) => {
            let levels = part.actions.iter().map(of_action);
            return levels.max().unwrap_or(1).max(object.kind().since());
        }
        _ => false,
    };
    let needed = match (fifth, fourth, third, second) {
        (true, ..) => 5,
        (_, true, ..) => 4,
        (_, _, true, _) => 3,
        (_, _, _, true) => 2,
        _ => 1,
    };
    let of_networks = match &object.object {
        Some(object::Object::Network(network)) => to_join(network),
        Some(object::Object::Service(service)) if service.spec.iter().any(has_slot_addresses) => {
            NETWORKS
        }
        _ => 0,
    };
    object.kind().since().max(needed).max(of_networks)
}

/// The level that a manager must have to apply this transaction.
#[must_use]
pub fn to_apply(transaction: &Transaction) -> u32 {
    let levels = transaction.actions.iter().map(of_action);
    levels.max().unwrap_or(1)
}

// Without wildcards: whoever adds an action says here since when it is known.
fn of_action(action: &StoreAction) -> u32 {
    use store_action::Action;
    match &action.action {
        Some(Action::Create(object) | Action::Update(object)) => of_object(object),
        Some(Action::CreateTasks(wanted)) => (wanted.template.as_ref()).map_or(1, |task| {
            if !task.volume_claims.is_empty() {
                return OWNERSHIP;
            }
            let needed = to_run(task);
            if task.run > 0 { needed.max(5) } else { needed }
        }),
        Some(Action::Remove(remove)) => {
            let removed = remove.r#ref.as_ref();
            removed.map_or(1, |removed| removed.kind().since())
        }
        Some(
            Action::TaskStatus(_)
            | Action::NodeObservation(_)
            | Action::AllocateRaftId(_)
            | Action::AssignTasks(_),
        )
        | None => 1,
        Some(Action::ApplyStaged(_)) => 5,
        Some(Action::Usage(report)) if !report.restricted_volumes.is_empty() => OWNERSHIP,
        Some(Action::Usage(_)) => OPERATIONS,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::v1::{CreateTasks, VolumeClaim};

    #[test]
    fn every_claim_needs_new_managers_and_only_a_new_volume_needs_a_new_agent() {
        for (inherited, agent) in [(true, 1), (false, OWNERSHIP)] {
            let task = Task {
                service_id: "web".to_owned(),
                volume_claims: vec![VolumeClaim {
                    inherited,
                    ..VolumeClaim::default()
                }],
                ..Task::default()
            };
            assert_eq!(to_run(&task), agent);
            let action = Some(store_action::Action::CreateTasks(CreateTasks {
                template: Some(task),
                tasks: Vec::new(),
            }));
            assert_eq!(of_action(&StoreAction { action }), OWNERSHIP);
        }
    }
}
