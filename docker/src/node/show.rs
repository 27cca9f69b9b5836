//! Converts containers to Docker's types. Reads the clock for relative times.

mod config;
mod mounts;
mod network;

use std::collections::BTreeMap;
use std::path::PathBuf;

use prost_types::Timestamp;
use swarm_docker_api::engine::container::{
    ContainerInspect, ContainerState, ContainerSummary, GraphDriver, Health, STORAGE_DRIVER,
    SummaryHostConfig, SummaryNetworkSettings,
};
use swarm_docker_api::engine::stored::StoredRequest;
use swarm_docker_api::serialize::non_default;
use swarm_docker_api::time::time;
use swarm_engine::{ContainerView, LinkView};
use swarm_proto::v1::{ContainerPhase, ContainerSpec};

use self::mounts::mount_points;
pub use self::network::{addresses, endpoint_id, mac_address};
use super::network_names::{NetworkNames, network_names};
use super::status;
use crate::request::ApiRequest;
use crate::response::ApiError;
use crate::version::{ApiVersion, NEWEST};

/// First API version in which a container list has the annotations.
const ANNOTATIONS_SINCE: ApiVersion = ApiVersion(1, 46);
/// Before this API version, `inspect` lists the short ID and the hostname among the aliases.
const PLAIN_ALIASES_SINCE: ApiVersion = ApiVersion(1, 45);

/// What a container's description depends on, besides the container.
#[derive(Clone, Debug)]
pub struct Context {
    /// The networks of this node's containers.
    pub names: NetworkNames,
    /// The links between this node's containers.
    pub links: Vec<LinkView>,
    /// The directory that holds the volumes.
    pub data_dir: PathBuf,
    /// The client's API version.
    pub version: ApiVersion,
}

impl Default for Context {
    fn default() -> Self {
        Self {
            names: NetworkNames::new(),
            links: Vec::new(),
            data_dir: PathBuf::new(),
            version: NEWEST,
        }
    }
}

impl Context {
    /// Collects the context for a request.
    ///
    /// # Errors
    /// Fails if the node's networks cannot be listed.
    pub async fn of(req: &ApiRequest) -> Result<Self, ApiError> {
        Ok(Self {
            names: network_names(&req.api).await?,
            links: req.api.require_containers()?.links(),
            data_dir: req.api.data_dir().to_owned(),
            version: req.version,
        })
    }
}

fn now() -> Timestamp {
    std::time::SystemTime::now().into()
}

fn spec(view: &ContainerView) -> ContainerSpec {
    let own = view.container.spec.clone();
    own.or_else(|| view.task.as_ref()?.container().cloned())
        .unwrap_or_default()
}

/// Builds a `docker ps` item. `sizes` is (writable layer size, size of all layers), in bytes.
#[must_use]
pub fn summary(
    view: &ContainerView,
    context: &Context,
    sizes: Option<(u64, u64)>,
) -> ContainerSummary {
    let Context {
        names, data_dir, ..
    } = context;
    let container = &view.container;
    let spec = spec(view);
    let progress = container.progress.clone().unwrap_or_default();
    let words = spec.command.iter().chain(&spec.args).enumerate();
    let command: Vec<String> = words
        .map(|(at, word)| {
            if at > 0 && word.contains(' ') {
                format!("'{word}'")
            } else {
                word.clone()
            }
        })
        .collect();
    let stored = StoredRequest::of(container);
    let links = context
        .links
        .iter()
        .filter(|link| link.child == container.name);
    let links = links.map(|link| format!("/{}/{}", link.parent, link.alias));
    let (size_rw, size_root_fs) = sizes.unzip();
    ContainerSummary {
        id: view.docker_id.clone(),
        names: [format!("/{}", container.name)]
            .into_iter()
            .chain(links)
            .collect(),
        image: spec.image,
        image_id: container.image_id.clone(),
        command: command.join(" "),
        created: container.created_at.unwrap_or_default().seconds,
        ports: network::ports(view, exposed_ports(&stored.config)),
        size_rw,
        size_root_fs,
        labels: spec.labels,
        state: status::word(view.phase()).to_owned(),
        status: status::status(&progress, now()),
        host_config: SummaryHostConfig {
            network_mode: network::network_mode(view, names),
            annotations: if context.version >= ANNOTATIONS_SINCE {
                stored.decode_host_config().annotations
            } else {
                BTreeMap::new()
            },
        },
        network_settings: SummaryNetworkSettings {
            networks: network::networks(view, names),
        },
        mounts: mount_points(container, &spec.mounts, data_dir),
    }
}

/// Builds the response of `docker inspect`. `sizes` are as for [`summary`].
#[must_use]
pub fn inspect(
    view: &ContainerView,
    context: &Context,
    exec_ids: &[String],
    sizes: Option<(u64, u64)>,
) -> ContainerInspect {
    let Context {
        names, data_dir, ..
    } = context;
    let container = &view.container;
    let spec = spec(view);
    let stored = StoredRequest::of(container);
    let config = config::config(view, &spec, &stored);
    let mut network_settings = network::settings(view, names, exposed_ports(config.json()));
    if context.version < PLAIN_ALIASES_SINCE {
        network::add_implicit_aliases(&mut network_settings, view, &config.hostname);
    }
    let mut host_config =
        config::host_config(container, network::network_mode(view, names), &stored);
    let links = context
        .links
        .iter()
        .filter(|link| link.parent == container.name);
    let links = links.map(|link| format!("/{}:/{}/{}", link.child, link.parent, link.alias));
    host_config.edit(|host| host.links = non_default(links.collect()));
    let mut command = spec.command.iter().chain(&spec.args).cloned();
    let (size_rw, size_root_fs) = sizes.unzip();
    ContainerInspect {
        id: view.docker_id.clone(),
        created: time(container.created_at.as_ref()),
        path: command.next().unwrap_or_default(),
        args: command.collect(),
        state: state(view),
        image: container.image_id.clone(),
        name: format!("/{}", container.name),
        restart_count: container
            .progress
            .as_ref()
            .map_or(0, |progress| progress.restarts),
        driver: STORAGE_DRIVER.to_owned(),
        platform: "linux".to_owned(),
        exec_ids: non_default(exec_ids.to_vec()),
        host_config,
        graph_driver: GraphDriver {
            name: STORAGE_DRIVER.to_owned(),
            data: None,
        },
        size_rw,
        size_root_fs,
        mounts: mount_points(container, &spec.mounts, data_dir),
        network_settings,
        config,
        ..ContainerInspect::default()
    }
}

/// Reads the exposed ports from the JSON of a `Config`, which lists the image's ports before the
/// request's. The decoded `Config` would lose that order, because it sorts them.
fn exposed_ports(config: &serde_json::Value) -> impl Iterator<Item = &String> {
    let exposed = config["ExposedPorts"].as_object();
    exposed.into_iter().flat_map(serde_json::Map::keys)
}

fn state(view: &ContainerView) -> ContainerState {
    let progress = view.container.progress.clone().unwrap_or_default();
    let phase = view.phase();
    ContainerState {
        status: status::word(phase).to_owned(),
        running: view.is_running() || phase == ContainerPhase::Restarting,
        paused: phase == ContainerPhase::Paused,
        restarting: phase == ContainerPhase::Restarting,
        oom_killed: progress.oom_killed,
        dead: phase == ContainerPhase::Dead,
        pid: progress.pid,
        exit_code: progress.exit_code,
        started_at: time(progress.started_at.as_ref()),
        finished_at: time(progress.finished_at.as_ref()),
        health: Health::of(&progress),
        error: progress.error,
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use serde_json::{Value, json};
    use swarm_docker_api::serialize::to_json;
    use swarm_proto::ContainerId;
    use swarm_sys::owner::Owner;

    use super::*;
    use crate::node::create;
    use crate::request::read;

    fn inspected(request: &Value) -> Value {
        let image = json!({"Cmd": ["serve"], "ExposedPorts": {"80/tcp": {}}});
        let view = ContainerView {
            owner: Owner::Container(ContainerId::from("c1")),
            docker_id: "c".repeat(64),
            container: Arc::new(create::container("web", request, &image).unwrap().container),
            task: None,
            env_template: None,
            is_task_healthy: false,
        };
        to_json(&inspect(&view, &Context::default(), &[], None))
    }

    #[test]
    fn inspect_echoes_the_request_over_dockers_defaults() {
        let shown = inspected(&json!({
            "Image": "nginx", "Unknown": [1], "StopSignal": null,
            "HostConfig": {
                "dns": [], "Annotations": null, "Memory": 1024, "MemorySwappiness": -1,
                "RestartPolicy": {"Name": "always"},
            },
        }));
        assert_eq!(
            shown["Config"].to_string(),
            r#"{"Hostname":"cccccccccccc","Domainname":"","User":"","AttachStdin":false,"AttachStdout":false,"AttachStderr":false,"Tty":false,"OpenStdin":false,"StdinOnce":false,"Env":[],"Cmd":["serve"],"Image":"nginx","Volumes":null,"WorkingDir":"","Entrypoint":null,"OnBuild":null,"Labels":{},"Unknown":[1],"StopSignal":null,"ExposedPorts":{"80/tcp":{}}}"#
        );
        for (key, expected) in [
            ("Dns", json!([])),
            ("DnsSearch", Value::Null),
            ("Annotations", Value::Null),
            ("MemorySwap", json!(2048)),
            ("MemorySwappiness", Value::Null),
            ("PidsLimit", Value::Null),
            ("CgroupParent", json!("")),
            ("ConsoleSize", json!([0, 0])),
            (
                "RestartPolicy",
                json!({"Name": "always", "MaximumRetryCount": 0}),
            ),
        ] {
            assert_eq!(shown["HostConfig"].get(key), Some(&expected), "{key}");
        }
    }

    #[test]
    fn a_client_reads_back_what_inspect_writes() {
        let shown = inspected(&json!({
            "Image": "nginx",
            "HostConfig": {"NetworkMode": "zeta", "Binds": ["data:/data"]},
            "NetworkingConfig": {"EndpointsConfig": {"alpha": null}},
        }));
        let typed: ContainerInspect = read(shown.clone()).unwrap();
        let networks = typed.network_settings.networks.iter().map(|(name, _)| name);
        assert!(networks.eq(["zeta", "alpha"]));
        assert_eq!(typed.config.image, "nginx");
        assert_eq!(to_json(&typed).to_string(), shown.to_string());
    }
}
