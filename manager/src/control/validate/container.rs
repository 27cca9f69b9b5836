//! Validates a container spec: image, command, secrets and configs, mounts and DNS settings.

use std::collections::HashSet;
use std::net::IpAddr;
use std::path::{Component, Path, PathBuf};
use std::time::Duration;

use swarm_proto::image::ImageRef;
use swarm_proto::names::{file_path, is_container_name};
use swarm_proto::v1::{ContainerSpec, FileReference, HealthConfig, Mount, MountType, ObjectKind};

use super::{Invalid, PARTS_MAX, VALUES_MAX, duration, text};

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

pub(super) fn container_spec(container: &ContainerSpec) -> Result<(), Invalid> {
    ImageRef::parse(&container.image).map_err(|error| Invalid::argument(error.to_string()))?;
    text::labels("container label", &container.labels)?;
    for (what, values) in [
        ("entrypoint", &container.command),
        ("argument", &container.args),
    ] {
        text::count(what, values.len(), VALUES_MAX)?;
        for value in values {
            text::short(what, value)?;
        }
    }
    if !container.hostname.is_empty() {
        text::domain("hostname", &container.hostname)?;
        if container.hostname.len() > 64 {
            return Err(Invalid::argument("hostname is longer than 64 characters"));
        }
    }
    text::count("environment variable", container.env.len(), VALUES_MAX)?;
    for variable in &container.env {
        text::variable(variable)?;
    }
    text::short("working directory", &container.dir)?;
    if !container.dir.is_empty() && !container.dir.starts_with('/') {
        return Err(Invalid::argument(format!(
            "working directory {} must be an absolute path",
            text::quoted(&container.dir)
        )));
    }
    text::line("user", &container.user)?;
    text::count("group", container.groups.len(), PARTS_MAX)?;
    for group in &container.groups {
        text::line("group", group)?;
    }
    for (kind, files) in [
        (ObjectKind::Secret, &container.secrets),
        (ObjectKind::Config, &container.configs),
    ] {
        text::count(kind.word(), files.len(), PARTS_MAX)?;
        files
            .iter()
            .try_for_each(|reference| file(kind, reference))?;
    }
    mounts(&container.mounts)?;
    if !container.stop_signal.is_empty() && !is_signal(&container.stop_signal) {
        return Err(Invalid::argument(format!(
            "unknown stop signal {}",
            text::quoted(&container.stop_signal)
        )));
    }
    duration("stop grace period", container.stop_grace_period.as_ref())?;
    if let Some(check) = &container.healthcheck {
        health(check)?;
    }
    for list in [&container.capability_add, &container.capability_drop] {
        text::count("capability", list.len(), PARTS_MAX)?;
    }
    for capability in container
        .capability_add
        .iter()
        .chain(&container.capability_drop)
    {
        if !is_capability(capability) {
            return Err(Invalid::argument(format!(
                "unknown capability {}",
                text::quoted(capability)
            )));
        }
    }
    if let Some(auth) = &container.pull_auth {
        for secret in [&auth.username, &auth.password, &auth.identity_token] {
            if secret.len() > 64 << 10 {
                return Err(Invalid::argument(
                    "registry credentials are longer than 64 KiB",
                ));
            }
        }
    }
    resolver(container)
}

pub(super) fn resolver(container: &ContainerSpec) -> Result<(), Invalid> {
    for (what, values) in [
        ("host", &container.hosts),
        ("name server", &container.dns_nameservers),
        ("search domain", &container.dns_search),
        ("resolver option", &container.dns_options),
    ] {
        text::count(what, values.len(), PARTS_MAX)?;
    }
    for host in &container.hosts {
        let parsed = host
            .split_once(':')
            .filter(|(_, addr)| *addr == "host-gateway" || addr.parse::<IpAddr>().is_ok());
        let Some((name, _)) = parsed else {
            return Err(Invalid::argument(format!(
                "invalid host {}: expected NAME:ADDRESS or NAME:host-gateway",
                text::quoted(host)
            )));
        };
        text::domain("host", name)?;
    }
    for server in &container.dns_nameservers {
        server.parse::<IpAddr>().map_err(|_| {
            Invalid::argument(format!(
                "name server {} is not an IP address",
                text::quoted(server)
            ))
        })?;
    }
    for domain in &container.dns_search {
        // A single dot disables search domains.
        if domain != "." {
            text::domain("search domain", domain.trim_end_matches('.'))?;
        }
    }
    for option in &container.dns_options {
        text::line("resolver option", option)?;
        if option.is_empty() || option.contains(char::is_whitespace) {
            return Err(Invalid::argument(format!(
                "resolver option {} must be one word",
                text::quoted(option)
            )));
        }
    }
    Ok(())
}

pub(super) fn mounts(mounts: &[Mount]) -> Result<(), Invalid> {
    text::count("mount", mounts.len(), PARTS_MAX)?;
    let mut targets = HashSet::new();
    for mount in mounts {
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
        if !targets.insert(target) {
            return Err(Invalid::argument(format!(
                "ContainerSpec: duplicate mount point: {}",
                mount.target
            )));
        }
        match MountType::try_from(mount.r#type) {
            Ok(MountType::Bind) => bind(mount)?,
            Ok(MountType::Tmpfs) => tmpfs(mount)?,
            Ok(MountType::Volume) => volume(mount)?,
            Err(_) => {
                return Err(Invalid::argument(format!(
                    "unknown mount type {}",
                    mount.r#type
                )));
            }
        }
    }
    Ok(())
}

fn bind(mount: &Mount) -> Result<(), Invalid> {
    if absolute(&mount.source).is_none() {
        return Err(Invalid::argument(format!(
            "invalid bind mount source, must be an absolute path: {}",
            text::quoted(&mount.source)
        )));
    }
    match mount.bind_propagation.as_str() {
        "" | "rprivate" | "private" | "rslave" | "slave" | "rshared" | "shared" => {}
        other => {
            return Err(Invalid::argument(format!(
                "unknown mount propagation {}",
                text::quoted(other)
            )));
        }
    }
    match mount.bind_recursive.as_str() {
        "" | "enabled" | "disabled" | "writable" | "readonly" => Ok(()),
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
            "invalid volume name {}: only [a-zA-Z0-9][a-zA-Z0-9_.-] are allowed; a directory of the node needs type=bind",
            text::quoted(name)
        )));
    }
    if !matches!(mount.volume_driver.as_str(), "" | "local") {
        return Err(Invalid::unsupported(format!(
            "volume driver {} is not available: use \"local\", which also mounts NFS by volume-opt",
            text::quoted(&mount.volume_driver)
        )));
    }
    let sub_path = Path::new(&mount.sub_path);
    let is_below = (sub_path.components()).all(|part| matches!(part, Component::Normal(_)));
    if !is_below || mount.sub_path.contains('\0') {
        return Err(Invalid::argument(format!(
            "invalid subpath {}: it must be a path below the volume, as in volume-subpath=data/today",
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
            "tmpfs mode {:o} is more than 7777",
            mount.tmpfs_mode
        )));
    }
    Ok(())
}

/// Normalizes an absolute path. Returns `None` if it is relative or contains `..` or a NUL byte.
pub(super) fn absolute(path: &str) -> Option<PathBuf> {
    let parsed = Path::new(path);
    let plain = parsed
        .components()
        .all(|part| matches!(part, Component::RootDir | Component::Normal(_)));
    (parsed.is_absolute() && plain && !path.contains('\0')).then(|| parsed.components().collect())
}

pub(super) fn health(check: &HealthConfig) -> Result<(), Invalid> {
    text::count("health check", check.test.len(), VALUES_MAX)?;
    for part in &check.test {
        text::short("health check", part)?;
    }
    match check.test.first().map(String::as_str) {
        None => {}
        Some("NONE") if check.test.len() == 1 => {}
        Some("CMD") if check.test.len() > 1 => {}
        Some("CMD-SHELL") if check.test.len() == 2 => {}
        Some(_) => {
            return Err(Invalid::argument(
                "health check must be NONE, or CMD with a command, or CMD-SHELL with one line",
            ));
        }
    }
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

/// Whether `text` is a signal name, with or without `SIG`, or a signal number.
pub(super) fn is_signal(text: &str) -> bool {
    const NAMES: [&str; 34] = [
        "ABRT", "ALRM", "BUS", "CHLD", "CLD", "CONT", "FPE", "HUP", "ILL", "INT", "IO", "IOT",
        "KILL", "PIPE", "POLL", "PROF", "PWR", "QUIT", "SEGV", "STKFLT", "STOP", "SYS", "TERM",
        "TRAP", "TSTP", "TTIN", "TTOU", "URG", "USR1", "USR2", "VTALRM", "WINCH", "XCPU", "XFSZ",
    ];
    if let Ok(number) = text.parse::<u8>() {
        return (1..=64).contains(&number);
    }
    let upper = text.to_ascii_uppercase();
    let name = upper.strip_prefix("SIG").unwrap_or(&upper);
    let real_time = |rest: &str, sign: char| {
        rest.is_empty()
            || rest
                .strip_prefix(sign)
                .and_then(|n| n.parse::<u8>().ok())
                .is_some_and(|n| n <= 30)
    };
    NAMES.contains(&name)
        || name
            .strip_prefix("RTMIN")
            .is_some_and(|rest| real_time(rest, '+'))
        || name
            .strip_prefix("RTMAX")
            .is_some_and(|rest| real_time(rest, '-'))
}

/// Whether `text` is a Linux capability, with or without `CAP_`, or `ALL`.
pub(super) fn is_capability(text: &str) -> bool {
    const NAMES: [&str; 42] = [
        "ALL",
        "AUDIT_CONTROL",
        "AUDIT_READ",
        "AUDIT_WRITE",
        "BLOCK_SUSPEND",
        "BPF",
        "CHECKPOINT_RESTORE",
        "CHOWN",
        "DAC_OVERRIDE",
        "DAC_READ_SEARCH",
        "FOWNER",
        "FSETID",
        "IPC_LOCK",
        "IPC_OWNER",
        "KILL",
        "LEASE",
        "LINUX_IMMUTABLE",
        "MAC_ADMIN",
        "MAC_OVERRIDE",
        "MKNOD",
        "NET_ADMIN",
        "NET_BIND_SERVICE",
        "NET_BROADCAST",
        "NET_RAW",
        "PERFMON",
        "SETFCAP",
        "SETGID",
        "SETPCAP",
        "SETUID",
        "SYSLOG",
        "SYS_ADMIN",
        "SYS_BOOT",
        "SYS_CHROOT",
        "SYS_MODULE",
        "SYS_NICE",
        "SYS_PACCT",
        "SYS_PTRACE",
        "SYS_RAWIO",
        "SYS_RESOURCE",
        "SYS_TIME",
        "SYS_TTY_CONFIG",
        "WAKE_ALARM",
    ];
    let upper = text.to_ascii_uppercase();
    let name = upper.strip_prefix("CAP_").unwrap_or(&upper);
    NAMES.contains(&name)
}
