//! The interface to a volume's data during a move. The simulation replaces its implementation.

use std::io;
use std::path::Path;
use std::sync::Arc;

use swarm_engine::copies::Staged;
use swarm_identity::net::BoxStream;
use swarm_proto::v1::TransferReceipt;
pub use swarm_transfer::{Mode, Pass};

/// Why a step of a move did not complete.
#[derive(Debug, thiserror::Error)]
pub enum TransferError {
    /// The connection was lost. The step can be resumed over a new one.
    #[error("{0}")]
    Connection(String),
    /// The copy differs from the original. Another pass compares all files by content.
    #[error("{0}")]
    Mismatch(String),
    /// The move cannot succeed. The message is for the user.
    #[error("{0}")]
    Failed(String),
}

impl TransferError {
    /// Wraps an error of the connection to the peer.
    pub(super) fn connection(error: io::Error) -> Self {
        Self::Connection(error.to_string())
    }

    /// Names the volume in the message of a failure.
    pub(super) fn in_volume(self, name: &str) -> Self {
        match self {
            Self::Failed(reason) => Self::Failed(format!("volume {name}: {reason}")),
            Self::Mismatch(reason) => Self::Mismatch(format!("volume {name}: {reason}")),
            lost @ Self::Connection(_) => lost,
        }
    }
}

/// Receives the bytes done so far and in all, during a pass.
pub type Progress = Arc<dyn Fn(u64, u64) + Send + Sync>;

/// Reads and writes the data of volumes.
///
/// Dropping a future stops its work, but possibly not at once. Every method that takes a staged
/// copy therefore first waits until earlier work on that copy has ended.
#[async_trait::async_trait]
pub trait Transfer: Send + Sync + 'static {
    /// Returns the space that a copy of the directory `data` needs, in bytes.
    async fn measure(&self, data: &Path) -> Result<u64, TransferError>;

    /// Returns the present size of a staged copy, and the free space next to it.
    async fn capacity(&self, staged: &Staged) -> Result<Capacity, TransferError>;

    /// Sends one pass over the directory `data`, and hands the connection back.
    async fn send(
        &self,
        data: &Path,
        mode: Mode,
        peer: BoxStream,
    ) -> Result<(Pass, BoxStream), TransferError>;

    /// Deletes the copy's receipt, receives one pass, and hands the connection back.
    async fn receive(
        &self,
        staged: &Staged,
        peer: BoxStream,
        progress: Progress,
    ) -> Result<(Mode, Pass, BoxStream), TransferError>;

    /// Stores the receipt of a verified copy durably.
    async fn write_receipt(
        &self,
        staged: &Staged,
        receipt: &TransferReceipt,
    ) -> Result<(), TransferError>;

    /// Returns the copy's receipt, or `None` if the copy is not verified.
    async fn receipt(&self, staged: &Staged) -> Result<Option<TransferReceipt>, TransferError>;
}

/// The space available to a staged copy, in bytes.
#[derive(Clone, Copy, Debug)]
pub struct Capacity {
    /// What the copy already occupies.
    pub used: u64,
    /// Free space on the file system, which all staged copies share.
    pub free: u64,
}
