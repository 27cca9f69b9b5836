//! Decrypts a backup and sends its archive to a node.

use std::io::{self, Read};
use std::sync::Arc;

use swarm_backup::encryption::OpenError;
use swarm_proto::v1::{RestoreVolumeRequest, RestoredVolume};
use tokio::sync::{mpsc, oneshot};
use tokio_stream::StreamExt as _;
use tokio_stream::wrappers::ReceiverStream;

use crate::daemon::Daemon;
use crate::failure::Result;
use crate::keys::Keys;
use crate::output::meter::Meter;

/// Size of one message's data, in bytes.
const CHUNK: usize = 256 << 10;
/// Messages in flight: enough to decrypt while others are being sent.
const QUEUE: usize = 4;

/// Sends the backup `file`, which messages call `shown`. `first` says where to restore it.
pub(super) async fn send(
    daemon: &Daemon,
    first: RestoreVolumeRequest,
    file: io::Result<Box<dyn Read + Send>>,
    shown: &str,
    keys: &Arc<Keys>,
) -> Result<RestoredVolume> {
    let failed = |error: OpenError| format!("cannot read {shown}: {error}");
    let (file, keys) = (
        file.map_err(|error| failed(error.into()))?,
        Arc::clone(keys),
    );
    let archive = tokio::task::spawn_blocking(move || keys.archives.open(file)).await;
    let archive = archive
        .map_err(|error| error.to_string())?
        .map_err(failed)?;

    let (sender, messages) = mpsc::channel(QUEUE);
    let (report, mut read_error) = oneshot::channel();
    // Not a thread of the runtime, which would wait at exit for a read from a stalled pipe.
    let reading = std::thread::Builder::new().spawn(move || {
        if let Err(error) = read(archive, &sender) {
            // Report before the messages end, so that the error is here when the node responds.
            let _ = report.send(error);
        }
    });
    reading.map_err(|error| failed(error.into()))?;
    let (progress, mut sent) = tokio::sync::watch::channel(0);
    let messages = ReceiverStream::new(messages).map(move |message: RestoreVolumeRequest| {
        progress.send_modify(|sent| *sent += message.data.len() as u64);
        message
    });
    let (mut client, mut meter) = (daemon.volume_backups(), Meter::new("Sent"));
    let mut call = std::pin::pin!(client.restore_volume(tokio_stream::once(first).chain(messages)));
    let response = loop {
        tokio::select! {
            response = &mut call => break response,
            Ok(()) = sent.changed() => meter.show(*sent.borrow(), 0),
        }
    };
    match read_error.try_recv() {
        Ok(error) => Err(failed(error.into()).into()),
        Err(_) => Ok(response?.into_inner()),
    }
}

/// Sends the archive in messages. Marks the last one as complete only if age has authenticated the
/// whole file.
fn read(mut archive: impl Read, to: &mpsc::Sender<RestoreVolumeRequest>) -> io::Result<()> {
    loop {
        let mut data = Vec::with_capacity(CHUNK);
        (&mut archive).take(CHUNK as u64).read_to_end(&mut data)?;
        let complete = data.len() < CHUNK;
        let message = RestoreVolumeRequest {
            data: data.into(),
            complete,
            ..RestoreVolumeRequest::default()
        };
        // If sending fails, the node has already responded with its reason.
        if to.blocking_send(message).is_err() || complete {
            return Ok(());
        }
    }
}
