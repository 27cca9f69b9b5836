//! System endpoints: ping, version, info, registry login and image distribution.

use std::collections::BTreeMap;

use http::StatusCode;
use http::header::{CACHE_CONTROL, CONTENT_TYPE, HeaderName, HeaderValue, PRAGMA};
use nix::sys::sysinfo::sysinfo;
use nix::sys::utsname::uname;
use swarm_docker_api::common::log_drivers;
use swarm_docker_api::engine::container::STORAGE_DRIVER;
use swarm_docker_api::engine::image::{Descriptor, DistributionInspect, OciPlatform};
use swarm_docker_api::engine::system::{
    AuthConfig, AuthResponse, Component, Info, Plugins, Product, RegistryConfig, Runtime, Version,
};
use swarm_docker_api::serialize::to_json;
use swarm_engine::Containers;
use swarm_proto::architecture::canonical_arch;
use swarm_proto::id::docker_id;
use swarm_proto::v1::{ContainerPhase, LocalState, NodeRole, ResolveImageRequest};
use swarm_runtime::ResolvedImage;

use crate::api::Api;
use crate::request::ApiRequest;
use crate::response::{ApiError, ApiResult, empty, full, ok};
use crate::swarm::{cluster, registry_auth};
use crate::version::{ApiVersion, NEWEST, OLDEST};

/// `/_ping`. Describes the engine mostly in response headers.
pub async fn ping(req: ApiRequest) -> ApiResult {
    let info = req.api.node_info().await?;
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

/// `OPTIONS`, which succeeds for every path.
pub async fn options(_: ApiRequest) -> ApiResult {
    Ok(empty(StatusCode::OK))
}

/// Returns the kernel release; empty if it is unavailable.
fn kernel() -> String {
    uname().map_or_else(
        |_| String::new(),
        |name| name.release().to_string_lossy().into_owned(),
    )
}

/// Returns the release of Docker that has [`NEWEST`], from which clients infer features, and ours as its
/// build metadata. That has no dots, because some clients refuse a text with two versions.
fn docker_version(own: &str) -> String {
    format!("28.2.0+swarm-{}", own.replace(['.', '+'], "-"))
}

/// `docker version`
pub async fn version(req: ApiRequest) -> ApiResult {
    let mut version = Version {
        platform: Product {
            name: "swarm".to_owned(),
        },
        version: docker_version(req.api.version()),
        api_version: NEWEST.to_string(),
        min_api_version: OLDEST.to_string(),
        os: "linux".to_owned(),
        arch: canonical_arch(std::env::consts::ARCH).to_owned(),
        kernel_version: kernel(),
        ..Version::default()
    };
    let details = [
        ("ApiVersion", version.api_version.as_str()),
        ("Arch", &version.arch),
        ("Experimental", "false"),
        ("KernelVersion", &version.kernel_version),
        ("MinAPIVersion", &version.min_api_version),
        ("Os", &version.os),
    ];
    let details = details.map(|(key, value)| (key.to_owned(), value.to_owned()));
    version.components.push(Component {
        name: "Engine".to_owned(),
        version: version.version.clone(),
        details: details.into(),
    });
    version.components.push(Component {
        name: version.platform.name.clone(),
        version: req.api.version().to_owned(),
        details: Default::default(),
    });
    ok(&version)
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
    ok(&described(&req.api, req.version).await?)
}

/// Builds the `docker info` response: the engine, its host and its swarm membership.
///
/// # Errors
/// Fails if the node's info or images cannot be read.
pub async fn described(api: &Api, version: ApiVersion) -> Result<Info, ApiError> {
    let info = api.node_info().await?;
    let memory = sysinfo().map_or(0, |system| system.ram_total());
    let cpus = std::thread::available_parallelism().map_or(1, usize::from);
    let unified = std::path::Path::new("/sys/fs/cgroup/cgroup.controllers").exists();
    let swarm = to_json(&cluster::info(api, &info).await);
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
    let mut fixed = capabilities();
    if let Some(handle) = handle {
        fixed.plugins.volume.extend(handle.volume_plugins().await);
    }
    let memory_problem = swarm_runtime::missing_memory_controller();
    let settings = api.info();
    let cdi_spec_dirs = settings.cdi_spec_dirs.iter();
    let described = Info {
        id: engine_id(),
        registry_config: RegistryConfig::new(
            &settings.registry_mirrors,
            &settings.insecure_registries,
        ),
        cdi_spec_dirs: cdi_spec_dirs
            .map(|dir| dir.to_string_lossy().into_owned())
            .collect(),
        labels: settings.labels.clone(),
        containers: containers.len(),
        containers_running: running,
        containers_paused: paused,
        containers_stopped: containers.len() - running - paused,
        images,
        system_time: jiff::Timestamp::now().to_string(),
        cgroup_version: if unified { "2" } else { "1" }.to_owned(),
        kernel_version: kernel(),
        operating_system: os_release("PRETTY_NAME"),
        os_version: os_release("VERSION_ID"),
        memory_limit: memory_problem.is_none(),
        swap_limit: memory_problem.is_none(),
        warnings: memory_problem.map(|problem| vec![format!("WARNING: {problem}")]),
        ncpu: cpus,
        mem_total: memory,
        docker_root_dir: api.data_dir().to_string_lossy().into_owned(),
        name: info.hostname,
        server_version: docker_version(api.version()),
        swarm,
        ..fixed
    };
    Ok(for_version(described, version))
}

/// Adds the fields that only older API versions have.
fn for_version(mut info: Info, version: ApiVersion) -> Info {
    if version < ApiVersion(1, 50) {
        // Docker 28 also reports constants here.
        (info.bridge_nf_iptables, info.bridge_nf_ip6tables) = (Some(false), Some(false));
    }
    if version < ApiVersion(1, 49) {
        for commit in [
            &mut info.containerd_commit,
            &mut info.runc_commit,
            &mut info.init_commit,
        ] {
            commit.expected = Some(commit.id.clone());
        }
    }
    if version < ApiVersion(1, 25) {
        info.security_options = vec!["seccomp".to_owned()];
    }
    info
}

/// Returns the part of `docker info` that is the same on every host.
fn capabilities() -> Info {
    let strings = |words: &[&str]| words.iter().copied().map(str::to_owned).collect();
    // Always report "runc", which every client knows, whichever runtime is actually used.
    let runc = || "runc".to_owned();
    Info {
        driver: STORAGE_DRIVER.to_owned(),
        plugins: Plugins {
            volume: strings(&["local"]),
            network: strings(&["bridge", "host", "null", "overlay"]),
            authorization: None,
            log: strings(&log_drivers()),
        },
        cpu_cfs_period: true,
        cpu_cfs_quota: true,
        cpu_shares: true,
        cpu_set: true,
        pids_limit: true,
        // Forwarding is enabled per bridge, regardless of the host's global setting.
        ipv4_forwarding: true,
        logging_driver: "json-file".to_owned(),
        cgroup_driver: "cgroupfs".to_owned(),
        os_type: "linux".to_owned(),
        architecture: std::env::consts::ARCH.to_owned(),
        index_server_address: "https://index.docker.io/v1/".to_owned(),
        runtimes: BTreeMap::from([(runc(), Runtime { path: runc() })]),
        default_runtime: runc(),
        live_restore_enabled: true,
        security_options: strings(&["name=seccomp,profile=builtin"]),
        ..Info::default()
    }
}

/// `docker login`. Verifies the credentials with the registry; the client stores them.
pub async fn auth(mut req: ApiRequest) -> ApiResult {
    let login: AuthConfig = req.json().await?;
    let registry = login.serveraddress.clone();
    let handle = req.api.require_containers()?;
    if !handle.images().login(&registry, login.into()).await? {
        return Err(ApiError::new(
            StatusCode::UNAUTHORIZED,
            format!("login attempt to {registry} failed with status: 401 Unauthorized"),
        ));
    }
    ok(&AuthResponse {
        identity_token: String::new(),
        status: "Login Succeeded".to_owned(),
    })
}

/// Returns an image's current digest and platforms from its registry.
pub async fn distribution(req: ApiRequest) -> ApiResult {
    let request = ResolveImageRequest {
        image: req.variable("name").to_owned(),
        auth: registry_auth(&req.headers)?,
        local: false,
        service: None,
    };
    let found = req.api.local().resolve_image(request).await;
    // For a tag that another user has pushed, the managers choose the image.
    let has_failed = found
        .as_ref()
        .is_err_and(|it| it.code() != tonic::Code::FailedPrecondition);
    req.api
        .failed_lookups()
        .record(req.variable("name"), has_failed);
    let (metadata, found, _) = found?.into_parts();
    let metadata = |key| metadata.get(key).and_then(|value| value.to_str().ok());
    let media_type = metadata(ResolvedImage::MEDIA_TYPE_KEY);
    let size = metadata(ResolvedImage::SIZE_KEY).and_then(|size| size.parse().ok());
    let digest = found
        .image
        .rsplit_once('@')
        .map_or("", |(_, digest)| digest);
    let platforms = found.platforms.into_iter().map(|platform| OciPlatform {
        architecture: platform.architecture,
        os: platform.os,
        ..OciPlatform::default()
    });
    ok(&DistributionInspect {
        descriptor: Descriptor {
            media_type: media_type.unwrap_or_default().to_owned(),
            digest: digest.to_owned(),
            size: size.unwrap_or_default(),
        },
        platforms: platforms.collect(),
    })
}
