//! Builds the Docker API's container create request from the flags of `run` and `create`.
//!
//! The only I/O is reading the files and environment variables that the flags name.

use std::path::{Path, PathBuf};
use std::time::Duration;

use serde_json::{Map, Value, json};
use swarm_proto::v1::{Mount, MountType};

use super::flags::{Create, Limits, Networking, Process};
use crate::flag_values::{self, Health};
use crate::terminal;

/// Builds the body of `POST /containers/create`.
pub fn create(given: &Create) -> Result<Value, String> {
    let (process, security, files) = (&given.process, &given.security, &given.files);
    let (image, command) = given.image.split_first().ok_or("an image is required")?;
    let mut env = Vec::new();
    for file in &process.env_file {
        env.extend(flag_values::env_file(file)?);
    }
    for text in &process.env {
        env.push(flag_values::env(text)?);
    }
    let mut labels = Map::new();
    for file in &given.label_file {
        let text =
            std::fs::read_to_string(file).map_err(|error| format!("open {file}: {error}"))?;
        let lines = text.lines().map(str::trim_start);
        for line in lines.filter(|line| !line.is_empty() && !line.starts_with('#')) {
            let (key, value) = flag_values::key_value(line)?;
            labels.insert(key, value.into());
        }
    }
    for text in &given.label {
        let (key, value) = flag_values::key_value(text)?;
        labels.insert(key, value.into());
    }
    let here = std::env::current_dir().unwrap_or_else(|_| PathBuf::from("/"));
    let (volumes, binds) = volumes(&files.volume, &here)?;
    let (exposed, bindings) = ports(&given.networking)?;
    let (mode, endpoints) = networks(&given.networking)?;
    let mounts: Result<Vec<Value>, String> = files
        .mount
        .iter()
        .map(|text| flag_values::mount(text).map(|mount| mount_json(&mount, &here)))
        .collect();
    let [stdin, stdout, stderr] = attached(process)?;
    let mut host = json!({
        "Binds": binds,
        "NetworkMode": mode,
        "PortBindings": bindings,
        "PublishAllPorts": given.networking.publish_all,
        "RestartPolicy": restart(&given.restart)?,
        "AutoRemove": given.rm,
        "VolumesFrom": files.volumes_from,
        "CapAdd": security.cap_add,
        "CapDrop": security.cap_drop,
        "CgroupnsMode": security.cgroupns,
        "Dns": given.networking.dns,
        "DnsOptions": given.networking.dns_option,
        "DnsSearch": given.networking.dns_search,
        "ExtraHosts": given.networking.add_host,
        "GroupAdd": process.group_add,
        "IpcMode": security.ipc,
        "PidMode": security.pid,
        "UTSMode": security.uts,
        "Privileged": security.privileged,
        "ReadonlyRootfs": files.read_only,
        "SecurityOpt": security.security_opt,
        "Tmpfs": tmpfs(&files.tmpfs),
        "ShmSize": files.shm_size.unwrap_or_default(),
        "Sysctls": pairs(&security.sysctl)?,
        "Ulimits": each(&security.ulimit, ulimit)?,
        "Devices": each(&security.device, device)?,
        "DeviceCgroupRules": security.device_cgroup_rule,
        "OomScoreAdj": security.oom_score_adj,
        "Mounts": mounts?,
        "LogConfig": {
            "Type": given.log_driver.as_deref().unwrap_or_default(),
            "Config": pairs(&given.log_opt)?,
        },
    });
    if process.init {
        host["Init"] = true.into();
    }
    if process.tty
        && let Some((rows, columns)) = terminal::size()
    {
        host["ConsoleSize"] = json!([rows, columns]);
    }
    if security.oom_kill_disable {
        host["OomKillDisable"] = true.into();
    }
    add(&mut host, limits(&given.limits));
    let mut body = json!({
        "Hostname": given.networking.hostname,
        "Domainname": given.networking.domainname,
        "User": process.user,
        "ExposedPorts": exposed,
        "Tty": process.tty,
        "OpenStdin": process.interactive,
        "StdinOnce": stdin,
        "AttachStdin": stdin,
        "AttachStdout": stdout,
        "AttachStderr": stderr,
        "Env": env,
        "Image": image,
        "Volumes": volumes,
        "WorkingDir": process.workdir,
        "MacAddress": given.networking.mac_address,
        "Labels": labels,
        "HostConfig": host,
        "NetworkingConfig": {"EndpointsConfig": endpoints},
    });
    if !command.is_empty() {
        body["Cmd"] = json!(command);
    }
    if let Some(entrypoint) = &process.entrypoint {
        body["Entrypoint"] = json!([entrypoint]);
    }
    if !process.stop_signal.is_empty() {
        body["StopSignal"] = json!(process.stop_signal);
    }
    if let Some(seconds) = process.stop_timeout {
        body["StopTimeout"] = seconds.into();
    }
    if let Some(health) = health(&given.health)? {
        body["Healthcheck"] = health;
    }
    Ok(body)
}

/// Returns whether to attach stdin, stdout and stderr: the streams in `--attach`, by default all.
fn attached(process: &Process) -> Result<[bool; 3], String> {
    let streams = ["stdin", "stdout", "stderr"];
    let given: Vec<String> = process
        .attach
        .iter()
        .map(|name| name.to_lowercase())
        .collect();
    if let Some(other) = given.iter().find(|name| !streams.contains(&name.as_str())) {
        return Err(format!(
            "invalid argument {other:?} for \"-a, --attach\" flag: valid streams are STDIN, STDOUT and STDERR"
        ));
    }
    let wanted = streams.map(|stream| given.is_empty() || given.iter().any(|name| name == stream));
    Ok([wanted[0] && process.interactive, wanted[1], wanted[2]])
}

/// Adds the fields of one object to another.
pub fn add(to: &mut Value, more: Value) {
    if let (Some(to), Value::Object(more)) = (to.as_object_mut(), more) {
        to.extend(more);
    }
}

/// Returns a JSON object with only the resource limits that were given.
pub fn limits(limits: &Limits) -> Value {
    let fields = [
        ("NanoCpus", limits.cpus.map(Value::from)),
        ("CpuShares", limits.cpu_shares.map(Value::from)),
        ("CpuPeriod", limits.cpu_period.map(Value::from)),
        ("CpuQuota", limits.cpu_quota.map(Value::from)),
        ("CpusetCpus", limits.cpuset_cpus.clone().map(Value::from)),
        ("CpusetMems", limits.cpuset_mems.clone().map(Value::from)),
        ("Memory", limits.memory.map(Value::from)),
        (
            "MemoryReservation",
            limits.memory_reservation.map(Value::from),
        ),
        ("MemorySwap", limits.memory_swap.map(Value::from)),
        ("PidsLimit", limits.pids_limit.map(Value::from)),
        ("BlkioWeight", limits.blkio_weight.map(Value::from)),
    ];
    let given = fields
        .into_iter()
        .filter_map(|(key, value)| Some((key.to_owned(), value?)));
    Value::Object(given.collect())
}

/// Parses a restart policy, e.g. "on-failure:3".
pub fn restart(text: &str) -> Result<Value, String> {
    let (name, tries) = text.split_once(':').unwrap_or((text, "0"));
    let tries: u32 = tries.parse().map_err(|_| {
        format!("invalid restart policy format {text:?}: maximum retry count must be a number")
    })?;
    Ok(json!({"Name": name, "MaximumRetryCount": tries}))
}

fn each(
    texts: &[String],
    read: impl Fn(&str) -> Result<Value, String>,
) -> Result<Vec<Value>, String> {
    texts.iter().map(|text| read(text)).collect()
}

fn pairs(texts: &[String]) -> Result<Map<String, Value>, String> {
    let pair = |text: &String| {
        let (key, value) = flag_values::key_value(text)?;
        Ok((key, value.into()))
    };
    texts.iter().map(pair).collect()
}

/// Parses `--tmpfs` values, e.g. "/run:size=64m".
fn tmpfs(texts: &[String]) -> Map<String, Value> {
    let each = texts.iter().map(|text| {
        let (target, options) = text.split_once(':').unwrap_or((text, ""));
        (target.to_owned(), options.into())
    });
    each.collect()
}

/// Parses a ulimit, e.g. "nofile=1024:2048".
fn ulimit(text: &str) -> Result<Value, String> {
    let invalid = || format!("invalid ulimit argument: {text}: as in nofile=1024:2048");
    let (name, limits) = text.split_once('=').ok_or_else(invalid)?;
    let (soft, hard) = limits.split_once(':').unwrap_or((limits, limits));
    let number = |text: &str| text.parse::<i64>().map_err(|_| invalid());
    Ok(json!({"Name": name, "Soft": number(soft)?, "Hard": number(hard)?}))
}

/// Parses a device mapping, e.g. "/dev/sda:/dev/xvda:rwm".
fn device(text: &str) -> Result<Value, String> {
    let parts: Vec<&str> = text.split(':').collect();
    let is_access = |text: &str| !text.is_empty() && text.chars().all(|c| "rwm".contains(c));
    let (source, target, access) = match parts[..] {
        [source] => (source, source, "rwm"),
        [source, access] if is_access(access) => (source, source, access),
        [source, target] => (source, target, "rwm"),
        [source, target, access] if is_access(access) => (source, target, access),
        _ => return Err(format!("invalid device specification: {text}")),
    };
    Ok(json!({"PathOnHost": source, "PathInContainer": target, "CgroupPermissions": access}))
}

/// Makes a local path absolute, relative to `here`.
fn absolute(path: &str, here: &Path) -> String {
    match path.starts_with('/') {
        true => path.to_owned(),
        false => {
            let parts = here.join(path);
            let parts: PathBuf = parts
                .components()
                .filter(|part| *part != std::path::Component::CurDir)
                .collect();
            parts.to_string_lossy().into_owned()
        }
    }
}

/// Splits `--volume` values into anonymous volumes and `Binds` entries.
fn volumes(texts: &[String], here: &Path) -> Result<(Map<String, Value>, Vec<String>), String> {
    let (mut unnamed, mut binds) = (Map::new(), Vec::new());
    for text in texts {
        match text.split_once(':') {
            None if text.starts_with('/') => drop(unnamed.insert(text.clone(), json!({}))),
            Some((source, rest)) if !source.is_empty() && !rest.is_empty() => {
                // "./data" is a local directory; "data" is a volume.
                let source = match source.starts_with('.') || source.starts_with('/') {
                    true => absolute(source, here),
                    false => source.to_owned(),
                };
                binds.push(format!("{source}:{rest}"));
            }
            _ => {
                return Err(format!(
                    "invalid volume specification: {text:?}: as in NAME:/in/the/container"
                ));
            }
        }
    }
    Ok((unnamed, binds))
}

fn mount_json(mount: &Mount, here: &Path) -> Value {
    let source = match mount.r#type() {
        MountType::Bind => absolute(&mount.source, here),
        _ => mount.source.clone(),
    };
    let mut shown = crate::output::json::mount(mount);
    if !source.is_empty() {
        shown["Source"] = source.into();
    }
    shown
}

type Object = Map<String, Value>;

/// Returns `ExposedPorts` and `PortBindings`.
fn ports(networking: &Networking) -> Result<(Object, Object), String> {
    let (mut exposed, mut bindings) = (Object::new(), Object::new());
    for text in &networking.expose {
        for port in flag_values::publish(text)? {
            let name = format!("{}/{}", port.target_port, port.protocol().word());
            exposed.insert(name, json!({}));
        }
    }
    for text in &networking.publish {
        for port in flag_values::publish(text)? {
            let name = format!("{}/{}", port.target_port, port.protocol().word());
            let number = match port.published_port {
                0 => String::new(),
                number => number.to_string(),
            };
            let binding = json!({"HostIp": port.address, "HostPort": number});
            exposed.insert(name.clone(), json!({}));
            if let Value::Array(known) = bindings.entry(name).or_insert_with(|| json!([])) {
                known.push(binding);
            }
        }
    }
    Ok((exposed, bindings))
}

/// Returns the network mode and the endpoints. `--ip` and `--alias` apply to the first network.
fn networks(networking: &Networking) -> Result<(String, Map<String, Value>), String> {
    let mut all = Map::new();
    let mut mode = String::new();
    for text in &networking.network {
        let (name, endpoint) = endpoint(text)?;
        if mode.is_empty() {
            mode.clone_from(&name);
        }
        all.insert(name, endpoint);
    }
    if !networking.network_alias.is_empty()
        || !networking.ip.is_empty()
        || !networking.ip6.is_empty()
    {
        if mode.is_empty() {
            return Err("--ip and --network-alias require --network".to_owned());
        }
        if let Some(first) = all.get_mut(&mode) {
            add(
                first,
                endpoint_json(&networking.ip, &networking.ip6, &networking.network_alias),
            );
        }
    }
    let alone =
        |name: &String| matches!(name.as_str(), "host" | "none") || name.starts_with("container:");
    if all.keys().any(alone) {
        match all.len() {
            1 => all.clear(),
            _ => {
                return Err(format!(
                    "the networks host, none and container:NAME cannot be combined with others (first network: {mode:?})"
                ));
            }
        }
    }
    Ok((mode, all))
}

/// Builds the `EndpointSettings` for one network.
pub fn endpoint_json(ip: &str, ip6: &str, aliases: &[String]) -> Value {
    let mut endpoint = json!({});
    if !ip.is_empty() {
        endpoint["IPAMConfig"] = json!({"IPv4Address": ip});
    }
    if !ip6.is_empty() {
        endpoint["IPAMConfig"]["IPv6Address"] = ip6.into();
    }
    if !aliases.is_empty() {
        endpoint["Aliases"] = json!(aliases);
    }
    endpoint
}

/// Parses "name" or "name=net,alias=a,ip=10.0.0.5,mac-address=…,driver-opt=k=v".
fn endpoint(text: &str) -> Result<(String, Value), String> {
    if !text.contains('=') {
        return Ok((text.to_owned(), json!({})));
    }
    let (mut name, mut ip, mut mac) = (String::new(), String::new(), String::new());
    let (mut ip6, mut aliases, mut options) = ("", Vec::new(), Map::new());
    for field in text.split(',') {
        let (key, value) = field
            .split_once('=')
            .ok_or_else(|| format!("invalid field {field:?} of network {text:?}"))?;
        match key.trim().to_lowercase().as_str() {
            "name" => value.clone_into(&mut name),
            "alias" => aliases.push(value.to_owned()),
            "ip" => value.clone_into(&mut ip),
            "ip6" => ip6 = value,
            "mac-address" => value.clone_into(&mut mac),
            "driver-opt" => {
                let (key, value) = flag_values::key_value(value)?;
                options.insert(key, value.into());
            }
            other => return Err(format!("invalid field key {other} of network {text:?}")),
        }
    }
    if name.is_empty() {
        return Err(format!("network name/id is not specified in {text:?}"));
    }
    let mut endpoint = endpoint_json(&ip, ip6, &aliases);
    if !mac.is_empty() {
        endpoint["MacAddress"] = mac.into();
    }
    if !options.is_empty() {
        endpoint["DriverOpts"] = options.into();
    }
    Ok((name, endpoint))
}

fn health(given: &Health) -> Result<Option<Value>, String> {
    let nanos = |span: Option<Duration>| {
        span.map(|span| u64::try_from(span.as_nanos()).unwrap_or(u64::MAX))
    };
    let fields = [
        (
            "Test",
            given
                .health_cmd
                .as_ref()
                .map(|command| json!(["CMD-SHELL", command])),
        ),
        ("Interval", nanos(given.health_interval).map(Value::from)),
        ("Timeout", nanos(given.health_timeout).map(Value::from)),
        ("Retries", given.health_retries.map(Value::from)),
        (
            "StartPeriod",
            nanos(given.health_start_period).map(Value::from),
        ),
        (
            "StartInterval",
            nanos(given.health_start_interval).map(Value::from),
        ),
    ];
    let given_fields = fields
        .into_iter()
        .filter_map(|(key, value)| Some((key.to_owned(), value?)));
    let all: Map<String, Value> = given_fields.collect();
    match (given.no_healthcheck, all.is_empty()) {
        (true, false) => Err("--no-healthcheck conflicts with --health-* options".to_owned()),
        (true, true) => Ok(Some(json!({"Test": ["NONE"]}))),
        (false, true) => Ok(None),
        (false, false) => Ok(Some(all.into())),
    }
}

#[cfg(test)]
mod tests;
