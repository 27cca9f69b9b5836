//! The details of one object, which its page requests in addition to the live view.

use std::cmp::Reverse;

use serde_json::{Value, json};
use swarm_docker_http::Services;
use swarm_manager::control::shown;
use swarm_manager::orchestrator::view::{created_at, has_ended};
use swarm_proto::v1::{
    ClusterVolume, FileSpec, GetStackHistoryRequest, Network, Node, Service, Task, object,
};
use swarm_proto::{size, task_state};
use swarm_store::{AnyObject, State};
use tonic::Status;

use crate::actions::control;
use crate::model::{image, seconds, since, task_name};
use crate::settings::{self, Settings};

/// Maximum number of a service's ended tasks that are listed.
const ATTEMPTS_MAX: usize = 200;
/// Maximum number of bytes of a config that are shown.
const CONTENT_MAX: usize = 64 << 10;

/// Returns the details of the object `id` in a section of the live view, such as "nodes".
pub fn of(state: &State, section: &str, id: &str) -> Result<Value, Status> {
    let details = match section {
        "services" => state.service(id).map(|found| service(state, found)),
        "tasks" => state.task(id).map(|found| task(state, found)),
        "nodes" => state.node(id).map(|found| node(found)),
        "networks" => state.network(id).map(|found| network(state, found)),
        "volumes" => state.volume(id).and_then(|found| {
            // The API's redaction masks the passwords in a volume's options.
            match shown(&AnyObject::ClusterVolume(found.clone())).object? {
                object::Object::ClusterVolume(masked) => Some(volume(&masked)),
                _ => None,
            }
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
        })
    });
    Ok(json!({"deployments": deployments.collect::<Value>()}))
}

/// Lists a service's revisions and ended tasks, both newest first.
fn service(state: &State, service: &Service) -> Value {
    let current = (
        service.revision.max(1),
        service.revised_at,
        service.spec.as_ref(),
    );
    let earlier = service.history.iter().rev();
    let earlier = earlier.map(|kept| (kept.number, kept.since, kept.spec.as_deref()));
    let revisions = std::iter::once(current).chain(earlier).map(|(number, since, spec)| {
        json!({
            "number": number,
            "since": seconds(since),
            "image": image(spec),
            "settings": spec.map(|spec| settings::of_service(state, spec)).unwrap_or_default().into_json(),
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

fn task(state: &State, task: &Task) -> Value {
    let status = task.status.clone().unwrap_or_default();
    let mut all = Settings::default();
    let mut group = all.group("Task");
    group.text("ID", &task.id);
    group.text(
        "Desired state",
        task_state::name(task.shown_desired_state()),
    );
    group.number("Restarts in a row", task.restarts);
    group.number("Run", task.run);
    if let Some(container) = &status.container {
        group.text("Container", &container.container_id);
        group.number("Exit code", container.exit_code);
        group.flag("Out of memory", container.oom_killed);
    }
    let mut group = all.group("Addresses");
    for attachment in &task.networks {
        group.list(
            settings::network_name(state, &attachment.network_id),
            &attachment.addresses,
        );
    }
    if let Some(spec) = &task.spec {
        settings::add_task(&mut all, state, spec);
    }
    json!({"task": attempt(state, task), "settings": all.into_json()})
}

fn node(node: &Node) -> Value {
    let known = node.description.clone().unwrap_or_default();
    let mut all = Settings::default();
    let mut group = all.group("Node");
    group.text("ID", &node.id);
    group.text(
        "Address",
        node.status.as_ref().map_or("", |status| &status.addr),
    );
    group.text(
        "Manager address",
        node.manager_status
            .as_ref()
            .map_or("", |status| &status.addr),
    );
    group.text("Data path address", &known.data_path_addr);
    group.text("Version", &known.engine_version);
    if let Some(platform) = &known.platform {
        group.text(
            "Platform",
            format!("{}/{}", platform.os, platform.architecture),
        );
    }
    group.resources("Capacity", known.resources);
    group.number("Maximum tasks", known.tasks_max);
    all.labels(
        node.spec
            .as_ref()
            .and_then(|spec| spec.annotations.as_ref()),
    );
    all.group("Engine labels").map(&known.engine_labels);
    json!({"settings": all.into_json()})
}

fn network(state: &State, network: &Network) -> Value {
    let spec = network.spec.clone().unwrap_or_default();
    let (used, size) = state.ipv4_usage(&network.id);
    let mut all = Settings::default();
    let mut group = all.group("Network");
    group.text("ID", &network.id);
    group.text("Driver", &spec.driver);
    group.text("Encrypted", if spec.is_encrypted() { "yes" } else { "no" });
    group.number("MTU", network.mtu);
    if size > 0 {
        group.text("IPv4 addresses", format!("{used} of {size} in use"));
    }
    let mut group = all.group("Subnets");
    for pool in network
        .subnets
        .iter()
        .filter_map(|subnet| subnet.pool.as_ref())
    {
        group.text(&pool.subnet, format!("gateway {}", pool.gateway));
    }
    if let Some(policy) = &spec.policy {
        let mut group = all.group("Policy");
        group.text("Allow", policy.allow.join("\n"));
        group.text("Deny", "all other connections");
    }
    all.group("Driver options").map(&spec.driver_opts);
    all.labels(spec.annotations.as_ref());
    json!({"settings": all.into_json()})
}

fn volume(volume: &ClusterVolume) -> Value {
    let details = volume.details.clone().unwrap_or_default();
    let mut all = Settings::default();
    let mut group = all.group("Volume");
    group.text("ID", &volume.id);
    group.text("Driver", &details.driver);
    group.flag("Anonymous", details.anonymous);
    group.list(
        "Reserved for",
        volume.bindings.iter().map(|binding| binding.slot_name()),
    );
    group.number("Completed moves", volume.generation);
    group.list(
        "Superseded copies on",
        volume.superseded.iter().map(|copy| &copy.hostname),
    );
    group.text("Restored from", &details.restored_from);
    all.group("Driver options").map(&details.options);
    all.group("Labels").map(&details.labels);
    json!({"settings": all.into_json()})
}

/// Lists the settings of a secret or config, which reveal nothing about its data.
fn file(id: &str, spec: Option<&FileSpec>) -> Value {
    let mut all = Settings::default();
    let mut group = all.group("Details");
    group.text("ID", id);
    group.text(
        "Template driver",
        spec.map_or("", |spec| &spec.template_driver),
    );
    all.labels(spec.and_then(|spec| spec.annotations.as_ref()));
    all.into_json()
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
