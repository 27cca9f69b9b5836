//! Converts objects into the Docker Engine API's JSON, as `inspect` prints them. No I/O.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use prost_types::Timestamp;
use serde_json::{Map, Value, json};
use swarm_proto::defaults::FILE_MODE;
use swarm_proto::v1::{
    ContainerSpec, DependencyCondition, Endpoint, EndpointMode, EndpointSpec, FailureAction,
    FileReference, FileSpec, HealthConfig, HostOptions, LocalNetwork, Meta, Mount, MountType,
    Network, NetworkDetail, Node, NodeAvailability, NodeRole, NodeState, Overlap, Placement,
    Platform, PortConfig, PublishMode, Reachability, Resources, RestartCondition, RestartPolicy,
    Service, ServiceSpec, TakenPort, TaskSpec, UpdateConfig, UpdateOrder, UpdateState, Usage,
    placement_preference, service_mode,
};

use super::human::rfc3339;

/// A builder for a JSON object that keeps key order and can omit empty values (Go's `omitempty`).
struct Fields(Map<String, Value>);

impl Fields {
    fn new() -> Self {
        Self(Map::new())
    }

    /// Adds a field unconditionally.
    fn put(mut self, key: &str, value: impl Into<Value>) -> Self {
        self.0.insert(key.to_owned(), value.into());
        self
    }

    /// Adds a field unless it is empty, zero, false or null.
    fn some(self, key: &str, value: impl Into<Value>) -> Self {
        let value = value.into();
        let empty = match &value {
            Value::Null | Value::Bool(false) => true,
            Value::Number(number) => number.as_f64() == Some(0.0),
            Value::String(text) => text.is_empty(),
            Value::Array(items) => items.is_empty(),
            Value::Object(map) => map.is_empty(),
            Value::Bool(true) => false,
        };
        if empty { self } else { self.put(key, value) }
    }

    fn done(self) -> Value {
        Value::Object(self.0)
    }
}

fn head(id: &str, meta: Option<&Meta>) -> Fields {
    let index = meta
        .and_then(|meta| meta.version)
        .map_or(0, |version| version.index);
    let time = |at: fn(&Meta) -> Option<Timestamp>| rfc3339(meta.and_then(at).as_ref());
    Fields::new()
        .put("ID", id)
        .put("Version", json!({"Index": index}))
        .put("CreatedAt", time(|meta| meta.created_at))
        .put("UpdatedAt", time(|meta| meta.updated_at))
}

fn nanos(span: Option<&prost_types::Duration>) -> Value {
    span.map_or(Value::Null, |span| {
        Value::from(
            span.seconds
                .saturating_mul(1_000_000_000)
                .saturating_add(span.nanos.into()),
        )
    })
}

/// Converts a secret or a config to JSON. Includes its data, in base64, if the manager returned it.
pub fn file(id: &str, meta: Option<&Meta>, spec: &FileSpec) -> Value {
    let annotations = spec.annotations.clone().unwrap_or_default();
    let mut fields = Fields::new()
        .put("Name", annotations.name)
        .put("Labels", json!(annotations.labels))
        .some("Data", BASE64_STANDARD.encode(&spec.data));
    if !spec.template_driver.is_empty() {
        fields = fields.put("Templating", json!({"Name": spec.template_driver}));
    }
    head(id, meta).put("Spec", fields.done()).done()
}

fn file_references(files: &[FileReference], kind: &str) -> Vec<Value> {
    let shown = files.iter().map(|file| {
        Fields::new()
            .put(
                "File",
                json!({
                    "Name": file.target,
                    "UID": file.uid.to_string(),
                    "GID": file.gid.to_string(),
                    "Mode": file.mode.unwrap_or(FILE_MODE),
                }),
            )
            .put(&format!("{kind}ID"), file.id.as_str())
            .put(&format!("{kind}Name"), file.name.as_str())
            .done()
    });
    shown.collect()
}

/// Converts a node to Docker's JSON.
pub fn node(node: &Node) -> Value {
    let spec = node.spec.clone().unwrap_or_default();
    let annotations = spec.annotations.clone().unwrap_or_default();
    let description = node.description.clone().unwrap_or_default();
    let status = node.status.clone().unwrap_or_default();
    let mut fields = head(&node.id, node.meta.as_ref())
        .put(
            "Spec",
            Fields::new()
                .some("Name", annotations.name)
                .put("Labels", json!(annotations.labels))
                .put("Role", role(spec.desired_role()))
                .put("Availability", availability(spec.availability()))
                .done(),
        )
        .put(
            "Description",
            Fields::new()
                .put("Hostname", description.hostname)
                .put("Platform", platform(description.platform.as_ref()))
                .put("Resources", resources(description.resources.as_ref()))
                .put(
                    "Engine",
                    Fields::new()
                        .put("EngineVersion", description.engine_version)
                        .some("Labels", json!(description.engine_labels))
                        .done(),
                )
                .some("DataPathAddr", description.data_path_addr)
                .some("TakenPorts", taken_ports(&description.taken_ports))
                .done(),
        )
        .put(
            "Status",
            Fields::new()
                .put("State", node_state(status.state()))
                .some("Message", status.message)
                .put("Addr", status.addr)
                .done(),
        );
    if let Some(manager) = &node.manager_status {
        fields = fields.put(
            "ManagerStatus",
            Fields::new()
                .some("Leader", manager.leader)
                .put("Reachability", reachability(manager.reachability()))
                .put("Addr", manager.addr.as_str())
                .done(),
        );
    }
    fields.done()
}

/// Formats the ports that other programs on the node listen on, e.g. "8080/tcp: nginx (812)".
fn taken_ports(taken: &[TakenPort]) -> Value {
    let line = |port: &TakenPort| {
        let at = Some(&port.address).filter(|at| !at.is_empty());
        let at = at.map_or_else(String::new, |at| format!("{at}:"));
        format!(
            "{at}{}/{}: {}",
            port.port,
            port.protocol().word(),
            port.program
        )
    };
    taken.iter().map(line).collect()
}

/// Returns Docker's name for a node role.
pub fn role(role: NodeRole) -> &'static str {
    match role {
        NodeRole::Worker => "worker",
        NodeRole::Manager => "manager",
    }
}

/// Returns Docker's name for a node availability.
pub fn availability(availability: NodeAvailability) -> &'static str {
    match availability {
        NodeAvailability::Active => "active",
        NodeAvailability::Pause => "pause",
        NodeAvailability::Drain => "drain",
    }
}

/// Returns Docker's name for a node state.
pub fn node_state(state: NodeState) -> &'static str {
    match state {
        NodeState::Unknown => "unknown",
        NodeState::Down => "down",
        NodeState::Ready => "ready",
        NodeState::Disconnected => "disconnected",
    }
}

/// Returns Docker's name for a manager's reachability.
pub fn reachability(reachability: Reachability) -> &'static str {
    match reachability {
        Reachability::Unknown => "unknown",
        Reachability::Unreachable => "unreachable",
        Reachability::Reachable => "reachable",
    }
}

fn platform(platform: Option<&Platform>) -> Value {
    let platform = platform.cloned().unwrap_or_default();
    Fields::new()
        .some("Architecture", platform.architecture)
        .some("OS", platform.os)
        .done()
}

fn resources(resources: Option<&Resources>) -> Value {
    let resources = resources.copied().unwrap_or_default();
    Fields::new()
        .some("NanoCPUs", resources.nano_cpus)
        .some("MemoryBytes", resources.memory_bytes)
        .done()
}

/// Converts a service to Docker's JSON.
pub fn service(service: &Service) -> Value {
    let mut fields = head(&service.id, service.meta.as_ref()).put(
        "Spec",
        service_spec(&service.spec.clone().unwrap_or_default()),
    );
    if let Some(previous) = &service.previous_spec {
        fields = fields.put("PreviousSpec", service_spec(previous));
    }
    fields = fields.put(
        "Endpoint",
        endpoint(&service.endpoint.clone().unwrap_or_default()),
    );
    if let Some(update) = &service.update_status
        && update.state() != UpdateState::Unspecified
    {
        let time = |at: &Option<Timestamp>| {
            at.as_ref()
                .map_or(Value::Null, |at| rfc3339(Some(at)).into())
        };
        fields = fields.put(
            "UpdateStatus",
            Fields::new()
                .put("State", update_state(update.state()))
                .some("StartedAt", time(&update.started_at))
                .some("CompletedAt", time(&update.completed_at))
                .put("Message", update.message.as_str())
                .done(),
        );
    }
    if let Some(run) = service.current_run() {
        let begun = rfc3339(run.started_at.as_ref());
        let status = json!({"JobIteration": {"Index": run.number}, "LastExecution": begun});
        fields = fields.put("JobStatus", status);
    }
    if let Some(reason) = &service.reason {
        fields = fields.put(
            "Reason",
            json!({"Code": reason.code, "Object": reason.object, "Message": reason.message}),
        );
    }
    fields.done()
}

/// Returns Docker's name for an update state.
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

pub fn service_spec(spec: &ServiceSpec) -> Value {
    let annotations = spec.annotations.clone().unwrap_or_default();
    let mode = match spec.mode.as_ref().and_then(|mode| mode.mode.as_ref()) {
        Some(service_mode::Mode::Global(_)) => json!({"Global": {}}),
        Some(service_mode::Mode::Replicated(mode)) => {
            let mut shown = json!({"Replicas": mode.replicas.unwrap_or(1)});
            if let Some(range) = mode.autoscale {
                shown["Autoscale"] = json!({"Min": range.min, "Max": range.max, "Target": usage(range.target), "DownDelay": nanos(range.down_delay.as_ref())});
            }
            json!({"Replicated": shown})
        }
        Some(service_mode::Mode::ReplicatedJob(job)) => {
            json!({"ReplicatedJob": {"MaxConcurrent": job.at_once(), "TotalCompletions": job.total()}})
        }
        Some(service_mode::Mode::GlobalJob(_)) => json!({"GlobalJob": {}}),
        None => json!({"Replicated": {"Replicas": 1}}),
    };
    let mut fields = Fields::new()
        .put("Name", annotations.name)
        .put("Labels", json!(annotations.labels))
        .put(
            "TaskTemplate",
            task_spec(&spec.task.clone().unwrap_or_default()),
        )
        .put("Mode", mode);
    if let Some(schedule) = &spec.schedule {
        let overlap = match schedule.overlap() {
            Overlap::Skip => "skip",
            Overlap::Replace => "replace",
            Overlap::Allow => "allow",
        };
        fields = fields.put(
            "Schedule",
            json!({"Cron": schedule.cron, "TimeZone": schedule.time_zone, "Overlap": overlap}),
        );
    }
    if !spec.depends_on.is_empty() {
        let others = spec.depends_on.iter();
        let others = others.map(|other| {
            let condition = match other.condition() {
                DependencyCondition::Started => "service_started",
                DependencyCondition::Healthy => "service_healthy",
                DependencyCondition::Completed => "service_completed_successfully",
            };
            json!({"Service": other.service, "Condition": condition})
        });
        fields = fields.put("DependsOn", others.collect::<Vec<_>>());
    }
    if let Some(update) = &spec.update {
        fields = fields.put("UpdateConfig", update_config(update));
    }
    if let Some(rollback) = &spec.rollback {
        fields = fields.put("RollbackConfig", update_config(rollback));
    }
    fields
        .put(
            "EndpointSpec",
            endpoint_spec(&spec.endpoint.clone().unwrap_or_default()),
        )
        .done()
}

fn usage(usage: Option<Usage>) -> Value {
    let [cpus, memory, requests] = usage.unwrap_or_default().parts();
    json!({"NanoCPUs": cpus, "MemoryBytes": memory, "Requests": requests})
}

fn update_config(config: &UpdateConfig) -> Value {
    // Convert through a string: `f64::from` turns 0.1 into 0.10000000149011612.
    let ratio: f64 = (config.max_failure_ratio.to_string().parse()).unwrap_or_default();
    Fields::new()
        .put("Parallelism", config.parallelism)
        .some("Delay", nanos(config.delay.as_ref()))
        .put(
            "FailureAction",
            match config.failure_action() {
                FailureAction::Pause => "pause",
                FailureAction::Continue => "continue",
                FailureAction::Rollback => "rollback",
            },
        )
        .some("Monitor", nanos(config.monitor.as_ref()))
        .put("MaxFailureRatio", ratio)
        .put(
            "Order",
            match config.order() {
                UpdateOrder::StopFirst => "stop-first",
                UpdateOrder::StartFirst => "start-first",
            },
        )
        .done()
}

fn task_spec(spec: &TaskSpec) -> Value {
    let mut fields = Fields::new()
        .put(
            "ContainerSpec",
            container(
                &spec.container.clone().unwrap_or_default(),
                &spec.host.clone().unwrap_or_default(),
            ),
        )
        .put("Resources", requirements(spec));
    if let Some(policy) = spec.silence {
        let action = policy
            .action()
            .as_str_name()
            .trim_start_matches("SILENCE_ACTION_")
            .to_lowercase();
        fields = fields.put(
            "OnSilence",
            json!({"Action": action, "After": nanos(policy.after.as_ref())}),
        );
    }
    if let Some(driver) = &spec.log_driver {
        fields = fields.put(
            "LogDriver",
            json!({"Name": driver.name, "Options": driver.options}),
        );
    }
    if let Some(restart) = &spec.restart {
        fields = fields.put("RestartPolicy", restart_policy(restart));
    }
    let networks: Vec<_> = spec
        .networks
        .iter()
        .map(|network| {
            Fields::new()
                .put("Target", network.target.as_str())
                .some("Aliases", json!(network.aliases))
                .some("DriverOpts", json!(network.driver_opts))
                .done()
        })
        .collect();
    fields
        .put(
            "Placement",
            placement(&spec.placement.clone().unwrap_or_default()),
        )
        .some("Networks", networks)
        .put("ForceUpdate", spec.force_update)
        .put("Runtime", "container")
        .done()
}

fn container(spec: &ContainerSpec, host: &HostOptions) -> Value {
    let ulimits = host.ulimits.iter();
    let ulimits =
        ulimits.map(|limit| json!({"Name": limit.name, "Hard": limit.hard, "Soft": limit.soft}));
    let devices = host.devices.iter().map(|device| {
        json!({
            "PathOnHost": device.path_on_host,
            "PathInContainer": device.path_in_container,
            "CgroupPermissions": device.access,
        })
    });
    let dns = Fields::new()
        .some("Nameservers", json!(spec.dns_nameservers))
        .some("Search", json!(spec.dns_search))
        .some("Options", json!(spec.dns_options))
        .done();
    let mounts: Vec<_> = spec.mounts.iter().map(mount).collect();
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
        .put("Init", spec.init)
        .some("TTY", spec.tty)
        .some("ReadOnly", spec.read_only)
        .some("Mounts", mounts)
        .some("Secrets", file_references(&spec.secrets, "Secret"))
        .some("Configs", file_references(&spec.configs, "Config"))
        .some("StopSignal", spec.stop_signal.as_str())
        .some("StopGracePeriod", nanos(spec.stop_grace_period.as_ref()))
        .some(
            "Healthcheck",
            spec.healthcheck.as_ref().map_or(Value::Null, health),
        )
        .some("Hosts", json!(spec.hosts))
        .put("DNSConfig", dns)
        .some("CapabilityAdd", json!(spec.capability_add))
        .some("CapabilityDrop", json!(spec.capability_drop))
        .some("Sysctls", json!(host.sysctls))
        .some("Ulimits", ulimits.collect::<Vec<_>>())
        .some("OomScoreAdj", host.oom_score_adj)
        .some("ShmSize", host.shm_size)
        .some("Privileged", host.privileged)
        .some("SecurityOpt", json!(host.security_options))
        .some("Devices", devices.collect::<Vec<_>>())
        .done()
}

fn health(config: &HealthConfig) -> Value {
    Fields::new()
        .some("Test", json!(config.test))
        .some("Interval", nanos(config.interval.as_ref()))
        .some("Timeout", nanos(config.timeout.as_ref()))
        .some("StartPeriod", nanos(config.start_period.as_ref()))
        .some("StartInterval", nanos(config.start_interval.as_ref()))
        .some("Retries", config.retries)
        .done()
}

/// Returns Docker's name for a mount type.
pub fn mount_type(kind: MountType) -> &'static str {
    match kind {
        MountType::Bind => "bind",
        MountType::Volume => "volume",
        MountType::Tmpfs => "tmpfs",
    }
}

/// Converts a mount to Docker's JSON.
pub fn mount(mount: &Mount) -> Value {
    let recursive = mount.bind_recursive.as_str();
    let bind = Fields::new()
        .some("Propagation", mount.bind_propagation.as_str())
        .some("NonRecursive", recursive == "disabled")
        .some("CreateMountpoint", mount.create_source)
        .some("ReadOnlyNonRecursive", recursive == "writable")
        .some("ReadOnlyForceRecursive", recursive == "readonly")
        .done();
    let fields = Fields::new()
        .put("Type", mount_type(mount.r#type()))
        .some("Source", mount.source.as_str())
        .put("Target", mount.target.as_str())
        .some("ReadOnly", mount.read_only)
        .some("BindOptions", bind);
    let tmpfs = Fields::new()
        .some("SizeBytes", mount.tmpfs_size_bytes)
        .some("Mode", mount.tmpfs_mode)
        .done();
    let driver = Fields::new()
        .some("Name", mount.volume_driver.as_str())
        .some("Options", json!(mount.volume_options))
        .done();
    let volume = Fields::new()
        .some("NoCopy", mount.no_copy)
        .some("Labels", json!(mount.volume_labels))
        .some("Subpath", mount.sub_path.as_str())
        .some("DriverConfig", driver)
        .done();
    fields
        .some("VolumeOptions", volume)
        .some("TmpfsOptions", tmpfs)
        .done()
}

fn requirements(spec: &TaskSpec) -> Value {
    let requirements = spec.resources.unwrap_or_default();
    let limits = requirements.limits.unwrap_or_default();
    let limits = Fields::new()
        .some("NanoCPUs", limits.nano_cpus)
        .some("MemoryBytes", limits.memory_bytes)
        .some("Pids", requirements.pids_limit)
        .done();
    let generic = spec.generic_resources.iter();
    let generic: Vec<Value> = generic
        .map(|(kind, count)| json!({"DiscreteResourceSpec": {"Kind": kind, "Value": count}}))
        .collect();
    let mut reservations = resources(requirements.reservations.as_ref());
    if !generic.is_empty() {
        reservations["GenericResources"] = generic.into();
    }
    let swap = spec.host.as_ref().and_then(|host| host.limits.as_ref());
    Fields::new()
        .put("Limits", limits)
        .put("Reservations", reservations)
        .some("SwapBytes", swap.map_or(0, |limits| limits.memory_swap))
        .some(
            "MemorySwappiness",
            swap.and_then(|limits| limits.memory_swappiness),
        )
        .done()
}

/// Returns Docker's name for a restart condition.
pub fn restart_condition(condition: RestartCondition) -> &'static str {
    match condition {
        RestartCondition::Any => "any",
        RestartCondition::None => "none",
        RestartCondition::OnFailure => "on-failure",
    }
}

fn restart_policy(policy: &RestartPolicy) -> Value {
    Fields::new()
        .put("Condition", restart_condition(policy.condition()))
        .some("Delay", nanos(policy.delay.as_ref()))
        .put("MaxAttempts", policy.max_attempts)
        .some("Window", nanos(policy.window.as_ref()))
        .done()
}

fn placement(placement: &Placement) -> Value {
    let preferences: Vec<_> = placement
        .preferences
        .iter()
        .filter_map(|preference| preference.preference.as_ref())
        .map(|placement_preference::Preference::Spread(spread)| {
            json!({"Spread": {"SpreadDescriptor": spread.spread_descriptor}})
        })
        .collect();
    let platforms: Vec<_> = placement
        .platforms
        .iter()
        .map(|one| platform(Some(one)))
        .collect();
    Fields::new()
        .some("Constraints", json!(placement.constraints))
        .some("Preferences", preferences)
        .some("MaxReplicas", placement.max_replicas)
        .some("Platforms", platforms)
        .done()
}

/// Returns Docker's name for an endpoint mode.
pub fn endpoint_mode(mode: EndpointMode) -> &'static str {
    match mode {
        EndpointMode::Vip => "vip",
        EndpointMode::Dnsrr => "dnsrr",
    }
}

/// Returns Docker's name for a publish mode.
pub fn publish_mode(mode: PublishMode) -> &'static str {
    match mode {
        PublishMode::Ingress => "ingress",
        PublishMode::Host => "host",
    }
}

fn ports(ports: &[PortConfig]) -> Value {
    ports
        .iter()
        .map(|port| {
            Fields::new()
                .some("Name", port.name.as_str())
                .put("Protocol", port.protocol().word())
                .put("TargetPort", port.target_port)
                .some("PublishedPort", port.published_port)
                .put("PublishMode", publish_mode(port.publish_mode()))
                .some("Address", port.address.as_str())
                .done()
        })
        .collect()
}

fn endpoint_spec(spec: &EndpointSpec) -> Value {
    Fields::new()
        .put("Mode", endpoint_mode(spec.mode()))
        .some("Ports", ports(&spec.ports))
        .done()
}

fn endpoint(endpoint: &Endpoint) -> Value {
    let vips: Vec<_> = endpoint
        .virtual_ips
        .iter()
        .map(|vip| json!({"NetworkID": vip.network_id, "Addr": vip.addr}))
        .collect();
    Fields::new()
        .put(
            "Spec",
            endpoint_spec(&endpoint.spec.clone().unwrap_or_default()),
        )
        .some("Ports", ports(&endpoint.ports))
        .some("VirtualIPs", vips)
        .done()
}

/// Converts a swarm network to JSON, with its peer nodes and, if `verbose` is set, its services.
pub fn network(detail: &NetworkDetail, verbose: bool) -> Value {
    let network = detail.network.clone().unwrap_or_default();
    let mut fields = network_fields(&network);
    let peers: Vec<_> = detail
        .peers
        .iter()
        .map(|peer| json!({"Name": peer.hostname, "IP": peer.addr}))
        .collect();
    fields = fields.some("Peers", peers);
    if verbose {
        let mut services = Map::new();
        for service in &detail.services {
            let tasks: Vec<_> = service
                .tasks
                .iter()
                .map(|task| {
                    json!({
                        "Name": task.name,
                        "EndpointID": task.task_id,
                        "EndpointIP": task.addr,
                        "Info": {"Host IP": task.vtep},
                    })
                })
                .collect();
            services.insert(
                service.name.clone(),
                json!({"VIP": service.vip, "Ports": ports(&service.ports), "Tasks": tasks}),
            );
        }
        fields = fields.put("Services", services);
    }
    fields.done()
}

fn network_fields(network: &Network) -> Fields {
    let spec = network.spec.clone().unwrap_or_default();
    let annotations = spec.annotations.clone().unwrap_or_default();
    let pools: Vec<_> = network
        .subnets
        .iter()
        .filter_map(|subnet| subnet.pool.as_ref())
        .map(|pool| {
            Fields::new()
                .put("Subnet", pool.subnet.as_str())
                .some("IPRange", pool.ip_range.as_str())
                .put("Gateway", pool.gateway.as_str())
                .some("AuxiliaryAddresses", json!(pool.auxiliary_addresses))
                .done()
        })
        .collect();
    let vnis: Vec<_> = network
        .subnets
        .iter()
        .map(|subnet| subnet.vni.to_string())
        .collect();
    let mut options = spec.driver_opts.clone();
    options.insert(
        "com.docker.network.driver.overlay.vxlanid_list".to_owned(),
        vnis.join(","),
    );
    let created = network.meta.as_ref().and_then(|meta| meta.created_at);
    Fields::new()
        .put("Name", annotations.name)
        .put("Id", network.id.as_str())
        .put("Created", rfc3339(created.as_ref()))
        .put("Scope", "swarm")
        .put("Driver", spec.driver)
        .put("EnableIPv4", !spec.no_ipv4)
        .put("EnableIPv6", spec.ipv6)
        .put(
            "IPAM",
            json!({"Driver": "default", "Options": null, "Config": pools}),
        )
        .put("Internal", spec.internal)
        .put("Attachable", spec.attachable)
        .put("Ingress", spec.ingress)
        .put("ConfigFrom", json!({"Network": ""}))
        .put("ConfigOnly", false)
        .put("Containers", json!({}))
        .put("Options", json!(options))
        .some(
            "Policy",
            spec.policy.map(|policy| json!({"Allow": policy.allow})),
        )
        .put("Labels", json!(annotations.labels))
}

/// Converts a network from a node's local network list to Docker's JSON.
pub fn local_network(local: &LocalNetwork) -> Value {
    if let Some(network) = &local.network {
        return network_fields(network).done();
    }
    let pools: Vec<_> = local
        .subnets
        .iter()
        .map(|subnet| json!({"Subnet": subnet}))
        .collect();
    Fields::new()
        .put("Name", local.name.as_str())
        .put("Id", local.id.as_str())
        .put("Scope", local.scope.as_str())
        .put("Driver", local.driver.as_str())
        .put(
            "IPAM",
            json!({"Driver": "default", "Options": null, "Config": pools}),
        )
        .put("Internal", local.internal)
        .put("Containers", json!({}))
        .put("Options", json!({}))
        .put("Labels", json!({}))
        .done()
}

#[cfg(test)]
mod tests;
