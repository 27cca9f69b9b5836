//! Converts containers to Docker's JSON. Reads the clock for relative times.

use std::collections::BTreeMap;
use std::path::Path;

use prost_types::Timestamp;
use serde_json::{Map, Value, json};
use swarm_engine::ContainerView;
use swarm_network::mac_of;
use swarm_proto::id::docker_id;
use swarm_proto::v1::{
    ContainerEndpoint, ContainerPhase, ContainerSpec, Mount, MountType, PublishedBinding,
};
use swarm_runtime::{MASKED_PATHS, READONLY_PATHS};

use super::status;
use crate::fields::{Fields, nanos, time};
use crate::swarm::write;

/// Maps the network ID stored in a container's endpoint to the network's display details.
pub type NetworkNames = BTreeMap<String, NetworkName>;

/// A network's name, ID and gateway as shown to clients.
#[derive(Clone, Debug)]
pub struct NetworkName {
    /// The name, such as "my-net".
    pub name: String,
    /// The ID shown in network lists.
    pub id: String,
    /// The gateway address; empty for a swarm-scoped network.
    pub gateway: String,
}

fn now() -> Timestamp {
    let now = jiff::Timestamp::now();
    Timestamp {
        seconds: now.as_second(),
        nanos: now.subsec_nanosecond(),
    }
}

fn spec(view: &ContainerView) -> ContainerSpec {
    let own = view.container.spec.clone();
    let task = view.task.as_ref().and_then(|task| task.spec.as_ref());
    own.or_else(|| task.and_then(|spec| spec.container.clone()))
        .unwrap_or_default()
}

fn binding(port: &PublishedBinding) -> String {
    format!("{}/{}", port.target_port, port.protocol().word())
}

/// Returns the bound host port, or the requested one while the container is not running.
fn host_port(port: &PublishedBinding) -> u32 {
    match port.bound_port {
        0 => port.host_port,
        bound => bound,
    }
}

fn ports(view: &ContainerView) -> &[PublishedBinding] {
    let networking = view.container.networking.as_ref();
    networking.map_or(&[], |networking| &networking.ports)
}

/// Returns "host", "container:ID", or the name of the container's first network.
fn network_mode(view: &ContainerView, names: &NetworkNames) -> String {
    let mode = view.container.networking.clone().unwrap_or_default().mode;
    let known = names.get(&mode).map(|known| known.name.clone());
    known.unwrap_or(mode)
}

fn networks(view: &ContainerView, names: &NetworkNames) -> Map<String, Value> {
    let networking = view.container.networking.clone().unwrap_or_default();
    let mut all: Map<String, Value> = (networking.endpoints.iter())
        .map(|endpoint| {
            let gateway = names.get(&endpoint.network_id);
            let gateway = gateway.map_or("", |known| &known.gateway);
            let mut shown = endpoint_settings(view, endpoint, gateway);
            let Some(known) = names.get(&endpoint.network_id) else {
                // The network is unknown because no manager is reachable. Use the network name that
                // was recorded when the container was attached.
                let name = Some(&endpoint.network_name).filter(|name| !name.is_empty());
                return (name.unwrap_or(&endpoint.network_id).clone(), shown);
            };
            shown["NetworkID"] = known.id.as_str().into();
            (known.name.clone(), shown)
        })
        .collect();
    if all.is_empty() && matches!(networking.mode.as_str(), "host" | "none") {
        let shown = endpoint_settings(view, &ContainerEndpoint::default(), "");
        all.insert(networking.mode, shown);
    }
    all
}

/// Derives an endpoint ID that is unique to the pair of container and network.
#[must_use]
pub fn endpoint_id(view: &ContainerView, network_id: &str) -> String {
    docker_id(&format!("{} on {network_id}", view.docker_id))
}

/// Returns the requested MAC address, or else the one derived from the IP address.
#[must_use]
pub fn mac_address(endpoint: &ContainerEndpoint) -> String {
    let address = endpoint.address.split('/').next().unwrap_or_default();
    match address.parse() {
        Ok(_) if !endpoint.wanted_mac.is_empty() => endpoint.wanted_mac.clone(),
        Ok(address) => mac_of(address).map(|byte| format!("{byte:02x}")).join(":"),
        Err(_) => endpoint.wanted_mac.clone(),
    }
}

/// Returns the IPv4 and IPv6 addresses with prefix lengths; empty strings if absent.
pub fn addresses(endpoint: &ContainerEndpoint) -> [&str; 2] {
    match endpoint.address.contains(':') {
        true => ["", &endpoint.address],
        false => [&endpoint.address, &endpoint.address6],
    }
}

fn endpoint_settings(view: &ContainerView, endpoint: &ContainerEndpoint, gateway: &str) -> Value {
    let address = &endpoint.address;
    let [v4, v6] = addresses(endpoint).map(|address| {
        let (address, prefix) = address.split_once('/').unwrap_or((address, "0"));
        (address, prefix.parse::<u32>().unwrap_or_default())
    });
    let wanted = [
        ("IPv4Address", &endpoint.wanted_address),
        ("IPv6Address", &endpoint.wanted_address6),
    ];
    let wanted: Value = wanted
        .into_iter()
        .filter(|(_, address)| !address.is_empty())
        .map(|(key, address)| (key, address.as_str()))
        .collect();
    let wanted = (wanted != json!({})).then_some(wanted);
    let short = view.docker_id.get(..12).unwrap_or(&view.docker_id);
    let mut dns_names = vec![view.container.name.clone()];
    dns_names.extend(endpoint.aliases.iter().cloned());
    dns_names.push(short.to_owned());
    let aliases = (!endpoint.aliases.is_empty()).then_some(&endpoint.aliases);
    let options = (!endpoint.driver_opts.is_empty()).then_some(&endpoint.driver_opts);
    json!({
        "IPAMConfig": wanted,
        "Links": (!endpoint.links.is_empty()).then_some(&endpoint.links),
        "Aliases": aliases,
        "MacAddress": mac_address(endpoint),
        "DriverOpts": options,
        "GwPriority": 0,
        "NetworkID": endpoint.network_id,
        "EndpointID": if address.is_empty() { String::new() } else { endpoint_id(view, &endpoint.network_id) },
        "Gateway": if address.is_empty() { "" } else { gateway },
        "IPAddress": v4.0,
        "IPPrefixLen": v4.1,
        "IPv6Gateway": "",
        "GlobalIPv6Address": v6.0,
        "GlobalIPv6PrefixLen": v6.1,
        "DNSNames": if endpoint.network_id == "bridge" { Value::Null } else { json!(dns_names) },
    })
}

/// Returns a bind's mode, such as "ro" in "-v data:/data:ro". Volumes default to "z".
fn mode(given: &Value, mount: &Mount) -> String {
    let binds = given["Binds"].as_array().into_iter().flatten();
    let mut binds = binds.filter_map(|bind| {
        let mut parts = bind.as_str()?.splitn(3, ':');
        let (_, target) = (parts.next()?, parts.next()?);
        (target == mount.target).then(|| parts.next().unwrap_or_default().to_owned())
    });
    match binds.next() {
        Some(mode) if mode.is_empty() && mount.r#type() == MountType::Volume => "z".to_owned(),
        mode => mode.unwrap_or_default(),
    }
}

fn mounts(view: &ContainerView, spec: &ContainerSpec, data_dir: &Path) -> Value {
    let stored: Value = serde_json::from_str(&view.container.docker_config).unwrap_or_default();
    let given = &stored["HostConfig"];
    // Docker shows `--tmpfs` mounts only in `HostConfig`.
    let by_tmpfs = |mount: &&Mount| {
        !given["Tmpfs"]
            .get(&mount.target)
            .is_some_and(Value::is_string)
    };
    let shown = spec.mounts.iter().filter(by_tmpfs).map(|mount| {
        let fields = Fields::new();
        let fields = match mount.r#type() {
            MountType::Bind => fields
                .put("Type", "bind")
                .put("Source", mount.source.as_str()),
            MountType::Tmpfs => fields.put("Type", "tmpfs").put("Source", ""),
            MountType::Volume => fields
                .put("Type", "volume")
                .put("Name", mount.source.as_str())
                .put(
                    "Source",
                    (data_dir.join("volumes").join(&mount.source).join("_data")).to_string_lossy(),
                )
                .put("Driver", "local"),
        };
        let propagation = match (mount.r#type(), mount.bind_propagation.as_str()) {
            (MountType::Bind, "") => "rprivate",
            (_, propagation) => propagation,
        };
        Value::from(
            fields
                .put("Destination", mount.target.as_str())
                .put("Mode", mode(given, mount))
                .put("RW", !mount.read_only)
                .put("Propagation", propagation),
        )
    });
    shown.collect()
}

/// Builds a `docker ps` item.
#[must_use]
pub fn line(
    view: &ContainerView,
    names: &NetworkNames,
    sizes: Option<(u64, u64)>,
    data_dir: &Path,
) -> Value {
    let container = &view.container;
    let spec = spec(view);
    let progress = container.progress.clone().unwrap_or_default();
    let words = spec.command.iter().chain(&spec.args).enumerate();
    let command: Vec<String> = words
        .map(|(at, word)| match at > 0 && word.contains(' ') {
            true => format!("'{word}'"),
            false => word.clone(),
        })
        .collect();
    let running = view.is_running();
    let ports = ports(view).iter().map(|port| {
        let shown = Fields::new();
        let shown = match running {
            true if port.host_address.is_empty() => shown.put("IP", "0.0.0.0"),
            true => shown.put("IP", port.host_address.as_str()),
            false => shown,
        };
        let public = if running { host_port(port) } else { 0 };
        Value::from(
            shown
                .put("PrivatePort", port.target_port)
                .some("PublicPort", public)
                .put("Type", port.protocol().word()),
        )
    });
    let mode = network_mode(view, names);
    let created = container.created_at.unwrap_or_default().seconds;
    Fields::new()
        .put("Id", view.docker_id.as_str())
        .put("Names", json!([format!("/{}", container.name)]))
        .put("Image", spec.image.as_str())
        .put("ImageID", container.image_id.as_str())
        .put("Command", command.join(" "))
        .put("Created", created)
        .put("Ports", ports.collect::<Vec<_>>())
        .maybe("SizeRw", sizes.map(|(own, _)| own))
        .maybe("SizeRootFs", sizes.map(|(_, whole)| whole))
        .put("Labels", json!(spec.labels))
        .put("State", status::word(view.phase()))
        .put("Status", status::status(&progress, now()))
        .put("HostConfig", json!({"NetworkMode": mode}))
        .put(
            "NetworkSettings",
            json!({"Networks": networks(view, names)}),
        )
        .put("Mounts", mounts(view, &spec, data_dir))
        .into()
}

fn state(view: &ContainerView) -> Value {
    let progress = view.container.progress.clone().unwrap_or_default();
    let phase = view.phase();
    let checks = progress.health_results.iter().map(|check| {
        json!({
            "Start": time(check.start.as_ref()),
            "End": time(check.end.as_ref()),
            "ExitCode": check.exit_code,
            "Output": check.output,
        })
    });
    let health = (!progress.health.is_empty()).then(|| {
        json!({
            "Status": progress.health,
            "FailingStreak": progress.failing_streak,
            "Log": checks.collect::<Vec<_>>(),
        })
    });
    Fields::new()
        .put("Status", status::word(phase))
        .put(
            "Running",
            view.is_running() || phase == ContainerPhase::Restarting,
        )
        .put("Paused", phase == ContainerPhase::Paused)
        .put("Restarting", phase == ContainerPhase::Restarting)
        .put("OOMKilled", progress.oom_killed)
        .put("Dead", phase == ContainerPhase::Dead)
        .put("Pid", progress.pid)
        .put("ExitCode", progress.exit_code)
        .put("Error", progress.error)
        .put("StartedAt", time(progress.started_at.as_ref()))
        .put("FinishedAt", time(progress.finished_at.as_ref()))
        .maybe("Health", health)
        .into()
}

/// Returns `Config` and `HostConfig` as the client sent them. For a task's container, `Config` is
/// derived from the service's spec.
fn config(view: &ContainerView, spec: &ContainerSpec) -> (Value, Value) {
    let stored: Value = serde_json::from_str(&view.container.docker_config).unwrap_or_default();
    let host = view.container.host.clone().unwrap_or_default();
    let hostname = match spec.hostname.as_str() {
        "" => view.docker_id.get(..12).unwrap_or_default(),
        hostname => hostname,
    };
    let config = json!({
        "Hostname": hostname,
        "Domainname": host.domainname,
        "User": spec.user,
        "AttachStdin": false,
        "AttachStdout": false,
        "AttachStderr": false,
        "Tty": spec.tty,
        "OpenStdin": host.open_stdin,
        "StdinOnce": host.stdin_once,
        "Env": view.env(),
        "Cmd": if spec.args.is_empty() { &spec.command } else { &spec.args },
        "Image": spec.image,
        "Volumes": null,
        "WorkingDir": spec.dir,
        "Entrypoint": null,
        "OnBuild": null,
        "Labels": spec.labels,
    });
    let mut config = merge(config, &stored["Config"]);
    if config["Hostname"] == "" {
        config["Hostname"] = hostname.into();
    }
    if let (Some(check), None) = (&spec.healthcheck, config.get("Healthcheck")) {
        config["Healthcheck"] = write::healthcheck(check);
    }
    if let (Some(grace), None) = (&spec.stop_grace_period, config.get("StopTimeout")) {
        config["StopTimeout"] = (nanos(grace) / 1_000_000_000).into();
    }
    (config, stored["HostConfig"].clone())
}

/// Merges `given` into `known`, ignoring the case of keys. Nulls do not override existing fields.
fn merge(mut known: Value, given: &Value) -> Value {
    let Some(fields) = known.as_object_mut() else {
        return known;
    };
    for (key, value) in given.as_object().into_iter().flatten() {
        let name = fields.keys().find(|name| name.eq_ignore_ascii_case(key));
        let name = name.unwrap_or(key).clone();
        if !(value.is_null() && fields.contains_key(&name)) {
            fields.insert(name, value.clone());
        }
    }
    known
}

/// Builds `HostConfig` from the defaults that clients expect and the values that were requested.
fn host_config(view: &ContainerView, names: &NetworkNames, given: &Value) -> Value {
    let container = &view.container;
    let mode = network_mode(view, names);
    let rule = container.restart.unwrap_or_default();
    let resources = container.resources.unwrap_or_default();
    let limits = resources.limits.unwrap_or_default();
    let host = container.host.clone().unwrap_or_default();
    let more = host.limits.clone().unwrap_or_default();
    let restart = match rule.when() {
        swarm_proto::v1::RestartWhen::No => "no",
        swarm_proto::v1::RestartWhen::Always => "always",
        swarm_proto::v1::RestartWhen::UnlessStopped => "unless-stopped",
        swarm_proto::v1::RestartWhen::OnFailure => "on-failure",
    };
    let known = json!({
        "Binds": null,
        "ContainerIDFile": "",
        "LogConfig": {"Type": "json-file", "Config": {}},
        "PortBindings": {},
        "AutoRemove": container.auto_remove,
        "VolumeDriver": "",
        "VolumesFrom": null,
        "CapAdd": null,
        "CapDrop": null,
        "Dns": null,
        "DnsOptions": null,
        "DnsSearch": null,
        "ExtraHosts": null,
        "GroupAdd": null,
        "Links": null,
        "Privileged": host.privileged,
        "PublishAllPorts": false,
        "ReadonlyRootfs": false,
        "SecurityOpt": null,
        "PidMode": host.pid_mode,
        "UTSMode": host.uts_mode,
        "UsernsMode": "",
        "Devices": [],
        "Ulimits": null,
    });
    // Current values override those in the create request, since they can change after creation.
    let now = json!({
        "NetworkMode": mode,
        "RestartPolicy": {"Name": restart, "MaximumRetryCount": rule.max_retries},
        "CgroupnsMode": if host.cgroupns_mode.is_empty() { "private" } else { &host.cgroupns_mode },
        "IpcMode": if host.ipc_mode.is_empty() { "private" } else { &host.ipc_mode },
        "ShmSize": if host.shm_size == 0 { 64 << 20 } else { host.shm_size },
        "Runtime": "runc",
        "CpuShares": more.cpu_shares,
        "Memory": limits.memory_bytes,
        "NanoCpus": limits.nano_cpus,
        "CpuPeriod": more.cpu_period,
        "CpuQuota": more.cpu_quota,
        "CpusetCpus": more.cpuset_cpus,
        "CpusetMems": more.cpuset_mems,
        "MemoryReservation": more.memory_reservation,
        "MemorySwap": more.memory_swap,
        "BlkioWeight": more.blkio_weight,
    });
    let mut shown = merge(merge(known, given), &now);
    shown["PidsLimit"] = (resources.pids_limit != 0)
        .then_some(resources.pids_limit)
        .into();
    if shown["MemorySwappiness"] == -1 {
        shown["MemorySwappiness"] = Value::Null;
    }
    let hidden = |paths: &[&str]| {
        if host.privileged {
            Value::Null
        } else {
            json!(paths)
        }
    };
    shown["MaskedPaths"] = hidden(&MASKED_PATHS);
    shown["ReadonlyPaths"] = hidden(&READONLY_PATHS);
    let log = &mut shown["LogConfig"];
    if log["Type"].as_str().is_none_or(str::is_empty) {
        log["Type"] = "json-file".into();
    }
    if log["Config"].is_null() {
        log["Config"] = json!({});
    }
    shown
}

/// `docker inspect`
#[must_use]
pub fn inspect(
    view: &ContainerView,
    names: &NetworkNames,
    exec_ids: &[String],
    sizes: Option<(u64, u64)>,
    data_dir: &Path,
) -> Value {
    let container = &view.container;
    let spec = spec(view);
    let (config, given) = config(view, &spec);
    let mut command = spec.command.iter().chain(&spec.args).cloned();
    let program = command.next().unwrap_or_default();
    let mut published: BTreeMap<String, Vec<Value>> = BTreeMap::new();
    for port in ports(view).iter().filter(|_| view.is_running()) {
        let address = match port.host_address.as_str() {
            "" => "0.0.0.0",
            address => address,
        };
        let shown = json!({"HostIp": address, "HostPort": host_port(port).to_string()});
        published.entry(binding(port)).or_default().push(shown);
    }
    let mut all_ports: Map<String, Value> = (published.into_iter())
        .map(|(port, bindings)| (port, bindings.into()))
        .collect();
    for port in config["ExposedPorts"].as_object().into_iter().flatten() {
        if view.is_running() && !all_ports.contains_key(port.0) {
            all_ports.insert(port.0.clone(), Value::Null);
        }
    }
    let networks = networks(view, names);
    let first = networks.get("bridge").cloned().unwrap_or_default();
    let of_first = |key: &str| first.get(key).cloned();
    let settings = json!({
        "Bridge": "",
        "SandboxID": if view.is_running() { endpoint_id(view, "") } else { String::new() },
        "SandboxKey": "",
        "Ports": all_ports,
        "HairpinMode": false,
        "LinkLocalIPv6Address": "",
        "LinkLocalIPv6PrefixLen": 0,
        "SecondaryIPAddresses": null,
        "SecondaryIPv6Addresses": null,
        "EndpointID": of_first("EndpointID").unwrap_or_else(|| "".into()),
        "Gateway": of_first("Gateway").unwrap_or_else(|| "".into()),
        "GlobalIPv6Address": "",
        "GlobalIPv6PrefixLen": 0,
        "IPAddress": of_first("IPAddress").unwrap_or_else(|| "".into()),
        "IPPrefixLen": of_first("IPPrefixLen").unwrap_or_else(|| 0.into()),
        "IPv6Gateway": "",
        "MacAddress": of_first("MacAddress").unwrap_or_else(|| "".into()),
        "Networks": networks,
    });
    let exec_ids = (!exec_ids.is_empty()).then(|| json!(exec_ids));
    let progress = container.progress.clone().unwrap_or_default();
    Fields::new()
        .put("Id", view.docker_id.as_str())
        .put("Created", time(container.created_at.as_ref()))
        .put("Path", program)
        .put("Args", command.collect::<Vec<_>>())
        .put("State", state(view))
        .put("Image", container.image_id.as_str())
        .put("ResolvConfPath", "")
        .put("HostnamePath", "")
        .put("HostsPath", "")
        .put("LogPath", "")
        .put("Name", format!("/{}", container.name))
        .put("RestartCount", progress.restarts)
        .put("Driver", "overlay2")
        .put("Platform", "linux")
        .put("MountLabel", "")
        .put("ProcessLabel", "")
        .put("AppArmorProfile", "")
        .put("ExecIDs", exec_ids.unwrap_or_default())
        .put("HostConfig", host_config(view, names, &given))
        .put("GraphDriver", json!({"Name": "overlay2", "Data": null}))
        .maybe("SizeRw", sizes.map(|(own, _)| own))
        .maybe("SizeRootFs", sizes.map(|(_, whole)| whole))
        .put("Mounts", mounts(view, &spec, data_dir))
        .put("Config", config)
        .put("NetworkSettings", settings)
        .into()
}
