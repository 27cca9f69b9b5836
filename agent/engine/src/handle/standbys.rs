//! The standby copies that this node keeps of other nodes' volumes.

use std::collections::BTreeMap;
use std::sync::Arc;

use swarm_proto::v1::{StoredStandby, Volume};

use super::{Containers, Result};
use crate::volumes::{Ending, Promoted, StandbyLease};

impl Containers {
    /// Returns the complete copies, by volume ID.
    ///
    /// # Errors
    /// Fails if their index cannot be read.
    pub fn standbys(&self) -> Result<BTreeMap<String, StoredStandby>> {
        self.0.volumes.standbys()
    }

    /// Returns the volume IDs of all copies, including those before their first round.
    #[must_use]
    pub fn standby_ids(&self) -> Vec<String> {
        self.0.volumes.standby_ids()
    }

    /// Waits until nothing else writes to a copy, and creates its trees.
    ///
    /// # Errors
    /// Fails if they cannot be created.
    pub async fn lease_standby(&self, id: &str) -> Result<StandbyLease> {
        self.0.volumes.lease_standby(id).await
    }

    /// Records all `copies` at once. Their trees are on disk.
    ///
    /// # Errors
    /// Fails, and records none, if a lease has been revoked.
    pub async fn commit_standbys(
        &self,
        copies: Vec<(Arc<StandbyLease>, StoredStandby)>,
    ) -> Result<()> {
        self.0.volumes.commit_standbys(copies).await
    }

    /// Durably records that another node's standby may get the data of `sent`, a volume of this node.
    ///
    /// # Errors
    /// Fails if the volume is missing, or its record cannot be written.
    pub async fn note_round(&self, sent: Volume) -> Result<()> {
        self.0.volumes.note_round(sent).await
    }

    /// Makes volumes of the copies with these IDs, and returns the one called `name`.
    ///
    /// # Errors
    /// Fails if the copy is gone, or a volume that is in use has one of the names.
    pub async fn promote_standbys(&self, name: &str, ids: &[String]) -> Result<Promoted> {
        self.0.volumes.promote_standbys(name, ids).await
    }

    /// Removes a copy.
    ///
    /// # Errors
    /// Fails if the disk cannot be written.
    pub async fn end_standby(&self, id: &str, ending: Ending) -> Result<()> {
        self.0.volumes.end_standby(id, ending).await
    }
}
