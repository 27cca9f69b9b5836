//! Decrypts a backup and sends its archive to a node.

use std::io::{self, Read};
use std::sync::Arc;

use swarm_backup::destination::Destination;
use swarm_backup::encryption::OpenError;
use swarm_backup::manifest::Manifest;
use swarm_proto::v1::{RestoreVolumeRequest, RestoredVolume, WantedData};
use tokio::sync::{mpsc, oneshot};
use tokio_stream::StreamExt as _;
use tokio_stream::wrappers::ReceiverStream;

use crate::daemon::Daemon;
use crate::failure::{Failure, Result};
use crate::keys::Keys;
use crate::output::meter::Meter;

/// Size of one message's data, in bytes.
const CHUNK: usize = 256 << 10;
/// Messages in flight: enough to decrypt while others are being sent.
const QUEUE: usize = 4;
/// How many bytes of an archive are read at most to find its manifest.
const MANIFEST_REACH: usize = 16 << 20;

/// A backup whose header has been decrypted.
pub struct Upload {
    archive: Box<dyn Read + Send>,
    /// What messages call it.
    shown: String,
    /// Absent if the archive is invalid, which the node then explains.
    pub(super) manifest: Option<Manifest>,
}

/// Keeps what is read, so that a pipe can be read again from its start.
struct Recorder<R> {
    inner: R,
    seen: Vec<u8>,
    error: Option<io::Error>,
}

impl<R: Read> Read for Recorder<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.seen.len() > MANIFEST_REACH {
            return Ok(0);
        }
        match self.inner.read(buffer) {
            Ok(length) => {
                self.seen.extend_from_slice(&buffer[..length]);
                Ok(length)
            }
            Err(error) if error.kind() == io::ErrorKind::Interrupted => Err(error),
            Err(error) => Err(self.error.insert(error).kind().into()),
        }
    }
}

fn unreadable(shown: &str, error: impl Into<OpenError>) -> Failure {
    format!("cannot read {shown}: {}", error.into()).into()
}

impl Upload {
    /// Opens the backup at `path`, and reads its manifest.
    pub(super) async fn open(
        (destination, path): (&Destination, &str),
        shown: &str,
        keys: &Arc<Keys>,
    ) -> Result<Self> {
        let file = destination
            .open(path)
            .await
            .map_err(|it| unreadable(shown, it))?;
        let (keys, name) = (Arc::clone(keys), shown.to_owned());
        let open = move || -> std::result::Result<Self, OpenError> {
            let mut recorder = Recorder {
                inner: keys.archives.open(file)?,
                seen: Vec::new(),
                error: None,
            };
            let manifest = Manifest::read(&mut recorder)
                .ok()
                .map(|(manifest, _)| manifest);
            if let Some(error) = recorder.error {
                return Err(error.into());
            }
            Ok(Self {
                archive: Box::new(io::Cursor::new(recorder.seen).chain(recorder.inner)),
                shown: name,
                manifest,
            })
        };
        let opened = tokio::task::spawn_blocking(open).await;
        opened
            .map_err(|error| error.to_string())?
            .map_err(|it| unreadable(shown, it))
    }

    /// Sends the archive to the node with this ID; empty for the connected one.
    pub(super) async fn send(
        self,
        daemon: &Daemon,
        wanted: &WantedData,
        node_id: String,
    ) -> Result<RestoredVolume> {
        let Self { archive, shown, .. } = self;
        let first = RestoreVolumeRequest {
            name: wanted.name.clone(),
            node_id,
            replace: wanted.replace,
            ..RestoreVolumeRequest::default()
        };
        let (sender, messages) = mpsc::channel(QUEUE);
        let (report, mut read_error) = oneshot::channel();
        // Not a thread of the runtime, which would wait at exit for a read from a stalled pipe.
        let reading = std::thread::Builder::new().spawn(move || {
            if let Err(error) = read(archive, &sender) {
                // Report before the messages end, so that the error is here when the node responds.
                let _ = report.send(error);
            }
        });
        reading.map_err(|error| unreadable(&shown, error))?;
        let (progress, mut sent) = tokio::sync::watch::channel(0);
        let messages = ReceiverStream::new(messages).map(move |message: RestoreVolumeRequest| {
            progress.send_modify(|sent| *sent += message.data.len() as u64);
            message
        });
        let (mut client, mut meter) = (daemon.volume_backups(), Meter::new("Sent"));
        let mut call =
            std::pin::pin!(client.restore_volume(tokio_stream::once(first).chain(messages)));
        let response = loop {
            tokio::select! {
                response = &mut call => break response,
                Ok(()) = sent.changed() => meter.show(*sent.borrow(), 0),
            }
        };
        match read_error.try_recv() {
            Ok(error) => Err(unreadable(&shown, error)),
            Err(_) => Ok(response?.into_inner()),
        }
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
