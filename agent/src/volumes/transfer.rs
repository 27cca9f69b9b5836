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

/// Decides which errors one side of a move survives: lost connections, and one mismatch.
#[derive(Default)]
pub(super) struct Retries {
    has_mismatched: bool,
}

impl Retries {
    /// Returns the error's message: as `Ok` if the move continues over a new connection.
    pub fn allow(&mut self, error: TransferError) -> Result<String, String> {
        match error {
            TransferError::Connection(reason) => Ok(reason),
            TransferError::Mismatch(reason) if !self.has_mismatched => {
                self.has_mismatched = true;
                Ok(reason)
            }
            TransferError::Mismatch(reason) | TransferError::Failed(reason) => Err(reason),
        }
    }
}

impl From<String> for TransferError {
    fn from(reason: String) -> Self {
        Self::Failed(reason)
    }
}

/// Receives the bytes done so far and in all, during a pass.
pub type Progress = Arc<dyn Fn(u64, u64) + Send + Sync>;

/// Reads and writes the data of volumes. Errors are messages for users.
///
/// Dropping a future stops its work, but possibly not at once. Every method that takes a staged
/// copy therefore first waits until earlier work on that copy has ended.
#[async_trait::async_trait]
pub trait Transfer: Send + Sync + 'static {
    /// Returns the space that a copy of the directory `data` needs, in bytes.
    async fn measure(&self, data: &Path) -> Result<u64, String>;

    /// Returns the present size of a staged copy, and the free space next to it.
    async fn capacity(&self, staged: &Staged) -> Result<Capacity, String>;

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
    async fn write_receipt(&self, staged: &Staged, receipt: &TransferReceipt)
    -> Result<(), String>;

    /// Returns the copy's receipt, or `None` if the copy is not verified.
    async fn receipt(&self, staged: &Staged) -> Result<Option<TransferReceipt>, String>;
}

/// The space available to a staged copy, in bytes.
#[derive(Clone, Copy, Debug)]
pub struct Capacity {
    /// What the copy already occupies.
    pub used: u64,
    /// Free space on the file system, which all staged copies share.
    pub free: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_first_mismatch_is_retried() {
        let mut retries = Retries::default();
        assert!(retries.allow(TransferError::Mismatch("a".into())).is_ok());
        assert!(retries.allow(TransferError::Connection("b".into())).is_ok());
        assert!(retries.allow(TransferError::Mismatch("c".into())).is_err());
    }
}
