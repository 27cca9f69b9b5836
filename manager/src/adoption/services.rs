//! Recovers services and their tasks from the copies of the tasks that the nodes hold.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use swarm_proto::difference::Difference;
use swarm_proto::names::{is_attachment, task_short_name};
use swarm_proto::network::Driver;
use swarm_proto::privileges::host_privilege;
use swarm_proto::v1::object::Object as Kind;
use swarm_proto::v1::{
    Endpoint, GlobalMode, LogDriver, MountGrant, NetworkSpec, ObjectKind, PublishMode, Service,
    ServiceSpec, Task, TaskState, VirtualIp, service_mode,
};
use swarm_store::{State, files_of};

use super::vote::{Variant, dispute, tally};
use super::{Adoption, Source, Tables, is_of_service, volumes};
use crate::control::validate;
use crate::orchestrator::view::is_wanted;

impl Adoption {
    pub(super) fn services(
        &mut self,
        sources: &[Source<'_>],
        tables: &Tables<'_>,
        excluded: &[String],
    ) {
        let rows = tables
            .values()
            .flat_map(|table| &table.endpoints)
            .filter(|row| !row.draining);
        let rows: BTreeMap<&str, _> = rows.map(|row| (row.task_id.as_str(), row)).collect();
        let mut families: BTreeMap<&str, Vec<(&str, &Task)>> = BTreeMap::new();
        for source in sources {
            let own_rows = source.rows().filter(|row| !row.draining);
            let own_rows: BTreeSet<&str> = own_rows.map(|row| row.task_id.as_str()).collect();
            for task in source.held.tasks.iter().filter(|task| is_wanted(task)) {
                if excluded.iter().any(|name| is_of_service(task, name)) {
                    continue;
                }
                if task.is_one_off() {
                    let name = task_short_name(task);
                    self.lost.insert(format!(
                        "one-off task {name}: it is stopped; repeat its command or deployment"
                    ));
                    continue;
                }
                // Adopt a task with networks only if the endpoint tables list it. A partitioned
                // node may still hold tasks that have since been replaced.
                if task.networks.is_empty() || rows.contains_key(task.id.as_str()) {
                    self.check_files(source, task);
                    let claim = (source.name.as_str(), task);
                    families.entry(&task.service_id).or_default().push(claim);
                } else if own_rows.contains(task.id.as_str()) {
                    self.disagreements.insert(format!(
                        "task {} from {} is not adopted: another node's task table does not list it",
                        task_short_name(task),
                        source.name
                    ));
                }
            }
        }
        let mut families: Vec<_> = families
            .into_values()
            .map(|tasks| self.choose_spec(tasks))
            .filter(|variants| !variants.is_empty())
            .collect();
        families.sort_by_key(|variants| {
            Reverse((variants[0].nodes.len(), variants[0].items[0].1.version()))
        });
        for variants in families {
            let mut agreeing = variants[0].items.iter().map(|(_, task)| *task);
            let with_login = agreeing.find(|task| task.logins().next().is_some());
            let chosen = with_login.unwrap_or(variants[0].items[0].1);
            let tasks = || variants.iter().flat_map(|variant| &variant.items);
            let elsewhere = rows
                .values()
                .filter(|row| row.service_id == chosen.service_id)
                .map(|row| row.slot);
            let slots: BTreeSet<u64> = tasks()
                .map(|(_, task)| task.slot)
                .chain(elsewhere)
                .collect();
            let holders = variants[0].holders();
            let replicas = volumes::replicas(chosen, &slots);
            if !is_attachment(chosen) && !self.service(sources, chosen, &holders, replicas, tables)
            {
                continue;
            }
            for &(holder, task) in tasks() {
                let is_ready = rows.get(task.id.as_str()).is_some_and(|row| row.ready);
                self.task(holder, task.clone(), is_ready);
            }
        }
    }

    /// Adds a task that `holder` runs. `is_ready` is what its endpoint table row says.
    fn task(&mut self, holder: &str, mut task: Task, is_ready: bool) {
        if self.state.task(&task.id).is_some() {
            self.disagreements.insert(format!(
                "task {} from {holder} is not adopted: another task has its ID",
                task_short_name(&task)
            ));
            return;
        }
        let status = task.status.get_or_insert_default();
        // Agents store no status for a standalone container's network attachment, so derive
        // the status from its endpoint table row.
        if task.service_id.is_empty() && is_ready {
            status.set_state(TaskState::Running);
            status.healthy = true;
        }
        task.running_since = status
            .timestamp
            .filter(|_| status.state() == TaskState::Running);
        self.take(&task_short_name(&task), holder, Kind::Task(task));
    }

    /// Reports each secret or config that `task` uses but that its node did not submit. Adopting
    /// the task would give the node that data.
    fn check_files(&mut self, source: &Source<'_>, task: &Task) {
        for kind in [ObjectKind::Secret, ObjectKind::Config] {
            let containers = task.spec.iter().flat_map(|spec| &spec.container);
            for file in containers.flat_map(|container| files_of(container, kind)) {
                let Some(adopted) = self.state.file(kind, &file.id) else {
                    continue;
                };
                let is_brought = source.files(kind).iter().any(|(id, own, _)| {
                    *id == file.id && own.is_some_and(|own| own.data == adopted.data)
                });
                if !is_brought {
                    let name = adopted.annotations.as_ref().map_or("", |named| &named.name);
                    self.disagreements.insert(format!(
                        "task {} from {} uses {} {name}, whose data only other nodes have",
                        task_short_name(task),
                        source.name,
                        kind.word()
                    ));
                }
            }
        }
    }

    /// Groups the tasks of one service by spec, and puts the group with the chosen spec first.
    /// Omits the groups whose spec is invalid.
    fn choose_spec<'a>(
        &mut self,
        mut tasks: Vec<(&'a str, &'a Task)>,
    ) -> Vec<Variant<'a, (&'a str, &'a Task)>> {
        tasks.sort_by_key(|(_, task)| {
            Reverse((
                task.spec_version.map(|version| version.index),
                task.version(),
            ))
        });
        if tasks
            .first()
            .is_some_and(|(_, task)| task.service_id.is_empty())
        {
            // Tasks without a service are valid only as network attachments of standalone
            // containers.
            tasks.retain(|(_, task)| is_attachment(task));
            return tally(tasks.into_iter().map(|claim| (claim.0, claim)), |_, _| true);
        }
        let mut variants = tally(tasks.into_iter().map(|claim| (claim.0, claim)), |a, b| {
            claimed(a.1) == claimed(b.1)
        });
        variants.retain(|variant| {
            let spec = service_spec(variant.items[0].1, 1);
            let subject = format!("service {}", spec.name());
            self.is_valid(
                &subject,
                &variant.holders(),
                validate::service_update(Some(&spec), &spec),
            )
        });
        for variant in &variants {
            self.note_privileges(variant.items[0].1, &variant.holders());
        }
        if let Some(first) = variants.first() {
            let chosen = first.items[0].1;
            let parts: BTreeSet<String> = variants
                .iter()
                .flat_map(|variant| differences(&self.state, chosen, variant.items[0].1))
                .collect();
            let subject = format!(
                "service {} ({})",
                service_spec(chosen, 1).name(),
                Vec::from_iter(parts).join(", ")
            );
            let describe =
                |(_, task): &(&str, &Task)| format!("the spec with image {}", image_of(task));
            self.disagreements
                .extend(dispute(&subject, &variants, describe));
        }
        variants
    }

    /// Reports the service of `task` if only an admin could have created it.
    fn note_privileges(&mut self, task: &Task, holders: &str) {
        let Some(spec) = task.spec.as_deref() else {
            return;
        };
        let mut networks = spec
            .networks
            .iter()
            .filter_map(|network| self.state.network(&network.target));
        let is_on_lan = networks
            .any(|network| network.kind() == Driver::Macvlan || network.is(NetworkSpec::is_routed));
        let mut logs = spec.log_driver.iter().flat_map(LogDriver::destination);
        let is_logged_remotely = logs.any(|destination| destination.is_on_the_network());
        // A grant restricts a mount to one team's volumes. Without a grant, the mount can
        // access any volume of that name, on every node.
        let lacks_grant =
            |source: &str| !task.mount_grants.iter().any(|grant| grant.source == source);
        let opens_volumes = task.slot == 0
            && swarm_proto::volumes::sources(&service_spec(task, 1)).any(lacks_grant);
        let privilege = host_privilege(spec)
            .or(opens_volumes.then_some("an admin's access to named volumes"))
            .or(is_on_lan.then_some("a macvlan or routed network"))
            .or(is_logged_remotely.then_some("a remote log destination"));
        if let Some(privilege) = privilege {
            self.privileged.insert(format!(
                "{} service {} from {holders}, image {}: {privilege}",
                if task.slot == 0 {
                    "global"
                } else {
                    "replicated"
                },
                service_spec(task, 1).name(),
                image_of(task)
            ));
        }
    }

    /// Recreates the service of this task. Returns whether it was added to the state.
    fn service(
        &mut self,
        sources: &[Source<'_>],
        newest: &Task,
        holders: &str,
        replicas: u64,
        tables: &Tables<'_>,
    ) -> bool {
        let mut endpoint = newest.endpoint.clone().unwrap_or_default();
        let mut spec = service_spec(newest, replicas);
        let name = spec.name().to_owned();
        if newest.run > 0 {
            self.lost.insert(format!(
                "job {name}: its progress cannot be recovered; its tasks are stopped"
            ));
            return false;
        }
        endpoint.routes = self.routes(sources, newest, &name);
        spec.routes = (!endpoint.routes.is_empty()).then(|| endpoint.routes.clone().into());
        if !self.is_valid(
            &format!("service {name}"),
            holders,
            validate::service_update(Some(&spec), &spec),
        ) {
            return false;
        }
        recover_addresses(&mut spec, &mut endpoint, newest, tables);
        self.report_missing_files(&spec);

        let service = Service {
            id: newest.service_id.clone(),
            meta: newest.meta,
            spec: Some(spec),
            spec_version: newest.spec_version,
            endpoint: Some(endpoint),
            mount_grants: newest.mount_grants.clone(),
            revision: 1,
            revised_at: newest.meta.and_then(|meta| meta.created_at),
            ..Service::default()
        };
        self.take(&name, holders, Kind::Service(service))
    }

    /// Reports the secrets and configs of `spec` that were not recovered.
    fn report_missing_files(&mut self, spec: &ServiceSpec) {
        let name = spec.name();
        for kind in [ObjectKind::Secret, ObjectKind::Config] {
            let files = spec
                .task
                .iter()
                .flat_map(|task| &task.container)
                .flat_map(|container| files_of(container, kind));
            for file in files.filter(|file| self.state.file(kind, &file.id).is_none()) {
                self.lost.insert(format!(
                    "{} {}: no running container has it; service {name} needs it for its next task",
                    kind.word(),
                    file.name
                ));
            }
        }
    }
}

/// Reconstructs the spec of the task's service, as far as the task records it.
fn service_spec(task: &Task, replicas: u64) -> ServiceSpec {
    let mut spec = ServiceSpec {
        annotations: task.service_annotations.as_deref().cloned(),
        task: task.spec.clone().map(|mut spec| {
            if task.restart_policy.is_some() {
                spec.restart = task.restart_policy;
            }
            spec
        }),
        endpoint: task
            .endpoint
            .as_ref()
            .and_then(|endpoint| endpoint.spec.clone()),
        ..ServiceSpec::default()
    };
    match task.slot {
        0 => {
            spec.mode.get_or_insert_default().mode = Some(service_mode::Mode::Global(GlobalMode {}))
        }
        _ => spec.replicate(replicas, None),
    }
    spec
}

/// Returns what a task claims about its service. Nodes agree only if this is identical.
fn claimed(task: &Task) -> (ServiceSpec, &[MountGrant]) {
    let mut spec = service_spec(task, 1);
    // A later restart policy may not have reached every node.
    spec.task.clone_from(&task.spec);
    // A node forgets the registry logins when swarmd restarts.
    if let Some(task) = &mut spec.task {
        task.map_logins(|_| None);
    }
    (spec, &task.mount_grants)
}

/// Lists the topics on which the claims of two tasks differ.
fn differences(state: &State, a: &Task, b: &Task) -> Vec<String> {
    let [(a, a_owners), (b, b_owners)] = [a, b].map(claimed);
    let changes = Difference::between(&a, &b, state).changes;
    let spelling = (changes.is_empty() && a != b).then(|| "order or defaults".to_owned());
    let owners = (a_owners != b_owners).then(|| "volume owners".to_owned());
    let topics = changes.into_iter().map(|change| change.topic);
    topics.chain(spelling).chain(owners).collect()
}

fn image_of(task: &Task) -> &str {
    task.container().map_or("", |container| &container.image)
}

/// Takes the virtual IPs, the ingress network and the backend preference of a task's service from
/// the endpoint tables.
fn recover_addresses(
    spec: &mut ServiceSpec,
    endpoint: &mut Endpoint,
    newest: &Task,
    tables: &Tables<'_>,
) {
    endpoint.virtual_ips.clear();
    for (id, table) in newest
        .networks
        .iter()
        .filter_map(|place| tables.get_key_value(place.network_id.as_str()))
    {
        let Some(row) = table
            .services
            .iter()
            .find(|row| row.service_id == newest.service_id)
        else {
            continue;
        };
        spec.set_prefer_backends(row.prefer_backends());
        let mut ports = endpoint.ports.iter();
        let publishes = ports.any(|port| port.publish_mode() == PublishMode::Ingress);
        let is_ingress = newest
            .networks
            .iter()
            .any(|it| it.ingress && it.network_id == *id);
        if (publishes && !row.ports.is_empty()) || (is_ingress && !endpoint.routes.is_empty()) {
            (*id).clone_into(&mut endpoint.ingress_network);
        }
        endpoint
            .virtual_ips
            .extend([&row.vip, &row.vip6].into_iter().filter_map(|vip| {
                let address: std::net::IpAddr = vip.parse().ok()?;
                let subnet = table
                    .network
                    .as_ref()?
                    .cidrs()
                    .find(|subnet| subnet.contains(&address))?;
                Some(VirtualIp {
                    network_id: (*id).to_owned(),
                    addr: format!("{vip}/{}", subnet.prefix_len()),
                })
            }));
    }
}
