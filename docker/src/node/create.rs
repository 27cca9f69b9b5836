//! Converts Docker's container create request into protobuf messages. Pure.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Map, Value, json};
use swarm_engine::NewContainer;
use swarm_proto::v1::{
    Container, ContainerEndpoint, ContainerNetworking, ContainerSpec, CpuMemoryOptions, HostDevice,
    HostOptions, Mount, MountType, PortProtocol, PublishedBinding, ResourceRequirements, Resources,
    RestartRule, RestartWhen, Ulimit,
};
use swarm_runtime::{MASKED_PATHS, READONLY_PATHS};

use super::input::{Create, DeviceRequest, Endpoint, HostConfig, RestartPolicy};
use super::warnings;
use crate::fields::span;
use crate::request::read;
use crate::response::ApiError;
use crate::swarm::extra::is_unset;
use crate::swarm::read::{healthcheck, mount, reject_if_set};

/// Converts a create request. `image` is the image's configuration in Docker's JSON format.
///
/// # Errors
/// Fails if a field has the wrong type, is invalid, or requests an unsupported feature.
pub fn container(name: &str, given: &Value, image: &Value) -> Result<NewContainer, ApiError> {
    let create: Create = read(given.clone())?;
    if create.image.is_empty() {
        return Err(ApiError::bad_request("no image was specified"));
    }
    reject_unsupported(&create)?;
    let merged = with_image(&create, given, image);
    let effective: Create = read(merged.clone())?;
    let log_driver = warnings::log_driver(&create.host_config.log_config)?;
    let mut host = create.host_config;
    if host.memory > 0 && host.memory_swap == 0 {
        // Docker's default: as much swap as memory.
        host.memory_swap = host.memory.saturating_mul(2);
    }
    let command = command(&effective)?;
    let mounts = mounts(&host, create.volumes.keys())?;
    let networking = networking(&host, &effective, create.networking_config.endpoints_config)?;
    let docker_config = json!({"Config": merged, "HostConfig": part(given, "HostConfig")});
    let spec = ContainerSpec {
        image: create.image,
        labels: effective.labels,
        command,
        hostname: create.hostname,
        // "NAME" without a value unsets the image's variable.
        env: (effective.env.into_iter())
            .filter(|variable| variable.contains('='))
            .collect(),
        dir: effective.working_dir,
        user: effective.user,
        groups: host.group_add.clone(),
        tty: create.tty,
        read_only: host.readonly_rootfs,
        mounts,
        stop_signal: effective.stop_signal,
        stop_grace_period: create
            .stop_timeout
            .map(|seconds| span(grace(seconds).saturating_mul(1_000_000_000))),
        healthcheck: effective.healthcheck.map(healthcheck).transpose()?,
        init: host.init.unwrap_or_default(),
        capability_add: host.cap_add.0.clone().unwrap_or_default(),
        capability_drop: host.cap_drop.0.clone().unwrap_or_default(),
        hosts: host.extra_hosts.clone(),
        dns_nameservers: host.dns.clone(),
        dns_search: host.dns_search.clone(),
        dns_options: host.dns_options.clone(),
        ..ContainerSpec::default()
    };
    Ok(NewContainer {
        volumes_from: host.volumes_from.clone(),
        container: Container {
            name: name.trim_start_matches('/').to_owned(),
            spec: Some(spec),
            resources: Some(resources(&host)),
            restart: Some(restart_rule(&host.restart_policy)?),
            auto_remove: host.auto_remove,
            networking: Some(networking),
            docker_config: docker_config.to_string(),
            log_driver,
            host: Some(HostOptions {
                open_stdin: create.open_stdin,
                stdin_once: create.stdin_once,
                domainname: create.domainname,
                ..host_options(host)
            }),
            ..Container::default()
        },
    })
}

/// Returns the stop timeout in seconds. A negative value means forever, represented as a century.
fn grace(seconds: i64) -> i64 {
    match seconds {
        0.. => seconds,
        _ => 100 * 365 * 24 * 3600,
    }
}

/// Rejects unsupported or invalid options by name.
fn reject_unsupported(create: &Create) -> Result<(), ApiError> {
    let host = &create.host_config;
    for (feature, value) in [
        ("--storage-opt", &host.storage_opt),
        ("--blkio-weight-device", &host.blkio_weight_device),
        ("--device-read-bps", &host.blkio_device_read_bps),
        ("--device-write-bps", &host.blkio_device_write_bps),
        ("--device-read-iops", &host.blkio_device_read_iops),
        ("--device-write-iops", &host.blkio_device_write_iops),
        ("--cpu-rt-period", &host.cpu_realtime_period),
        ("--cpu-rt-runtime", &host.cpu_realtime_runtime),
    ] {
        reject_if_set(feature, value)?;
    }
    if let Some(other) = (host.device_requests.iter())
        .find(|request| !matches!(request.driver.as_str(), "" | "nvidia" | "cdi"))
    {
        return Err(ApiError::bad_request(format!(
            "could not select device driver {:?}: use \"nvidia\" or \"cdi\"",
            other.driver
        )));
    }
    if !(-1..=100).contains(&host.memory_swappiness.unwrap_or(-1)) {
        return Err(ApiError::bad_request(format!(
            "Invalid value: {}, valid memory swappiness range is 0-100",
            host.memory_swappiness.unwrap_or_default()
        )));
    }
    if !matches!(host.runtime.as_str(), "" | "builtin" | "runc") {
        let text = format!("unknown or invalid runtime name: {}", host.runtime);
        return Err(ApiError::bad_request(text));
    }
    if !matches!(host.isolation.as_str(), "" | "default") {
        return Err(ApiError::bad_request(format!(
            "invalid isolation {:?}: linux only supports 'default'",
            host.isolation
        )));
    }
    check_shared_network(create)?;
    let unsupported = [
        (
            !matches!(host.volume_driver.as_str(), "" | "local") && uses_volumes(create),
            format!("volume driver {:?}", host.volume_driver),
        ),
        (
            !matches!(host.userns_mode.as_str(), "" | "host"),
            format!("user namespace {:?}", host.userns_mode),
        ),
        (!host.cgroup_parent.is_empty(), "--cgroup-parent".to_owned()),
        (
            changes_masked_paths(host),
            "changing the masked or read-only paths".to_owned(),
        ),
    ];
    match unsupported.into_iter().find(|(requested, _)| *requested) {
        Some((_, feature)) => Err(ApiError::unsupported(format!(
            "{feature} is not supported by this engine"
        ))),
        None => Ok(()),
    }
}

/// Returns whether the request uses named or anonymous volumes.
fn uses_volumes(create: &Create) -> bool {
    let binds = create.host_config.binds.iter();
    let mut named = binds.filter(|bind| !bind.starts_with('/'));
    named.next().is_some() || !create.volumes.is_empty()
}

/// Returns whether the request changes the masked or read-only paths. Clients may send back the
/// defaults from `docker inspect`.
fn changes_masked_paths(host: &HostConfig) -> bool {
    let others = |given: &Option<Vec<String>>, known: &[&str]| {
        let given = given.as_ref().filter(|_| !host.privileged);
        given.is_some_and(|given| given.iter().map(String::as_str).ne(known.iter().copied()))
    };
    others(&host.masked_paths, &MASKED_PATHS) || others(&host.readonly_paths, &READONLY_PATHS)
}

/// Rejects options that conflict with joining another container's network namespace.
fn check_shared_network(create: &Create) -> Result<(), ApiError> {
    let host = &create.host_config;
    if !host.network_mode.starts_with("container:") {
        return Ok(());
    }
    let conflicts = [
        (!create.hostname.is_empty(), "hostname and the network mode"),
        (!host.dns.is_empty(), "dns and the network mode"),
        (
            !host.extra_hosts.is_empty(),
            "custom host-to-IP mapping and the network mode",
        ),
        (
            !host.port_bindings.is_empty() || host.publish_all_ports,
            "port publishing and the container type network mode",
        ),
        (
            !create.exposed_ports.is_empty(),
            "port exposing and the container type network mode",
        ),
    ];
    match conflicts.iter().find(|(requested, _)| *requested) {
        Some((_, what)) => Err(ApiError::bad_request(format!(
            "conflicting options: {what}"
        ))),
        None => Ok(()),
    }
}

/// Returns a field of the request, ignoring the case of its key; `{}` if it is absent.
fn part(given: &Value, key: &str) -> Value {
    let fields = given.as_object().into_iter().flatten();
    let mut found = fields.filter(|(name, _)| name.eq_ignore_ascii_case(key));
    found
        .next()
        .map_or_else(|| json!({}), |(_, value)| value.clone())
}

/// Merges the request with the image's configuration, which supplies the defaults, as Docker does.
fn with_image(create: &Create, given: &Value, image: &Value) -> Value {
    let mut merged: Map<String, Value> = (given.as_object().into_iter().flatten())
        .filter(|(key, _)| {
            let other = ["HostConfig", "NetworkingConfig"];
            !other.iter().any(|other| other.eq_ignore_ascii_case(key))
        })
        .map(|(key, value)| (key.clone(), value.clone()))
        .collect();
    let mut put = |key: &str, value: Value| {
        merged.retain(|name, _| !name.eq_ignore_ascii_case(key));
        merged.insert(key.to_owned(), value);
    };
    // As in Docker, a request that sets an entrypoint does not inherit the image's `Cmd`.
    if create.entrypoint.0.is_none() {
        put("Entrypoint", image["Entrypoint"].clone());
        if create.cmd.0.as_ref().is_none_or(Vec::is_empty) {
            put("Cmd", image["Cmd"].clone());
        }
    } else if create.entrypoint.0.as_deref() == Some(&[String::new()]) {
        put("Entrypoint", Value::Null);
    }
    for (key, given) in [
        ("User", &create.user),
        ("WorkingDir", &create.working_dir),
        ("StopSignal", &create.stop_signal),
    ] {
        if given.is_empty() && !is_unset(&image[key]) {
            put(key, image[key].clone());
        }
    }
    if create.healthcheck.is_none() && !is_unset(&image["Healthcheck"]) {
        put("Healthcheck", image["Healthcheck"].clone());
    }
    put("Env", environment(&create.env, &image["Env"]).into());
    for (key, given) in [
        ("Labels", json!(create.labels)),
        ("Volumes", json!(create.volumes)),
        ("ExposedPorts", json!(create.exposed_ports)),
    ] {
        let mut both = image[key].as_object().cloned().unwrap_or_default();
        both.extend(given.as_object().cloned().unwrap_or_default());
        match key {
            "Volumes" if both.is_empty() => put(key, Value::Null),
            _ => put(key, both.into()),
        }
    }
    if merged["ExposedPorts"] == json!({}) {
        merged.remove("ExposedPorts");
    }
    merged.into()
}

/// Returns the request's environment variables, followed by those of the image that the request
/// does not override.
fn environment(given: &[String], image: &Value) -> Vec<String> {
    let name = |variable: &str| variable.split('=').next().unwrap_or_default().to_owned();
    let named: BTreeSet<String> = given.iter().map(|variable| name(variable)).collect();
    let image = image.as_array().into_iter().flatten();
    let rest =
        (image.filter_map(Value::as_str)).filter(|variable| !named.contains(&name(variable)));
    given
        .iter()
        .cloned()
        .chain(rest.map(str::to_owned))
        .collect()
}

/// Returns the entrypoint followed by the arguments.
fn command(config: &Create) -> Result<Vec<String>, ApiError> {
    let words = [&config.entrypoint, &config.cmd];
    let words = words.into_iter().filter_map(|words| words.0.clone());
    let command: Vec<String> = words.flatten().collect();
    match command.first() {
        None => Err(ApiError::bad_request("no command specified")),
        Some(_) => Ok(command),
    }
}

fn mounts<'a>(
    host: &HostConfig,
    anonymous: impl Iterator<Item = &'a String>,
) -> Result<Vec<Mount>, ApiError> {
    let mut all: Vec<Mount> = Vec::new();
    for text in &host.binds {
        all.push(bind(text)?);
    }
    for given in &host.mounts {
        all.push(mount(given)?);
    }
    for (target, options) in &host.tmpfs {
        all.push(tmpfs(target, options)?);
    }
    for text in anonymous {
        // Each item is a path such as "/data", or a whole bind specification from an old client.
        let target = text.trim_end_matches('/');
        if !all
            .iter()
            .any(|mount| mount.target.trim_end_matches('/') == target)
        {
            all.push(Mount {
                r#type: MountType::Volume.into(),
                target: text.clone(),
                ..Mount::default()
            });
        }
    }
    Ok(all)
}

/// Parses a bind specification such as "/host:/in:ro" or "volume:/in".
fn bind(text: &str) -> Result<Mount, ApiError> {
    let wrong = || ApiError::bad_request(format!("invalid volume specification: '{text}'"));
    let because = |why: String| {
        ApiError::bad_request(format!("invalid volume specification: '{text}': {why}"))
    };
    let mut parts = text.split(':');
    let source = parts.next().unwrap_or_default();
    let target = parts.next().ok_or_else(wrong)?;
    let options = parts.next().unwrap_or_default();
    if source.is_empty() || target.is_empty() || parts.next().is_some() {
        return Err(wrong());
    }
    let (kind, word) = match source.starts_with('/') {
        true => (MountType::Bind, "bind"),
        false => (MountType::Volume, "volume"),
    };
    if !target.starts_with('/') {
        return Err(because(format!(
            "invalid mount config for type {word:?}: invalid mount path: '{target}' mount path must be absolute"
        )));
    }
    if target.trim_end_matches('/').is_empty() {
        return Err(because(format!(
            "invalid mount config for type {word:?}: invalid specification: destination can't be '/'"
        )));
    }
    let mut mount = Mount {
        r#type: kind.into(),
        source: source.to_owned(),
        target: target.to_owned(),
        // A missing source is created as a directory.
        create_source: kind == MountType::Bind,
        ..Mount::default()
    };
    for option in options.split(',').filter(|option| !option.is_empty()) {
        match option {
            "ro" => mount.read_only = true,
            "nocopy" => mount.no_copy = true,
            // These options have no effect. SELinux relabelling ("z", "Z") is not implemented.
            "rw" | "z" | "Z" | "consistent" | "cached" | "delegated" => {}
            "rprivate" | "private" | "rshared" | "shared" | "rslave" | "slave" => {
                option.clone_into(&mut mount.bind_propagation);
            }
            _ => return Err(ApiError::bad_request(format!("invalid mode: {option}"))),
        }
    }
    Ok(mount)
}

/// Parses tmpfs options such as "size=64m,mode=1777".
fn tmpfs(target: &str, options: &str) -> Result<Mount, ApiError> {
    let wrong = |option: &str| ApiError::bad_request(format!("invalid tmpfs option {option:?}"));
    let mut mount = Mount {
        r#type: MountType::Tmpfs.into(),
        target: target.to_owned(),
        ..Mount::default()
    };
    for option in options.split(',').filter(|option| !option.is_empty()) {
        match option.split_once('=').unwrap_or((option, "")) {
            ("size", size) => {
                let (number, unit) =
                    size.split_at(size.trim_end_matches(char::is_alphabetic).len());
                let unit = match unit.to_ascii_lowercase().as_str() {
                    "" => 1,
                    "k" => 1 << 10,
                    "m" => 1 << 20,
                    "g" => 1 << 30,
                    _ => return Err(wrong(option)),
                };
                let number: i64 = number.parse().map_err(|_| wrong(option))?;
                mount.tmpfs_size_bytes = number.saturating_mul(unit);
            }
            ("mode", mode) => {
                mount.tmpfs_mode = u32::from_str_radix(mode, 8).map_err(|_| wrong(option))?;
            }
            ("ro", "") => mount.read_only = true,
            // These are the defaults for every container tmpfs.
            ("rw" | "nosuid" | "nodev" | "noexec", "") => {}
            _ => return Err(wrong(option)),
        }
    }
    Ok(mount)
}

fn resources(host: &HostConfig) -> ResourceRequirements {
    ResourceRequirements {
        limits: Some(Resources {
            nano_cpus: host.nano_cpus,
            memory_bytes: host.memory,
        }),
        reservations: None,
        // 0 and -1 mean no limit.
        pids_limit: host.pids_limit.unwrap_or_default().max(0),
    }
}

/// Converts the resource limits that only standalone containers have.
#[must_use]
pub fn limits(host: &HostConfig) -> CpuMemoryOptions {
    CpuMemoryOptions {
        cpu_shares: host.cpu_shares,
        cpu_period: host.cpu_period,
        cpu_quota: host.cpu_quota,
        cpuset_cpus: host.cpuset_cpus.clone(),
        cpuset_mems: host.cpuset_mems.clone(),
        memory_swap: host.memory_swap,
        memory_reservation: host.memory_reservation,
        blkio_weight: host.blkio_weight,
        oom_kill_disable: host.oom_kill_disable.unwrap_or_default(),
        // Ignored: the kernel no longer has a per-cgroup swappiness setting.
        memory_swappiness: None,
    }
}

/// Converts a device request into CDI device names, such as "nvidia.com/gpu=all".
fn named(request: &DeviceRequest) -> Vec<HostDevice> {
    let ids = match (request.driver.as_str(), request.count) {
        ("cdi", _) => request.device_ids.clone(),
        (_, ..0) => vec!["nvidia.com/gpu=all".to_owned()],
        (_, count) => {
            let first = (0..count.min(64)).map(|number| number.to_string());
            let ids = first.chain(request.device_ids.iter().cloned());
            ids.map(|id| format!("nvidia.com/gpu={id}")).collect()
        }
    };
    ids.into_iter()
        .map(|id| HostDevice {
            path_on_host: id,
            ..HostDevice::default()
        })
        .collect()
}

fn host_options(host: HostConfig) -> HostOptions {
    let paths = host.devices.iter().map(|device| HostDevice {
        path_on_host: device.path_on_host.clone(),
        path_in_container: device.path_in_container.clone(),
        access: device.cgroup_permissions.clone(),
    });
    let devices = (paths.chain(host.device_requests.iter().flat_map(named))).collect();
    let (rows, columns) = match host.console_size.as_deref() {
        Some(&[rows, columns]) => (rows, columns),
        _ => (0, 0),
    };
    HostOptions {
        terminal_rows: rows.into(),
        terminal_columns: columns.into(),
        limits: Some(limits(&host)),
        privileged: host.privileged,
        devices,
        device_cgroup_rules: host.device_cgroup_rules,
        pid_mode: host.pid_mode,
        ipc_mode: host.ipc_mode,
        uts_mode: host.uts_mode,
        cgroupns_mode: host.cgroupns_mode,
        shm_size: host.shm_size,
        security_options: host.security_opt,
        ulimits: (host.ulimits.into_iter())
            .map(|ulimit| Ulimit {
                name: ulimit.name,
                soft: ulimit.soft,
                hard: ulimit.hard,
            })
            .collect(),
        sysctls: host.sysctls,
        oom_score_adj: host.oom_score_adj,
        ..HostOptions::default()
    }
}

/// Converts a restart policy.
///
/// # Errors
/// Fails if the policy is unknown or its retry count is invalid.
pub fn restart_rule(policy: &RestartPolicy) -> Result<RestartRule, ApiError> {
    let when = match policy.name.as_str() {
        "" | "no" => RestartWhen::No,
        "always" => RestartWhen::Always,
        "unless-stopped" => RestartWhen::UnlessStopped,
        "on-failure" => RestartWhen::OnFailure,
        name => {
            return Err(ApiError::bad_request(format!(
                "invalid restart policy: unknown policy '{name}'; use one of 'no', 'always', 'on-failure', or 'unless-stopped'"
            )));
        }
    };
    let max_retries = u32::try_from(policy.maximum_retry_count).map_err(|_| {
        ApiError::bad_request("invalid restart policy: maximum retry count cannot be negative")
    })?;
    if when != RestartWhen::OnFailure && max_retries != 0 {
        return Err(ApiError::bad_request(
            "invalid restart policy: maximum retry count can only be used with 'on-failure'",
        ));
    }
    Ok(RestartRule {
        when: when.into(),
        max_retries,
    })
}

fn networking(
    host: &HostConfig,
    config: &Create,
    endpoints: BTreeMap<String, Option<Endpoint>>,
) -> Result<ContainerNetworking, ApiError> {
    let named = |name: &str| match name {
        "" | "default" => "bridge".to_owned(),
        name => name.to_owned(),
    };
    let mode = if config.network_disabled {
        "none".to_owned()
    } else {
        named(&host.network_mode)
    };
    let ports = ports(host, config)?;
    if matches!(mode.as_str(), "host" | "none") || mode.starts_with("container:") {
        return Ok(ContainerNetworking {
            mode,
            endpoints: Vec::new(),
            // Publish no ports: in these network modes the container has no IP address of its own.
            ports: Vec::new(),
        });
    }
    let mut wanted = Vec::new();
    for (name, given) in endpoints {
        let mut endpoint = endpoint(&named(&name), given.unwrap_or_default())?;
        if endpoint.network_id == mode && endpoint.wanted_mac.is_empty() {
            endpoint.wanted_mac.clone_from(&config.mac_address);
        }
        wanted.push(endpoint);
    }
    if !wanted.iter().any(|endpoint| endpoint.network_id == mode) {
        wanted.insert(
            0,
            ContainerEndpoint {
                network_id: mode.clone(),
                wanted_mac: config.mac_address.clone(),
                ..ContainerEndpoint::default()
            },
        );
    }
    // Put the network named by `NetworkMode` first.
    wanted.sort_by_key(|endpoint| endpoint.network_id != mode);
    if let Some(first) = wanted.first_mut() {
        first.links.extend(host.links.iter().cloned());
    }
    Ok(ContainerNetworking {
        mode,
        endpoints: wanted,
        ports,
    })
}

/// Converts a container's endpoint settings for one network.
///
/// # Errors
/// Fails if the settings request an unsupported feature.
pub fn endpoint(network: &str, given: Endpoint) -> Result<ContainerEndpoint, ApiError> {
    let ipam = given.ipam_config.unwrap_or_default();
    reject_if_set("--link-local-ip", &ipam.link_local_ips)?;
    Ok(ContainerEndpoint {
        network_id: network.to_owned(),
        aliases: given.aliases,
        wanted_address: ipam.ipv4_address,
        wanted_address6: ipam.ipv6_address,
        wanted_mac: given.mac_address,
        driver_opts: given.driver_opts,
        links: given.links,
        ..ContainerEndpoint::default()
    })
}

/// Parses a port such as "80/tcp". The protocol defaults to TCP.
fn port(text: &str) -> Result<(u32, PortProtocol), ApiError> {
    let wrong = || ApiError::bad_request(format!("invalid port specification: {text:?}"));
    let (number, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
    let protocol = match protocol.to_ascii_lowercase().as_str() {
        "tcp" => PortProtocol::Tcp,
        "udp" => PortProtocol::Udp,
        "sctp" => PortProtocol::Sctp,
        _ => return Err(wrong()),
    };
    let number: u16 = number.parse().map_err(|_| wrong())?;
    Ok((number.into(), protocol))
}

fn ports(host: &HostConfig, config: &Create) -> Result<Vec<PublishedBinding>, ApiError> {
    let mut all = Vec::new();
    for (text, bindings) in &host.port_bindings {
        let (target_port, protocol) = port(text)?;
        for binding in bindings {
            let host_port = match binding.host_port.as_str() {
                "" => 0,
                text => text.parse::<u16>().map_err(|_| {
                    ApiError::bad_request(format!("invalid port specification: {text:?}"))
                })?,
            };
            all.push(PublishedBinding {
                target_port,
                protocol: protocol.into(),
                host_address: binding.host_ip.clone(),
                host_port: host_port.into(),
                bound_port: 0,
            });
        }
    }
    if host.publish_all_ports {
        for text in config.exposed_ports.keys() {
            let (target_port, protocol) = port(text)?;
            let protocol = i32::from(protocol);
            if !(all.iter())
                .any(|known| (known.target_port, known.protocol) == (target_port, protocol))
            {
                all.push(PublishedBinding {
                    target_port,
                    protocol,
                    ..PublishedBinding::default()
                });
            }
        }
    }
    Ok(all)
}

#[cfg(test)]
mod tests;
