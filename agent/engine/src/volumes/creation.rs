//! Creates volumes.

use std::sync::Arc;
use std::time::SystemTime;

use swarm_proto::v1::{Volume, VolumeRole};
use swarm_proto::volume_record::{check_scope_label, is_built_in};

use super::mount::Options;
use super::rules::{self, LOCAL};
use super::{Result, Volumes, cannot};
use crate::error::ContainerError;

/// Label of anonymous volumes, which `docker volume prune` looks for.
const ANONYMOUS: &str = "com.docker.volume.anonymous";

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
        self.check_not_staged(&name)?;
        let mut volume = match self.read(&name)? {
            Some(existing) => {
                check_reusable(&existing, &wanted)?;
                if !self.was_removed_elsewhere(&existing).await {
                    return Ok((existing, false));
                }
                wanted.driver = existing.driver;
                wanted
            }
            None => match self.last_known(&name) {
                Some(missing) => {
                    check_driver(&missing, &wanted)?;
                    tracing::warn!(volume = %name, "creating a missing volume again, with a new identity");
                    missing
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
        self.check_not_staged(name)?;
        if self.read(name)?.is_some_and(|other| !other.global) {
            return Err(ContainerError::conflict(format!(
                "create {name}: the volume has just been received from a move or a backup: try again"
            )));
        }
        let created = self.directory(name).create();
        created.map_err(|error| cannot("create", name, error))?;
        self.sizes.lock().remove(name);
        self.record(&volume)?;
        self.measure_soon(name);
        Ok(volume)
    }

    /// Whether another node has removed this volume from a plugin of global scope.
    async fn was_removed_elsewhere(&self, volume: &Volume) -> bool {
        volume.global && self.plugins.lacks(&volume.driver, &volume.name).await
    }

    fn check_not_staged(&self, name: &str) -> Result<()> {
        let dir = self.staging_directory(name);
        if !matches!(dir.read(), Ok(Some(_))) {
            return Ok(());
        }
        Err(ContainerError::conflict(match self.is_abandoned(name) {
            true => format!(
                "create {name}: an interrupted move or restore has left a copy of the volume on this node: unless it resumes, save what you need from {}, then run `swarm volume rm --force {name}`",
                dir.data().display()
            ),
            false => format!(
                "create {name}: this node is receiving the volume from a move or a backup: wait until that has finished; if it has ended, restart swarmd to see how to proceed"
            ),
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
