//! Volumes of this node: directories that outlive containers.
//!
//! The record file in a volume's directory is the source of truth, so that the volume's identity
//! stays with its data. The index holds a second copy of each record, from which a volume is known
//! to be missing when its directory has vanished.
//!
//! Each volume has a lock, which is held across calls that may never return: mounts, DNS look-ups
//! and requests to plugins. The node-wide `recording` lock covers only writes to the node's own
//! disk, and is taken second. Only [`super::volume_removal`] removes volumes.

mod creation;
mod directory;
mod for_tasks;
mod import;
mod last_use;
mod lineage;
mod migrations;
mod mount;
mod plugins;
mod promotion;
mod rehearsal;
mod remote;
mod removal;
mod report;
mod roles;
mod rules;
mod sizes;
mod staging;
mod standby;
#[cfg(test)]
mod tests;
mod threads;
mod tombstones;
pub(crate) mod usage;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use futures::executor::block_on;
use parking_lot::Mutex;
use swarm_proto::ContainerId;
use swarm_proto::v1::{Volume, VolumeOwnership, VolumeRole};
use swarm_sys::locks::Locks;
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;

use self::directory::VolumeDir;
pub use self::mount::unmount_all;
use self::plugins::Plugins;
pub(crate) use self::plugins::{PluginVolume, Status};
pub use self::promotion::Promoted;
pub(crate) use self::rules::{LOCAL, in_use, is_plain, is_prunable, retained_for};
pub use self::standby::{Ending, StandbyLease};
use self::tombstones::Tombstones;
use crate::error::ContainerError;
use crate::store::RecordStore;

/// Directory of the staged copies. It cannot clash with a volume, because no volume name starts
/// with a dot.
const STAGED: &str = ".staged";
/// Name prefix of a directory whose files are being deleted.
const REMOVED: &str = ".removed-";

type Result<T> = std::result::Result<T, ContainerError>;

/// The containers that use each volume, by volume name.
pub(crate) type Users = BTreeMap<String, BTreeSet<ContainerId>>;

/// A record store with the records that it held when it was opened.
type Opened = (RecordStore<Volume>, Vec<Volume>);

/// A volume in a listing.
pub(crate) struct Listed {
    pub volume: Volume,
    /// The volume's directory has vanished, and `volume` is its last known record.
    pub missing: bool,
}

/// All volumes of this node.
pub(crate) struct Volumes {
    dir: PathBuf,
    index_store: RecordStore<Volume>,
    /// The last known record of each volume, by name.
    index: Mutex<BTreeMap<String, Volume>>,
    tombstones: Tombstones,
    pub plugins: Plugins,
    /// The containers that have acquired each volume and not released it yet.
    taken: Mutex<Users>,
    /// The volumes of the containers that are being created.
    wanted: Mutex<Users>,
    /// The users in `taken` that acquired their volumes from an earlier process.
    adopted: Mutex<BTreeSet<ContainerId>>,
    /// The users in `taken` that are backups.
    backups: Mutex<BTreeSet<ContainerId>>,
    /// The users in `taken` whose containers are known not to run.
    stopped: Mutex<BTreeSet<ContainerId>>,
    /// The names that this process has staged since the node last left a swarm.
    receiving: Mutex<BTreeSet<String>>,
    /// Revokes the last lease on each standby copy, by volume ID.
    leases: Mutex<BTreeMap<String, CancellationToken>>,
    /// Serialises the creation, mounting, unmounting and removal of each volume.
    locks: Locks,
    /// Serialises changes to records and directory names.
    recording: Arc<tokio::sync::Mutex<()>>,
    /// The last measured size of each volume, in bytes.
    sizes: Mutex<BTreeMap<String, u64>>,
    /// The volumes to measure next. `size_wanted` wakes the loop that does so.
    unmeasured: Mutex<BTreeSet<String>>,
    size_wanted: Notify,
    /// Allows one measurement of each volume at a time.
    measuring: Locks,
    /// Notified when the report may have changed.
    changed: watch::Sender<()>,
    /// Notified when the [`Volume::restriction`] of a volume changes.
    pub restrictions_changed: Notify,
}

impl Volumes {
    /// Opens the volumes in `dir`, and gives an identity to each one that has none.
    pub async fn open(
        dir: PathBuf,
        plugin_dir: PathBuf,
        (index_store, indexed): Opened,
        (tombstone_store, removed): Opened,
    ) -> Result<Arc<Self>> {
        let index = indexed.into_iter().map(|one| (one.name.clone(), one));
        let volumes = Arc::new(Self {
            dir,
            index_store,
            index: Mutex::new(index.collect()),
            tombstones: Tombstones::new(tombstone_store, removed),
            plugins: Plugins::new(plugin_dir),
            taken: Mutex::default(),
            wanted: Mutex::default(),
            adopted: Mutex::default(),
            backups: Mutex::default(),
            stopped: Mutex::default(),
            receiving: Mutex::default(),
            leases: Mutex::default(),
            locks: Locks::default(),
            recording: Arc::default(),
            sizes: Mutex::default(),
            unmeasured: Mutex::default(),
            size_wanted: Notify::new(),
            measuring: Locks::default(),
            changed: watch::Sender::new(()),
            restrictions_changed: Notify::new(),
        });
        let loaded = volumes.change(|volumes| {
            let mut names: BTreeSet<String> = volumes.index.lock().keys().cloned().collect();
            names.extend(directory::names(&volumes.dir));
            names.retain(|name| rules::check_name(name).is_ok());
            for name in names {
                if let Err(error) = volumes.load(&name) {
                    tracing::error!(volume = %name, %error, "cannot load a volume");
                }
                volumes.measure_soon(&name);
            }
            Ok(())
        });
        loaded.await?;
        Ok(volumes)
    }

    /// Reconciles a volume's record file with its index entry at start-up.
    fn load(&self, name: &str) -> Result<()> {
        let dir = self.directory(name);
        match (dir.read(), self.last_known(name)) {
            (Ok(Some(volume)), Some(indexed))
                if let Some(owned) = migrations::with_indexed_owners(&volume, &indexed) =>
            {
                self.record(&owned)
            }
            (Ok(Some(volume)), _) => {
                self.update_index(&volume);
                Ok(())
            }
            (Ok(None), Some(indexed)) if dir.has_data() => self.record(&rules::renewed(indexed)),
            // A crash has interrupted the volume's removal or renaming.
            (Ok(None), Some(indexed))
                if indexed.role() == VolumeRole::Superseded
                    || self.tombstones.ids().contains(&indexed.id()) =>
            {
                self.remove_from_index(name);
                Ok(())
            }
            (Ok(None), Some(_)) => {
                tracing::warn!(volume = %name, "the directory of a volume is missing");
                Ok(())
            }
            (Ok(None), None) => Ok(()),
            (Err(error), Some(indexed))
                if error.kind() == io::ErrorKind::InvalidData && !indexed.identity.is_empty() =>
            {
                self.record(&indexed)
            }
            (Err(error), _) => Err(cannot("get", name, error)),
        }
    }

    /// Returns the path at which containers find a volume's data once it is acquired.
    pub fn path(&self, name: &str) -> PathBuf {
        self.directory(name).data()
    }

    /// Returns the name of the volume that contains `path`.
    pub fn name_at<'a>(&self, path: &'a Path) -> Option<&'a str> {
        path.strip_prefix(&self.dir).ok()?.iter().next()?.to_str()
    }

    /// Returns a volume's record. Reads it from disk, so a vanished directory is noticed at once.
    ///
    /// # Errors
    /// Fails with `NotFound` if the volume does not exist or is missing.
    pub fn get(&self, name: &str) -> Result<Volume> {
        let found = self.read(name)?;
        if found.is_none() && self.last_known(name).is_some() {
            self.changed.send_replace(());
        }
        found.ok_or_else(|| rules::no_such_volume(name))
    }

    /// Like [`Self::get`], but also finds a missing volume.
    pub fn find(&self, name: &str) -> Result<Listed> {
        let (volume, missing) = match self.read(name) {
            Ok(Some(volume)) => (Some(volume), false),
            Ok(None) => (self.last_known(name), true),
            // An I/O error does not mean that the data is gone.
            Err(error) => (Some(self.last_known(name).ok_or(error)?), false),
        };
        let volume = volume.ok_or_else(|| rules::no_such_volume(name))?;
        Ok(Listed { volume, missing })
    }

    /// Lists all volumes, including missing ones, sorted by name.
    pub fn list(&self) -> Vec<Listed> {
        let mut names: BTreeSet<String> = self.index.lock().keys().cloned().collect();
        names.extend(directory::names(&self.dir));
        let found = names.iter().filter_map(|name| self.find(name).ok());
        found.collect()
    }

    /// Returns the records of the volumes whose data is present.
    pub fn present(&self) -> Vec<Volume> {
        let all = self.list().into_iter();
        let present = all.filter(|one| !one.missing && !one.volume.identity.is_empty());
        present.map(|one| one.volume).collect()
    }

    /// Returns the last known records of all volumes, without reading the disk.
    pub fn all(&self) -> Vec<Volume> {
        self.index.lock().values().cloned().collect()
    }

    /// Replaces the ownership of a volume with the result of `decide`.
    pub async fn set_ownership(
        self: &Arc<Self>,
        name: &str,
        decide: impl FnOnce(&Volume) -> Option<VolumeOwnership>,
    ) -> Result<()> {
        let turn = self.recording.clone().lock_owned().await;
        let mut volume = self.get(name)?;
        let ownership = decide(&volume);
        if ownership == volume.ownership {
            return Ok(());
        }
        volume.ownership = ownership;
        self.change_holding(turn, move |volumes| volumes.record(&volume))
            .await
    }

    fn directory(&self, name: &str) -> VolumeDir {
        VolumeDir::new(&self.dir, name)
    }

    fn staging_directory(&self, name: &str) -> VolumeDir {
        VolumeDir::new(&self.dir.join(STAGED), name)
    }

    /// Returns an unused path for a directory that is to be deleted, at the latest at the next start.
    pub fn trash_path(&self) -> PathBuf {
        self.dir
            .join(format!("{REMOVED}{}", swarm_proto::id::random_id()))
    }

    fn read(&self, name: &str) -> Result<Option<Volume>> {
        if rules::check_name(name).is_err() {
            return Ok(None);
        }
        let read = self.directory(name).read();
        read.map_err(|error| cannot("get", name, error))
    }

    fn last_known(&self, name: &str) -> Option<Volume> {
        self.index.lock().get(name).cloned()
    }

    /// Schedules a measurement of the volume's size.
    fn measure_soon(&self, name: &str) {
        self.unmeasured.lock().insert(name.to_owned());
        self.size_wanted.notify_one();
    }

    /// Runs `work` on a blocking thread under the `recording` lock. Once started, it completes even
    /// if the caller is cancelled.
    async fn change<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Self) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let turn = self.recording.clone().lock_owned().await;
        self.change_holding(turn, work).await
    }

    async fn change_holding<T: Send + 'static>(
        self: &Arc<Self>,
        turn: tokio::sync::OwnedMutexGuard<()>,
        work: impl FnOnce(&Self) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let volumes = self.clone();
        let done = tokio::task::spawn_blocking(move || {
            let _turn = turn;
            work(&volumes)
        });
        done.await
            .map_err(|error| ContainerError::failed(error.to_string()))?
    }

    /// Writes a volume's record durably. Call it within [`Self::change`].
    fn record(&self, volume: &Volume) -> Result<()> {
        let written = self.directory(&volume.name).write(volume);
        written
            .map_err(|error| cannot("cannot write the record of volume", &volume.name, error))?;
        self.update_index(volume);
        Ok(())
    }

    /// Copies a record to the index. A failed write is repeated at the next start.
    fn update_index(&self, volume: &Volume) {
        let entry = Volume {
            last_used_at: None,
            ..volume.clone()
        };
        let old = self.index.lock().insert(entry.name.clone(), entry.clone());
        if old.as_ref() == Some(&entry) {
            return;
        }
        if let Err(error) = block_on(self.index_store.write(&entry.name, &entry)) {
            tracing::warn!(volume = %entry.name, %error, "cannot update the index of volumes");
        }
        if old.and_then(|old| old.restriction()) != entry.restriction() {
            self.restrictions_changed.notify_one();
        }
        self.changed.send_replace(());
    }

    /// Removes the index entry of a name that no longer has a directory.
    fn remove_from_index(&self, name: &str) {
        if let Err(error) = block_on(self.index_store.remove(name)) {
            tracing::warn!(volume = %name, %error, "cannot update the index of volumes");
        }
        self.sizes.lock().remove(name);
        let old = self.index.lock().remove(name);
        if old.is_some_and(|old| old.restriction().is_some()) {
            self.restrictions_changed.notify_one();
        }
        self.changed.send_replace(());
    }
}

fn cannot(what: &str, name: &str, error: impl Display) -> ContainerError {
    ContainerError::failed(format!("{what} {name}: {error}"))
}
