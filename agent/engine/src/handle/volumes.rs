//! The requests of `docker volume`.

use std::collections::BTreeMap;

use swarm_proto::v1::{CopyOrigin, Volume, VolumeRole};
use swarm_proto::volume_record::is_built_in;

use super::{Containers, Result, uncancellable};
use crate::error::ErrorKind;
use crate::view::{Pruned, VolumeView};
use crate::volume_removal::{self, Reason};
use crate::volumes::{Listed, PluginVolume, Status, Users, is_prunable};

impl Containers {
    /// Lists the volumes that this node has a record of, sorted by name. Asks no plugin.
    #[must_use]
    pub fn volumes(&self) -> Vec<VolumeView> {
        let users = volume_removal::users(&self.0);
        let all = self.0.volumes.list().into_iter();
        all.map(|listed| self.volume_view(listed, &users)).collect()
    }

    /// Like [`Self::volumes`], but includes the volumes that only plugins know. Also returns a
    /// warning for each plugin that does not respond.
    pub async fn volumes_with_plugins(&self) -> (Vec<VolumeView>, Vec<String>) {
        let (found, warnings) = self.0.volumes.plugins.list().await;
        let recorded = self.volumes().into_iter();
        let mut all: BTreeMap<String, VolumeView> = recorded
            .map(|view| (view.volume.name.clone(), view))
            .collect();
        for found in found {
            let view = all.entry(found.name.clone());
            let view = view.or_insert_with(|| unrecorded(&found));
            if view.volume.driver == found.driver {
                add_details(view, found);
            }
        }
        (all.into_values().collect(), warnings)
    }

    /// Finds a volume that this node has a record of. Asks no plugin.
    ///
    /// # Errors
    /// Fails if the volume does not exist.
    pub fn volume(&self, name: &str) -> Result<VolumeView> {
        let listed = self.0.volumes.find(name)?;
        Ok(self.volume_view(listed, &volume_removal::users(&self.0)))
    }

    /// Finds a volume, with the details from its plugin. A failure of the plugin is shown in the
    /// volume's status.
    ///
    /// # Errors
    /// Fails if neither this node nor a plugin has the volume.
    pub async fn inspect_volume(&self, name: &str) -> Result<VolumeView> {
        let plugins = &self.0.volumes.plugins;
        let mut view = match self.volume(name) {
            Err(error) if error.kind == ErrorKind::NotFound => {
                unrecorded(&plugins.find(name).await.ok_or(error)?)
            }
            view => view?,
        };
        if is_built_in(&view.volume.driver) {
            return Ok(view);
        }
        let error = match plugins.inspect(&view.volume).await {
            Ok(Some(found)) => {
                add_details(&mut view, found);
                return Ok(view);
            }
            Ok(None) => format!("plugin {} does not have the volume", view.volume.driver),
            Err(error) => error.to_string(),
        };
        view.status.insert("Error".to_owned(), error.into());
        Ok(view)
    }

    /// Returns the names of the volume plugins that respond.
    pub async fn volume_plugins(&self) -> Vec<String> {
        self.0.volumes.plugins.names().await
    }

    /// Creates a volume, or returns the existing volume of that name. An empty name creates an
    /// anonymous volume with a random name.
    ///
    /// # Errors
    /// Fails if the name, the driver or an option is invalid, or the existing volume has another
    /// driver.
    pub async fn create_volume(&self, volume: Volume) -> Result<VolumeView> {
        let shared = self.0.clone();
        let made = uncancellable(async move {
            let (volume, new) = shared.volumes.ensure(volume).await?;
            if new {
                shared.emit_volume_event(&volume.name, "create");
            }
            Ok(volume)
        });
        self.inspect_volume(&made.await?.name).await
    }

    /// Removes a volume and its data. With `force`, neither an unknown name nor an unavailable
    /// plugin is an error. If an interrupted move or restore has left a copy of that name, `force`
    /// deletes that copy and nothing else.
    ///
    /// # Errors
    /// Fails if a container uses the volume or a move needs it.
    pub async fn remove_volume(&self, name: &str, force: bool) -> Result<()> {
        let (shared, name) = (self.0.clone(), name.to_owned());
        uncancellable(async move {
            if force && shared.volumes.discard_abandoned(&name).await? {
                return Ok(());
            }
            match volume_removal::remove(&shared, &name, Reason::Requested { force }).await {
                Err(error) if error.kind == ErrorKind::NotFound => {
                    volume_removal::remove_unrecorded(&shared, &name, force, error).await
                }
                removed => removed,
            }
        })
        .await
    }

    /// Turns a superseded copy into an ordinary volume with a new identity.
    ///
    /// # Errors
    /// Fails if the volume does not exist or is not superseded, or a newer copy is arriving.
    pub async fn revive_volume(&self, name: &str) -> Result<()> {
        self.0.volumes.revive(name).await
    }

    /// Removes the volumes of a rehearsal that the node has left, if any. Renames each one that cannot
    /// be removed, so that no swarm takes it for its data, and returns a warning about it.
    ///
    /// # Errors
    /// Fails if a volume can be neither removed nor renamed.
    pub async fn end_rehearsal(&self) -> Result<Vec<String>> {
        let volumes = &self.0.volumes;
        for Volume { name, identity, .. } in volumes.rehearsed()? {
            // A staged copy may have the name of one of the host's own volumes.
            if volumes
                .find(&name)
                .is_ok_and(|it| it.volume.identity == identity)
                && let Err(error) = self.remove_volume(&name, false).await
            {
                tracing::info!(%error, "cannot remove a volume of the rehearsal");
            }
        }
        let kept = volumes.end_rehearsal().await?.into_iter();
        let warnings = kept.map(|(name, kept)| format!(
            "the rehearsal's volume {name} is in use or cannot be deleted, and is now called {kept}: remove the containers that mount it, and run `swarm volume rm {kept}`"
        ));
        Ok(warnings.collect())
    }

    /// Releases the volumes of a task whose container was removed while no agent was running.
    pub async fn release_volumes(&self, owner: &swarm_sys::owner::Owner) {
        volume_removal::release(&self.0, &owner.as_str().into()).await;
    }

    /// Lists the unused volumes that pruning may remove. Omits those that are reserved, part of a
    /// move, or missing, and as in Docker those with options or a plugin.
    ///
    /// # Errors
    /// Fails if the users of the volumes cannot be determined.
    pub async fn prunable_volumes(&self) -> Result<Vec<VolumeView>> {
        volume_removal::refresh_users(&self.0).await?;
        let mut volumes = self.volumes();
        volumes.retain(|view| {
            // The disk of a missing volume may come back.
            let is_kept = !is_prunable(&view.volume) || (view.missing && !view.volume.anonymous);
            !is_kept && view.used_by.is_empty()
        });
        Ok(volumes)
    }

    /// Removes those of [`Self::prunable_volumes`] for which `chosen` returns true.
    ///
    /// # Errors
    /// Fails if a volume cannot be removed.
    pub async fn prune_volumes(
        &self,
        chosen: impl Fn(&VolumeView) -> bool + Send + Sync,
    ) -> Result<Pruned> {
        let mut pruned = Pruned::default();
        for view in self.prunable_volumes().await? {
            if !chosen(&view) {
                continue;
            }
            let name = view.volume.name.clone();
            let size = self.0.volumes.size(&name).await.unwrap_or_default();
            let shared = self.0.clone();
            let removed = uncancellable(async move {
                let volume = &view.volume;
                volume_removal::remove(&shared, &volume.name, Reason::Pruned(volume)).await
            });
            match removed.await {
                Ok(()) => {
                    pruned.removed.push(name);
                    pruned.reclaimed += size;
                }
                // The volume has been taken into use, reserved or removed meanwhile.
                Err(error) if matches!(error.kind, ErrorKind::Conflict | ErrorKind::NotFound) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(pruned)
    }

    /// Returns the size of a volume in bytes.
    ///
    /// # Errors
    /// Fails if the volume does not exist, cannot be read, or has options or a plugin.
    pub async fn volume_size(&self, name: &str) -> Result<u64> {
        self.0.volumes.size(name).await
    }

    fn volume_view(&self, Listed { volume, missing }: Listed, users: &Users) -> VolumeView {
        let used_by = users.get(&volume.name).into_iter().flatten();
        VolumeView {
            path: if is_built_in(&volume.driver) {
                self.0.volumes.path(&volume.name)
            } else {
                Default::default()
            },
            used_by: used_by.cloned().collect(),
            status: status(&volume, missing),
            missing,
            volume: Volume {
                identity: String::new(),
                origin: volume.origin.map(|origin| CopyOrigin {
                    identity: String::new(),
                    ..origin
                }),
                ..volume
            },
        }
    }
}

/// Describes what distinguishes a volume from an ordinary one.
fn status(volume: &Volume, missing: bool) -> Status {
    let state = match volume.role() {
        _ if missing => "missing",
        VolumeRole::Active => "",
        VolumeRole::Moving => "moving",
        VolumeRole::Frozen => "frozen",
        VolumeRole::Superseded => "superseded",
    };
    let fields = [
        ("State", state),
        ("MovedTo", &volume.moved_to),
        ("ReservedFor", &volume.reserved_for),
    ];
    let set = fields.into_iter().filter(|(_, value)| !value.is_empty());
    set.map(|(key, value)| (key.to_owned(), value.into()))
        .collect()
}

fn unrecorded(found: &PluginVolume) -> VolumeView {
    VolumeView {
        volume: found.to_volume(),
        ..VolumeView::default()
    }
}

fn add_details(view: &mut VolumeView, found: PluginVolume) {
    view.path = found.mountpoint.unwrap_or_default();
    view.status.extend(found.status.unwrap_or_default());
}
