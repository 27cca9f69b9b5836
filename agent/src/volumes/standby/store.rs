//! The interface between the loops of standbys and the disk. The simulation replaces its
//! implementation.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use swarm_engine::copies::Staged;
use swarm_engine::{ContainerError, Ending};
use swarm_identity::net::BoxStream;
use swarm_proto::v1::{MovedVolume, StandbyRound, StoredStandby, Volume};

use super::super::transfer::{Pass, TransferError};

/// The volumes that this node sends, and the standby copies that it keeps, by volume ID.
///
/// Every change is on disk when its method returns.
#[async_trait::async_trait]
pub trait StandbyStore: Send + Sync + 'static {
    /// Returns the record of one of this node's volumes, if its data is present.
    fn record(&self, name: &str) -> Option<Volume>;

    /// Returns an empty set of snapshots.
    fn snapshots(&self) -> Box<dyn Snapshots>;

    /// Records that another node's standby may get the data of `sent`.
    async fn note_round(&self, sent: Volume) -> Result<(), ContainerError>;

    /// Returns the complete copies.
    fn standbys(&self) -> Result<BTreeMap<String, StoredStandby>, ContainerError>;

    /// Returns the IDs of all copies, including those before their first round.
    fn standby_ids(&self) -> Vec<String>;

    /// Waits until nothing else writes to these copies, and creates their trees.
    async fn lease(&self, ids: &[String]) -> Result<Arc<dyn StandbyTrees>, ContainerError>;

    /// Makes volumes of these copies, all or none. One of them is called `name`.
    async fn promote(&self, name: &str, ids: &[String]) -> Result<(), ContainerError>;

    /// Revokes the lease on a copy, waits until it is dropped, and ends the copy.
    async fn end(&self, id: &str, ending: Ending) -> Result<(), ContainerError>;
}

/// The point-in-time copies of a group of volumes. Dropping them deletes them.
#[async_trait::async_trait]
pub trait Snapshots: Send + Sync {
    /// Numbers the volumes and copies them at one instant. Also returns the length of the pause.
    async fn capture(
        &mut self,
        volumes: &[MovedVolume],
    ) -> Result<(StandbyRound, Duration), NoCapture>;

    /// Sends the copy of the volume with this ID in a final pass, and hands the connection back.
    async fn send(&self, id: &str, peer: BoxStream) -> Result<(Pass, BoxStream), TransferError>;

    /// Deletes the copies that the next capture cannot continue.
    fn keep_reusable(&mut self);

    /// Resolves when the containers need the space of the present copies, with what is lacking.
    fn crowds_out(&self) -> BoxFuture<'static, String>;
}

/// Why there is no capture.
#[derive(Debug, thiserror::Error)]
pub enum NoCapture {
    /// Another try soon would pause the containers in vain.
    #[error("{0}")]
    TooSlow(String),
    /// Any other failure.
    #[error("{0}")]
    Failed(String),
}

/// The right to write to the two trees of each copy in a group: its inbox and its mirror.
#[async_trait::async_trait]
pub trait StandbyTrees: Send + Sync {
    /// Returns the inbox of a copy, for [`Transfer::receive`](super::super::Transfer::receive).
    fn inbox(&self, id: &str) -> Result<Staged, TransferError>;

    /// Prepares the mirror of a copy to receive a pass in place of the inbox, and returns it.
    async fn mirror_as_inbox(&self, id: &str) -> Result<Staged, TransferError>;

    /// Makes the mirror of a copy equal to its inbox.
    async fn update_mirror(&self, id: &str) -> Result<(), TransferError>;

    /// Records all `copies` at once, unless the lease has been revoked. Their trees are on disk.
    async fn commit(&self, copies: BTreeMap<String, StoredStandby>) -> Result<(), TransferError>;

    /// Resolves when one of the copies is promoted or removed.
    async fn revoked(&self);
}
