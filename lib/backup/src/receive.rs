//! Stores the streams of volumes and images, for commands and for the schedule.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::{Stream, StreamExt as _};
use swarm_proto::v1::{BackupRecord, BlobChunk, VolumeArchiveChunk};
use tonic::Status;

use crate::destination::Sink;
use crate::encryption::Encryption;
use crate::turns::Turn;
use crate::writer::{Content, Writer};

/// How long a volume's node may be silent. It sends heartbeats while it is at work.
const SILENCE_MAX: Duration = Duration::from_secs(60);

/// Why a backup was not stored. A stream then lacks its final block, so no tool accepts it.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The cluster has not delivered the data.
    #[error("{:.500}", .0.message())]
    Source(#[from] Status),
    /// The destination has not taken it.
    #[error(transparent)]
    Sink(#[from] io::Error),
}

/// Encrypts a volume's archive to `sink`. Returns the record of the backup, without a time or location.
///
/// `request` is awaited once the key is derived, so that no container is paused meanwhile.
///
/// # Errors
/// Fails if the stream ends early, or the sink fails.
pub async fn volume<S: Stream<Item = Result<VolumeArchiveChunk, Status>> + Unpin>(
    request: impl Future<Output = Result<S, Status>>,
    (sink, encryption): (Box<dyn Sink>, Arc<Encryption>),
    mut turn: Turn<'_>,
    mut progress: impl FnMut(u64, u64),
) -> Result<BackupRecord, Error> {
    let mut writer = Writer::start(sink, encryption, Content::Volume).await?;
    let mut chunks = responding(request).await??;
    while let Some(chunk) = responding(chunks.next()).await?.transpose()? {
        turn.observe(&chunk);
        writer.write(chunk.data, chunk.total_bytes).await?;
        progress(chunk.read_bytes, chunk.total_bytes);
        if chunk.complete {
            writer.finish().await?;
            return Ok(BackupRecord {
                warning: chunk.warning,
                size_bytes: Some(chunk.total_bytes),
                ..BackupRecord::default()
            });
        }
    }
    Err(Status::aborted("its node has aborted the backup").into())
}

async fn responding<T>(response: impl Future<Output = T>) -> Result<T, Status> {
    let response = tokio::time::timeout(SILENCE_MAX, response).await;
    response.map_err(|_| Status::aborted("its node does not respond"))
}

/// Compresses and encrypts the export of an image of about `size` bytes to `sink`.
///
/// # Errors
/// Fails if the stream ends early, or the sink fails.
pub async fn image(
    mut chunks: impl Stream<Item = Result<BlobChunk, Status>> + Unpin,
    (sink, encryption): (Box<dyn Sink>, Arc<Encryption>),
    size: u64,
) -> Result<(), Error> {
    let mut writer = Writer::start(sink, encryption, Content::Image).await?;
    while let Some(chunk) = chunks.next().await.transpose()? {
        writer.write(chunk.data, size).await?;
        if chunk.last {
            return Ok(writer.finish().await?);
        }
    }
    Err(Status::aborted("the export was aborted").into())
}
