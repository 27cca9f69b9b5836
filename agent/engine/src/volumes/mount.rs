//! Mounts and unmounts file systems at a volume's `_data`. All functions block, and those that
//! mount or unmount may never return.

use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use nix::mount::{MntFlags, MsFlags, mount, umount2};
use swarm_proto::v1::Volume;

use super::directory::DATA;
use super::remote;
use crate::error::ContainerError;

/// A volume's mount options, as for mount(8). They may contain a password, so they are never
/// printed.
#[cfg_attr(test, derive(Debug, PartialEq))]
pub(super) struct Options {
    kind: String,
    device: String,
    flags: MsFlags,
    /// Options specific to the file system.
    data: String,
}

impl Options {
    /// Parses the options. Returns `None` for a plain directory.
    pub fn parse(volume: &Volume) -> Result<Option<Self>, ContainerError> {
        let refuse = |text: String| {
            Err(ContainerError::invalid(format!(
                "create {}: {text}",
                volume.name
            )))
        };
        if let Some(unknown) = volume
            .options
            .keys()
            .find(|key| !["type", "device", "o"].contains(&key.as_str()))
        {
            return refuse(format!("invalid option: {unknown:?}"));
        }
        if volume.options.is_empty() {
            return Ok(None);
        }
        let value = |key: &str| volume.options.get(key).cloned().unwrap_or_default();
        let (kind, device) = (value("type"), value("device"));
        for (name, given) in [("type", &kind), ("device", &device)] {
            if given.is_empty() {
                return refuse(format!("missing required option: {name:?}"));
            }
        }
        let (mut flags, mut data) = (MsFlags::empty(), Vec::new());
        for word in remote::words(&kind, &value("o")) {
            match flag(word) {
                Some((flag, true)) => flags.insert(flag),
                Some((flag, false)) => flags.remove(flag),
                None => data.push(word.to_owned()),
            }
        }
        Ok(Some(Self {
            kind,
            device,
            flags,
            data: data.join(","),
        }))
    }

    /// Mounts the file system at `at`, unless something is mounted there already.
    pub fn mount(&self, at: &Path) -> io::Result<()> {
        if is_mounted(at)? {
            return Ok(());
        }
        self.mount_new(at).map_err(|error| {
            // Every reader sees a task's error, so it quotes no option.
            let text = format!("failed to mount local volume: {error}; check its driver options");
            io::Error::new(error.kind(), text)
        })
    }

    fn mount_new(&self, at: &Path) -> io::Result<()> {
        let data = remote::with_address(&self.kind, &self.device, &self.data, remote::resolve)?;
        let kind = Some(self.kind.as_str()).filter(|kind| *kind != "none");
        let bind = self.flags.contains(MsFlags::MS_BIND);
        mount(
            Some(self.device.as_str()),
            at,
            kind,
            self.flags,
            Some(data.as_str()),
        )?;
        // The kernel ignores flags such as `ro` on a new bind mount; they need a remount.
        let rest = self.flags - MsFlags::MS_REC;
        if bind && rest != MsFlags::MS_BIND {
            mount(
                None::<&str>,
                at,
                None::<&str>,
                rest | MsFlags::MS_REMOUNT,
                None::<&str>,
            )?;
        }
        Ok(())
    }
}

/// Whether a mount that failed with `error` may succeed later, as when its server is not up yet.
/// Rejected credentials are not retried, because that could lock the account.
pub(super) fn is_temporary(error: &io::Error) -> bool {
    use io::ErrorKind::{InvalidInput, NotADirectory, NotFound, PermissionDenied};
    !matches!(
        error.kind(),
        InvalidInput | NotADirectory | NotFound | PermissionDenied
    )
}

/// Maps a mount option to its kernel flag, and whether it sets (true) or clears the flag.
fn flag(word: &str) -> Option<(MsFlags, bool)> {
    Some(match word {
        "defaults" => (MsFlags::empty(), true),
        "ro" => (MsFlags::MS_RDONLY, true),
        "rw" => (MsFlags::MS_RDONLY, false),
        "nosuid" => (MsFlags::MS_NOSUID, true),
        "suid" => (MsFlags::MS_NOSUID, false),
        "nodev" => (MsFlags::MS_NODEV, true),
        "dev" => (MsFlags::MS_NODEV, false),
        "noexec" => (MsFlags::MS_NOEXEC, true),
        "exec" => (MsFlags::MS_NOEXEC, false),
        "sync" => (MsFlags::MS_SYNCHRONOUS, true),
        "async" => (MsFlags::MS_SYNCHRONOUS, false),
        "noatime" => (MsFlags::MS_NOATIME, true),
        "atime" => (MsFlags::MS_NOATIME, false),
        "nodiratime" => (MsFlags::MS_NODIRATIME, true),
        "relatime" => (MsFlags::MS_RELATIME, true),
        "bind" => (MsFlags::MS_BIND, true),
        "rbind" => (MsFlags::MS_BIND | MsFlags::MS_REC, true),
        _ => return None,
    })
}

/// Makes the directory `source` visible at `at`, unless it is already. An earlier mount is covered
/// and not replaced, so that a starting container never finds `at` empty.
pub(super) fn bind(source: &Path, at: &Path) -> io::Result<()> {
    let inode = |path: &Path| path.metadata().map(|found| (found.dev(), found.ino()));
    let wanted = inode(source)?;
    if inode(at).is_ok_and(|found| found == wanted) {
        return Ok(());
    }
    let none = None::<&str>;
    mount(
        Some(source),
        at,
        none,
        MsFlags::MS_BIND | MsFlags::MS_REC,
        none,
    )?;
    // Otherwise unmounting `at` would also unmount the file systems below `source`.
    Ok(mount(
        none,
        at,
        none,
        MsFlags::MS_SLAVE | MsFlags::MS_REC,
        none,
    )?)
}

/// Unmounts all volumes in `dir`, for use while swarmd is not running. Deletes no data.
///
/// # Errors
/// Fails if the directory cannot be read or an unmount fails.
pub fn unmount_all(dir: &Path) -> io::Result<()> {
    let entries = match std::fs::read_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        entries => entries?,
    };
    for entry in entries {
        unmount(&entry?.path().join(DATA))?;
    }
    Ok(())
}

pub(super) fn unmount(path: &Path) -> io::Result<()> {
    // Unmount repeatedly, since mounts can be stacked. If one remained, deleting the directory
    // would delete the files of the mounted file system.
    while is_mounted(path)? {
        umount2(path, MntFlags::MNT_DETACH)?;
    }
    Ok(())
}

pub(super) fn is_mounted(path: &Path) -> io::Result<bool> {
    let points = mount_points(path)?;
    Ok(real_path(path).is_some_and(|path| points.contains(&path)))
}

/// Resolves symlinks in the parents of `path`. A symlink at `path` itself is not followed, because
/// its target does not belong to the volume.
fn real_path(path: &Path) -> Option<PathBuf> {
    Some(path.parent()?.canonicalize().ok()?.join(path.file_name()?))
}

/// Returns the mount points at and below `path`.
pub(super) fn mount_points(path: &Path) -> io::Result<Vec<PathBuf>> {
    let Some(path) = real_path(path) else {
        return Ok(Vec::new());
    };
    let table = std::fs::read("/proc/self/mountinfo")?;
    let points = swarm_sys::mount_table::parse(&table).map(|mount| mount.point);
    Ok(points.filter(|point| point.starts_with(&path)).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with(options: &[(&str, &str)]) -> Result<Option<Options>, ContainerError> {
        let options = options
            .iter()
            .map(|(key, value)| ((*key).to_owned(), (*value).to_owned()));
        Options::parse(&Volume {
            name: "v1".to_owned(),
            options: options.collect(),
            ..Volume::default()
        })
    }

    #[test]
    fn volume_options_are_parsed_like_mount_options() {
        assert_eq!(with(&[]), Ok(None));
        let bind = with(&[("type", "none"), ("device", "/srv"), ("o", "bind,ro")])
            .unwrap()
            .unwrap();
        assert_eq!(bind.flags, MsFlags::MS_BIND | MsFlags::MS_RDONLY);
        let tmpfs = with(&[
            ("type", "tmpfs"),
            ("device", "tmpfs"),
            ("o", "size=100m,uid=1000"),
        ])
        .unwrap()
        .unwrap();
        assert_eq!(
            (tmpfs.flags, tmpfs.data.as_str()),
            (MsFlags::empty(), "size=100m,uid=1000")
        );
        for bad in [&[("size", "1")][..], &[("type", "nfs")]] {
            assert!(with(bad).is_err(), "{bad:?}");
        }
    }
}
