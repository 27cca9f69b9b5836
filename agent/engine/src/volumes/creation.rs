//! Creates volumes.

use std::sync::Arc;
use std::time::SystemTime;

use swarm_proto::standby;
use swarm_proto::v1::{Volume, VolumeRole, VolumeScope};
use swarm_proto::volume_record::{check_scope_label, is_built_in};

use super::mount::Options;
use super::rules::{self, ANONYMOUS, LOCAL};
use super::{Result, Volumes, cannot, lineage};
use crate::error::ContainerError;

impl Volumes {
    /// Creates the volume unless it exists, generating a name if it has none. Returns the volume
    /// and whether it was created. A missing volume is created again with a new identity.
    ///
    /// # Errors
    /// Fails if the volume exists with another driver, is frozen, or is being received. As in
    /// Docker, the options and labels of an existing volume are not compared.
    pub async fn ensure(self: &Arc<Self>, mut wanted: Volume) -> Result<(Volume, bool)> {
        let is_named = !wanted.name.is_empty() && !wanted.anonymous;
        if wanted.name.is_empty() {
            wanted.name = rules::random_hex();
            wanted.labels.insert(ANONYMOUS.to_owned(), String::new());
        }
        let name = wanted.name.clone();
        rules::check_name(&name)?;
        if wanted.driver == LOCAL {
            Options::parse(&wanted)?;
        }
        let turn = self.locks.lock(&name).await;
        self.check_not_staged("create", &name)?;
        let mut volume = match self.read(&name)? {
            Some(existing) => {
                check_reusable(&existing, &wanted)?;
                if is_built_in(&existing.driver)
                    || !self.plugins.lacks(&existing.driver, &name).await
                {
                    return Ok((existing, false));
                }
                if !existing.global {
                    self.recreate_in_plugin(&existing).await?;
                    return Ok((existing, false));
                }
                // Another node may have removed the volume from the plugin, so this is a new one.
                if wanted.options.is_empty() {
                    wanted.options = existing.options;
                }
                wanted.driver = existing.driver;
                wanted
            }
            None => match self.last_known(&name) {
                Some(missing) => {
                    check_driver(&missing, &wanted)?;
                    tracing::warn!(volume = %name, "creating a missing volume again, with a new identity");
                    Volume {
                        rehearsal: wanted.rehearsal,
                        ..lineage::emptied(missing)
                    }
                }
                None if is_named && wanted.driver.is_empty() && wanted.options.is_empty() => {
                    let found = self.plugins.find(&name).await;
                    wanted.driver = found.map(|found| found.driver).unwrap_or_default();
                    wanted
                }
                None => wanted,
            },
        };
        check_scope_label(&volume.labels)
            .and_then(|()| standby::check_label(&volume.labels, rules::is_plain(&volume)))
            .map_err(|why| ContainerError::invalid(format!("create {name}: {why}")))?;
        if is_built_in(&volume.driver) {
            LOCAL.clone_into(&mut volume.driver);
            Options::parse(&volume)?;
        } else {
            let created = self.plugins.create(&volume).await;
            volume.global = created.map_err(|error| error.during("create", &name))?;
        }
        self.change(move |volumes| {
            let _turn = turn;
            volumes.create(volume).map(|volume| (volume, true))
        })
        .await
    }

    fn create(&self, volume: Volume) -> Result<Volume> {
        let volume = Volume {
            created_at: Some(SystemTime::now().into()),
            ..rules::renewed(volume)
        };
        let name = &volume.name;
        // Staging takes only the `recording` lock, so it may have claimed the name meanwhile.
        self.check_not_staged("create", name)?;
        if self.read(name)?.is_some_and(|other| !other.global) {
            return Err(ContainerError::conflict(format!(
                "create {name}: the volume has just been received from a move or a backup: try again"
            )));
        }
        self.note_rehearsal(&volume)?;
        let created = self.directory(name).create();
        created.map_err(|error| cannot("create", name, error))?;
        self.sizes.lock().remove(name);
        self.record(&volume)?;
        self.measure_soon(name);
        Ok(volume)
    }

    /// Creates a volume again in a plugin that no longer has it.
    ///
    /// # Errors
    /// Fails unless the volume is shared: any other would come back without its data.
    pub(super) async fn recreate_in_plugin(&self, volume: &Volume) -> Result<()> {
        let Volume { name, driver, .. } = volume;
        if volume.scope() != VolumeScope::Shared {
            return Err(ContainerError::conflict(format!(
                "volume {name}: plugin {driver} no longer has the volume: restore the plugin's state, or run `swarm volume rm {name}` (from another machine, with `--node NODE`) and create the volume again; if its data is on shared storage, give it the label swarm.scope=shared"
            )));
        }
        tracing::warn!(volume = %name, plugin = %driver, "creating a volume again that its plugin no longer has");
        let created = self.plugins.create(volume).await;
        created
            .map(drop)
            .map_err(|error| error.during("create", name))
    }

    /// Fails `operation` if a copy of that name is staged.
    pub(super) fn check_not_staged(&self, operation: &str, name: &str) -> Result<()> {
        let dir = self.staging_directory(name);
        if !matches!(dir.read(), Ok(Some(_))) {
            return Ok(());
        }
        Err(ContainerError::conflict(if self.is_abandoned(name) {
            format!(
                "{operation} {name}: an interrupted move or restore has left a copy of the volume on this node: unless it resumes, save what you need from {}, then run `swarm volume rm --force {name}` (from another machine, with `--node NODE`), which deletes only that copy",
                dir.data().display()
            )
        } else {
            format!(
                "{operation} {name}: this node is receiving the volume from a move or a backup: wait until that has finished; if it has ended, restart swarmd to see how to proceed"
            )
        }))
    }
}

fn check_reusable(existing: &Volume, wanted: &Volume) -> Result<()> {
    match existing.role() {
        VolumeRole::Frozen => Err(rules::moving("create", existing)),
        _ => check_driver(existing, wanted),
    }
}

fn check_driver(existing: &Volume, wanted: &Volume) -> Result<()> {
    if wanted.driver.is_empty() || wanted.driver == existing.driver {
        return Ok(());
    }
    let Volume { name, driver, .. } = existing;
    Err(ContainerError::conflict(format!(
        "create {name}: driver '{driver}' already has volume '{name}': volume name must be unique (the requested driver is '{}')",
        wanted.driver
    )))
}
