//! Rejects create requests with options that are invalid or that this engine lacks. Pure.

use swarm_docker_api::common::ConvertError;
use swarm_docker_api::engine::create::CreateRequest;
use swarm_docker_api::engine::host_config::{DeviceRequest, HostConfig};
use swarm_docker_api::engine::stored::clean_path;
use swarm_proto::extra_host;
use swarm_proto::host::{HOST_NETWORK, HOST_PORT_ADDRESS};
use swarm_proto::validate::Invalid;
use swarm_proto::validate::host::{dropped_capabilities, selinux_label};

/// Rejects unsupported or invalid options, with an error that names the option.
pub fn request(create: &CreateRequest) -> Result<(), ConvertError> {
    if create.config.image.is_empty() {
        return Err(ConvertError::invalid("no image was specified"));
    }
    let host = &create.host_config;
    host.check_limits()?;
    check_restrictions(host).map_err(|error| ConvertError::Invalid(error.to_string()))?;
    host.device_requests
        .iter()
        .try_for_each(DeviceRequest::check_driver)?;
    if !(-1..=100).contains(&host.memory_swappiness.unwrap_or(-1)) {
        return Err(ConvertError::Invalid(format!(
            "Invalid value: {}, valid memory swappiness range is 0-100",
            host.memory_swappiness.unwrap_or_default()
        )));
    }
    if !matches!(host.runtime.as_str(), "" | "builtin" | "runc") {
        let text = format!("unknown or invalid runtime name: {}", host.runtime);
        return Err(ConvertError::Invalid(text));
    }
    if !matches!(host.isolation.as_str(), "" | "default") {
        return Err(ConvertError::Invalid(format!(
            "invalid isolation {:?}: linux only supports 'default'",
            host.isolation
        )));
    }
    check_values(create).map_err(ConvertError::Invalid)?;
    check_shared_network(create)?;
    let unsupported = [
        (
            !matches!(host.userns_mode.as_str(), "" | "host"),
            format!("user namespace {:?}", host.userns_mode),
        ),
        (
            !matches!(&*host.cgroup_parent, "" | crate::builder::CGROUP_PARENT),
            "--cgroup-parent".to_owned(),
        ),
        (
            host.mounts
                .iter()
                .flatten()
                .any(|mount| mount.r#type == "image"),
            "a mount of type \"image\"".to_owned(),
        ),
    ];
    match unsupported.into_iter().find(|(requested, _)| *requested) {
        Some((_, feature)) => Err(ConvertError::Unsupported(feature)),
        None => Ok(()),
    }
}

/// Rejects the restrictions that Docker accepts although it may not apply them.
fn check_restrictions(host: &HostConfig) -> Result<(), Invalid> {
    dropped_capabilities(
        host.privileged,
        host.cap_drop.as_deref().unwrap_or_default(),
    )?;
    let mut bindings = host.port_bindings.values().flatten();
    if host.network_mode() == HOST_NETWORK
        && bindings.any(|it| !matches!(it.host_ip.as_str(), "" | "0.0.0.0" | "::"))
    {
        return Err(Invalid::Argument(HOST_PORT_ADDRESS.to_owned()));
    }
    let mut options = host.security_opt.iter().flatten();
    options.try_for_each(|option| selinux_label(option))
}

/// Rejects invalid values with Docker's messages.
fn check_values(create: &CreateRequest) -> Result<(), String> {
    let host = &create.host_config;
    let mut env = create.config.env.iter().flatten();
    if let Some(nameless) = env.find(|variable| variable.is_empty() || variable.starts_with('=')) {
        // Docker also repeats the value, which may be a password.
        let shown = if nameless.len() > 1 {
            "=********"
        } else {
            nameless
        };
        return Err(format!("invalid environment variable: {shown}"));
    }
    if host.annotations.contains_key("") {
        return Err(
            "invalid Annotations: the empty string is not permitted as an annotation key"
                .to_owned(),
        );
    }
    if let Some(shares @ ..0) = host.cpu_shares {
        return Err(format!(
            "invalid CPU shares ({shares}): value must be a positive integer"
        ));
    }
    let mut hosts = host.extra_hosts.iter().flatten();
    if let Some(entry) = hosts.find(|entry| extra_host::parse(entry).is_none()) {
        return Err(match entry.split_once(':') {
            Some((name, address))
                if extra_host::Address::parse(address).is_none() && !name.is_empty() =>
            {
                format!("invalid IP address in add-host: {address:?}")
            }
            _ => format!("bad format for add-host: {entry:?}"),
        });
    }
    if has_items(host.links.as_deref()) {
        let kind = host.network_mode().split(':').next().unwrap_or_default();
        if kind == "host" {
            return Err(links_conflict("host type networking"));
        }
        if kind == "container" {
            return Err(links_conflict("container type network"));
        }
    }
    if host.network_mode() == "container:" {
        return Err(
            "invalid network mode: invalid container format container:<name|id>".to_owned(),
        );
    }
    for mount in host.mounts.iter().flatten() {
        let kind = &mount.r#type;
        let invalid = |reason: &str| format!("invalid mount config for type {kind:?}: {reason}");
        check_target(&mount.target).map_err(|reason| invalid(&reason))?;
        if kind == "tmpfs" && !mount.source.is_empty() {
            return Err(invalid("field Source must not be specified"));
        }
    }
    host.tmpfs
        .iter()
        .flatten()
        .try_for_each(|(target, _)| check_target(target))
}

fn links_conflict(mode: &str) -> String {
    format!(
        "conflicting options: {mode} can't be used with links. This would result in undefined behavior"
    )
}

/// Rejects a mount target that is not an absolute path below the root.
fn check_target(target: &str) -> Result<(), String> {
    if target.is_empty() {
        return Err("field Target must not be empty".to_owned());
    }
    if !target.starts_with('/') {
        return Err(format!(
            "invalid mount path: '{target}' mount path must be absolute"
        ));
    }
    match clean_path(target).as_str() {
        "/" => Err("invalid specification: destination can't be '/'".to_owned()),
        _ => Ok(()),
    }
}

/// Rejects options that conflict with joining another container's network namespace.
fn check_shared_network(create: &CreateRequest) -> Result<(), ConvertError> {
    let host = &create.host_config;
    if !host.network_mode().starts_with("container:") {
        return Ok(());
    }
    let conflicts = [
        (
            !create.config.hostname.is_empty(),
            "hostname and the network mode",
        ),
        (has_items(host.dns.as_deref()), "dns and the network mode"),
        (
            has_items(host.extra_hosts.as_deref()),
            "custom host-to-IP mapping and the network mode",
        ),
        (
            !host.port_bindings.is_empty() || host.publish_all_ports,
            "port publishing and the container type network mode",
        ),
        (
            create
                .config
                .exposed_ports
                .iter()
                .flatten()
                .next()
                .is_some(),
            "port exposing and the container type network mode",
        ),
    ];
    match conflicts.iter().find(|(requested, _)| *requested) {
        Some((_, what)) => Err(ConvertError::Invalid(format!(
            "conflicting options: {what}"
        ))),
        None => Ok(()),
    }
}

fn has_items(list: Option<&[String]>) -> bool {
    list.is_some_and(|list| !list.is_empty())
}
