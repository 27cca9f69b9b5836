//! The feature level that a manager needs for a transaction.

use super::agents::{to_join, to_run};
use super::specs::{
    has_address_families, has_cluster_image, has_consistency, has_shared_bind, has_slot_addresses,
    has_start_interval, needs_deployments, needs_level_4, needs_level_5, needs_level_11,
    port_needs_level_2, sends_gelf, service_needs_level_5,
};
use super::{
    BACKUPS, CAUSES, COPIES, DATA, DEPLOYMENTS, DUAL_STACK, FAILOVER, IMAGES, KEPT_DATA, NETWORKS,
    OPERATIONS, OUTAGES, OWNERSHIP, PULL_POLICY, REGIONS, RESTORES, ROUTES, SERVING, SITES,
    STANDBYS, TOOLS, VOLUMES,
};
use crate::names::is_attachment;
use crate::v1::{Object, ServiceSpec, StoreAction, TaskStatus, Transaction, object, store_action};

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
        object::Object::Service(service) => !service.mount_grants.is_empty(),
        object::Object::Task(task) => !task.mount_grants.is_empty(),
        object::Object::StackRevision(revision) => {
            let mut changes = revision.changes.iter();
            changes.any(|change| !change.mount_grants.is_empty())
        }
        _ => false,
    }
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
                || cluster
                    .backup_schedule
                    .iter()
                    .any(|it| it.credentials.is_some() || it.image_key.is_some())
        }
        object::Object::ClusterVolume(volume) => {
            volume.presumed
                || volume.last_backup.is_some()
                || !volume.former_slots.is_empty()
                || volume
                    .bindings
                    .iter()
                    .any(|it| it.disputed || it.chosen_in.is_some())
                || volume
                    .details
                    .iter()
                    .any(|it| it.ancestry.is_some() || it.import.is_some())
        }
        _ => false,
    }
}

/// Whether the object has a field about certificates that was introduced at feature level [`SITES`].
fn has_certificate_renewal(object: &object::Object) -> bool {
    match object {
        object::Object::Cluster(cluster) => {
            let mut configs = cluster.spec.iter().flat_map(|spec| &spec.acme);
            configs.any(|it| it.external_account.is_some())
                || cluster
                    .acme_account
                    .iter()
                    .any(|it| !it.external_kid.is_empty())
        }
        object::Object::Certificate(record) => {
            record.requested_at.is_some()
                || record.supplied.is_some()
                || !record.to_revoke.is_empty()
                || record.issued.iter().any(|it| it.renew_at.is_some())
                || record.failure.iter().any(|it| it.held_until.is_some())
                || record
                    .order
                    .iter()
                    .any(|it| it.since.is_some() || it.finalized || !it.tokens.is_empty())
        }
        _ => false,
    }
}

/// Whether the object uses a field that was introduced at feature level [`DATA`].
fn uses_data(object: &object::Object) -> bool {
    any_spec(object, |spec| {
        spec.task.as_deref().is_some_and(has_shared_bind)
    }) || match object {
        object::Object::Service(service) => service.binds_directories,
        object::Object::Task(task) => !task.kept_hostname.is_empty(),
        object::Object::ClusterVolume(volume) => {
            volume.is_directory() || !volume.slot_hostnames.is_empty()
        }
        _ => false,
    }
}

/// Whether the object uses a field that was introduced at feature level [`FAILOVER`].
fn uses_failover(object: &object::Object) -> bool {
    match object {
        object::Object::Task(task) => task.defers || task.relief != 0 || task.image_kept,
        object::Object::ClusterImage(image) => !image.kept_for.is_empty(),
        _ => false,
    }
}

/// Whether the object uses a field that was introduced at feature level [`RESTORES`].
fn uses_restores(object: &object::Object) -> bool {
    match object {
        object::Object::Cluster(cluster) => {
            cluster.restored_in != 0
                || cluster.backup_schedule.iter().any(|it| {
                    it.keep_daily.max(it.keep_weekly) > 0 || it.passphrase_since.is_some()
                })
        }
        object::Object::ClusterVolume(volume) => {
            volume.displaced
                || volume.last_backup.iter().any(|it| it.size_bytes.is_some())
                || volume.superseded.iter().any(|it| it.serial.is_some())
        }
        _ => false,
    }
}

/// Whether the object uses a field or value that was introduced at feature level [`TOOLS`].
fn uses_tools(object: &object::Object) -> bool {
    any_spec(object, |spec| {
        spec.routes().iter().any(|it| it.allow_preflight)
            || spec.task.as_deref().is_some_and(sends_gelf)
    }) || match object {
        object::Object::Service(service) => service.updated_unchanged,
        object::Object::Task(task) => task.named_like_container,
        _ => false,
    }
}

/// Whether the object uses a field that was introduced at feature level [`KEPT_DATA`].
fn uses_kept_data(object: &object::Object) -> bool {
    match object {
        object::Object::Service(service) => service.keeps_data,
        object::Object::Task(task) => {
            task.keeps_data || task.status.iter().any(TaskStatus::has_written_volumes)
        }
        object::Object::ClusterVolume(volume) => {
            volume.bindings.iter().any(|it| !it.kept_at.is_empty())
        }
        _ => false,
    }
}

/// Whether the object uses a field that was introduced at feature level [`SERVING`].
fn uses_serving(object: &object::Object) -> bool {
    any_spec(object, |spec| {
        let mut configs = spec.update.iter().chain(&spec.rollback);
        configs.any(|it| it.order_is_default)
    }) || match object {
        object::Object::Service(service) => {
            service
                .update_status
                .iter()
                .any(|it| !it.awaited_member.is_empty())
                || service.history.iter().any(|earlier| earlier.runs_once)
        }
        object::Object::StackRevision(part) => {
            part.rollout.iter().any(|it| it.keeps_secrets)
                || part.changes.iter().any(|it| it.found_unconverged)
        }
        object::Object::Task(task) => {
            task.predecessor_ports.is_some() || task.status.iter().any(TaskStatus::has_readiness)
        }
        _ => false,
    }
}

/// Returns the feature level that a manager needs to store this object.
fn of_object(object: &Object) -> u32 {
    if object.object.iter().any(uses_serving) {
        return SERVING;
    }
    if object.object.iter().any(uses_kept_data) {
        return KEPT_DATA;
    }
    if let Some(object::Object::ClusterVolume(volume)) = &object.object
        && (volume.standby.is_some() || !volume.standby_copies.is_empty())
    {
        let is_unconfirmed = volume.standby_copies.iter().any(|it| it.unconfirmed);
        return if is_unconfirmed { COPIES } else { STANDBYS };
    }
    if object.object.iter().any(uses_tools) {
        return TOOLS;
    }
    if object.object.iter().any(uses_restores) {
        return RESTORES;
    }
    if object.object.iter().any(uses_failover) {
        return FAILOVER;
    }
    if object.object.iter().any(uses_data) {
        return DATA;
    }
    if object.object.iter().any(has_certificate_renewal) {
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
    if object
        .object
        .iter()
        .any(|object| any_spec(object, |spec| spec.prefer_backends != 0))
    {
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
        && cluster
            .backup_schedule
            .iter()
            .any(|schedule| schedule.volumes.is_some())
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

impl TaskStatus {
    /// Whether it has a field that was introduced at feature level [`DATA`].
    #[must_use]
    pub fn has_observations(&self) -> bool {
        self.mounts.is_some() || self.listening != 0 || self.oom_kills > 0 || self.fenced
    }

    /// Whether it has a field that was introduced at feature level [`KEPT_DATA`].
    fn has_written_volumes(&self) -> bool {
        self.mounts.iter().any(|it| !it.written.is_empty())
    }

    /// Whether it has a field that was introduced at feature level [`SERVING`].
    fn has_readiness(&self) -> bool {
        self.readiness != 0 || self.open_ports.is_some()
    }
}

/// Removes the details of statuses that the oldest manager, which has `level`, would drop from its
/// replica. Readers then derive causes from the messages; see [`crate::cause`].
pub fn omit_unsupported_details(transaction: &mut Transaction, level: impl FnOnce() -> u32) {
    use store_action::Action;
    // Finding the level visits every node, and most transactions have no cause.
    let level = std::cell::LazyCell::new(level);
    for action in transaction.actions.iter_mut().flat_map(|it| &mut it.action) {
        let status = match action {
            Action::TaskStatus(update) => update.status.as_mut(),
            Action::CreateTasks(new) => new.template.as_mut().and_then(|it| it.status.as_mut()),
            Action::Create(new) | Action::Update(new) => match &mut new.object {
                Some(object::Object::Task(task)) => task.status.as_mut(),
                Some(object::Object::Service(service)) => {
                    if let Some(update) = service.update_status.as_mut().filter(|_| *level < CAUSES)
                    {
                        update.failed_task_id.clear();
                        update.blocked = false;
                        update.rollback_cause.clear();
                    }
                    if let Some(update) = &mut service.update_status
                        && *level < SERVING
                    {
                        update.awaited_member.clear();
                    }
                    None
                }
                _ => None,
            },
            _ => None,
        };
        let Some(status) = status else { continue };
        if status.has_observations() && *level < DATA {
            (status.mounts, status.listening, status.oom_kills) = (None, 0, 0);
            status.fenced = false;
        }
        if status.has_written_volumes() && *level < KEPT_DATA {
            status.mounts.get_or_insert_default().written.clear();
        }
        if status.has_readiness() && *level < SERVING {
            (status.readiness, status.open_ports) = (0, None);
        }
        if let Some(reason) = &mut status.reason {
            reason.diagnosis.take_if(|_| *level < CAUSES);
        }
    }
}

// No wildcard arm, so that each new action must be given a level here.
fn of_action(action: &StoreAction) -> u32 {
    use store_action::Action;
    match &action.action {
        Some(Action::Create(object) | Action::Update(object)) => of_object(object),
        Some(Action::CreateTasks(wanted)) => wanted.template.as_ref().map_or(1, |task| {
            if task.spec.as_deref().is_some_and(has_consistency) {
                return OUTAGES;
            }
            if task.spec.as_deref().is_some_and(has_cluster_image) {
                return IMAGES;
            }
            if task.spec.as_deref().is_some_and(needs_level_11) {
                return PULL_POLICY;
            }
            if !task.mount_grants.is_empty() {
                return OWNERSHIP;
            }
            let needed = to_run(task);
            if task.run > 0 { needed.max(5) } else { needed }
        }),
        Some(Action::Remove(remove)) => {
            let removed = remove.r#ref.as_ref();
            removed.map_or(1, |removed| removed.kind().since())
        }
        Some(Action::TaskStatus(update)) if update.status.iter().any(TaskStatus::has_readiness) => {
            SERVING
        }
        Some(Action::TaskStatus(update))
            if update.status.iter().any(TaskStatus::has_written_volumes) =>
        {
            KEPT_DATA
        }
        Some(Action::TaskStatus(update))
            if update.status.iter().any(TaskStatus::has_observations) =>
        {
            DATA
        }
        Some(Action::AssignTasks(decided)) if decided.named_like_containers => TOOLS,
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
    use crate::v1::{
        ContainerSpec, CreateTasks, Mount, MountGrant, PullPolicy, Service, ServiceRevision, Task,
        TaskSpec,
    };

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
    fn every_grant_needs_new_managers_and_only_a_new_volume_needs_a_new_agent() {
        for (inherited, agent) in [(true, 1), (false, OWNERSHIP)] {
            let task = Task {
                service_id: "web".to_owned(),
                mount_grants: vec![MountGrant {
                    inherited,
                    ..MountGrant::default()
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
