//! The details of one object, which its page requests in addition to the live view.

use std::cmp::Reverse;

use serde_json::{Value, json};
use swarm_docker_http::Services;
use swarm_manager::control::Viewer;
use swarm_manager::orchestrator::view::{created_at, has_ended};
use swarm_proto::settings::{NetworkNames as _, Settings};
use swarm_proto::v1::{
    Annotations, ClusterVolume, FileSpec, GetStackHistoryRequest, Network, Node, Service,
    ServiceSpec, Task, UpdateState,
};
use swarm_proto::{size, task_state};
use swarm_store::State;
use tonic::Status;

use crate::actions::control;
use crate::model::{image, seconds, since, task_name};
use crate::settings;

/// Maximum number of a service's ended tasks that are listed.
const ATTEMPTS_MAX: usize = 200;
/// Maximum number of bytes of a config that are shown.
const CONTENT_MAX: usize = 64 << 10;

/// Returns the details of the object `id` in a section of the live view, such as "nodes".
pub fn of(state: &State, viewer: &Viewer, section: &str, id: &str) -> Result<Value, Status> {
    let details = match section {
        "services" => state.service(id).map(|found| {
            let mut shown = Service::clone(found);
            viewer.service(&mut shown);
            service(state, &shown)
        }),
        "nodes" => state.node(id).map(|found| node(found)),
        "networks" => state.network(id).map(|found| network(state, found)),
        "volumes" => state.volume(id).map(|found| {
            let mut shown = ClusterVolume::clone(found);
            viewer.volume(&mut shown);
            volume(&shown)
        }),
        "secrets" => state
            .secret(id)
            .map(|found| json!({"settings": file(id, found.spec.as_ref())})),
        "configs" => state
            .config(id)
            .map(|found| config(id, found.spec.as_ref())),
        _ => None,
    };
    details.ok_or_else(|| Status::not_found(format!("{section}/{id} not found")))
}

/// Returns a stack's deployments, newest first.
pub async fn stack(services: &Services, name: &str) -> Result<Value, Status> {
    let request = GetStackHistoryRequest {
        name: name.to_owned(),
        ..GetStackHistoryRequest::default()
    };
    let history = control(services)
        .get_stack_history(request)
        .await?
        .into_inner();
    let deployments = history.deployments.iter().rev().map(|deployment| {
        json!({
            "number": deployment.number,
            "at": seconds(deployment.at),
            "undoes": deployment.undoes,
            "objects": deployment.objects,
            "author": deployment.author,
            "images": deployment.images,
            "duration": deployment.duration.map(|it| it.seconds),
            "outcome": deployment.outcome().word(),
            "message": deployment.message,
        })
    });
    Ok(json!({"deployments": deployments.collect::<Value>()}))
}

/// Lists a service's revisions and ended tasks, both newest first.
fn service(state: &State, service: &Service) -> Value {
    let unknown = ServiceSpec::default();
    let current = service.spec.as_ref().unwrap_or(&unknown);
    let mut all = vec![(service.revision.max(1), service.revised_at, current)];
    let earlier = service.history.iter().rev();
    all.extend(earlier.filter_map(|kept| Some((kept.number, kept.since, kept.spec.as_deref()?))));
    let is_paused = service.update_status.as_ref().is_some_and(|status| {
        matches!(
            status.state(),
            UpdateState::Paused | UpdateState::RollbackPaused
        )
    });
    let has_failed = |number| match service.history.iter().find(|kept| kept.number == number) {
        Some(earlier) => earlier.unconverged,
        None => is_paused,
    };
    let revisions = all.iter().enumerate().map(|(at, &(number, since, spec))| {
        json!({
            "number": number,
            "since": seconds(since),
            "failed": has_failed(number),
            "image": image(Some(spec)),
            "settings": settings::of_service(state, spec),
            "update": all.get(at + 1).map(|(_, _, old)| settings::difference(state, old, spec)),
            "rollback": settings::difference(state, current, spec),
        })
    });
    let mut ended: Vec<_> = state
        .tasks_of_service(&service.id)
        .filter(|task| has_ended(task))
        .collect();
    ended.sort_by_key(|task| Reverse(created_at(task)));
    let attempts = ended
        .iter()
        .take(ATTEMPTS_MAX)
        .map(|task| attempt(state, task));
    json!({"revisions": revisions.collect::<Value>(), "attempts": attempts.collect::<Value>()})
}

/// Describes a task like the live view does, whether or not it is its replica's current one.
fn attempt(state: &State, task: &Task) -> Value {
    json!({
        "id": task.id,
        "name": task_name(state, task),
        "service": task.service_id,
        "node": task.node_id,
        "state": task_state::name(task.state()),
        "text": task.status.as_ref().map_or("", |status| &status.err),
        "since": since(task),
        "run": task.run,
    })
}

/// Returns the details of a task, which need not be in the state.
pub fn task(state: &State, viewer: &Viewer, task: &Task) -> Value {
    let task = &mut task.clone();
    viewer.task(task);
    let status = task.status.clone().unwrap_or_default();
    let mut all = Settings::default();
    all.group("Task");
    all.value("ID", &task.id);
    all.value(
        "Desired state",
        task_state::name(task.shown_desired_state()),
    );
    all.number("Restarts in a row", task.restarts);
    all.number("Run", task.run);
    if let Some(container) = &status.container {
        all.value("Container", &container.container_id);
        all.number("Exit code", container.exit_code);
        all.switch("Out of memory", container.oom_killed);
    }
    let attachments = task.networks.iter();
    let addresses = attachments.map(|it| {
        (
            state.network_name(&it.network_id).to_owned(),
            it.addresses.join(", "),
        )
    });
    all.group("Addresses").map("", &addresses.collect());
    all.task(task.spec.as_deref(), state);
    json!({"task": attempt(state, task), "settings": settings::rows(&all)})
}

fn labels(all: &mut Settings, annotations: Option<&Annotations>) {
    if let Some(annotations) = annotations {
        all.group("Labels").map("", &annotations.labels);
    }
}

fn node(node: &Node) -> Value {
    let known = node.description.clone().unwrap_or_default();
    let mut all = Settings::default();
    all.group("Node");
    all.value("ID", &node.id);
    all.value(
        "Address",
        node.status.as_ref().map_or("", |status| &status.addr),
    );
    all.value(
        "Manager address",
        node.manager_status
            .as_ref()
            .map_or("", |status| &status.addr),
    );
    all.value("Data path address", &known.data_path_addr);
    all.value("Version", &known.engine_version);
    if let Some(platform) = &known.platform {
        all.value(
            "Platform",
            format!("{}/{}", platform.os, platform.architecture),
        );
    }
    let capacity = known.resources.unwrap_or_default();
    all.cpus("CPUs", capacity.nano_cpus);
    all.bytes("Memory", capacity.memory_bytes);
    all.number("Maximum tasks", known.tasks_max);
    labels(
        &mut all,
        node.spec
            .as_ref()
            .and_then(|spec| spec.annotations.as_ref()),
    );
    all.group("Engine labels").map("", &known.engine_labels);
    json!({"settings": settings::rows(&all)})
}

fn network(state: &State, network: &Network) -> Value {
    let spec = network.spec.clone().unwrap_or_default();
    let (used, size) = state.ipv4_usage(&network.id);
    let mut all = Settings::default();
    all.group("Network");
    all.value("ID", &network.id);
    all.value("Driver", &spec.driver);
    all.value(
        "Encrypted",
        if network.is_encrypted() { "yes" } else { "no" },
    );
    all.number("MTU", network.mtu);
    if size > 0 {
        all.value("IPv4 addresses", format!("{used} of {size} in use"));
    }
    let pools = network.subnets.iter().filter_map(|it| it.pool.as_ref());
    let subnets = pools.map(|pool| (pool.subnet.clone(), format!("gateway {}", pool.gateway)));
    all.group("Subnets").map("", &subnets.collect());
    if let Some(policy) = &spec.policy {
        all.group("Policy");
        all.value("Allow", policy.allow.join("\n"));
        all.value("Deny", "all other connections");
    }
    all.group("Driver options").map("", &spec.driver_opts);
    labels(&mut all, spec.annotations.as_ref());
    json!({"settings": settings::rows(&all)})
}

fn volume(volume: &ClusterVolume) -> Value {
    let details = volume.details.clone().unwrap_or_default();
    let mut all = Settings::default();
    all.group("Volume");
    all.value("ID", &volume.id);
    all.value("Driver", &details.driver);
    all.switch("Anonymous", details.anonymous);
    all.list(
        "Reserved for",
        volume.bindings.iter().map(|binding| binding.slot_name()),
    );
    all.number("Completed moves", volume.generation);
    all.list(
        "Superseded copies on",
        volume.superseded.iter().map(|copy| &copy.hostname),
    );
    all.value("Restored from", &details.restored_from);
    all.group("Driver options").map("", &details.options);
    all.group("Labels").map("", &details.labels);
    json!({"settings": settings::rows(&all)})
}

/// Lists the settings of a secret or config, which reveal nothing about its data.
fn file(id: &str, spec: Option<&FileSpec>) -> Value {
    let mut all = Settings::default();
    all.group("Details");
    all.value("ID", id);
    all.value(
        "Template driver",
        spec.map_or("", |spec| &spec.template_driver),
    );
    labels(&mut all, spec.and_then(|spec| spec.annotations.as_ref()));
    settings::rows(&all)
}

fn config(id: &str, spec: Option<&FileSpec>) -> Value {
    let data = spec.map_or(&[][..], |spec| &spec.data);
    json!({
        "settings": file(id, spec),
        "size": size::show(i64::try_from(data.len()).unwrap_or(i64::MAX)),
        "content": String::from_utf8_lossy(&data[..data.len().min(CONTENT_MAX)]),
        "truncated": data.len() > CONTENT_MAX,
    })
}

#[cfg(test)]
mod tests {
    use swarm_proto::v1::ServiceRevision;
    use swarm_store::testing::field_changes;

    use super::*;

    #[test]
    fn the_versions_that_failed_are_marked() {
        let earlier = |number, unconverged| ServiceRevision {
            number,
            spec: Some(ServiceSpec::default().into()),
            unconverged,
            ..ServiceRevision::default()
        };
        let mut updated = Service {
            revision: 3,
            history: vec![earlier(1, false), earlier(2, true)],
            ..Service::default()
        };
        for (state, is_failed) in [(UpdateState::Completed, false), (UpdateState::Paused, true)] {
            updated
                .update_status
                .get_or_insert_default()
                .set_state(state);
            let revisions = &service(&State::default(), &updated)["revisions"];
            let failed = [0, 1, 2].map(|at| revisions[at]["failed"] == true);
            assert_eq!(failed, [is_failed, true, false]);
        }
    }

    #[test]
    fn the_versions_and_the_rollback_confirmation_name_every_field() {
        for case in field_changes() {
            let earlier = ServiceRevision {
                spec: Some(case.old.clone().into()),
                ..ServiceRevision::default()
            };
            let updated = Service {
                spec: Some(case.new.clone()),
                history: vec![earlier],
                ..Service::default()
            };
            let revisions = &service(&State::default(), &updated)["revisions"];
            // Scaling creates no version, so only the settings show it.
            if case.field.starts_with("mode.") {
                assert_ne!(revisions[0]["settings"], revisions[1]["settings"]);
                continue;
            }
            for shown in [&revisions[0]["update"], &revisions[1]["rollback"]] {
                case.assert_named(&shown["changes"].to_string());
                assert_eq!(shown["replacesTasks"], case.difference().replaces_tasks);
            }
        }
    }
}
