//! What `swarm import` needs of volumes. A `source` is the record that the imported volume gets,
//! with [`Volume::imported_from`] set.

use swarm_proto::v1::{ImportOutcome, Volume};

use super::{Containers, Result};
use crate::copies::Staged;

impl Containers {
    /// Returns what an import of `source` would do.
    ///
    /// # Errors
    /// Fails if the name is invalid, or the record of the existing volume cannot be read.
    pub fn import_outcome(&self, source: &Volume) -> Result<ImportOutcome> {
        self.0.volumes.import_outcome(source)
    }

    /// Returns the staged copy of an unfinished import of this name.
    #[must_use]
    pub fn staged_import(&self, name: &str) -> Option<Staged> {
        self.0.volumes.staged_import(name)
    }

    /// Creates the staged copy for an import, or returns that of an earlier pass.
    ///
    /// # Errors
    /// Fails if the node has a volume of that name that must be kept, or is receiving one.
    pub async fn stage_import(&self, source: Volume) -> Result<Staged> {
        self.0.volumes.stage_import(source).await
    }

    /// Turns the staged copy of an import, which the caller has synced, into the volume. The data
    /// of an earlier import becomes a superseded volume.
    ///
    /// # Errors
    /// Fails if the volume of an earlier import has been used.
    pub async fn finish_import(&self, source: Volume) -> Result<ImportOutcome> {
        self.0.volumes.finish_import(source).await
    }
}
