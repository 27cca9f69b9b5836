//! Presents a task's container as if a client had created it. It has no stored create request, so
//! one is derived from the task's spec and image.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use serde_json::Value;
use swarm_docker_api::engine::config::{Config, key_set};
use swarm_docker_api::engine::host_config::{HostConfig, LogConfig};
use swarm_docker_api::engine::port::PortBinding;
use swarm_docker_api::engine::stored::StoredRequest;
use swarm_docker_api::serialize::{non_default, non_default_fields, to_json};
use swarm_docker_api::swarm::service::Service;
use swarm_docker_api::swarm::{shown, task};
use swarm_engine::{ContainerView, Containers};
use swarm_proto::v1::{
    Container, ContainerSpec, GetServiceRequest, GetTaskRequest, PublishedBinding, Task,
};
use swarm_runtime::image_service::Image;

use crate::api::Api;

/// The query parameter with which `inspect` also accepts a task's ID. Not part of Docker's API.
pub const TASK_ID_PARAMETER: &str = "task";

/// How long `inspect` waits for the service's spec.
const SERVICE_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns `views`, with those of tasks completed except for their environment.
pub async fn completed(handle: &Containers, mut views: Vec<ContainerView>) -> Vec<ContainerView> {
    let mut images = BTreeMap::new();
    for view in views.iter_mut().filter(|view| view.task.is_some()) {
        let reference = image_reference(handle, view).await;
        if !images.contains_key(&reference) {
            let image = handle.images().inspect(&reference).await;
            images.insert(reference.clone(), image.unwrap_or_default());
        }
        complete(view, &images[&reference], Vec::new(), None);
    }
    views
}

/// Completes the view for `inspect` if it is that of a task's container.
pub async fn inspect(api: &Api, handle: &Containers, view: &mut ContainerView) {
    let Some(task) = view.task.clone() else {
        return;
    };
    let reference = image_reference(handle, view).await;
    let image = handle.images().inspect(&reference).await;
    let init = has_init_disabled(api, &task).await.then_some(false);
    let env = view.env();
    complete(view, &image.unwrap_or_default(), env, init);
}

/// Returns the fields of the task whose short ID is `reference`, if that has found the container as its
/// hostname. Releases up to 0.4.0 made such hostnames, and `docker inspect` may have meant either.
pub async fn namesake(api: &Api, view: &ContainerView, reference: &str) -> Option<Value> {
    if view.docker_id.starts_with(reference) || !view.has_default_hostname(reference) {
        return None;
    }
    let (mut control, r#ref) = (api.control(), reference.to_owned());
    let task = tokio::time::timeout(SERVICE_TIMEOUT, control.get_task(GetTaskRequest { r#ref }));
    let mut fields = to_json(&task::Task::new(
        task.await.ok()?.ok()?.get_ref(),
        &BTreeMap::new(),
    ));
    // Go's clients ignore the case of keys, and would take it for the container's `Id`.
    fields.as_object_mut()?.shift_remove("ID");
    Some(fields)
}

/// Returns the ID of the container's image, because its tag may have moved, or else its name.
async fn image_reference(handle: &Containers, view: &ContainerView) -> String {
    let id = handle.images().id_of(&view.owner).await;
    let name = || view.container.spec.as_ref().map(|spec| spec.image.clone());
    id.or_else(name).unwrap_or_default()
}

/// Whether the task's service shows `"Init": false`. Only the service's spec tells that apart from
/// an absent field, so a worker assumes what the `docker` command would have sent.
async fn has_init_disabled(api: &Api, task: &Task) -> bool {
    let (mut control, r#ref) = (api.control(), task.service_id.clone());
    let request = control.get_service(GetServiceRequest { r#ref });
    let template = match tokio::time::timeout(SERVICE_TIMEOUT, request).await {
        Ok(Ok(service)) => {
            to_json(&Service::from(service.get_ref()))["Spec"]["TaskTemplate"].take()
        }
        _ => to_json(&shown::task_spec(task)),
    };
    template["ContainerSpec"]["Init"] == false
}

/// Fills in the create request, the image's defaults and the health status. `init` is shown unless
/// the spec enables the init process.
fn complete(view: &mut ContainerView, image: &Image, env: Vec<String>, init: Option<bool>) {
    let is_up = view.is_running();
    let container = Arc::make_mut(&mut view.container);
    let mut spec = container.spec.take().unwrap_or_default();
    let config = Config {
        hostname: spec.hostname.clone(),
        user: spec.user.clone(),
        env: Some(env),
        cmd: non_default(spec.args.clone()),
        working_dir: spec.dir.clone(),
        entrypoint: non_default(spec.command.clone()),
        labels: Some(spec.labels.clone()),
        exposed_ports: Some(key_set(ports(container).map(port_key))),
        stop_signal: spec.stop_signal.clone(),
        healthcheck: spec.healthcheck.as_ref().map(Into::into),
        ..Config::default()
    };
    let mut request = non_default_fields(&config);
    request["HostConfig"] = non_default_fields(&HostConfig {
        init: spec.init.then_some(true).or(init),
        ..host_config(view.task.as_deref(), container, &spec)
    });
    let stored = StoredRequest::new(&request, &config, &image.config);
    let merged = stored.decode_config();
    (spec.command, spec.args) = (merged.command(), Vec::new());
    spec.labels = merged.labels.unwrap_or_default();
    let own_test = merged
        .healthcheck
        .and_then(|check| check.test.into_iter().next());
    let test = own_test
        .as_deref()
        .or(image.config["Healthcheck"]["Test"][0].as_str());
    if is_up && test.is_some_and(|kind| kind != "NONE") {
        // A task that fails its health check is stopped, so it is never running and unhealthy.
        let health = if view.is_task_healthy {
            "healthy"
        } else {
            "starting"
        };
        health.clone_into(&mut container.progress.get_or_insert_default().health);
    }
    container.spec = Some(spec);
    container.image_id.clone_from(&image.id);
    container.docker_config = to_json(&stored).to_string();
}

fn ports(container: &Container) -> impl Iterator<Item = &PublishedBinding> {
    container.networking.iter().flat_map(|one| &one.ports)
}

fn port_key(port: &PublishedBinding) -> String {
    format!("{}/{}", port.target_port, port.protocol().word())
}

/// Converts the settings that `inspect` takes from the create request.
fn host_config(task: Option<&Task>, container: &Container, spec: &ContainerSpec) -> HostConfig {
    let host = container.host.clone().unwrap_or_default();
    let log = container.log_driver.clone().unwrap_or_default();
    let mut port_bindings: BTreeMap<String, Vec<PortBinding>> = BTreeMap::new();
    for port in ports(container) {
        port_bindings
            .entry(port_key(port))
            .or_default()
            .push(PortBinding {
                host_ip: port.host_address.clone(),
                host_port: port.host_port.to_string(),
            });
    }
    // The container's own mounts also include the image's volumes.
    let requested = task.and_then(|task| task.container());
    let mounts = requested.iter().flat_map(|spec| &spec.mounts);
    HostConfig {
        log_config: LogConfig {
            r#type: log.name,
            config: log.options,
        },
        port_bindings,
        cap_add: non_default(spec.capability_add.clone()),
        cap_drop: non_default(spec.capability_drop.clone()),
        dns: non_default(spec.dns_nameservers.clone()),
        dns_options: non_default(spec.dns_options.clone()),
        dns_search: non_default(spec.dns_search.clone()),
        extra_hosts: non_default(spec.hosts.clone()),
        group_add: non_default(spec.groups.clone()),
        readonly_rootfs: spec.read_only,
        mounts: non_default(mounts.map(Into::into).collect()),
        security_opt: non_default(host.security_options),
        devices: host.devices.into_iter().map(Into::into).collect(),
        device_cgroup_rules: non_default(host.device_cgroup_rules),
        ulimits: non_default(host.ulimits.iter().map(Into::into).collect()),
        sysctls: non_default(host.sysctls),
        oom_score_adj: non_default(host.oom_score_adj),
        ..HostConfig::default()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use swarm_proto::v1::{ContainerPhase, ContainerProgress};
    use swarm_sys::owner::Owner;

    use super::*;

    fn of(command: &[&str], args: &[&str]) -> Arc<Container> {
        let words = |words: &[&str]| words.iter().copied().map(str::to_owned).collect();
        let container = Container {
            spec: Some(ContainerSpec {
                command: words(command),
                args: words(args),
                ..ContainerSpec::default()
            }),
            progress: Some(ContainerProgress {
                phase: ContainerPhase::Running.into(),
                ..ContainerProgress::default()
            }),
            ..Container::default()
        };
        let mut view = ContainerView {
            owner: Owner::Task("t".into()),
            docker_id: String::new(),
            container: Arc::new(container),
            task: Some(Arc::default()),
            env_template: None,
            is_task_healthy: true,
        };
        let image = Image {
            config: json!({
                "Entrypoint": ["/entry"], "Cmd": ["serve"], "Healthcheck": {"Test": ["CMD", "ok"]},
            }),
            ..Image::default()
        };
        complete(&mut view, &image, Vec::new(), None);
        view.container
    }

    #[test]
    fn the_image_supplies_the_command_and_the_health_check() {
        let command = |command, args| of(command, args).spec.clone().unwrap().command;
        assert_eq!(command(&[], &[]), ["/entry", "serve"]);
        assert_eq!(command(&[], &["x"]), ["/entry", "x"]);
        assert_eq!(command(&["sh"], &[]), ["sh"]);
        let progress = of(&[], &[]).progress.clone().unwrap();
        assert_eq!(progress.health, "healthy");
    }
}
