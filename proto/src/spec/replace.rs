//! Decides which changes to a service's spec require new containers.
//!
//! Containers are kept across changes to the restart policy, registry credentials, pull rules,
//! names, labels, ingress ports and constraints (an update replaces only the tasks whose nodes they
//! exclude). The Raft state machine also uses these functions, so changing them needs a new feature level.

use crate::v1::service_mode::Mode;
use crate::v1::{EndpointSpec, PortConfig, PublishMode, Service, ServiceSpec, Task, TaskSpec};

/// Whether an update from `old` to `new` replaces all tasks of a service, or runs a job again.
#[must_use]
pub fn replaces_tasks(old: &ServiceSpec, new: &ServiceSpec) -> bool {
    if !new.is_job() {
        return !satisfies(old.task.as_deref(), old.endpoint.as_ref(), new);
    }
    let mut tasks = old.task.iter().zip(&new.task);
    let only_pull_rules = old.task != new.task
        && old.endpoint == new.endpoint
        && tasks.any(|(old, new)| same_except_pull_rules(old, new));
    let forced = |spec: &ServiceSpec| spec.task.as_ref().map_or(0, |task| task.force_update);
    let is_due = new.schedule.is_none() || forced(old) != forced(new);
    concerns_tasks(old, new) && !only_pull_rules && is_due
}

/// Whether an update from `old` to `new` changes what tasks are created from. The replica count,
/// name and labels do not.
#[must_use]
pub fn concerns_tasks(old: &ServiceSpec, new: &ServiceSpec) -> bool {
    let kind = |spec: &ServiceSpec| {
        let mode = spec.mode.and_then(|mode| mode.mode);
        std::mem::discriminant(&mode.unwrap_or(Mode::Replicated(Default::default())))
    };
    old.task != new.task || old.endpoint != new.endpoint || kind(old) != kind(new)
}

/// Whether a task matches its service's current spec.
#[must_use]
pub fn is_up_to_date(task: &Task, service: &Service) -> bool {
    if service.stale_tasks.contains(&task.id) {
        return false;
    }
    let endpoint = task.endpoint.as_ref().and_then(|it| it.spec.as_ref());
    task.spec_version == service.spec_version
        || service
            .spec
            .iter()
            .any(|spec| satisfies(task.spec.as_deref(), endpoint, spec))
}

fn satisfies(task: Option<&TaskSpec>, endpoint: Option<&EndpointSpec>, spec: &ServiceSpec) -> bool {
    let [had, wanted] =
        [endpoint, spec.endpoint.as_ref()].map(|it| it.map_or(&[][..], |it| &it.ports));
    let tasks = task.zip(spec.task.as_deref());
    tasks.is_some_and(|(old, new)| same_container(old, new)) && same_host_ports(had, wanted)
}

/// Whether a task created from `old` also satisfies `new`.
#[must_use]
pub fn same_container(old: &TaskSpec, new: &TaskSpec) -> bool {
    let placement = |spec: &TaskSpec| {
        let placement = spec.placement.as_ref();
        placement
            .map(|placement| (placement.preferences.clone(), placement.max_replicas))
            .unwrap_or_default()
    };
    old == new
        || (old.stops_after() == new.stops_after()
            && placement(old) == placement(new)
            && with_containers_of(old, new) == *new)
}

/// Returns `new` with the fields of `old` that cannot change in a running container.
pub(crate) fn with_containers_of(old: &TaskSpec, new: &TaskSpec) -> TaskSpec {
    let mut kept = TaskSpec {
        restart: new.restart,
        placement: new.placement.clone(),
        silence: new.silence,
        ..old.clone()
    };
    if let (Some(kept), Some(new)) = (&mut kept.container, &new.container) {
        kept.pull_auth.clone_from(&new.pull_auth);
        kept.pull_policy = new.pull_policy;
        kept.image_restricted = new.image_restricted;
    }
    for (kept, new) in kept.pre_start.iter_mut().zip(&new.pre_start) {
        kept.pull_auth.clone_from(&new.pull_auth);
        kept.image_restricted = new.image_restricted;
    }
    kept
}

/// Whether the specs are equal apart from `pull_policy` and `image_restricted`.
fn same_except_pull_rules(old: &TaskSpec, new: &TaskSpec) -> bool {
    let mut old = old.clone();
    if let (Some(old), Some(new)) = (&mut old.container, &new.container) {
        old.pull_policy = new.pull_policy;
        old.image_restricted = new.image_restricted;
    }
    old == *new
}

/// Whether the host-mode ports are equal. They cannot change once a container has started.
#[must_use]
pub fn same_host_ports(old: &[PortConfig], new: &[PortConfig]) -> bool {
    fn host(ports: &[PortConfig]) -> Vec<(i32, u32, u32, &str, bool)> {
        let mut host: Vec<_> = ports
            .iter()
            .filter(|port| port.publish_mode() == PublishMode::Host)
            .map(|port| {
                let address = port.address.as_str();
                (
                    port.protocol,
                    port.target_port,
                    port.published_port,
                    address,
                    port.dual_stack,
                )
            })
            .collect();
        host.sort_unstable();
        host
    }
    host(old) == host(new)
}
