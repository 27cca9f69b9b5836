//! Parses the options that give a container access to its host: ulimits, devices, capabilities and
//! swap.

use std::collections::BTreeSet;

use swarm_proto::capability;
use swarm_proto::host::{SecurityOption, is_cdi_name, is_device_access};
use swarm_proto::v1::{HostDevice, Ulimit};

use super::text_file::text_file;
use super::units::parse_size;

/// Parses `--security-opt`. Replaces the path in "seccomp=FILE" with the file's
/// contents, as Docker's CLI does; a profile that is given as JSON stays as it is.
pub fn security_option(text: &str) -> Result<String, String> {
    match SecurityOption::parse(text) {
        Some(SecurityOption::SeccompProfile(path)) if !path.trim_start().starts_with('{') => {
            seccomp_option(&text_file(path)?)
                .map_err(|error| format!("invalid seccomp profile {path}: {error}"))
        }
        _ => Ok(text.to_owned()),
    }
}

/// Returns the security option for the contents of a seccomp profile's file.
pub fn seccomp_option(json: &str) -> Result<String, serde_json::Error> {
    let profile: serde_json::Map<String, serde_json::Value> = serde_json::from_str(json)?;
    Ok(format!("seccomp={}", serde_json::Value::Object(profile)))
}

/// Parses "nofile=1024:2048" or "nofile=1024".
pub fn ulimit(text: &str) -> Result<Ulimit, String> {
    let invalid = || {
        format!(
            "invalid ulimit argument: {text}: expected NAME=SOFT[:HARD], e.g. \"nofile=1024:2048\""
        )
    };
    let (name, values) = text.split_once('=').ok_or_else(invalid)?;
    let (soft, hard) = values.split_once(':').unwrap_or((values, values));
    Ok(Ulimit {
        name: name.to_owned(),
        soft: soft.parse().map_err(|_| invalid())?,
        hard: hard.parse().map_err(|_| invalid())?,
    })
}

/// Parses "SOURCE[:TARGET][:PERMISSIONS]", such as "/dev/sda:/dev/xvda:r". The source may be a CDI
/// device name ("nvidia.com/gpu=all").
pub fn device(text: &str) -> Result<HostDevice, String> {
    let device = service_device(text);
    if split_source(text).1.count() <= 2 && is_device_access(&device.access) {
        Ok(device)
    } else {
        Err(format!("invalid device specification: {text}"))
    }
}

/// Like [`device`], but ignores anything after the permissions and leaves their validation to the
/// manager.
pub fn service_device(text: &str) -> HostDevice {
    let (source, mut parts) = split_source(text);
    let (target, access) = match (parts.next(), parts.next()) {
        (Some(access), None) if is_device_access(access) => (None, Some(access)),
        both => both,
    };
    let given = |part: &&str| !part.is_empty();
    HostDevice {
        path_on_host: source.to_owned(),
        path_in_container: target.filter(given).unwrap_or(source).to_owned(),
        access: access.filter(given).unwrap_or("rwm").to_owned(),
    }
}

/// Splits a device at colons into its source and the remaining parts. A source that is a CDI name
/// may itself contain colons ("nvidia.com/gpu=0:1"), so it ends only at a path or at permissions.
fn split_source(text: &str) -> (&str, impl Iterator<Item = &str>) {
    let mut parts = text.split(':').peekable();
    let first = parts.next().unwrap_or_default();
    let mut end = first.len();
    let in_name =
        |part: &&str| is_cdi_name(first) && !part.contains('/') && !is_device_access(part);
    while let Some(part) = parts.next_if(in_name) {
        end += 1 + part.len();
    }
    (&text[..end], parts)
}

/// Returns the GPU with this ID. "all", "0" and "0:1" select NVIDIA devices; other vendors need a
/// full Container Device Interface (CDI) name.
pub fn gpu(id: &str) -> HostDevice {
    if is_cdi_name(id) {
        service_device(id)
    } else {
        service_device(&format!("nvidia.com/gpu={id}"))
    }
}

/// Parses `--memory-swap`: a size, or -1 for unlimited.
pub fn memory_swap(text: &str) -> Result<i64, String> {
    match text {
        "-1" => Ok(-1),
        text => parse_size(text),
    }
}

/// Normalizes capability names ("net_admin" to "CAP_NET_ADMIN"); unknown names are kept for the
/// validator to report. A capability that is in both lists is added, not dropped.
pub fn capabilities(add: &[String], drop: &[String]) -> (Vec<String>, Vec<String>) {
    let normalize = |names: &[String]| -> BTreeSet<String> {
        let canonical = |name: &String| capability::parse(name).unwrap_or(name).to_owned();
        names.iter().map(canonical).collect()
    };
    let add = normalize(add);
    let drop = normalize(drop).difference(&add).cloned().collect();
    (add.into_iter().collect(), drop)
}
