//! System endpoints: ping, version, info, disk usage, registry login and image distribution.

use http::StatusCode;
use http::header::{CACHE_CONTROL, CONTENT_TYPE, HeaderName, HeaderValue, PRAGMA};
use nix::sys::sysinfo::sysinfo;
use nix::sys::utsname::uname;
use serde::Deserialize;
use serde_json::{Value, json};
use swarm_engine::Containers;
use swarm_proto::id::docker_id;
use swarm_proto::v1::{
    ContainerPhase, GetClusterRequest, InfoRequest, InfoResponse, ListNodesRequest, LocalState,
    NodeRole, RegistryAuth, ResolveImageRequest,
};

use crate::Api;
use crate::fields::Fields;
use crate::node::containers::network_names;
use crate::node::warnings::log_drivers;
use crate::node::{self, images, show, volumes};
use crate::request::ApiRequest;
use crate::response::{ApiError, ApiResult, full, ok};
use crate::swarm::{cluster, registry_auth};
use crate::version::{NEWEST, OLDEST};

/// `/_ping`. Describes the engine mostly in response headers.
pub async fn ping(req: ApiRequest) -> ApiResult {
    let info = info_of(&req.api).await?;
    let swarm = match (info.state(), info.role()) {
        (LocalState::Inactive, _) => "inactive",
        (LocalState::Pending, _) => "pending",
        (LocalState::Error, _) => "error",
        (LocalState::Locked, _) => "locked",
        (LocalState::Active, NodeRole::Worker) => "active/worker",
        (LocalState::Active, NodeRole::Manager) => "active/manager",
    };
    let mut response = full(StatusCode::OK, "OK");
    let headers = response.headers_mut();
    let no_cache = HeaderValue::from_static("no-cache, no-store, must-revalidate");
    headers.insert(CACHE_CONTROL, no_cache);
    headers.insert(PRAGMA, HeaderValue::from_static("no-cache"));
    let text = HeaderValue::from_static("text/plain; charset=utf-8");
    headers.insert(CONTENT_TYPE, text);
    headers.insert(
        HeaderName::from_static("swarm"),
        HeaderValue::from_static(swarm),
    );
    // Version 1 selects the classic builder rather than BuildKit, so that `docker build` fails
    // immediately with a clear "not supported" error.
    headers.insert(
        HeaderName::from_static("builder-version"),
        HeaderValue::from_static("1"),
    );
    Ok(response)
}

async fn info_of(api: &Api) -> Result<InfoResponse, ApiError> {
    Ok(api.local().info(InfoRequest {}).await?.into_inner())
}

/// Returns the CPU architecture in Go's naming (`GOARCH`), such as "amd64".
fn go_architecture() -> &'static str {
    match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        "x86" => "386",
        other => other,
    }
}

/// Returns the kernel release; empty if it is unavailable.
fn kernel() -> String {
    uname().map_or_else(
        |_| String::new(),
        |name| name.release().to_string_lossy().into_owned(),
    )
}

/// `docker version`
pub async fn version(req: ApiRequest) -> ApiResult {
    let version = req.api.version();
    let details = json!({
        "ApiVersion": NEWEST.to_string(),
        "Arch": go_architecture(),
        "Experimental": "false",
        "KernelVersion": kernel(),
        "MinAPIVersion": OLDEST.to_string(),
        "Os": "linux",
    });
    ok(&json!({
        "Platform": {"Name": "swarm"},
        "Components": [{"Name": "Engine", "Version": version, "Details": details}],
        "Version": version,
        "ApiVersion": NEWEST.to_string(),
        "MinAPIVersion": OLDEST.to_string(),
        "GitCommit": "",
        "GoVersion": "",
        "Os": "linux",
        "Arch": go_architecture(),
        "KernelVersion": kernel(),
    }))
}

/// Returns a value from `/etc/os-release`; empty if it is absent.
fn os_release(key: &str) -> String {
    let text = std::fs::read_to_string("/etc/os-release").unwrap_or_default();
    let mut lines = text.lines().filter_map(|line| line.split_once('='));
    let found = lines.find(|(name, _)| *name == key);
    found.map_or_else(String::new, |(_, value)| value.trim_matches('"').to_owned())
}

/// Returns a stable engine ID. It is a hash of `/etc/machine-id`, because the machine ID itself
/// must stay confidential.
fn engine_id() -> String {
    docker_id(&std::fs::read_to_string("/etc/machine-id").unwrap_or_default())
}

/// `docker info`
pub async fn info(req: ApiRequest) -> ApiResult {
    ok(&described(&req.api).await?)
}

/// Builds the `docker info` response: the engine, its host and its swarm membership.
///
/// # Errors
/// Fails if the node's info or images cannot be read.
pub async fn described(api: &Api) -> Result<Value, ApiError> {
    let info = info_of(api).await?;
    let memory = sysinfo().map_or(0, |system| system.ram_total());
    let cpus = std::thread::available_parallelism().map_or(1, usize::from);
    let unified = std::path::Path::new("/sys/fs/cgroup/cgroup.controllers").exists();
    let swarm = swarm_info(api, &info).await;
    let handle = api.containers();
    let containers = handle.map_or_else(Vec::new, Containers::list);
    let count = |chosen: fn(ContainerPhase) -> bool| {
        containers
            .iter()
            .filter(|view| chosen(view.phase()))
            .count()
    };
    let paused = count(|phase| phase == ContainerPhase::Paused);
    let running = count(|phase| phase == ContainerPhase::Running);
    let images = match handle {
        Some(handle) => handle.images().list().await?.len(),
        None => 0,
    };
    Ok(json!({
        "ID": engine_id(),
        "Containers": containers.len(),
        "ContainersRunning": running,
        "ContainersPaused": paused,
        "ContainersStopped": containers.len() - running - paused,
        "Images": images,
        "Driver": "overlay2",
        "DriverStatus": [],
        "Plugins": {
            "Volume": ["local"],
            "Network": ["bridge", "host", "null", "overlay"],
            "Authorization": null,
            "Log": log_drivers(),
        },
        "MemoryLimit": true,
        "SwapLimit": true,
        "CpuCfsPeriod": true,
        "CpuCfsQuota": true,
        "CPUShares": true,
        "CPUSet": true,
        "PidsLimit": true,
        // Forwarding is enabled per bridge, regardless of the host's global setting.
        "IPv4Forwarding": true,
        "Debug": false,
        "NFd": 0,
        "OomKillDisable": false,
        "NGoroutines": 0,
        "SystemTime": jiff::Timestamp::now().to_string(),
        "LoggingDriver": "json-file",
        "CgroupDriver": "cgroupfs",
        "CgroupVersion": if unified { "2" } else { "1" },
        "NEventsListener": 0,
        "KernelVersion": kernel(),
        "OperatingSystem": os_release("PRETTY_NAME"),
        "OSVersion": os_release("VERSION_ID"),
        "OSType": "linux",
        "Architecture": std::env::consts::ARCH,
        "IndexServerAddress": "https://index.docker.io/v1/",
        "RegistryConfig": null,
        "NCPU": cpus,
        "MemTotal": memory,
        "GenericResources": null,
        "DockerRootDir": api.data_dir().to_string_lossy(),
        "HttpProxy": "",
        "HttpsProxy": "",
        "NoProxy": "",
        "Name": info.hostname,
        "Labels": [],
        "ExperimentalBuild": false,
        "ServerVersion": api.version(),
        "Runtimes": {"runc": {"path": "runc"}},
        // Always report "runc", which every client knows, whichever runtime is actually used.
        "DefaultRuntime": "runc",
        "Swarm": swarm,
        "LiveRestoreEnabled": true,
        "Isolation": "",
        "InitBinary": "",
        "ContainerdCommit": {"ID": ""},
        "RuncCommit": {"ID": ""},
        "InitCommit": {"ID": ""},
        "SecurityOptions": ["name=seccomp,profile=builtin"],
        "Warnings": null,
    }))
}

/// Builds the `Swarm` section of `docker info`. Omits the fields whose query to the manager fails.
async fn swarm_info(api: &Api, info: &InfoResponse) -> Value {
    let state = match info.state() {
        LocalState::Inactive => "inactive",
        LocalState::Pending => "pending",
        LocalState::Active => "active",
        LocalState::Error => "error",
        LocalState::Locked => "locked",
    };
    let address = info.advertise_addr.rsplit_once(':');
    let address = address.map_or("", |(host, _)| host.trim_matches(['[', ']']));
    let (mut managers, mut cluster) = (Vec::new(), None);
    if info.control_available {
        managers = api
            .nodes(ListNodesRequest::default())
            .await
            .unwrap_or_default();
        let response = api.control().get_cluster(GetClusterRequest {}).await;
        cluster = response.ok().map(|response| response.into_inner());
    }
    let remotes = info.managers.iter().map(|addr| {
        let named = managers.iter().find(|node| {
            let status = node.manager_status.as_ref();
            status.is_some_and(|status| status.addr == *addr)
        });
        json!({"NodeID": named.map_or("", |node| node.id.as_str()), "Addr": addr})
    });
    let remotes: Vec<Value> = remotes.collect();
    Fields::new()
        .put("NodeID", info.node_id.as_str())
        .put("NodeAddr", address)
        .put("LocalNodeState", state)
        .put("ControlAvailable", info.control_available)
        .put("Error", info.error.as_str())
        .put(
            "RemoteManagers",
            if remotes.is_empty() {
                Value::Null
            } else {
                remotes.into()
            },
        )
        .some("Nodes", info.node_count)
        .some("Managers", info.manager_count)
        .maybe("Cluster", cluster.as_ref().map(cluster::to_json))
        .into()
}

/// `docker system df`
pub async fn disk_usage(req: ApiRequest) -> ApiResult {
    let Some(handle) = req.api.containers() else {
        return ok(&json!({
            "LayersSize": 0, "Images": [], "Containers": [], "Volumes": [], "BuildCache": [],
        }));
    };
    let wanted: Vec<&str> = req.query.all("type").collect();
    let wanted = |kind| wanted.is_empty() || wanted.contains(&kind);
    let names = network_names(&req.api).await?;
    let (mut images, mut containers, mut volumes) = (Vec::new(), Vec::new(), Vec::new());
    let views = handle.list();
    let mut layers = 0;
    if wanted("image") {
        for image in handle.images().list().await? {
            let users = views
                .iter()
                .filter(|view| view.container.image_id == image.id);
            layers += image.size;
            images.push(images::line(&image, users.count()));
        }
    }
    if wanted("container") {
        for view in &views {
            let sizes = handle.sizes(&view.docker_id).await.unwrap_or_default();
            containers.push(show::line(view, &names, Some(sizes), req.api.data_dir()));
        }
    }
    if wanted("volume") {
        for view in handle.volumes() {
            // As in Docker, -1 stands for a size that is not available.
            let size = handle.volume_size(&view.volume.name).await;
            let size = size.map_or(json!(-1), |bytes| json!(bytes));
            let mut shown = volumes::to_json(&view);
            shown["UsageData"] = json!({"Size": size, "RefCount": view.used_by.len()});
            volumes.push(shown);
        }
    }
    ok(&json!({
        "LayersSize": layers,
        "Images": images,
        "Containers": containers,
        "Volumes": volumes,
        "BuildCache": [],
    }))
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Login {
    username: String,
    password: String,
    identitytoken: String,
    serveraddress: String,
}

/// `docker login`. Verifies the credentials with the registry; the client stores them.
pub async fn auth(mut req: ApiRequest) -> ApiResult {
    let login: Login = req.json().await?;
    let auth = RegistryAuth {
        username: login.username,
        password: login.password,
        identity_token: login.identitytoken,
    };
    let handle = node::containers(&req.api)?;
    let taken = handle.images().login(&login.serveraddress, auth).await?;
    if !taken {
        return Err(ApiError::new(
            StatusCode::UNAUTHORIZED,
            format!(
                "login attempt to {} failed with status: 401 Unauthorized",
                login.serveraddress
            ),
        ));
    }
    ok(&json!({"IdentityToken": "", "Status": "Login Succeeded"}))
}

/// Returns an image's current digest and platforms from its registry.
pub async fn distribution(req: ApiRequest) -> ApiResult {
    let request = ResolveImageRequest {
        image: req.variable("name").to_owned(),
        auth: registry_auth(&req.headers)?,
    };
    let found = req.api.local().resolve_image(request).await?.into_inner();
    let digest = found
        .image
        .rsplit_once('@')
        .map_or("", |(_, digest)| digest);
    let platforms = found.platforms.iter();
    let platforms =
        platforms.map(|platform| json!({"architecture": platform.architecture, "os": platform.os}));
    ok(&json!({
        "Descriptor": {"mediaType": "", "digest": digest, "size": 0},
        "Platforms": platforms.collect::<Vec<_>>(),
    }))
}
