//! Builds the mount list of a container's OCI spec. Does no I/O.

use std::path::{Path, PathBuf};

use oci_spec::runtime::Mount as OciMount;
use swarm_proto::id::docker_id;
use swarm_proto::mount::{self, PROPAGATIONS};
use swarm_proto::v1::{Mount, MountType};
use swarm_proto::validate;
use swarm_sys::owner::Owner;

use super::parts;
use crate::RuntimeError;

/// The default mounts of every container, as (target, type, source, options).
const DEFAULT: [(&str, &str, &str, &[&str]); 7] = [
    ("/proc", "proc", "proc", &["nosuid", "noexec", "nodev"]),
    (
        "/dev",
        "tmpfs",
        "tmpfs",
        &["nosuid", "strictatime", "mode=755", "size=65536k"],
    ),
    (
        "/dev/pts",
        "devpts",
        "devpts",
        &[
            "nosuid",
            "noexec",
            "newinstance",
            "ptmxmode=0666",
            "mode=0620",
            "gid=5",
        ],
    ),
    (
        "/sys",
        "sysfs",
        "sysfs",
        &["nosuid", "noexec", "nodev", "ro"],
    ),
    (
        "/sys/fs/cgroup",
        "cgroup",
        "cgroup",
        &["nosuid", "noexec", "nodev", "relatime", "ro"],
    ),
    (
        "/dev/mqueue",
        "mqueue",
        "mqueue",
        &["nosuid", "noexec", "nodev"],
    ),
    (
        "/dev/shm",
        "tmpfs",
        "shm",
        &["nosuid", "noexec", "nodev", "mode=1777", "size=65536k"],
    ),
];

/// Returns the default mount at `target`.
pub(crate) fn default_at(target: &str) -> Option<OciMount> {
    let (target, kind, source, options) = DEFAULT.into_iter().find(|mount| mount.0 == target)?;
    Some(parts::mount(target, kind, source, options))
}

/// Returns the mount for a secret, config or program that the shim stores at `source`.
pub(crate) fn file(source: &Path, target: &str) -> OciMount {
    parts::mount(
        target,
        "bind",
        source,
        &["bind", "ro", "rprivate", "nosuid", "nodev"],
    )
}

/// Returns the source of `/etc/hostname`, relative to the container's directory. Programs find their
/// container's ID by looking for this part of Docker's path in `/proc/self/mountinfo`.
pub(crate) fn hostname_file(owner: &Owner) -> PathBuf {
    ["containers", &docker_id(owner.as_str()), "hostname"]
        .iter()
        .collect()
}

/// Returns the container's mounts in mount order. `dir` holds `hosts`, `resolv.conf` and the file
/// `hostname`, which are mounted read-only if the container's root is read-only.
pub(crate) fn build(
    wanted: &[Mount],
    (dir, hostname): (&Path, &Path),
    read_only: bool,
) -> Result<Vec<OciMount>, RuntimeError> {
    let mut mounts: Vec<OciMount> = Vec::new();
    let mut add = |target: &Path, kind: &str, source: &str, options: &[&str]| {
        // A user's mount replaces a default mount at the same target.
        mounts.retain(|other| other.destination() != target);
        mounts.push(parts::mount(target, kind, source, options));
    };
    // A bind of /dev or /sys shows the host's. Default mounts below it would hide parts of that, and
    // need mount points in it.
    let is_covered = |target: &str| {
        let mut binds = wanted.iter().filter(|it| it.r#type() == MountType::Bind);
        binds.any(|it| Path::new(target).starts_with(&it.target))
    };
    for (target, kind, source, options) in DEFAULT {
        if !is_covered(target) {
            add(Path::new(target), kind, source, options);
        }
    }
    for name in ["resolv.conf", "hostname", "hosts"] {
        let source = match name {
            "hostname" => dir.join(hostname),
            _ => dir.join(name),
        };
        let source = source.to_string_lossy();
        add(
            &Path::new("/etc").join(name),
            "bind",
            &source,
            &["rbind", "rprivate", if read_only { "ro" } else { "rw" }],
        );
    }
    let mut targets: Vec<PathBuf> = Vec::new();
    for wanted in wanted {
        let Some(target) = mount::target(&wanted.target) else {
            return Err(RuntimeError::InvalidConfig(format!(
                "invalid mount target {:?}: must be an absolute path other than /, with no .. component",
                wanted.target
            )));
        };
        if targets.contains(&target) {
            return Err(RuntimeError::InvalidConfig(format!(
                "two mounts have the same target {}",
                target.display()
            )));
        }
        match wanted.r#type() {
            MountType::Bind => {
                let options = bind_options(wanted)?;
                add(&target, "bind", &wanted.source, &options);
            }
            MountType::Tmpfs => {
                validate::container::tmpfs_options(&wanted.tmpfs_options)
                    .map_err(|error| RuntimeError::InvalidConfig(error.to_string()))?;
                let options = wanted.effective_tmpfs_options();
                let options: Vec<&str> = options.iter().map(String::as_str).collect();
                add(&target, "tmpfs", "tmpfs", &options);
            }
            other => {
                return Err(RuntimeError::InvalidConfig(format!(
                    "mounts of type {} are not supported on this node",
                    other.as_str_name()
                )));
            }
        }
        targets.push(target);
    }
    sort(&mut mounts);
    Ok(mounts)
}

/// Puts parents before children, so that a user's /etc does not hide the runtime's /etc/hosts.
pub(super) fn sort(mounts: &mut [OciMount]) {
    mounts.sort_by_key(|mount| mount.destination().components().count());
}

fn bind_options(wanted: &Mount) -> Result<[&str; 3], RuntimeError> {
    if mount::absolute(&wanted.source).is_none() {
        return Err(RuntimeError::InvalidConfig(format!(
            "invalid mount source {:?}: must be an absolute path",
            wanted.source
        )));
    }
    let propagation = match wanted.bind_propagation.as_str() {
        "" => PROPAGATIONS[0],
        known if PROPAGATIONS.contains(&known) => known,
        other => {
            return Err(RuntimeError::InvalidConfig(format!(
                "unknown bind propagation {other:?}"
            )));
        }
    };
    // Bind recursively by default, so that mounts under the source path are included.
    let bind = match wanted.bind_recursive.as_str() {
        "disabled" => "bind",
        _ => "rbind",
    };
    let access = match (wanted.read_only, wanted.bind_recursive.as_str()) {
        (false, _) => "rw",
        (true, "disabled" | "writable") => "ro",
        (true, _) => "rro",
    };
    Ok([bind, propagation, access])
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mount(kind: MountType, target: &str) -> Mount {
        Mount {
            r#type: kind.into(),
            source: "/srv".into(),
            target: target.into(),
            read_only: true,
            ..Mount::default()
        }
    }

    fn targets(wanted: &[Mount]) -> Vec<String> {
        let mounts = build(wanted, files(), false).unwrap();
        let target = |mount: &OciMount| mount.destination().to_str().unwrap().to_owned();
        mounts.iter().map(target).collect()
    }

    #[test]
    fn an_outer_mount_comes_before_the_one_inside_it_and_replaces_a_default() {
        let targets = targets(&[
            mount(MountType::Bind, "/data/sub"),
            mount(MountType::Tmpfs, "/data"),
            mount(MountType::Bind, "/dev//shm/"),
            mount(MountType::Bind, "/etc"),
        ]);
        let at = |target: &str| targets.iter().position(|other| other == target).unwrap();
        assert!(at("/data") < at("/data/sub") && at("/dev") < at("/dev/shm"));
        assert!(at("/etc") < at("/etc/hosts") && at("/sys") < at("/sys/fs/cgroup"));
        assert_eq!(
            targets
                .iter()
                .filter(|target| *target == "/dev/shm")
                .count(),
            1
        );
    }

    #[test]
    fn a_bind_at_dev_replaces_the_defaults_below_it() {
        let in_dev = |kind| {
            let all = targets(&[mount(kind, "/dev/"), mount(MountType::Tmpfs, "/dev/own")]);
            let all = all.into_iter().filter(|target| target.starts_with("/dev"));
            all.collect::<Vec<_>>()
        };
        assert_eq!(in_dev(MountType::Bind), ["/dev", "/dev/own"]);
        assert!(in_dev(MountType::Tmpfs).contains(&"/dev/pts".to_owned()));
    }

    fn files() -> (&'static Path, &'static Path) {
        (Path::new("/c"), Path::new("hostname"))
    }

    #[test]
    fn invalid_mount_targets_are_refused() {
        for bad in ["", "relative", "/", "//", "/a/../b", "/a\0"] {
            let refused = build(&[mount(MountType::Tmpfs, bad)], files(), false);
            assert!(refused.unwrap_err().is_fatal(), "{bad}");
        }
        let twice = ["/a", "/a/"].map(|target| mount(MountType::Tmpfs, target));
        let refused = build(&twice, files(), false).unwrap_err().to_string();
        assert!(refused.contains("/a"), "{refused}");
    }

    #[test]
    fn etc_hosts_is_read_only_if_the_root_is() {
        for (read_only, option) in [(false, "rw"), (true, "ro")] {
            let mounts = build(&[], files(), read_only).unwrap();
            let hosts = mounts
                .iter()
                .find(|m| m.destination() == Path::new("/etc/hosts"));
            assert_eq!(hosts.unwrap().options().as_ref().unwrap()[2], option);
        }
    }

    #[test]
    fn a_read_only_bind_is_recursively_read_only() {
        let mounts = build(&[mount(MountType::Bind, "/data")], files(), false).unwrap();
        let data = mounts
            .iter()
            .find(|mount| mount.destination() == Path::new("/data"));
        assert_eq!(
            data.unwrap().options().as_deref().unwrap(),
            ["rbind", "rprivate", "rro"]
        );
    }
}
