//! Staged copies: volumes that this node is receiving from a move, a backup or an import.
//!
//! A staged copy is a complete volume directory below `.staged`, so one rename promotes it.

use std::io;
use std::sync::Arc;

use swarm_proto::v1::{Volume, VolumeRole};
use swarm_sys::deletion;

use super::directory::{self, VolumeDir, existing};
use super::rules::{self, LOCAL};
use super::{Result, STAGED, Volumes, cannot, lineage};
use crate::copies::Staged;
use crate::copies::records::{self, Aside};
use crate::error::ContainerError;

impl Volumes {
    /// Creates the staged copy of `volume`, or replaces the record of the existing one. A volume
    /// without an identity gets a new one. The copy begins with the data of the volume's standby, if
    /// this node has that.
    pub async fn stage(self: &Arc<Self>, volume: Volume) -> Result<Staged> {
        self.stage_if(volume, Self::check_vacant).await
    }

    /// Like [`Self::stage`], for data that is to replace that of the volume of the same name.
    pub async fn stage_replacement(self: &Arc<Self>, volume: Volume) -> Result<Staged> {
        let check = |volumes: &Self, name: &str| volumes.replaceable(name).map(drop);
        self.stage_if(volume, check).await
    }

    async fn stage_if(
        self: &Arc<Self>,
        mut volume: Volume,
        check: fn(&Self, &str) -> Result<()>,
    ) -> Result<Staged> {
        rules::check_name(&volume.name)?;
        if volume.identity.is_empty() {
            volume = rules::renewed(volume);
        }
        if volume.driver.is_empty() {
            LOCAL.clone_into(&mut volume.driver);
        }
        volume.set_role(VolumeRole::Active);
        volume.moved_to.clear();
        volume.origin = None;
        let turn = self.standby_turn(&volume.id()).await;
        self.change(move |volumes| {
            let (name, _turn) = (&volume.name, turn);
            let failed = |error| cannot("cannot receive volume", name, error);
            check(volumes, name)?;
            volumes.note_rehearsal(&volume)?;
            let dir = volumes.staging_directory(name);
            match dir.read().map_err(failed)? {
                Some(other) if other.identity != volume.identity => {
                    return Err(ContainerError::conflict(format!(
                        "cannot receive volume {name}: this node is already receiving another volume of that name"
                    )));
                }
                Some(_) => {}
                None => {
                    volumes.delete(&dir).map_err(failed)?;
                    dir.create().map_err(failed)?;
                    volumes.lend_inbox(&volume.id(), &dir).map_err(failed)?;
                }
            }
            std::fs::create_dir_all(dir.scratch()).map_err(failed)?;
            dir.write(&volume).map_err(failed)?;
            volumes.receiving.lock().insert(name.clone());
            Ok(dir.staged(volume))
        })
        .await
    }

    /// Returns all staged copies.
    pub fn staged(&self) -> Vec<Staged> {
        let names = directory::names(&self.dir.join(STAGED));
        let dirs = names.map(|name| self.staging_directory(&name));
        let all = dirs.filter_map(|dir| Some(dir.staged(dir.read().ok()??)));
        all.collect()
    }

    /// Turns a staged copy into a volume.
    pub async fn promote(self: &Arc<Self>, name: &str) -> Result<()> {
        rules::check_name(name)?;
        let name = name.to_owned();
        self.change(move |volumes| {
            let failed = |error| cannot("cannot activate the received volume", &name, error);
            let (from, to) = (volumes.staging_directory(&name), volumes.directory(&name));
            let volume = from.read().map_err(failed)?;
            let volume = volume.ok_or_else(|| rules::no_such_volume(&name))?;
            volumes.check_vacant(&name)?;
            volumes.rename_superseded(&name, Some(&volume))?;
            from.rename(to.path()).map_err(failed)?;
            volumes.receiving.lock().remove(&name);
            volumes.tombstones.remove(&volume.id());
            volumes.update_index(&volume);
            volumes.changed.send_replace(());
            volumes.measure_soon(&name);
            deletion::start(vec![to.scratch()]);
            Ok(())
        })
        .await
    }

    /// Turns a complete staged copy into a superseded one with another name, and returns that name.
    pub async fn keep(self: &Arc<Self>, name: &str) -> Result<String> {
        rules::check_name(name)?;
        let name = name.to_owned();
        self.change(move |volumes| {
            let failed = |error| cannot("cannot keep the received volume", &name, error);
            let from = volumes.staging_directory(&name);
            let staged = from.read().map_err(failed)?;
            let staged = staged.ok_or_else(|| rules::no_such_volume(&name))?;
            let is_free = |name: &str| volumes.is_unused_name(name);
            let volume = records::unclaimed(&staged, rules::random_hex(), is_free);
            let to = volumes.directory(&volume.name);
            from.write(&volume).map_err(failed)?;
            from.rename(to.path()).map_err(failed)?;
            volumes.receiving.lock().remove(&name);
            volumes.update_index(&volume);
            volumes.changed.send_replace(());
            volumes.measure_soon(&volume.name);
            deletion::start(vec![to.scratch()]);
            Ok(volume.name)
        })
        .await
    }

    /// Exchanges a volume's data with that of its staged replacement, which becomes a superseded
    /// volume. It does so before the exchange, so a crash at any point loses neither version.
    pub async fn replace_data(self: &Arc<Self>, name: &str) -> Result<Volume> {
        self.replace_data_with(name, |_| Ok(())).await
    }

    /// Like [`Self::replace_data`]. `update` may change the volume's record, or refuse; nothing can
    /// start to use the volume between that call and the exchange.
    pub(super) async fn replace_data_with(
        self: &Arc<Self>,
        name: &str,
        update: impl FnOnce(&mut Volume) -> Result<()> + Send + 'static,
    ) -> Result<Volume> {
        let name = name.to_owned();
        self.change(move |volumes| {
            let failed = |error| cannot("cannot replace the data of volume", &name, error);
            let before = volumes.replaceable(&name)?;
            let mut volume = before.clone();
            update(&mut volume)?;
            let staged = volumes.staging_directory(&name);
            lineage::inherit(
                &mut volume,
                staged.read().map_err(failed)?.unwrap_or_default(),
            );
            // A repeated import replaces data that nothing has used.
            let is_outdated = !before.imported_from.is_empty() && before.last_used_at.is_none();
            let former = volumes.kept_aside(&before, replaced(is_outdated));
            let (kept, own) = (volumes.directory(&former.name), volumes.directory(&name));
            // No crash may leave a rehearsal's mark on real data.
            if before.rehearsal && !volume.rehearsal {
                volumes.record(&Volume {
                    rehearsal: false,
                    ..before.clone()
                })?;
            }
            let exchanged = staged
                .write(&former)
                .and_then(|()| staged.rename(kept.path()))
                .and_then(|()| own.exchange_data(&kept));
            if let Err(error) = exchanged {
                // `kept` still has the replacement, which must not pass for the former data.
                volumes.delete(&kept).map_err(failed)?;
                if before.rehearsal {
                    volumes.record(&before)?;
                }
                volumes.changed.send_replace(());
                return Err(failed(error));
            }
            volumes.receiving.lock().remove(&name);
            volumes.update_index(&former);
            deletion::start(vec![kept.scratch()]);
            own.sync().and_then(|()| kept.sync()).map_err(failed)?;
            volumes.measure_soon(&name);
            volumes.measure_soon(&former.name);
            // The data is in place, so the replacement has succeeded even if this fails.
            if volume != before
                && let Err(error) = volumes.record(&volume)
            {
                tracing::warn!(volume = name, %error, "cannot record the origin of a volume");
            }
            Ok(volume)
        })
        .await
    }

    /// Deletes a staged copy, if there is one.
    pub async fn discard(self: &Arc<Self>, name: &str) -> Result<()> {
        rules::check_name(name)?;
        let name = name.to_owned();
        self.change(move |volumes| volumes.delete_staged(&name))
            .await
    }

    /// Deletes a staged copy if it is abandoned. Returns whether there was such a copy.
    pub async fn discard_abandoned(self: &Arc<Self>, name: &str) -> Result<bool> {
        let name = name.to_owned();
        self.change(move |volumes| {
            if volumes.is_abandoned(&name) {
                volumes.delete_staged(&name).map(|()| true)
            } else {
                Ok(false)
            }
        })
        .await
    }

    pub(super) fn delete_staged(&self, name: &str) -> Result<()> {
        self.receiving.lock().remove(name);
        let deleted = self.delete(&self.staging_directory(name));
        // Tasks wait for as long as a copy of their volume is staged.
        self.changed.send_replace(());
        deleted.map_err(|error| cannot("cannot delete the received copy of", name, error))
    }

    /// Whether a staged copy of this name is left from an earlier process or membership.
    pub fn is_abandoned(&self, name: &str) -> bool {
        rules::check_name(name).is_ok()
            && self.staging_directory(name).path().exists()
            && !self.receiving.lock().contains(name)
    }

    /// Frees the name of a superseded copy by renaming it to `NAME.superseded-GENERATION`. Does
    /// nothing if the node has no superseded copy of that name.
    pub async fn set_aside(self: &Arc<Self>, name: &str) -> Result<()> {
        let name = name.to_owned();
        self.change(move |volumes| volumes.rename_superseded(&name, None))
            .await
    }

    /// `next` is the volume that is about to get the name.
    fn rename_superseded(&self, name: &str, next: Option<&Volume>) -> Result<()> {
        let found = self.read(name)?;
        let Some(old) = found.filter(|one| one.role() == VolumeRole::Superseded) else {
            return Ok(());
        };
        let is_outdated = next.is_some_and(|it| it.identity == old.identity);
        self.rename_aside(&old, replaced(is_outdated)).map(drop)
    }

    /// Keeps a volume as a superseded copy under another name, and returns that.
    pub(super) fn rename_aside(&self, old: &Volume, why: Aside) -> Result<String> {
        let volume = self.kept_aside(old, why);
        self.rename(&old.name, &volume).map(|()| volume.name)
    }

    /// Turns the volume `name` into the superseded copy `volume`, whose name is free or the same.
    pub(super) fn rename(&self, name: &str, volume: &Volume) -> Result<()> {
        // The record changes first: after a crash, the index forgets only a superseded copy's name.
        self.record(&Volume {
            name: name.to_owned(),
            ..volume.clone()
        })?;
        if name == volume.name {
            return Ok(());
        }
        let renamed = self
            .directory(name)
            .rename(self.directory(&volume.name).path());
        renamed.map_err(|error| cannot("cannot rename the superseded volume", name, error))?;
        {
            let mut taken = self.taken.lock();
            if let Some(readers) = taken.remove(name) {
                taken.insert(volume.name.clone(), readers);
            }
        }
        self.update_index(volume);
        self.remove_from_index(name);
        self.measure_soon(&volume.name);
        Ok(())
    }

    pub(super) fn is_unused_name(&self, name: &str) -> bool {
        self.last_known(name).is_none()
            && !self.directory(name).path().exists()
            && !self.staging_directory(name).path().exists()
    }

    fn kept_aside(&self, volume: &Volume, why: Aside) -> Volume {
        let is_free = |name: &str| self.is_unused_name(name);
        records::set_aside(volume, why, rules::random_hex(), is_free)
    }

    /// Returns the record of a volume whose data may be replaced.
    fn replaceable(&self, name: &str) -> Result<Volume> {
        let volume = self.get(name)?;
        let why = if volume.role() != VolumeRole::Active {
            "the volume is being moved; wait for the move, or cancel it"
        } else if !rules::is_plain(&volume) {
            "the volume has driver options or a plugin; restore under another name, and copy the files"
        } else if self.taken.lock().contains_key(name) {
            "the volume is in use; stop its containers, or scale its services to 0"
        } else {
            return Ok(volume);
        };
        Err(ContainerError::conflict(why))
    }

    /// Checks that a received volume can get this name without replacing any data.
    fn check_vacant(&self, name: &str) -> Result<()> {
        let dir = self.directory(name);
        let why = match self.read(name)? {
            Some(volume) if volume.role() == VolumeRole::Superseded => return Ok(()),
            Some(_) => "this node already has a volume of that name".to_owned(),
            None => match dir.remove_remains() {
                Ok(()) => return Ok(()),
                Err(error) => format!("cannot replace {}: {error}", dir.path().display()),
            },
        };
        Err(ContainerError::conflict(format!(
            "cannot receive volume {name}: {why}; remove it first"
        )))
    }

    /// Renames a directory, if it exists, and deletes it in the background.
    pub(super) fn delete(&self, dir: &VolumeDir) -> io::Result<()> {
        let trash = self.trash_path();
        if existing(dir.rename(&trash))?.is_some() {
            deletion::start(vec![trash]);
        }
        Ok(())
    }
}

fn replaced(is_outdated: bool) -> Aside {
    if is_outdated {
        Aside::Outdated
    } else {
        Aside::Replaced
    }
}
