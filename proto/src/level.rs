//! Feature levels, which let nodes of different versions share a cluster.
//!
//! Replicas stay equal only if all managers apply each log entry identically. So every transaction
//! carries the level that it needs, every node reports its level, and nothing is proposed that the
//! oldest manager could not apply. Tasks are placed on nodes that can run them, and an agent
//! rejects assignments above its level.

use crate::names::is_attachment;
use crate::network::{Driver, SLOT_ADDRESSES};
use crate::v1::{
    ContainerSpec, MountType, Network, Object, PortConfig, PublishMode, ServiceSpec, StoreAction,
    Task, TaskSpec, Transaction, object, store_action,
};

/// The feature level of this version. Increment it for anything that an earlier version would
/// reject, ignore or handle differently: an object kind, an action, or a field that the Raft state
/// machine or an agent acts on.
///
/// - 2: ingress ports; service revisions and rollbacks.
/// - 3: extra Docker API fields of services; standalone containers on cluster networks; host-mode
///   ports on one address; cluster-wide containers; user certificates for the Docker API; the relay
///   from managers to each node's API.
/// - 4: secrets, configs and named volumes of services.
/// - 5: jobs; host options of tasks; service dependencies; stacks; extra Docker API fields of the
///   cluster.
/// - 6: encrypted, IPv6 and non-overlay networks; networks that gain subnets; network policies;
///   static addresses per slot.
/// - 7: recovery epochs, backups, root CA rotation, autolock, user roles; usage reports;
///   rebalancing; `--on-silence`.
/// - 8: volume claims and restricted volumes; agents report an image's unmounted `VOLUME`.
/// - 9: volumes as cluster objects; moves and backups of volumes; volume plugins.
/// - 10: published ports that are open to IPv6 clients of IPv4-only tasks; nodes report their
///   gateway subnet.
/// - 11: pull policies; images that a user with limits chose; tmpfs options; revisions that did not
///   converge.
/// - 12: routes and their certificates; images in the cluster, and layers from other nodes.
/// - 13: one writer per slot; stranded tasks; restarts without a manager; announced restarts and
///   shutdowns; copies of nodes; typed causes; everything under [`DEPLOYMENTS`], [`REGIONS`],
///   [`BACKUPS`] and [`SITES`].
pub const LEVEL: u32 = 13;

/// First feature level that supports the lineage of volumes, records of backups, and backups in S3.
pub const BACKUPS: u32 = 13;

/// First feature level that supports outcomes of deployments, one-off tasks and hooks, HTTP and TCP
/// health checks, secrets in the environment, and retained logs.
pub const DEPLOYMENTS: u32 = 13;

/// First feature level that supports adaptive timing, encryption of all overlays, relays between
/// nodes, preferred backends and port forwarding.
pub const REGIONS: u32 = 13;

/// First feature level that supports the options of routes beyond `max-body`, trusted proxies,
/// the health of routes, the renewal and revocation of certificates by command, and notifications.
pub const SITES: u32 = 13;

/// First feature level that supports routes and their certificates.
pub const ROUTES: u32 = 12;

/// First feature level at which nodes get images from each other.
pub const IMAGES: u32 = 12;

/// First feature level that supports `ContainerSpec::pull_policy`, `ContainerSpec::image_restricted`,
/// `Mount::tmpfs_options` and `ServiceRevision::unconverged`.
pub const PULL_POLICY: u32 = 11;

/// First feature level that supports `Mount::consistency`, stranded tasks, restarts without a
/// manager, and `NodeDescription::departure`.
pub const OUTAGES: u32 = 13;

/// First feature level that supports `PortConfig::dual_stack`.
pub const DUAL_STACK: u32 = 10;

/// First feature level that supports `NodeDescription::gateway_subnet`.
pub const GATEWAY_SUBNET: u32 = 10;

/// First feature level that supports `NodeDescription::foreign_docker_socket`.
pub const DOCKER_SOCKET: u32 = 11;

/// First feature level that supports `NodeDescription::machine`.
pub const MACHINES: u32 = 13;

/// First feature level that supports `Reason::diagnosis` and `UpdateStatus::failed_task_id`.
const CAUSES: u32 = 13;

/// First feature level at which managers record volumes, and agents report and move them.
pub const VOLUMES: u32 = 9;

/// First feature level at which agents check that a task may mount a volume (volume claims), and
/// report an image's `VOLUME` that has no mount.
pub const OWNERSHIP: u32 = 8;

/// First feature level at which a cluster can be recovered, rotate its root CA and upgrade itself.
pub const OPERATIONS: u32 = 7;

/// First feature level that supports networks other than plain IPv4 overlays.
pub const NETWORKS: u32 = 6;

/// First feature level at which managers can reach a node's Docker API through its agent (relay).
pub const RELAY: u32 = 3;

/// Returns the feature level that a node must have to run this task.
#[must_use]
pub fn to_run(task: &Task) -> u32 {
    if task.networks.iter().any(|network| network.level >= REGIONS) {
        return REGIONS;
    }
    if task.is_one_off() || task.spec.as_deref().is_some_and(needs_deployments) {
        return DEPLOYMENTS;
    }
    // Routes need no level here: an older agent opens their ports like published ones.
    if task.spec.as_deref().is_some_and(has_cluster_image) {
        return IMAGES;
    }
    // An older agent ignores `pull_policy` and `image_restricted` and pulls as it always did, so they
    // need no level here.
    let mut containers = task.spec.iter().flat_map(|spec| &spec.container);
    if containers.any(has_tmpfs_options) {
        return PULL_POLICY;
    }
    // `dual_stack` needs no level here: an older agent ignores it and publishes the port on IPv4.
    let mut ports = task.endpoint.iter().flat_map(|endpoint| &endpoint.ports);
    if ports.any(needs_proxy) {
        return DUAL_STACK;
    }
    // An older agent does not check volume permissions (claims). It may therefore run the task only
    // if all claims are inherited, meaning that the service already had access to those volumes.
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
    if task.spec.as_ref().is_some_and(|spec| needs_level_5(spec)) {
        return 5;
    }
    if task.spec.as_ref().is_some_and(|spec| needs_level_4(spec)) {
        return 4;
    }
    let ports = task.endpoint.iter().flat_map(|endpoint| &endpoint.ports);
    if is_attachment(task) || ports.clone().any(port_needs_level_3) {
        return 3;
    }
    let second = task.networks.iter().any(|network| network.ingress)
        || task
            .spec
            .as_ref()
            .is_some_and(|spec| has_start_interval(spec))
        || ports.into_iter().any(port_needs_level_2);
    if second { 2 } else { 1 }
}

/// Returns the feature level that a node needs to join this network; 0 = any. An older node would
/// send unencrypted traffic or ignore the network's policy.
#[must_use]
pub fn to_join(network: &Network) -> u32 {
    if network.follows_cluster_encryption() && network.has_tunnel() {
        return REGIONS;
    }
    let is_new = network.is(|spec| {
        let pools = spec.ipam.as_ref().map_or(&[][..], |ipam| &ipam.configs);
        spec.ipv6
            || spec.asks_for_encryption()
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

/// Whether the port has an IPv6 host address that agents below [`DUAL_STACK`] cannot publish on.
fn needs_proxy(port: &PortConfig) -> bool {
    port.host_ip().is_some_and(|ip| {
        let is_host_mode = port.publish_mode() == PublishMode::Host;
        ip.is_ipv6() && (is_host_mode || ip.is_unspecified() || ip.is_loopback())
    })
}

fn has_slot_addresses(spec: &ServiceSpec) -> bool {
    let mut networks = spec.task.iter().flat_map(|task| &task.networks);
    networks.any(|network| network.driver_opts.contains_key(SLOT_ADDRESSES))
}

/// Whether the spec uses secrets, configs or named volumes.
fn needs_level_4(spec: &TaskSpec) -> bool {
    spec.container.as_ref().is_some_and(|container| {
        !container.secrets.is_empty() || !container.configs.is_empty() || has_volumes(container)
    })
}

/// Whether the spec uses host options, a log driver, generic resources or newer mount options.
fn needs_level_5(spec: &TaskSpec) -> bool {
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

/// Whether the service is a job, has dependencies, or has a task spec that needs level 5.
fn service_needs_level_5(spec: &ServiceSpec) -> bool {
    spec.schedule.is_some()
        || !spec.depends_on.is_empty()
        || spec.is_job()
        || spec.task.as_ref().is_some_and(|task| needs_level_5(task))
}

/// Whether the container mounts a volume, which is local to one node.
#[must_use]
pub fn has_volumes(container: &ContainerSpec) -> bool {
    let mut mounts = container.mounts.iter();
    mounts.any(|mount| mount.r#type() == MountType::Volume)
}

/// Whether the health check has a start interval.
fn has_start_interval(spec: &TaskSpec) -> bool {
    let container = spec.container.as_ref();
    let health = container.and_then(|container| container.healthcheck.as_ref());
    health.is_some_and(|health| health.start_interval.is_some())
}

/// Whether the port is published in ingress mode or on a specific address.
fn port_needs_level_2(port: &PortConfig) -> bool {
    port.publish_mode() == PublishMode::Ingress || !port.address.is_empty()
}

/// Whether the port is published in host mode on a specific address.
fn port_needs_level_3(port: &PortConfig) -> bool {
    port.publish_mode() == PublishMode::Host && !port.address.is_empty()
}

/// Whether the object uses a field that was introduced at feature level [`OPERATIONS`].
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

/// Whether the object uses a field that was introduced at feature level [`OWNERSHIP`].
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

/// Whether the service has a port that needs feature level [`DUAL_STACK`].
fn has_address_families(spec: &ServiceSpec) -> bool {
    let mut ports = spec.endpoint.iter().flat_map(|endpoint| &endpoint.ports);
    ports.any(|port| port.dual_stack || needs_proxy(port))
}

/// Whether a tmpfs mount has an option that differs from what older agents always set.
fn has_tmpfs_options(container: &ContainerSpec) -> bool {
    let mut options = (container.mounts.iter()).flat_map(|mount| &mount.tmpfs_options);
    options.any(|option| !matches!(option.as_str(), "noexec" | "nosuid" | "nodev"))
}

/// Whether the spec has a field that managers below [`PULL_POLICY`] would drop.
fn needs_level_11(spec: &TaskSpec) -> bool {
    spec.container.as_ref().is_some_and(|container| {
        container.pull_policy != 0
            || container.image_restricted
            || (container.mounts.iter()).any(|mount| !mount.tmpfs_options.is_empty())
    })
}

fn has_cluster_image(spec: &TaskSpec) -> bool {
    (spec.container.as_ref()).is_some_and(|container| container.image_in_cluster)
}

/// Whether any current or earlier service spec in the object passes `test`.
fn any_spec(object: &object::Object, test: impl Fn(&ServiceSpec) -> bool) -> bool {
    match object {
        object::Object::Service(service) => service.specs().any(test),
        object::Object::StackRevision(revision) => revision.specs().any(test),
        _ => false,
    }
}

/// Whether the object uses a field that was introduced at feature level [`PULL_POLICY`].
fn uses_level_11(object: &object::Object) -> bool {
    any_spec(object, |spec| {
        spec.task.as_deref().is_some_and(needs_level_11)
    }) || match object {
        object::Object::Service(service) => {
            service.history.iter().any(|earlier| earlier.unconverged)
        }
        object::Object::Task(task) => task.spec.as_deref().is_some_and(needs_level_11),
        _ => false,
    }
}

/// Whether the object uses a field that was introduced at feature level [`ROUTES`].
fn uses_level_12(object: &object::Object) -> bool {
    any_spec(object, |spec| {
        spec.routes.is_some() || spec.task.as_deref().is_some_and(has_cluster_image)
    }) || match object {
        object::Object::Task(task) => task.spec.as_deref().is_some_and(has_cluster_image),
        object::Object::Cluster(cluster) => {
            cluster.acme_account.is_some() || cluster.spec.iter().any(|spec| spec.acme.is_some())
        }
        _ => false,
    }
}

fn has_secret_env(spec: &TaskSpec) -> bool {
    let mut secrets = spec
        .container
        .iter()
        .flat_map(|container| &container.secrets);
    secrets.any(|secret| secret.variable().is_some())
}

fn has_consistency(spec: &TaskSpec) -> bool {
    spec.mounts().iter().any(|mount| mount.consistency != 0)
}

/// Whether the object uses a field that was introduced at feature level [`OUTAGES`].
fn uses_outages(object: &object::Object) -> bool {
    any_spec(object, |spec| {
        spec.task.as_deref().is_some_and(has_consistency)
    }) || match object {
        object::Object::Service(service) => service.protects_mounts,
        object::Object::Task(task) => {
            task.stranded
                || !task.stands_in_for.is_empty()
                || task.restart_policy.is_some()
                || task.spec.as_deref().is_some_and(has_consistency)
        }
        _ => false,
    }
}

/// Whether an agent below [`DEPLOYMENTS`] would run the spec wrongly.
fn needs_deployments(spec: &TaskSpec) -> bool {
    has_secret_env(spec) || spec.has_port_check()
}

fn uses_deployments(object: &object::Object) -> bool {
    // An older leader would skip the hooks, and place the tasks on older agents.
    let is_new = |spec: &ServiceSpec| {
        !spec.hooks().is_empty() || spec.task.as_deref().is_some_and(needs_deployments)
    };
    any_spec(object, is_new)
        || match object {
            object::Object::Task(task) => task.is_one_off(),
            object::Object::ClusterImage(image) => !image.pusher.is_empty(),
            object::Object::Service(service) => {
                service.restored_revision != 0 || !service.stale_tasks.is_empty()
            }
            object::Object::StackRevision(part) => {
                part.rollout.is_some() || !part.services.is_empty()
            }
            _ => false,
        }
}

/// Whether the object has options of routes, or trusted proxies.
fn uses_site_options(object: &object::Object) -> bool {
    any_spec(object, |spec| {
        spec.routes().iter().any(|it| it.has_site_options())
    }) || matches!(object, object::Object::Cluster(cluster)
        if cluster.spec.iter().any(|spec| spec.trusted_proxies.is_some()))
}

fn uses_backups(object: &object::Object) -> bool {
    match object {
        object::Object::Cluster(cluster) => {
            cluster.acme_unconfirmed
                || cluster.last_backup.is_some()
                || !cluster.earlier_epochs.is_empty()
                || (cluster.backup_schedule.iter())
                    .any(|it| it.credentials.is_some() || it.image_key.is_some())
        }
        object::Object::ClusterVolume(volume) => {
            volume.presumed
                || volume.last_backup.is_some()
                || !volume.former_slots.is_empty()
                || (volume.bindings.iter()).any(|it| it.disputed || it.chosen_in.is_some())
                || (volume.details.iter()).any(|it| it.ancestry.is_some() || it.import.is_some())
        }
        _ => false,
    }
}

/// Whether the object has a field about certificates that was introduced at feature level [`SITES`].
fn has_certificate_upkeep(object: &object::Object) -> bool {
    match object {
        object::Object::Cluster(cluster) => {
            let mut configs = cluster.spec.iter().flat_map(|spec| &spec.acme);
            configs.any(|it| it.external_account.is_some())
                || (cluster.acme_account.iter()).any(|it| !it.external_kid.is_empty())
        }
        object::Object::Certificate(record) => {
            record.requested_at.is_some()
                || record.supplied.is_some()
                || !record.to_revoke.is_empty()
                || record.issued.iter().any(|it| it.renew_at.is_some())
                || record.failure.iter().any(|it| it.held_until.is_some())
                || (record.order.iter())
                    .any(|it| it.since.is_some() || it.finalized || !it.tokens.is_empty())
        }
        _ => false,
    }
}

/// Returns the feature level that a manager needs to store this object.
fn of_object(object: &Object) -> u32 {
    if object.object.iter().any(has_certificate_upkeep) {
        return SITES;
    }
    if object.object.iter().any(uses_site_options) {
        return SITES;
    }
    if matches!(&object.object, Some(object::Object::Cluster(it)) if it.notifications.is_some()) {
        return SITES;
    }
    if object.object.iter().any(uses_backups) {
        return BACKUPS;
    }
    if let Some(object::Object::Cluster(cluster)) = &object.object
        && cluster.encrypt_overlays().is_some()
    {
        return REGIONS;
    }
    if (object.object.iter()).any(|object| any_spec(object, |spec| spec.prefer_backends != 0)) {
        return REGIONS;
    }
    if object.object.as_ref().is_some_and(uses_deployments) {
        return DEPLOYMENTS;
    }
    if object.object.as_ref().is_some_and(uses_outages) {
        return OUTAGES;
    }
    if matches!(&object.object, Some(object::Object::VolumeMove(moving)) if moving.caught_up) {
        return DEPLOYMENTS;
    }
    if object.object.as_ref().is_some_and(uses_level_12) {
        return ROUTES;
    }
    if object.object.iter().any(uses_level_11) {
        return PULL_POLICY;
    }
    if let Some(object::Object::Service(service)) = &object.object
        && service.spec.iter().any(has_address_families)
    {
        return DUAL_STACK;
    }
    if matches!(&object.object, Some(object::Object::Node(node)) if node.volumes_recorded) {
        return VOLUMES;
    }
    if let Some(object::Object::Cluster(cluster)) = &object.object
        && (cluster.backup_schedule.iter()).any(|schedule| schedule.volumes.is_some())
    {
        return VOLUMES;
    }
    if object.object.iter().any(has_ownership) {
        return OWNERSHIP;
    }
    if object.object.iter().any(has_operations) {
        return OPERATIONS;
    }
    let publishes = |spec: &ServiceSpec| spec.ports().iter().any(port_needs_level_2);
    let second = match &object.object {
        Some(object::Object::Service(service)) => {
            let spec = service.spec.as_ref();
            let task = spec.and_then(|spec| spec.task.as_ref());
            service.revision > 0
                || spec.is_some_and(publishes)
                || task.is_some_and(|t| has_start_interval(t))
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
            tasks.any(|task| needs_level_4(task))
        }
        Some(object::Object::Task(task)) => {
            task.spec.as_ref().is_some_and(|spec| needs_level_4(spec))
        }
        _ => false,
    };
    let fifth = match &object.object {
        Some(object::Object::Service(service)) => {
            let mut specs = service.spec.iter().chain(&service.previous_spec);
            specs.any(service_needs_level_5)
        }
        Some(object::Object::Task(task)) => {
            task.run > 0 || task.spec.as_ref().is_some_and(|spec| needs_level_5(spec))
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

/// Returns the feature level that a manager must have to apply this transaction.
#[must_use]
pub fn to_apply(transaction: &Transaction) -> u32 {
    let levels = transaction.actions.iter().map(of_action);
    levels.max().unwrap_or(1)
}

/// Removes typed causes if the oldest manager, which has `level`, would drop them from its replica.
/// Readers then derive them from the messages; see [`crate::cause`].
pub fn omit_unsupported_causes(transaction: &mut Transaction, level: impl FnOnce() -> u32) {
    use store_action::Action;
    // Finding the level visits every node, and most transactions have no cause.
    let is_unsupported = std::cell::LazyCell::new(|| level() < CAUSES);
    for action in transaction.actions.iter_mut().flat_map(|it| &mut it.action) {
        let status = match action {
            Action::TaskStatus(update) => update.status.as_mut(),
            Action::CreateTasks(new) => new.template.as_mut().and_then(|it| it.status.as_mut()),
            Action::Create(new) | Action::Update(new) => match &mut new.object {
                Some(object::Object::Task(task)) => task.status.as_mut(),
                Some(object::Object::Service(service)) => {
                    if let Some(update) = service.update_status.as_mut().filter(|_| *is_unsupported)
                    {
                        update.failed_task_id.clear();
                        update.blocked = false;
                        update.rollback_cause.clear();
                    }
                    None
                }
                _ => None,
            },
            _ => None,
        };
        if let Some(reason) = status.and_then(|it| it.reason.as_mut()) {
            reason.diagnosis.take_if(|_| *is_unsupported);
        }
    }
}

// No wildcard arm, so that each new action must be given a level here.
fn of_action(action: &StoreAction) -> u32 {
    use store_action::Action;
    match &action.action {
        Some(Action::Create(object) | Action::Update(object)) => of_object(object),
        Some(Action::CreateTasks(wanted)) => (wanted.template.as_ref()).map_or(1, |task| {
            if task.spec.as_deref().is_some_and(has_consistency) {
                return OUTAGES;
            }
            if task.spec.as_deref().is_some_and(has_cluster_image) {
                return IMAGES;
            }
            if task.spec.as_deref().is_some_and(needs_level_11) {
                return PULL_POLICY;
            }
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
    use crate::v1::{CreateTasks, Mount, PullPolicy, Service, ServiceRevision, VolumeClaim};

    #[test]
    fn pull_rules_need_new_managers_and_only_tmpfs_options_need_a_new_agent() {
        let tmpfs = |option: &str| ContainerSpec {
            mounts: vec![Mount {
                tmpfs_options: vec![option.to_owned()],
                ..Mount::default()
            }],
            ..ContainerSpec::default()
        };
        let never = ContainerSpec {
            pull_policy: PullPolicy::Never.into(),
            ..ContainerSpec::default()
        };
        let restricted = ContainerSpec {
            image_restricted: true,
            ..ContainerSpec::default()
        };
        for (container, agent) in [
            (never, 1),
            (restricted, 1),
            (tmpfs("noexec"), 1),
            (tmpfs("exec"), PULL_POLICY),
        ] {
            let spec = TaskSpec {
                container: Some(container),
                ..TaskSpec::default()
            };
            let task = Task {
                service_id: "web".to_owned(),
                spec: Some(spec.into()),
                ..Task::default()
            };
            assert_eq!(to_run(&task), agent);
            let service = Service {
                spec: Some(ServiceSpec {
                    task: task.spec.clone(),
                    ..ServiceSpec::default()
                }),
                ..Service::default()
            };
            let object = Some(object::Object::Service(service));
            assert_eq!(of_object(&Object { object }), PULL_POLICY);
            let action = Some(store_action::Action::CreateTasks(CreateTasks {
                template: Some(task),
                tasks: Vec::new(),
            }));
            assert_eq!(of_action(&StoreAction { action }), PULL_POLICY);
        }
    }

    #[test]
    fn a_secret_variable_needs_new_managers_and_a_new_agent() {
        let mut spec = TaskSpec::default();
        spec.container.get_or_insert_default().secrets = vec![crate::v1::FileReference {
            target: crate::secret_env::target("KEY"),
            ..Default::default()
        }];
        assert_needs_deployments(spec);
    }

    #[test]
    fn a_port_check_needs_new_managers_and_a_new_agent() {
        let mut spec = TaskSpec::default();
        let check = &mut spec.container.get_or_insert_default().healthcheck;
        check.get_or_insert_default().test = vec!["TCP".to_owned(), "80".to_owned()];
        assert_needs_deployments(spec);
    }

    fn assert_needs_deployments(spec: TaskSpec) {
        let task = Task {
            spec: Some(spec.into()),
            ..Task::default()
        };
        assert_eq!(to_run(&task), DEPLOYMENTS);
        let mut service = Service::default();
        service.spec.get_or_insert_default().task = task.spec;
        let object = Some(object::Object::Service(service));
        assert_eq!(of_object(&Object { object }), DEPLOYMENTS);
    }

    #[test]
    fn marking_a_revision_as_unconverged_needs_new_managers() {
        let service = Service {
            history: vec![ServiceRevision {
                unconverged: true,
                ..ServiceRevision::default()
            }],
            ..Service::default()
        };
        let object = Some(object::Object::Service(service));
        assert_eq!(of_object(&Object { object }), PULL_POLICY);
    }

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
