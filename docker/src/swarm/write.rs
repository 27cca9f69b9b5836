//! Converts services and tasks to Docker's JSON. Pure.
//!
//! Unset spec fields are omitted, because clients compare specs and send them back.

use serde_json::{Value, json};
use swarm_proto::defaults::FILE_MODE;
use swarm_proto::id::docker_id;
use swarm_proto::v1::{
    ContainerSpec, Endpoint, EndpointMode, EndpointSpec, FailureAction, FileReference,
    HealthConfig, HostOptions, LogDriver, Meta, Mount, MountType, Placement, Platform, PortConfig,
    PublishMode, Resources, RestartCondition, RestartPolicy, Service, ServiceSpec, Task, TaskSpec,
    TaskState, TaskStatus, UpdateConfig, UpdateOrder, UpdateState, placement_preference,
    service_mode,
};
use swarm_proto::{defaults, task_state};
use swarm_text::escape;

use super::extra;
use crate::fields::{Fields, nanos, span, time};

/// Builds the fields common to all objects: ID, version and timestamps.
pub fn head(id: &str, meta: Option<&Meta>) -> Fields {
    let meta = meta.copied().unwrap_or_default();
    Fields::new()
        .put("ID", id)
        .put(
            "Version",
            json!({"Index": meta.version.map_or(0, |version| version.index)}),
        )
        .put("CreatedAt", time(meta.created_at.as_ref()))
        .put("UpdatedAt", time(meta.updated_at.as_ref()))
}

/// Converts a service.
#[must_use]
pub fn service(service: &Service) -> Value {
    let spec = |spec: &ServiceSpec| {
        let mut shown = service_spec(spec);
        extra::restore(&mut shown, &spec.docker_extra);
        shown
    };
    let update = service.update_status.as_ref();
    let update = update.filter(|update| update.state() != UpdateState::Unspecified);
    let update = update.map(|update| {
        Fields::new()
            .put("State", update_state(update.state()))
            .maybe(
                "StartedAt",
                update.started_at.as_ref().map(|at| time(Some(at))),
            )
            .maybe(
                "CompletedAt",
                update.completed_at.as_ref().map(|at| time(Some(at))),
            )
            .some("Message", &*escape(&update.message))
    });
    let status = service.status.as_ref().map(|status| {
        json!({
            "RunningTasks": status.running_tasks,
            "DesiredTasks": status.desired_tasks,
            "CompletedTasks": status.completed_tasks,
        })
    });
    head(&service.id, service.meta.as_ref())
        .maybe("Spec", service.spec.as_ref().map(spec))
        .maybe("PreviousSpec", service.previous_spec.as_ref().map(spec))
        .put(
            "Endpoint",
            endpoint(&service.endpoint.clone().unwrap_or_default()),
        )
        .maybe("UpdateStatus", update)
        .maybe("ServiceStatus", status)
        .maybe(
            "JobStatus",
            service.current_run().map(|run| {
                json!({
                    "JobIteration": {"Index": run.number},
                    "LastExecution": time(run.started_at.as_ref()),
                })
            }),
        )
        .into()
}

/// Returns Docker's name for an update state, such as "rollback_started".
#[must_use]
pub fn update_state(state: UpdateState) -> &'static str {
    match state {
        UpdateState::Unspecified => "",
        UpdateState::Updating => "updating",
        UpdateState::Paused => "paused",
        UpdateState::Completed => "completed",
        UpdateState::RollbackStarted => "rollback_started",
        UpdateState::RollbackPaused => "rollback_paused",
        UpdateState::RollbackCompleted => "rollback_completed",
    }
}

/// Converts a service's spec, without `docker_extra`.
#[must_use]
pub fn service_spec(spec: &ServiceSpec) -> Value {
    let annotations = spec.annotations.clone().unwrap_or_default();
    let mode = match spec.mode.as_ref().and_then(|mode| mode.mode.as_ref()) {
        Some(service_mode::Mode::Global(_)) => json!({"Global": {}}),
        Some(service_mode::Mode::Replicated(mode)) => {
            json!({"Replicated": {"Replicas": mode.replicas.unwrap_or(1)}})
        }
        Some(service_mode::Mode::ReplicatedJob(job)) => {
            json!({"ReplicatedJob": {"MaxConcurrent": job.at_once(), "TotalCompletions": job.total()}})
        }
        Some(service_mode::Mode::GlobalJob(_)) => json!({"GlobalJob": {}}),
        None => json!({"Replicated": {"Replicas": 1}}),
    };
    let task = spec.task.as_deref().cloned().unwrap_or_default();
    Fields::new()
        .put("Name", annotations.name)
        .put("Labels", json!(annotations.labels))
        .put("TaskTemplate", task_spec(&task))
        .put("Mode", mode)
        .maybe("UpdateConfig", spec.update.as_ref().map(update_config))
        .maybe("RollbackConfig", spec.rollback.as_ref().map(update_config))
        .maybe("EndpointSpec", spec.endpoint.as_ref().map(endpoint_spec))
        .into()
}

/// Fills unset spec fields with their defaults, as `service inspect` shows them.
#[must_use]
pub fn with_defaults(mut service: Service) -> Service {
    let Some(spec) = &mut service.spec else {
        return service;
    };
    let duration = |duration: std::time::Duration| {
        span(i64::try_from(duration.as_nanos()).unwrap_or(i64::MAX))
    };
    let update = UpdateConfig {
        parallelism: defaults::UPDATE_PARALLELISM,
        monitor: Some(duration(defaults::UPDATE_MONITOR)),
        ..UpdateConfig::default()
    };
    for config in [&mut spec.update, &mut spec.rollback] {
        config
            .get_or_insert(update)
            .monitor
            .get_or_insert_with(|| duration(defaults::UPDATE_MONITOR));
    }
    spec.endpoint.get_or_insert_default();
    let task = spec.task.get_or_insert_default();
    let resources = task.resources.get_or_insert_default();
    resources.limits.get_or_insert_default();
    resources.reservations.get_or_insert_default();
    task.placement.get_or_insert_default();
    let restart = task.restart.get_or_insert_default();
    (restart.delay).get_or_insert_with(|| duration(defaults::RESTART_DELAY));
    if let Some(container) = &mut task.container {
        (container.stop_grace_period).get_or_insert_with(|| duration(defaults::STOP_GRACE));
    }
    service
}

fn update_config(config: &UpdateConfig) -> Value {
    // Convert through text, because `f64::from` turns 0.1 into 0.10000000149011612.
    let ratio: f64 = (config.max_failure_ratio.to_string().parse()).unwrap_or_default();
    Fields::new()
        .put("Parallelism", config.parallelism)
        .maybe("Delay", config.delay.as_ref().map(nanos))
        .put(
            "FailureAction",
            match config.failure_action() {
                FailureAction::Pause => "pause",
                FailureAction::Continue => "continue",
                FailureAction::Rollback => "rollback",
            },
        )
        .maybe("Monitor", config.monitor.as_ref().map(nanos))
        .put("MaxFailureRatio", ratio)
        .put(
            "Order",
            match config.order() {
                UpdateOrder::StopFirst => "stop-first",
                UpdateOrder::StartFirst => "start-first",
            },
        )
        .into()
}

/// Converts a task template.
#[must_use]
pub fn task_spec(spec: &TaskSpec) -> Value {
    let own = spec.host.as_ref().map_or("", |host| &host.network_mode);
    let own = (!own.is_empty()).then(|| json!({"Target": docker_id(own)}));
    let networks = spec.networks.iter().map(|network| {
        Value::from(
            Fields::new()
                .put("Target", network.target.as_str())
                .some("Aliases", json!(network.aliases))
                .some("DriverOpts", json!(network.driver_opts)),
        )
    });
    let networks = own.into_iter().chain(networks);
    Fields::new()
        .put(
            "ContainerSpec",
            container_spec(
                &spec.container.clone().unwrap_or_default(),
                &spec.host.clone().unwrap_or_default(),
            ),
        )
        .maybe("Resources", requirements(spec))
        .maybe("RestartPolicy", spec.restart.as_ref().map(restart_policy))
        .maybe("Placement", spec.placement.as_ref().map(placement))
        .some("Networks", networks.collect::<Vec<_>>())
        .maybe("LogDriver", spec.log_driver.as_ref().map(log_driver))
        .put("ForceUpdate", spec.force_update)
        .put("Runtime", "container")
        .into()
}

fn log_driver(driver: &LogDriver) -> Value {
    Fields::new()
        .some("Name", driver.name.as_str())
        .some("Options", json!(driver.options))
        .into()
}

/// Converts security options to the `Privileges` of a service spec.
fn privileges(host: &HostOptions) -> Fields {
    let has = |option: &str| host.security_options.iter().any(|known| known == option);
    let seccomp = has("seccomp=unconfined").then(|| json!({"Mode": "unconfined"}));
    let apparmor = has("apparmor=unconfined").then(|| json!({"Mode": "disabled"}));
    Fields::new()
        .maybe("Seccomp", seccomp)
        .maybe("AppArmor", apparmor)
        .some("NoNewPrivileges", has("no-new-privileges"))
}

fn container_spec(spec: &ContainerSpec, host: &HostOptions) -> Value {
    let dns = Value::from(
        Fields::new()
            .some("Nameservers", json!(spec.dns_nameservers))
            .some("Search", json!(spec.dns_search))
            .some("Options", json!(spec.dns_options)),
    );
    let ulimits = host.ulimits.iter();
    let ulimits =
        ulimits.map(|limit| json!({"Name": limit.name, "Hard": limit.hard, "Soft": limit.soft}));
    // "name:address" becomes "address name".
    let hosts = spec.hosts.iter().map(|host| match host.split_once(':') {
        Some((name, address)) => format!("{address} {name}"),
        None => host.clone(),
    });
    Fields::new()
        .put("Image", spec.image.as_str())
        .some("Labels", json!(spec.labels))
        .some("Command", json!(spec.command))
        .some("Args", json!(spec.args))
        .some("Hostname", spec.hostname.as_str())
        .some("Env", json!(spec.env))
        .some("Dir", spec.dir.as_str())
        .some("User", spec.user.as_str())
        .some("Groups", json!(spec.groups))
        .some("Init", spec.init)
        .some("StopSignal", spec.stop_signal.as_str())
        .some("TTY", spec.tty)
        .some("ReadOnly", spec.read_only)
        .some("Mounts", spec.mounts.iter().map(mount).collect::<Vec<_>>())
        .maybe(
            "StopGracePeriod",
            spec.stop_grace_period.as_ref().map(nanos),
        )
        .maybe("Healthcheck", spec.healthcheck.as_ref().map(healthcheck))
        .some("Hosts", hosts.collect::<Vec<_>>())
        .some("DNSConfig", dns)
        .some("Secrets", references(&spec.secrets, "Secret"))
        .some("Configs", references(&spec.configs, "Config"))
        .some("CapabilityAdd", json!(spec.capability_add))
        .some("CapabilityDrop", json!(spec.capability_drop))
        .some("Privileges", privileges(host))
        .some("Sysctls", json!(host.sysctls))
        .some("Ulimits", ulimits.collect::<Vec<_>>())
        .some("OomScoreAdj", host.oom_score_adj)
        .put("Isolation", "default")
        .into()
}

/// Converts references to secrets or configs; `kind` is "Secret" or "Config".
fn references(files: &[FileReference], kind: &str) -> Vec<Value> {
    let shown = files.iter().map(|file| {
        let target = json!({
            "Name": file.target,
            "UID": file.uid.to_string(),
            "GID": file.gid.to_string(),
            "Mode": file.mode.unwrap_or(FILE_MODE),
        });
        Fields::new()
            .put("File", target)
            .put(&format!("{kind}ID"), file.id.as_str())
            .put(&format!("{kind}Name"), file.name.as_str())
            .into()
    });
    shown.collect()
}

/// Converts a health check.
#[must_use]
pub fn healthcheck(check: &HealthConfig) -> Value {
    Fields::new()
        .some("Test", json!(check.test))
        .maybe("Interval", check.interval.as_ref().map(nanos))
        .maybe("Timeout", check.timeout.as_ref().map(nanos))
        .maybe("StartPeriod", check.start_period.as_ref().map(nanos))
        .maybe("StartInterval", check.start_interval.as_ref().map(nanos))
        .some("Retries", check.retries)
        .into()
}

fn mount(mount: &Mount) -> Value {
    let kind = match mount.r#type() {
        MountType::Bind => "bind",
        MountType::Volume => "volume",
        MountType::Tmpfs => "tmpfs",
    };
    let recursive = mount.bind_recursive.as_str();
    let bind = Fields::new()
        .some("Propagation", mount.bind_propagation.as_str())
        .some("NonRecursive", recursive == "disabled")
        .some("CreateMountpoint", mount.create_source)
        .some("ReadOnlyNonRecursive", recursive == "writable")
        .some("ReadOnlyForceRecursive", recursive == "readonly");
    let driver = Fields::new()
        .some("Name", mount.volume_driver.as_str())
        .some("Options", json!(mount.volume_options));
    let volume = Fields::new()
        .some("NoCopy", mount.no_copy)
        .some("Labels", json!(mount.volume_labels))
        .some("Subpath", mount.sub_path.as_str())
        .some("DriverConfig", driver);
    let tmpfs = Fields::new()
        .some("SizeBytes", mount.tmpfs_size_bytes)
        .some("Mode", mount.tmpfs_mode);
    Fields::new()
        .put("Type", kind)
        .some("Source", mount.source.as_str())
        .put("Target", mount.target.as_str())
        .some("ReadOnly", mount.read_only)
        .some("BindOptions", bind)
        .some("VolumeOptions", volume)
        .some("TmpfsOptions", tmpfs)
        .into()
}

fn resources(resources: &Resources) -> Fields {
    Fields::new()
        .some("NanoCPUs", resources.nano_cpus)
        .some("MemoryBytes", resources.memory_bytes)
}

fn requirements(spec: &TaskSpec) -> Option<Value> {
    let given = spec.resources.as_ref();
    // Docker puts the PID limit inside `Limits`; the protobuf message has it alongside.
    let limits = given.and_then(|given| match (&given.limits, given.pids_limit) {
        (None, 0) => None,
        (limits, pids) => Some(resources(&limits.unwrap_or_default()).some("Pids", pids)),
    });
    let generic = spec.generic_resources.iter();
    let generic: Vec<Value> = generic
        .map(|(kind, count)| json!({"DiscreteResourceSpec": {"Kind": kind, "Value": count}}))
        .collect();
    let reserved = given.and_then(|given| given.reservations.as_ref());
    let reservations = (reserved.is_some() || !generic.is_empty()).then(|| {
        let amount = reserved.map_or_else(Fields::new, resources);
        amount.some("GenericResources", generic)
    });
    let swap = spec.host.as_ref().and_then(|host| host.limits.as_ref());
    if given.is_none() && reservations.is_none() && swap.is_none() {
        return None;
    }
    let swap_bytes = swap
        .map(|limits| limits.memory_swap)
        .filter(|bytes| *bytes != 0);
    let shown = Fields::new()
        .maybe("Limits", limits)
        .maybe("Reservations", reservations)
        .maybe("SwapBytes", swap_bytes)
        .maybe(
            "MemorySwappiness",
            swap.and_then(|limits| limits.memory_swappiness),
        );
    Some(shown.into())
}

fn restart_policy(policy: &RestartPolicy) -> Value {
    let condition = match policy.condition() {
        RestartCondition::Any => "any",
        RestartCondition::None => "none",
        RestartCondition::OnFailure => "on-failure",
    };
    Fields::new()
        .put("Condition", condition)
        .maybe("Delay", policy.delay.as_ref().map(nanos))
        .put("MaxAttempts", policy.max_attempts)
        .maybe("Window", policy.window.as_ref().map(nanos))
        .into()
}

/// Converts a platform.
#[must_use]
pub fn platform(platform: &Platform) -> Value {
    Fields::new()
        .some("Architecture", platform.architecture.as_str())
        .some("OS", platform.os.as_str())
        .into()
}

fn placement(placement: &Placement) -> Value {
    let preferences = placement.preferences.iter();
    let preferences = preferences.filter_map(|preference| preference.preference.as_ref());
    let preferences = preferences.map(|placement_preference::Preference::Spread(spread)| {
        json!({"Spread": {"SpreadDescriptor": spread.spread_descriptor}})
    });
    let platforms = placement.platforms.iter().map(platform);
    Fields::new()
        .some("Constraints", json!(placement.constraints))
        .some("Preferences", preferences.collect::<Vec<_>>())
        .some("MaxReplicas", placement.max_replicas)
        .some("Platforms", platforms.collect::<Vec<_>>())
        .into()
}

/// Converts published ports.
#[must_use]
pub fn ports(ports: &[PortConfig]) -> Value {
    let shown = ports.iter().map(|port| {
        let publish_mode = match port.publish_mode() {
            PublishMode::Ingress => "ingress",
            PublishMode::Host => "host",
        };
        Value::from(
            Fields::new()
                .some("Name", port.name.as_str())
                .put("Protocol", port.protocol().word())
                .put("TargetPort", port.target_port)
                .some("PublishedPort", port.published_port)
                .put("PublishMode", publish_mode),
        )
    });
    shown.collect()
}

fn endpoint_spec(spec: &EndpointSpec) -> Value {
    let mode = match spec.mode() {
        EndpointMode::Vip => "vip",
        EndpointMode::Dnsrr => "dnsrr",
    };
    Fields::new()
        .put("Mode", mode)
        .some("Ports", ports(&spec.ports))
        .into()
}

fn endpoint(endpoint: &Endpoint) -> Value {
    let addresses = endpoint.virtual_ips.iter();
    let addresses = addresses.map(|vip| json!({"NetworkID": vip.network_id, "Addr": vip.addr}));
    let spec = endpoint.spec.as_ref().map(endpoint_spec);
    Fields::new()
        .put("Spec", spec.unwrap_or_else(|| json!({})))
        .some("Ports", ports(&endpoint.ports))
        .some("VirtualIPs", addresses.collect::<Vec<_>>())
        .into()
}

/// Converts a task. `networks` holds its attachments, already in Docker's JSON.
#[must_use]
pub fn task(task: &Task, networks: Vec<Value>) -> Value {
    let spec = task.spec.as_deref().cloned().unwrap_or_default();
    let status = task.status.clone().unwrap_or_default();
    // Docker clients number a job's slots from 0, whereas the store numbers them from 1.
    let slot = task.slot.saturating_sub(u64::from(task.run > 0));
    head(&task.id, task.meta.as_ref())
        .put("Labels", json!({}))
        .put("Spec", task_spec(&spec))
        .some("ServiceID", task.service_id.as_str())
        .some("Slot", slot)
        .some("NodeID", task.node_id.as_str())
        .put("Status", task_status(&task.id, &status))
        .put("DesiredState", task_state::name(task.shown_desired_state()))
        .maybe(
            "JobIteration",
            (task.run > 0).then(|| json!({"Index": task.run})),
        )
        .some("NetworksAttachments", networks)
        .into()
}

fn task_status(id: &str, status: &TaskStatus) -> Value {
    let container = status.container.as_ref();
    // A task has no container before the preparing state.
    let container = container.filter(|_| status.state() >= TaskState::Preparing);
    let container = container.map(|container| {
        json!({
            "ContainerID": docker_id(id),
            "PID": container.pid,
            "ExitCode": container.exit_code,
        })
    });
    Fields::new()
        .put("Timestamp", time(status.timestamp.as_ref()))
        .put("State", task_state::name(status.state()))
        .some("Message", &*escape(&status.message))
        .some("Err", &*escape(error(status)))
        .maybe("ContainerStatus", container)
        .put(
            "PortStatus",
            Fields::new().some("Ports", ports(&status.ports)),
        )
        .into()
}

/// Returns why a task failed or why it is waiting.
fn error(status: &TaskStatus) -> &str {
    if !status.err.is_empty() {
        return &status.err;
    }
    let waits = status.state() < TaskState::Running;
    let reason = status.reason.as_ref().filter(|_| waits);
    reason.map_or("", |reason| reason.message.as_str())
}

#[cfg(test)]
mod tests;
