//! Why one side of a move has failed, and which of those errors it survives.

use swarm_engine::ContainerError;
use swarm_sys::panics::Panic;

use super::transfer::TransferError;

/// An error on one side of a move. A string in a variant is a volume's name.
#[derive(Debug, thiserror::Error)]
pub(super) enum MoveError {
    #[error(transparent)]
    Transfer(#[from] TransferError),
    #[error(transparent)]
    Store(#[from] ContainerError),
    #[error(transparent)]
    Panic(#[from] Panic),

    // On the source.
    #[error("the source does not have volume {0}")]
    MissingVolume(String),
    #[error("volume {0}: {1}")]
    Measure(String, TransferError),
    #[error("the source cannot reach the target: {0}")]
    TargetUnreachable(Box<MoveError>),
    #[error("the target requested a volume that is not part of the move")]
    ForeignRequest,

    // On the target.
    #[error("the record of volume {0} is missing")]
    MissingRecord(String),
    #[error("the source's volume {0} is not the copy that the cluster has recorded")]
    OtherCopy(String),
    #[error(
        "volume {0} cannot be moved: only named volumes of the local driver without options can"
    )]
    Immovable(String),
    #[error(
        "not enough free space on the target for {volumes}: {} MiB are needed, but {} MiB are free \
         above the disk's reserve; free some space or choose another node",
        needed_bytes.div_ceil(1 << 20),
        free_bytes >> 20
    )]
    NoSpace {
        volumes: String,
        needed_bytes: u64,
        free_bytes: u64,
    },
    #[error("the source did not send the requested kind of pass")]
    OtherPass,
    #[error("the target has stopped accepting the source")]
    NotAccepting,
}

/// Decides which errors one side of a move survives: lost connections, and one mismatch.
#[derive(Default)]
pub(super) struct Retries {
    has_mismatched: bool,
}

impl Retries {
    /// Returns whether the move continues over a new connection after `error`.
    pub fn allow(&mut self, error: &MoveError) -> bool {
        match error {
            MoveError::Transfer(TransferError::Connection(_)) => true,
            MoveError::Transfer(TransferError::Mismatch(_)) => {
                !std::mem::replace(&mut self.has_mismatched, true)
            }
            _ => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_first_mismatch_is_retried() {
        let mut retries = Retries::default();
        let mut allow = |error: TransferError| retries.allow(&error.into());
        assert!(allow(TransferError::Mismatch("a".into())));
        assert!(allow(TransferError::Connection("b".into())));
        assert!(!allow(TransferError::Mismatch("c".into())));
        assert!(allow(TransferError::Connection("d".into())));
        assert!(!allow(TransferError::Failed("e".into())));
    }
}
