//! The interface through which the cluster sees and changes this node's copies of volumes.

pub mod records;

use std::path::PathBuf;

use swarm_proto::v1::{PromotedCopy, SlotClaim, Volume, VolumeReport, VolumeRole};
use tokio::sync::watch;

use crate::error::ContainerError;

/// The part of a copy's record that the managers decide.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Assignment {
    /// What may be done with the copy.
    pub role: VolumeRole,
    /// The service for which the copy is protected from pruning; empty for none.
    pub reserved_for: String,
    /// Hostname of the node to which the volume is moving or has moved.
    pub moved_to: String,
    /// The slots that use the volume; `None` leaves the stored claim.
    pub claim: Option<SlotClaim>,
    /// The ID and generation of the copy that the decision is about; `None` for any copy. Another
    /// copy can take over a name at any time, and is then left unchanged.
    pub subject: Option<(String, u64)>,
}

/// A volume that is being received. Containers and users cannot see it.
#[derive(Clone, Debug, PartialEq)]
pub struct Staged {
    /// The record that the volume gets when it is promoted.
    pub volume: Volume,
    /// The directory that becomes the volume's data.
    pub data: PathBuf,
    /// A directory on the same file system for the receiver's own files. Deleted on promotion.
    pub scratch: PathBuf,
}

/// This node's copies of volumes. A copy is identified by its name, which is unique on the node.
///
/// Every change is on disk when its method returns.
#[async_trait::async_trait]
pub trait VolumeCopies: Send + Sync + 'static {
    /// Returns the records of all volumes whose data is present, superseded ones included.
    fn volumes(&self) -> Vec<Volume>;

    /// Returns the report for the managers, with the sizes as last measured.
    fn report(&self) -> VolumeReport;

    /// Returns a receiver that is notified whenever [`Self::report`] may have changed.
    fn changes(&self) -> watch::Receiver<()>;

    /// Stops reporting these volume IDs as removed, because the managers have recorded that.
    async fn acknowledge_removed(&self, ids: &[String]) -> Result<(), ContainerError>;

    /// Gives a copy a new identity and generation 0, which makes it a volume of its own. Leaves a
    /// superseded copy unchanged.
    async fn renew_identity(&self, name: &str) -> Result<(), ContainerError>;

    /// Stores the managers' decision about a copy.
    ///
    /// # Errors
    /// [`VolumeRole::Moving`] fails while a backup or a running standalone container uses the volume,
    /// and [`VolumeRole::Frozen`] while any running container does.
    async fn assign(&self, name: &str, assignment: Assignment) -> Result<(), ContainerError>;

    /// Returns the directory with the data of a copy.
    fn data_dir(&self, name: &str) -> PathBuf;

    /// Creates the staged copy of `volume`, or returns the existing one with the same identity and
    /// replaces its record. No other volume of that name can be created while it exists.
    ///
    /// # Errors
    /// Fails if the node has a volume of that name that is not superseded.
    async fn stage(&self, volume: Volume) -> Result<Staged, ContainerError>;

    /// Returns all staged copies, including those of an earlier process.
    fn staged(&self) -> Vec<Staged>;

    /// Turns a staged copy into an active volume. The caller has synced its data. A superseded
    /// volume of the same name is kept under another name.
    async fn promote(&self, name: &str) -> Result<(), ContainerError>;

    /// Makes each of these standbys or volumes an active volume with a new identity, unless that has
    /// been done. A volume that has one of the new names is kept under another.
    ///
    /// # Errors
    /// Fails, and changes nothing, if [`records::plan_promotions`] refuses.
    async fn promote_copies(&self, copies: &[PromotedCopy]) -> Result<(), ContainerError>;

    /// Turns a complete staged copy into a superseded one with another name, and returns that name.
    async fn keep(&self, name: &str) -> Result<String, ContainerError>;

    /// Deletes a staged copy.
    async fn discard(&self, name: &str) -> Result<(), ContainerError>;
}
