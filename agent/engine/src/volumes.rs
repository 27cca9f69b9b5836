//! Volumes of this node: directories that outlive containers.
//!
//! A volume with options is a mount (a disk, NFS or another directory). It is mounted when its
//! first container starts and unmounted when the last one stops. Only [`super::volume_removal`]
//! removes volumes.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::ToSocketAddrs as _;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{DirBuilderExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use nix::mount::{MntFlags, MsFlags, mount, umount2};
use parking_lot::Mutex;
use rand::Rng as _;
use swarm_proto::ContainerId;
use swarm_proto::id::{docker_id, random_id};
use swarm_proto::v1::{Volume, VolumeOwnership};
use swarm_sys::tree;
use tokio::sync::Notify;

use crate::error::ContainerError;
use crate::store::RecordStore;

/// The only driver.
pub(crate) const LOCAL: &str = "local";
/// Label of anonymous volumes, which `docker volume prune` looks for.
const ANONYMOUS: &str = "com.docker.volume.anonymous";
/// Maximum length of a volume name, which is also a directory name.
const NAME_MAX: usize = 255;
/// Name prefix of a removed volume's directory while its files are being deleted. It cannot clash
/// with a volume, because no volume name starts with a dot.
const REMOVED: &str = ".removed-";

/// The containers that use each volume, by volume name.
pub(crate) type Users = BTreeMap<String, BTreeSet<ContainerId>>;

/// All volumes of this node.
pub(crate) struct Volumes {
    dir: PathBuf,
    store: RecordStore<Volume>,
    known: Mutex<BTreeMap<String, Volume>>,
    /// The containers that have acquired each volume and not released it yet.
    taken: Mutex<Users>,
    /// Serialises mounting, unmounting and removal.
    mounting: tokio::sync::Mutex<()>,
    /// Serialises record writes, so that concurrent requests create a volume only once.
    recording: tokio::sync::Mutex<()>,
    /// Notified when the [`Volume::restriction`] of a volume changes.
    pub restrictions_changed: Notify,
}

impl Volumes {
    /// Creates the volume store from the loaded records. `dir` holds the volumes' data.
    pub fn new(dir: PathBuf, store: RecordStore<Volume>, records: Vec<Volume>) -> Self {
        let known = records.into_iter().map(|one| (one.name.clone(), one));
        Self {
            dir,
            store,
            known: Mutex::new(known.collect()),
            taken: Mutex::default(),
            mounting: tokio::sync::Mutex::default(),
            recording: tokio::sync::Mutex::default(),
            restrictions_changed: Notify::new(),
        }
    }

    /// Returns the path of a volume's data.
    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.join(name).join("_data")
    }

    pub fn all(&self) -> Vec<Volume> {
        self.known.lock().values().cloned().collect()
    }

    pub fn get(&self, name: &str) -> Result<Volume, ContainerError> {
        let found = self.known.lock().get(name).cloned();
        found.ok_or_else(|| ContainerError::not_found(format!("get {name}: no such volume")))
    }

    /// Creates the volume unless it exists, generating a name if it has none. Returns the volume
    /// and whether it was created.
    pub async fn ensure(&self, mut volume: Volume) -> Result<(Volume, bool), ContainerError> {
        if volume.driver.is_empty() {
            LOCAL.clone_into(&mut volume.driver);
        }
        if volume.driver != LOCAL {
            let text = format!(
                "error looking up volume plugin {}: plugin \"{}\" not found",
                volume.driver, volume.driver
            );
            return Err(ContainerError::not_found(text));
        }
        if volume.name.is_empty() {
            volume.name = hex::encode(rand::rng().random::<[u8; 32]>());
            volume.labels.insert(ANONYMOUS.to_owned(), String::new());
        }
        check_name(&volume.name)?;
        Options::parse(&volume)?;
        let _recording = self.recording.lock().await;
        let known = self.known.lock().get(&volume.name).cloned();
        if let Some(known) = known {
            return Ok((known, false));
        }
        volume.created_at = Some(SystemTime::now().into());
        let path = self.path(&volume.name);
        let made = blocking(move || {
            std::fs::DirBuilder::new()
                .recursive(true)
                .mode(0o711)
                .create(path.parent().unwrap_or(&path))?;
            std::fs::DirBuilder::new().recursive(true).create(&path)?;
            // Override the umask: containers may run as users other than root.
            std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o755))
        });
        made.await
            .map_err(|error| cannot("create", &volume.name, &error))?;
        self.record(&volume).await?;
        Ok((volume, true))
    }

    /// Replaces the ownership of a volume with the result of `decide`. The caller must prevent the
    /// volume's removal meanwhile.
    pub async fn set_ownership(
        &self,
        name: &str,
        decide: impl FnOnce(&Volume) -> Option<VolumeOwnership>,
    ) -> Result<(), ContainerError> {
        let _recording = self.recording.lock().await;
        let volume = self.get(name)?;
        let ownership = decide(&volume);
        if ownership == volume.ownership {
            return Ok(());
        }
        self.record(&Volume {
            ownership,
            ..volume
        })
        .await
    }

    async fn record(&self, volume: &Volume) -> Result<(), ContainerError> {
        self.store.write(&volume.name, volume).await?;
        let old = (self.known.lock()).insert(volume.name.clone(), volume.clone());
        if old.and_then(|old| old.restriction()) != volume.restriction() {
            self.restrictions_changed.notify_one();
        }
        Ok(())
    }

    /// Returns the name of the volume that contains `path`.
    pub fn name_at<'a>(&self, path: &'a Path) -> Option<&'a str> {
        path.strip_prefix(&self.dir).ok()?.iter().next()?.to_str()
    }

    /// Returns, for each volume, the containers that have called [`Self::acquire`] and not released
    /// it.
    pub fn taken(&self) -> Users {
        self.taken.lock().clone()
    }

    /// Deletes a volume's record and renames its directory, which the caller must then delete. The
    /// rename ensures that a crash never leaves a partly deleted volume.
    ///
    /// # Errors
    /// Fails if a container has acquired the volume or another file system is mounted inside it.
    pub(super) async fn detach(&self, name: &str) -> Result<PathBuf, ContainerError> {
        let _mounting = self.mounting.lock().await;
        if let Some(users) = self.taken.lock().get(name) {
            return Err(in_use(name, users));
        }
        let (data, dir) = (self.path(name), self.dir.join(name));
        let removed = self.dir.join(format!("{REMOVED}{}", random_id()));
        let target = removed.clone();
        let detached = blocking(move || {
            unmount(&data)?;
            if let Some(point) = mount_points(&dir)?.into_iter().next() {
                return Ok(Some(point));
            }
            match std::fs::rename(&dir, &target) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
                _ => Ok(None),
            }
        });
        let mounted = detached.await;
        if let Some(point) = mounted.map_err(|error| cannot("remove", name, &error))? {
            return Err(ContainerError::conflict(format!(
                "remove {name}: volume is in use - a file system is mounted at {}; unmount it first",
                point.display()
            )));
        }
        if let Err(error) = self.store.remove(name).await {
            let dir = self.dir.join(name);
            let _ = blocking(move || std::fs::rename(removed, dir)).await;
            return Err(error);
        }
        let old = self.known.lock().remove(name);
        if old.is_some_and(|old| old.restriction().is_some()) {
            self.restrictions_changed.notify_one();
        }
        Ok(removed)
    }

    /// Returns the directories of removed volumes that an earlier process did not finish deleting.
    pub(super) fn leftovers(&self) -> Vec<PathBuf> {
        let entries = std::fs::read_dir(&self.dir).into_iter().flatten().flatten();
        let removed =
            entries.filter(|entry| entry.file_name().as_bytes().starts_with(REMOVED.as_bytes()));
        removed.map(|entry| entry.path()).collect()
    }

    /// Mounts the volume for a container if necessary, and returns its path. Recreates a directory
    /// that was deleted manually.
    pub async fn acquire(
        &self,
        name: &str,
        container: &ContainerId,
    ) -> Result<PathBuf, ContainerError> {
        let volume = self.get(name)?;
        let options = Options::parse(&volume)?;
        let path = self.path(name);
        let _mounting = self.mounting.lock().await;
        let there = path.clone();
        let made = blocking(move || {
            std::fs::create_dir_all(&there)?;
            match options {
                Some(options) if !is_mounted(&there)? => options.mount(&there),
                _ => Ok(()),
            }
        });
        made.await.map_err(|error| {
            ContainerError::failed(format!(
                "error while mounting volume '{}': {error}",
                path.display()
            ))
        })?;
        let mut taken = self.taken.lock();
        let users = taken.entry(name.to_owned()).or_default();
        users.insert(container.clone());
        Ok(path)
    }

    /// Releases a container's volumes and unmounts those that are now unused. A failed unmount is
    /// retried when the next container that uses the volume stops.
    pub async fn release(&self, container: &ContainerId) {
        let _mounting = self.mounting.lock().await;
        let mut unused = Vec::new();
        self.taken.lock().retain(|name, users| {
            if users.remove(container) && users.is_empty() {
                unused.push(name.clone());
            }
            !users.is_empty()
        });
        for name in unused {
            let options = self.get(&name).map(|volume| !volume.options.is_empty());
            if !matches!(options, Ok(true)) {
                continue;
            }
            let path = self.path(&name);
            if let Err(error) = blocking(move || unmount(&path)).await {
                tracing::warn!(volume = %name, %error, "cannot unmount a volume");
            }
        }
    }

    /// Returns the size of a volume in bytes.
    pub async fn size(&self, name: &str) -> Result<u64, ContainerError> {
        self.get(name)?;
        let path = self.path(name);
        let size = blocking(move || tree::size(&path)).await;
        size.map_err(|error| cannot("get the size of volume", name, &error))
    }
}

/// Returns Docker's "volume is in use" error, which lists the containers that use the volume.
pub(super) fn in_use(name: &str, users: &BTreeSet<ContainerId>) -> ContainerError {
    let users: Vec<String> = users.iter().map(|id| docker_id(id)).collect();
    ContainerError::conflict(format!(
        "remove {name}: volume is in use - [{}]",
        users.join(", ")
    ))
}

fn cannot(what: &str, name: &str, error: &io::Error) -> ContainerError {
    ContainerError::failed(format!("{what} {name}: {error}"))
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    tokio::task::spawn_blocking(work)
        .await
        .map_err(io::Error::other)?
}

fn check_name(name: &str) -> Result<(), ContainerError> {
    if name.len() == 1 {
        return Err(ContainerError::invalid(format!(
            "create {name}: volume name is too short, names should be at least two alphanumeric characters"
        )));
    }
    let allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"_.-".contains(&byte);
    let begins = name
        .bytes()
        .next()
        .is_some_and(|byte| byte.is_ascii_alphanumeric());
    if !begins || !name.bytes().all(allowed) {
        return Err(ContainerError::invalid(format!(
            "create {name}: {name:?} includes invalid characters for a local volume name, only \"[a-zA-Z0-9][a-zA-Z0-9_.-]\" are allowed. If you intended to pass a host directory, use absolute path"
        )));
    }
    if name.len() > NAME_MAX {
        let text = format!(
            "create {name}: the volume name is too long: at most {NAME_MAX} characters are allowed"
        );
        return Err(ContainerError::invalid(text));
    }
    Ok(())
}

/// A volume's mount options, as for mount(8).
#[derive(Debug, PartialEq)]
struct Options {
    kind: String,
    device: String,
    flags: MsFlags,
    /// Options specific to the file system.
    data: String,
}

impl Options {
    /// Parses the options. Returns `None` for a plain directory.
    fn parse(volume: &Volume) -> Result<Option<Self>, ContainerError> {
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
        for word in value("o").split(',').filter(|word| !word.is_empty()) {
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

    fn mount(&self, at: &Path) -> io::Result<()> {
        let data = match self.kind.starts_with("nfs") || self.kind == "cifs" {
            true => with_address(&self.data)?,
            false => self.data.clone(),
        };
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

/// Resolves "addr=nas.example" to an IP address, because the kernel does not resolve names.
fn with_address(data: &str) -> io::Result<String> {
    let words = data
        .split(',')
        .map(|word| match word.strip_prefix("addr=") {
            Some(host) => {
                let found = (host, 0).to_socket_addrs()?.next();
                let found = found.ok_or_else(|| {
                    io::Error::other(format!("cannot resolve host {host}: no IP address found"))
                })?;
                Ok(format!("addr={}", found.ip()))
            }
            None => Ok(word.to_owned()),
        });
    Ok(words.collect::<io::Result<Vec<_>>>()?.join(","))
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
        unmount(&entry?.path().join("_data"))?;
    }
    Ok(())
}

fn unmount(path: &Path) -> io::Result<()> {
    // Unmount repeatedly, since mounts can be stacked. If one remained, deleting the directory
    // would delete the files of the mounted file system.
    while is_mounted(path)? {
        umount2(path, MntFlags::MNT_DETACH)?;
    }
    Ok(())
}

fn is_mounted(path: &Path) -> io::Result<bool> {
    let points = mount_points(path)?;
    Ok(real_path(path).is_some_and(|path| points.contains(&path)))
}

/// Resolves symlinks in the parents of `path`. A symlink at `path` itself is not followed, because
/// its target does not belong to the volume.
fn real_path(path: &Path) -> Option<PathBuf> {
    Some(path.parent()?.canonicalize().ok()?.join(path.file_name()?))
}

/// Returns the mount points at and below `path`.
fn mount_points(path: &Path) -> io::Result<Vec<PathBuf>> {
    let Some(path) = real_path(path) else {
        return Ok(Vec::new());
    };
    let table = std::fs::read("/proc/self/mountinfo")?;
    let table = String::from_utf8_lossy(&table);
    let points = table.lines().filter_map(|line| line.split(' ').nth(4));
    // The kernel escapes a space as \040. Volume names have none, but parent directories may.
    let points =
        points.map(|point| PathBuf::from(point.replace("\\040", " ").replace("\\134", "\\")));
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

    #[test]
    fn volume_names_must_be_valid_directory_names() {
        for good in ["v1", "a.b-c_d", "0x"] {
            assert_eq!(check_name(good), Ok(()));
        }
        for bad in ["a", "..", "-a", "a/b", "a b", "é1"] {
            assert!(check_name(bad).is_err(), "{bad}");
        }
        assert!(check_name(&"a".repeat(256)).is_err());
    }
}
