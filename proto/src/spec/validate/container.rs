//! Validates a container spec: image, command, secrets and configs, mounts and DNS settings.

use std::collections::HashSet;
use std::net::IpAddr;
use std::path::{Component, Path};
use std::time::Duration;

use super::{InField as _, Invalid, PARTS_MAX, VALUES_MAX, duration, secret_env, text};
use crate::image::ImageRef;
use crate::mount::{PROPAGATIONS, RECURSIVE_MODES, absolute};
use crate::names::{file_path, is_container_name};
use crate::port_check::PortCheck;
use crate::standby;
use crate::v1::VolumeScope;
use crate::v1::{ContainerSpec, FileReference, HealthConfig, Mount, MountType, ObjectKind};
use crate::volume_record::{check_scope_label, is_built_in, is_plugin_name};

fn file(kind: ObjectKind, file: &FileReference) -> Result<(), Invalid> {
    if file.id.is_empty() && file.name.is_empty() {
        return Err(Invalid::argument(format!(
            "malformed {} reference",
            kind.word()
        )));
    }
    text::line("target", &file.target)?;
    let path = file_path(kind, file);
    let is_odd = path.ends_with('/') || path.split('/').any(|part| matches!(part, "." | ".."));
    // An empty target defaults to the name of the secret or config.
    if is_odd && !file.target.is_empty() {
        return Err(Invalid::argument(format!(
            "invalid {} target {}: it must be the path of a file, as in target=/etc/app/key",
            kind.word(),
            text::quoted(&file.target)
        )));
    }
    match file.mode {
        Some(mode) if mode > 0o7777 => Err(Invalid::argument(format!(
            "invalid mode {mode:#o} of {} {}: it must be 07777 or less",
            kind.word(),
            text::quoted(&file.target)
        ))),
        _ => Ok(()),
    }
}

/// Validates the container spec of a service. Its templates must be expanded already.
pub fn container_spec(container: &ContainerSpec) -> Result<(), Invalid> {
    let image = ImageRef::parse(&container.image);
    image
        .map_err(|error| Invalid::argument(error.to_string()))
        .in_field("image")?;
    text::labels("container label", &container.labels).in_field("labels")?;
    arguments("entrypoint", &container.command).in_field("command")?;
    arguments("argument", &container.args).in_field("args")?;
    hostname(&container.hostname).in_field("hostname")?;
    text::count("environment variable", container.env.len(), VALUES_MAX).in_field("env")?;
    for variable in &container.env {
        text::variable(variable).in_field("env")?;
    }
    working_dir(&container.dir).in_field("dir")?;
    text::line("user", &container.user).in_field("user")?;
    each("group", &container.groups, |group| {
        text::line("group", group)
    })
    .in_field("groups")?;
    secret_env::variables(container)?;
    for (kind, field, files) in [
        (ObjectKind::Secret, "secrets", &container.secrets),
        (ObjectKind::Config, "configs", &container.configs),
    ] {
        text::count(kind.word(), files.len(), PARTS_MAX).in_field(field)?;
        for reference in files {
            file(kind, reference).in_field(field)?;
        }
    }
    mounts(&container.mounts).in_field("mounts")?;
    stop_signal(&container.stop_signal).in_field("stop_signal")?;
    duration("stop grace period", container.stop_grace_period.as_ref())
        .in_field("stop_grace_period")?;
    if let Some(check) = &container.healthcheck {
        health(check).in_field("healthcheck")?;
    }
    each("capability", &container.capability_add, capability).in_field("capability_add")?;
    each("capability", &container.capability_drop, capability).in_field("capability_drop")?;
    if let Some(auth) = &container.pull_auth {
        for secret in [&auth.username, &auth.password, &auth.identity_token] {
            if secret.len() > 64 << 10 {
                let error = Invalid::argument("registry credentials are longer than 64 KiB");
                return Err(error.in_field("pull_auth"));
            }
        }
    }
    if crate::v1::PullPolicy::try_from(container.pull_policy).is_err() {
        let error = Invalid::argument(format!("unknown pull policy {}", container.pull_policy));
        return Err(error.in_field("pull_policy"));
    }
    resolver(container)
}

fn arguments(what: &str, values: &[String]) -> Result<(), Invalid> {
    text::count(what, values.len(), VALUES_MAX)?;
    values.iter().try_for_each(|value| text::short(what, value))
}

fn hostname(name: &str) -> Result<(), Invalid> {
    if !name.is_empty() {
        text::domain("hostname", name)?;
    }
    match name.len() {
        0..=64 => Ok(()),
        _ => Err(Invalid::argument("hostname is longer than 64 characters")),
    }
}

/// Validates a working directory: empty or absolute.
pub fn working_dir(dir: &str) -> Result<(), Invalid> {
    text::short("working directory", dir)?;
    if !dir.is_empty() && !dir.starts_with('/') {
        return Err(Invalid::argument(format!(
            "working directory {} must be an absolute path",
            text::quoted(dir)
        )));
    }
    Ok(())
}

/// Validates a stop signal: empty, a signal name or a signal number.
pub fn stop_signal(signal: &str) -> Result<(), Invalid> {
    if !signal.is_empty() && crate::signal::parse(signal).is_none() {
        return Err(Invalid::argument(format!(
            "unknown stop signal {}",
            text::quoted(signal)
        )));
    }
    Ok(())
}

/// Validates the name of a capability to add or drop.
pub fn capability(name: &str) -> Result<(), Invalid> {
    match crate::capability::parse(name) {
        Some(_) => Ok(()),
        None => Err(Invalid::argument(format!(
            "unknown capability {}",
            text::quoted(name)
        ))),
    }
}

/// Validates the settings for `/etc/hosts` and `/etc/resolv.conf`.
pub fn resolver(container: &ContainerSpec) -> Result<(), Invalid> {
    each("host", &container.hosts, extra_host).in_field("hosts")?;
    each("name server", &container.dns_nameservers, name_server).in_field("dns_nameservers")?;
    each("search domain", &container.dns_search, search_domain).in_field("dns_search")?;
    each("resolver option", &container.dns_options, resolver_option).in_field("dns_options")
}

/// Validates the length of a list, then each of its values.
fn each(
    what: &str,
    values: &[String],
    check: fn(&str) -> Result<(), Invalid>,
) -> Result<(), Invalid> {
    text::count(what, values.len(), PARTS_MAX)?;
    values.iter().try_for_each(|value| check(value))
}

fn extra_host(entry: &str) -> Result<(), Invalid> {
    let (name, _) = crate::extra_host::parse(entry).ok_or_else(|| {
        Invalid::argument(format!(
            "invalid host {}: expected NAME:ADDRESS or NAME:host-gateway",
            text::quoted(entry)
        ))
    })?;
    text::domain("host", name)
}

/// Validates the IP address of a DNS server.
pub fn name_server(server: &str) -> Result<(), Invalid> {
    server.parse::<IpAddr>().map(drop).map_err(|_| {
        Invalid::argument(format!(
            "name server {} is not an IP address",
            text::quoted(server)
        ))
    })
}

/// Validates a DNS search domain. A single dot disables search domains.
pub fn search_domain(domain: &str) -> Result<(), Invalid> {
    match domain {
        "." => Ok(()),
        _ => text::domain("search domain", domain.trim_end_matches('.')),
    }
}

/// Validates an option for `/etc/resolv.conf`, which must be one word.
pub fn resolver_option(option: &str) -> Result<(), Invalid> {
    text::line("resolver option", option)?;
    if option.is_empty() || option.contains(char::is_whitespace) {
        return Err(Invalid::argument(format!(
            "resolver option {} must be one word",
            text::quoted(option)
        )));
    }
    Ok(())
}

/// Validates each mount, and that no two have the same target.
pub fn mounts(mounts: &[Mount]) -> Result<(), Invalid> {
    text::count("mount", mounts.len(), PARTS_MAX)?;
    let mut targets = HashSet::new();
    for one in mounts {
        mount(one)?;
        if !targets.insert(absolute(&one.target)) {
            return Err(Invalid::argument(format!(
                "ContainerSpec: duplicate mount point: {}",
                one.target
            )));
        }
    }
    Ok(())
}

/// Validates a mount's paths and the options of its type.
pub fn mount(mount: &Mount) -> Result<(), Invalid> {
    text::short("mount target", &mount.target)?;
    text::short("mount source", &mount.source)?;
    let target = absolute(&mount.target).ok_or_else(|| {
        Invalid::argument(format!(
            "invalid mount target, must be an absolute path: {}",
            text::quoted(&mount.target)
        ))
    })?;
    if target == Path::new("/") {
        return Err(Invalid::argument(
            "invalid mount target, must not be the root directory",
        ));
    }
    match MountType::try_from(mount.r#type) {
        Ok(MountType::Bind) => bind(mount),
        Ok(_) if mount.shared => Err(Invalid::argument(
            "consistency=shared is only for bind mounts: declare a volume as shared with its label swarm.scope=shared",
        )),
        Ok(MountType::Tmpfs) => tmpfs(mount),
        Ok(MountType::Volume) => volume(mount),
        Err(_) => Err(Invalid::argument(format!(
            "unknown mount type {}",
            mount.r#type
        ))),
    }
}

fn bind(mount: &Mount) -> Result<(), Invalid> {
    if absolute(&mount.source).is_none() {
        return Err(Invalid::argument(format!(
            "invalid bind mount source, must be an absolute path: {}",
            text::quoted(&mount.source)
        )));
    }
    match mount.bind_propagation.as_str() {
        mode if mode.is_empty() || PROPAGATIONS.contains(&mode) => {}
        other => {
            return Err(Invalid::argument(format!(
                "unknown mount propagation {}",
                text::quoted(other)
            )));
        }
    }
    match mount.bind_recursive.as_str() {
        mode if mode.is_empty() || RECURSIVE_MODES.contains(&mode) => Ok(()),
        other => Err(Invalid::argument(format!(
            "invalid value for bind-recursive: {} (must be \"enabled\", \"disabled\", \"writable\", or \"readonly\")",
            text::quoted(other)
        ))),
    }
}

fn volume(mount: &Mount) -> Result<(), Invalid> {
    let name = &mount.source;
    // The name becomes a directory name on each node.
    if !name.is_empty() && !is_container_name(name) {
        return Err(Invalid::argument(format!(
            "invalid volume name {}: only [a-zA-Z0-9][a-zA-Z0-9_.-] are allowed; to mount a host directory, use type=bind",
            text::quoted(name)
        )));
    }
    if !is_built_in(&mount.volume_driver) && !is_plugin_name(&mount.volume_driver) {
        return Err(Invalid::argument(format!(
            "invalid volume driver {}: use \"local\" or the name of a volume plugin's socket, without \".sock\"",
            text::quoted(&mount.volume_driver)
        )));
    }
    check_scope_label(&mount.volume_labels).map_err(Invalid::argument)?;
    let is_plain = is_built_in(&mount.volume_driver) && mount.volume_options.is_empty();
    let is_local = matches!(mount.volume_scope(), None | Some(VolumeScope::Local));
    standby::check_label(&mount.volume_labels, is_plain && is_local).map_err(Invalid::argument)?;
    let sub_path = Path::new(&mount.sub_path);
    let is_below = sub_path
        .components()
        .all(|part| matches!(part, Component::Normal(_)));
    if !is_below || mount.sub_path.contains('\0') {
        return Err(Invalid::argument(format!(
            "invalid subpath {}: it must be a relative path inside the volume, as in volume-subpath=data/today",
            text::quoted(&mount.sub_path)
        )));
    }
    text::labels("volume label", &mount.volume_labels)?;
    text::labels("volume option", &mount.volume_options)
}

fn tmpfs(mount: &Mount) -> Result<(), Invalid> {
    if !mount.source.is_empty() {
        return Err(Invalid::argument(
            "invalid tmpfs mount, source must be empty",
        ));
    }
    if mount.tmpfs_size_bytes < 0 {
        return Err(Invalid::argument("tmpfs size must not be negative"));
    }
    if mount.tmpfs_mode > 0o7777 {
        return Err(Invalid::argument(format!(
            "tmpfs mode {:o} exceeds the maximum of 7777",
            mount.tmpfs_mode
        )));
    }
    tmpfs_options(&mount.tmpfs_options)
}

/// Validates the further mount options of a tmpfs.
pub fn tmpfs_options(options: &[String]) -> Result<(), Invalid> {
    each("tmpfs option", options, |option| {
        if crate::spec::tmpfs::is_option(option) {
            Ok(())
        } else {
            Err(Invalid::argument(format!(
                "invalid tmpfs option {}: expected a mount option such as exec, uid=1000 or size=64m",
                text::quoted(option)
            )))
        }
    })
}

/// Validates the command of a health check. An empty one selects the image's command.
pub fn health_test(test: &[String]) -> Result<(), Invalid> {
    text::count("health check", test.len(), VALUES_MAX)?;
    for part in test {
        text::short("health check", part)?;
    }
    if let Some(check) = PortCheck::from_test(test) {
        return check.map(drop).map_err(Invalid::argument);
    }
    match (test.first().map(String::as_str), test.len()) {
        (None, _) | (Some("NONE"), 1) | (Some("CMD"), 2..) | (Some("CMD-SHELL"), 2) => Ok(()),
        _ => Err(Invalid::argument(
            "health check must be NONE, or CMD with a command, or CMD-SHELL with one line, or HTTP or TCP with a port",
        )),
    }
}

/// Validates the command and the durations of a health check.
pub fn health(check: &HealthConfig) -> Result<(), Invalid> {
    health_test(&check.test)?;
    for (name, what, value) in [
        ("Interval", "interval", &check.interval),
        ("Timeout", "timeout", &check.timeout),
        ("StartPeriod", "start period", &check.start_period),
        ("StartInterval", "start interval", &check.start_interval),
    ] {
        let given = duration(&format!("health check {what}"), value.as_ref())?;
        if given.is_some_and(|given| !given.is_zero() && given < Duration::from_millis(1)) {
            return Err(Invalid::argument(format!(
                "ContainerSpec: {name} in HealthConfig cannot be less than 1ms"
            )));
        }
    }
    Ok(())
}
