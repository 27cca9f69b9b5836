//! Host properties that affect containers: limits, capabilities and devices.

use std::collections::BTreeSet;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::{fs, io};

use nix::sys::resource::{Resource, getrlimit, setrlimit};
use oci_spec::runtime::{LinuxDevice, LinuxDeviceType};
use swarm_proto::host::is_device_access;
use swarm_proto::v1::HostOptions;

use super::cdi::{self, Description, Edits};
use crate::RuntimeError;

/// The default soft and hard `RLIMIT_NOFILE` of a container, as in Docker's packages before 29.
const OPEN_FILES: u64 = 1 << 20;

/// Properties of the host and of this process, read once when the runtime opens.
#[derive(Clone, Debug)]
pub(crate) struct HostFacts {
    /// The soft and hard `RLIMIT_NOFILE` of a container that sets none: [`OPEN_FILES`], or the
    /// most that the host permits.
    pub open_files: u64,
    /// The effective capabilities of this process, as a bit mask.
    pub capabilities: u64,
    /// The OOM score adjustment for containers, normally 0. If swarmd's own value is higher and
    /// swarmd lacks the privilege to lower it, containers get that value.
    pub oom_score_adj: i32,
    /// Host-specific paths under /sys to hide from containers, because they are a side channel that
    /// reveals the host's CPU activity.
    pub masked: Vec<String>,
}

impl HostFacts {
    pub fn read() -> Result<Self, RuntimeError> {
        let failed = |reason: String| RuntimeError::failed("open runtime", reason);
        let capabilities = capabilities().map_err(|err| failed(err.to_string()))?;
        Ok(Self {
            open_files: raise_open_files()
                .map_err(|err| failed(format!("cannot raise the open file limit: {err}")))?,
            capabilities,
            oom_score_adj: oom_score_adj(capabilities),
            masked: thermal_paths(),
        })
    }
}

/// A host device to add to a container.
#[derive(Clone, Debug)]
pub(crate) struct Device {
    /// The device node to create in the container.
    pub node: LinuxDevice,
    /// The allowed access: a subset of "rwm" (read, write, mknod).
    pub access: String,
}

/// Resolves the host devices that a container requests. Returns them with the container edits that
/// CDI devices require. `reserved` lists a task's named generic resources, and `descriptions` the
/// CDI spec directories. Uses blocking I/O.
///
/// # Errors
/// Fails if a device does not exist or is not a device node.
pub(crate) fn devices(
    options: &HostOptions,
    reserved: &[(String, String)],
    descriptions: &[PathBuf],
) -> Result<(Vec<Device>, Edits), RuntimeError> {
    let mut found = Vec::new();
    let (named, paths): (Vec<_>, Vec<_>) =
        options.devices.iter().partition(|device| device.has_name());
    let mut named = Vec::from_iter(named.iter().map(|device| device.path_on_host.clone()));
    let descriptions = descriptions_for(&named, reserved, descriptions)?;
    named.extend(usable(reserved, &descriptions));
    let named = by_name(&named, &descriptions, &mut found)?;
    if options.privileged {
        devices_below(Path::new("/dev"), Path::new("/dev"), "rwm", 0, &mut found);
    }
    for wanted in paths {
        let refused = |why: String| {
            RuntimeError::InvalidConfig(format!(
                "error gathering device information while adding custom device {:?}: {why}",
                wanted.path_on_host
            ))
        };
        let from = Path::new(&wanted.path_on_host);
        let to = match wanted.path_in_container.as_str() {
            "" => from,
            path => Path::new(path),
        };
        let access = match wanted.access.as_str() {
            "" => "rwm",
            access if is_device_access(access) => access,
            access => return Err(refused(format!("invalid device mode: {access}"))),
        };
        if !from.is_absolute() || !to.is_absolute() {
            return Err(refused("not an absolute path".into()));
        }
        let meta = fs::metadata(from).map_err(|err| {
            refused(match err.kind() {
                io::ErrorKind::NotFound => "no such file or directory".into(),
                _ => err.to_string(),
            })
        })?;
        let before = found.len();
        if meta.is_dir() {
            devices_below(from, to, access, 0, &mut found)
        } else {
            found.extend(device(to, &meta, access))
        }
        if found.len() == before {
            return Err(refused("not a device node".into()));
        }
    }
    // If several devices have the same path, the last one wins.
    let mut seen = BTreeSet::new();
    found.reverse();
    found.retain(|device| seen.insert(device.node.path().clone()));
    found.reverse();
    Ok((found, named))
}

/// Reads the CDI specs in `dirs`. Fails if one cannot be read, and the others lack a `named` device or
/// a `reserved` GPU.
fn descriptions_for(
    named: &[String],
    reserved: &[(String, String)],
    dirs: &[PathBuf],
) -> Result<Vec<Description>, RuntimeError> {
    if named.is_empty() && reserved.is_empty() {
        return Ok(Vec::new());
    }
    let (found, unreadable) = cdi::read(dirs);
    let lacks_gpu = |(kind, name): &&(String, String)| {
        let is_gpu = name.starts_with("GPU-") || kind.to_ascii_lowercase().ends_with("gpu");
        is_gpu && cdi::of_resource(&found, kind, name).is_none()
    };
    let device = named.iter().find(|name| cdi::find(&found, name).is_err());
    let lacking = device.or_else(|| reserved.iter().find(lacks_gpu).map(|(_, name)| name));
    if let Some((name, why)) = lacking.zip(unreadable.first()) {
        return Err(RuntimeError::InvalidConfig(format!(
            "cannot find CDI device {name}: {why}"
        )));
    }
    for error in unreadable {
        tracing::warn!(%error, "skipping an invalid CDI spec");
    }
    Ok(found)
}

/// Returns the CDI names of those generic resources that are usable devices on this node. The task
/// runs without the others, because a generic resource does not have to be a device.
fn usable(reserved: &[(String, String)], descriptions: &[Description]) -> Vec<String> {
    let names = reserved
        .iter()
        .filter_map(|(kind, name)| cdi::of_resource(descriptions, kind, name));
    let is_usable = |name: &String| {
        let resolved = by_name(std::slice::from_ref(name), descriptions, &mut Vec::new());
        let warn = |error: &RuntimeError| {
            tracing::warn!(device = name, %error, "starting a task without its reserved device");
        };
        resolved.inspect_err(warn).is_ok()
    };
    names.filter(is_usable).collect()
}

/// Resolves CDI devices, appends their device nodes to `found`, and returns the container edits
/// that they require.
fn by_name(
    wanted: &[String],
    descriptions: &[Description],
    found: &mut Vec<Device>,
) -> Result<Edits, RuntimeError> {
    let mut edits = Edits::default();
    let refused = |name: &str, why: String| {
        RuntimeError::InvalidConfig(format!("cannot find CDI device {name}: {why}"))
    };
    let (mut kinds, mut seen) = (BTreeSet::new(), BTreeSet::new());
    for name in wanted.iter().filter(|name| seen.insert(*name)) {
        let (common, own) =
            cdi::find(descriptions, name).map_err(|why| refused(name, why.to_string()))?;
        if kinds.insert(name.split('=').next()) {
            edits.extend(common);
        }
        edits.extend(own);
    }
    for node in &edits.device_nodes {
        let on_host = match node.host_path.as_str() {
            "" => &node.path,
            path => path,
        };
        let access = match node.permissions.as_str() {
            "" => "rwm",
            access => access,
        };
        let meta = fs::metadata(on_host).map_err(|err| refused(on_host, err.to_string()))?;
        let device = device(Path::new(&node.path), &meta, access);
        found.push(device.ok_or_else(|| refused(on_host, "not a device node".to_owned()))?);
    }
    Ok(edits)
}

/// Appends the device nodes under the host directory `from` to `found`, recursively. Skips the
/// standard devices that every container gets.
fn devices_below(from: &Path, to: &Path, access: &str, depth: u32, found: &mut Vec<Device>) {
    const OWN: [&str; 15] = [
        "pts", "shm", "fd", "mqueue", "console", "null", "zero", "full", "random", "urandom",
        "tty", "ptmx", "stdin", "stdout", "stderr",
    ];
    for entry in fs::read_dir(from).into_iter().flatten().flatten() {
        let name = entry.file_name();
        if OWN.iter().any(|own| name == *own) {
            continue;
        }
        let (from, to) = (entry.path(), to.join(&name));
        match fs::symlink_metadata(&from) {
            Ok(meta) if meta.is_dir() && depth < 8 => {
                devices_below(&from, &to, access, depth + 1, found);
            }
            Ok(meta) => found.extend(device(&to, &meta, access)),
            Err(_) => {}
        }
    }
}

fn device(path: &Path, meta: &fs::Metadata, access: &str) -> Option<Device> {
    let kind = match meta.file_type() {
        kind if kind.is_block_device() => LinuxDeviceType::B,
        kind if kind.is_char_device() => LinuxDeviceType::C,
        _ => return None,
    };
    let mut node = LinuxDevice::default();
    node.set_path(path.to_owned())
        .set_typ(kind)
        .set_major(libc::major(meta.rdev()).into())
        .set_minor(libc::minor(meta.rdev()).into())
        .set_file_mode(Some(meta.mode() & 0o7777))
        .set_uid(Some(meta.uid()))
        .set_gid(Some(meta.gid()));
    Some(Device {
        node,
        access: access.to_owned(),
    })
}

/// Raises this process's soft and hard open-file limits, and returns the limit for containers.
fn raise_open_files() -> nix::Result<u64> {
    let kernel_max = fs::read_to_string("/proc/sys/fs/nr_open").ok();
    let kernel_max = kernel_max.and_then(|text| text.trim().parse().ok());
    let (_, inherited) = getrlimit(Resource::RLIMIT_NOFILE)?;
    raise_limit(inherited, kernel_max, |limit| {
        setrlimit(Resource::RLIMIT_NOFILE, limit, limit)
    })
}

/// Calls `set` with the highest limit that it accepts, given the `inherited` hard limit and the
/// kernel's maximum. Returns the limit for containers.
fn raise_limit(
    inherited: u64,
    kernel_max: Option<u64>,
    mut set: impl FnMut(u64) -> nix::Result<()>,
) -> nix::Result<u64> {
    let wanted = inherited
        .max(OPEN_FILES)
        .min(kernel_max.unwrap_or(u64::MAX));
    // Only `CAP_SYS_RESOURCE` in the initial user namespace permits a higher hard limit.
    let limit = if set(wanted).is_ok() {
        wanted
    } else {
        set(inherited)?;
        inherited
    };
    Ok(limit.min(OPEN_FILES))
}

const OWN_STATUS: &str = "/proc/self/status";

/// Why the capabilities of this process are unknown.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CapabilitiesError {
    #[error("cannot read {OWN_STATUS}: {0}")]
    Read(std::io::Error),
    #[error("{OWN_STATUS} has no valid CapEff line")]
    Missing,
}

/// Returns the effective capabilities of this process, as a bit mask.
pub(crate) fn capabilities() -> Result<u64, CapabilitiesError> {
    let status = fs::read_to_string(OWN_STATUS).map_err(CapabilitiesError::Read)?;
    let line = status.lines().find_map(|line| line.strip_prefix("CapEff:"));
    let bits = line.and_then(|bits| u64::from_str_radix(bits.trim(), 16).ok());
    bits.ok_or(CapabilitiesError::Missing)
}

fn oom_score_adj(capabilities: u64) -> i32 {
    const CAP_SYS_RESOURCE: u32 = 24;
    let own = fs::read_to_string("/proc/self/oom_score_adj").unwrap_or_default();
    match own.trim().parse() {
        Ok(own) if own > 0 && capabilities >> CAP_SYS_RESOURCE & 1 == 0 => own,
        _ => 0,
    }
}

fn thermal_paths() -> Vec<String> {
    let processors = fs::read_dir("/sys/devices/system/cpu")
        .into_iter()
        .flatten();
    let paths = processors
        .flatten()
        .map(|entry| entry.path().join("thermal_throttle"));
    let there = paths.filter(|path| path.exists());
    there
        .map(|path| path.to_string_lossy().into_owned())
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_open_file_limit_depends_only_on_what_the_host_permits() {
        // The inherited hard limit, the kernel's maximum, whether the limit may be raised, and the
        // resulting limits of swarmd and of containers.
        for (inherited, kernel_max, may_raise, own, containers) in [
            (4096, 1 << 20, true, 1 << 20, 1 << 20),
            (524_288, 1 << 30, true, 1 << 20, 1 << 20),
            (1 << 30, 1 << 30, true, 1 << 30, 1 << 20),
            (524_288, 65_536, true, 65_536, 65_536),
            (20_000, 1 << 20, false, 20_000, 20_000),
        ] {
            let mut applied = 0;
            let limit = raise_limit(inherited, Some(kernel_max), |limit| {
                if limit > kernel_max || (limit > inherited && !may_raise) {
                    return Err(nix::Error::EPERM);
                }
                applied = limit;
                Ok(())
            });
            assert_eq!((applied, limit), (own, Ok(containers)), "{inherited}");
        }
    }

    #[test]
    fn a_reserved_resource_brings_its_device_if_it_has_a_usable_one() {
        let dir = tempfile::tempdir().unwrap();
        let spec = "{kind: example.com/gpu, devices: [\
            {name: red, containerEdits: {deviceNodes: [{path: /dev/red, hostPath: /dev/zero}]}},\
            {name: gone, containerEdits: {deviceNodes: [{path: /dev/no-such-gpu}]}}]}";
        fs::write(dir.path().join("gpu.yaml"), spec).unwrap();
        let reserved = ["red", "blue", "gone"].map(|name| ("gpu".to_owned(), name.to_owned()));
        let dirs = [dir.path().to_owned()];
        let (found, _) = devices(&HostOptions::default(), &reserved, &dirs).unwrap();
        let paths: Vec<_> = found.iter().map(|device| device.node.path()).collect();
        assert_eq!(paths, [Path::new("/dev/red")]);
    }

    #[test]
    fn an_unreadable_spec_fails_only_the_containers_that_may_need_it() {
        let dir = tempfile::tempdir().unwrap();
        let dirs = [dir.path().to_owned(), dir.path().join("absent")];
        let reserve = |kind: &str| descriptions_for(&[], &[(kind.into(), "0".into())], &dirs);
        assert!(reserve("gpu").is_ok());
        fs::write(dir.path().join("nvidia.yaml"), "[").unwrap();
        assert!(reserve("ssd").is_ok());
        let named = descriptions_for(&["nvidia.com/gpu=0".to_owned()], &[], &dirs);
        for error in [reserve("gpu").unwrap_err(), named.unwrap_err()] {
            assert!(error.to_string().contains("nvidia.yaml"), "{error}");
        }
    }
}
