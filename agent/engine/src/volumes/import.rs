//! Volumes that `swarm import` copies from a Docker Engine.
//!
//! An import replaces only the data of an earlier import from the same engine, and only if nothing
//! has used that data since.

use std::sync::Arc;
use std::time::SystemTime;

use swarm_proto::v1::{ImportOutcome, Volume, VolumeRole};

use super::rules::{self, is_plain};
use super::{Result, Volumes};
use crate::copies::Staged;
use crate::error::ContainerError;

impl Volumes {
    /// Returns what an import of `source` would do.
    pub fn import_outcome(&self, source: &Volume) -> Result<ImportOutcome> {
        rules::check_name(&source.name)?;
        Ok(outcome(source, self.read(&source.name)?.as_ref()))
    }

    /// Returns the staged copy of an unfinished import of this name.
    pub fn staged_import(&self, name: &str) -> Option<Staged> {
        let mut all = self.staged().into_iter();
        // A copy of a higher generation is an imported volume that is being moved here.
        all.find(|Staged { volume, .. }| {
            volume.name == name && volume.generation == 0 && !volume.imported_from.is_empty()
        })
    }

    /// Creates the staged copy for an import, or returns that of an earlier pass.
    pub async fn stage_import(self: &Arc<Self>, mut source: Volume) -> Result<Staged> {
        if let Some(earlier) = self.staged_import(&source.name) {
            source.identity = earlier.volume.identity;
        }
        let now = Some(SystemTime::now().into());
        (source.created_at, source.imported_at) = (now, now);
        match self.import_outcome(&source)? {
            ImportOutcome::Replaced => self.stage_replacement(source).await,
            _ => self.stage(source).await,
        }
    }

    /// Turns the staged copy of an import into the volume. The caller has synced its data.
    pub async fn finish_import(self: &Arc<Self>, source: Volume) -> Result<ImportOutcome> {
        let name = source.name.clone();
        if self.read(&name)?.is_none() {
            return self.promote(&name).await.map(|()| ImportOutcome::Created);
        }
        let check = move |volume: &mut Volume| {
            if outcome(&source, Some(volume)) != ImportOutcome::Replaced {
                let why = "the volume has been used on this node during the import";
                return Err(ContainerError::conflict(why));
            }
            volume.imported_at = Some(SystemTime::now().into());
            volume.imported_nested = source.imported_nested;
            Ok(())
        };
        self.replace_data_with(&name, check).await?;
        Ok(ImportOutcome::Replaced)
    }

    /// Records the first use of an imported volume durably, before anything can write to it. The
    /// usual time of the last use may be lost in a power cut.
    pub(super) async fn record_first_use(self: &Arc<Self>, volume: &Volume) -> Result<()> {
        if volume.imported_from.is_empty() || volume.last_used_at.is_some() {
            return Ok(());
        }
        let name = volume.name.clone();
        self.change(move |volumes| {
            volumes.record(&Volume {
                last_used_at: Some(SystemTime::now().into()),
                ..volumes.get(&name)?
            })
        })
        .await
    }
}

/// Decides what an import of `source` does on a node that has the volume `existing`.
fn outcome(source: &Volume, existing: Option<&Volume>) -> ImportOutcome {
    let is_same_mount =
        |volume: &Volume| volume.driver == source.driver && volume.options == source.options;
    match existing {
        _ if !is_plain(source) && existing.is_none_or(is_same_mount) => ImportOutcome::Defined,
        None => ImportOutcome::Created,
        Some(volume) if volume.imported_from != source.imported_from || !is_same_mount(volume) => {
            ImportOutcome::KeptOther
        }
        Some(volume)
            if volume.last_used_at.is_some()
                || volume.role() != VolumeRole::Active
                || !volume.restored_from.is_empty()
                || volume.ancestry.is_some() =>
        {
            ImportOutcome::KeptUsed
        }
        Some(_) => ImportOutcome::Replaced,
    }
}
