//! Sends the blobs of an image that the cluster asks for.

use std::collections::BTreeSet;
use std::io::{self, Read as _};

use swarm_image_format::load::Extracted;
use swarm_image_format::{Bundle, CHUNK_MAX};
use swarm_proto::v1::push_response::Message;
use swarm_proto::v1::{BlobChunk, PushHead, PushRequest, PushedImage, push_request};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use crate::daemon::Daemon;
use crate::failure::Result;
use crate::output::human::show_bytes;
use crate::output::meter::Meter;
use crate::output::{self, short};

/// Number of compressed chunks that may wait for the network.
const QUEUE: usize = 4;
/// The zstd level. At this level one core keeps up with a gigabit link.
const LEVEL: i32 = 1;

/// Pushes an image. Unless `quiet` is set, reports each layer on standard error.
pub async fn send(
    daemon: &Daemon,
    head: PushHead,
    bundle: &Bundle,
    quiet: bool,
) -> Result<PushedImage> {
    let report = |text: String| {
        if !quiet {
            output::warn(&text);
        }
    };
    let (requests, queue) = mpsc::channel(QUEUE);
    let message = Some(push_request::Message::Head(head));
    let _ = requests.send(PushRequest { message }).await;
    let mut responses = daemon
        .image_transfer()
        .push(ReceiverStream::new(queue))
        .await?
        .into_inner();
    let (mut asked, mut sent) = (BTreeSet::new(), BTreeSet::new());
    loop {
        let response = responses.message().await?;
        match response.ok_or("swarmd has ended the push early")?.message {
            Some(Message::Wanted(blob)) => {
                let unknown = || format!("swarmd asks for {}, which the image lacks", blob.digest);
                let file = bundle.files.get(&blob.digest).ok_or_else(unknown)?.clone();
                let requests = requests.clone();
                // The manager asks again for a blob that fails its verification.
                let is_suspect = !asked.insert(blob.digest.clone());
                let bytes = tokio::task::spawn_blocking(move || {
                    if is_suspect {
                        verify(&file)?;
                    }
                    send_blob(&file, blob.offset, &requests, quiet)
                });
                let bytes = bytes.await.map_err(io::Error::other).flatten();
                let bytes =
                    bytes.map_err(|error| format!("cannot read {}: {error}", blob.digest))?;
                if let Some(bytes) = bytes.filter(|_| bundle.layers.contains(&blob.digest)) {
                    let id = short(blob.digest.trim_start_matches("sha256:"));
                    report(format!("{id}: Pushed {}", show_bytes(bytes)));
                    sent.insert(blob.digest);
                }
            }
            Some(Message::CopyingTo(node)) => report(format!("Copying to {node}")),
            Some(Message::Pushed(image)) => {
                let (count, all) = (sent.len(), BTreeSet::from_iter(&bundle.layers).len());
                let nodes = image.nodes.join(", ");
                report(format!("Sent {count} of {all} layers; stored on {nodes}"));
                for warning in &image.warnings {
                    output::warn(&format!("WARNING: {warning}"));
                }
                return Ok(image);
            }
            None => {}
        }
    }
}

/// Fails unless the blob matches its digest. Blocks.
fn verify(blob: &Extracted) -> io::Result<()> {
    if blob.compute_digest()? == blob.digest {
        Ok(())
    } else {
        Err(io::Error::other(
            "digest mismatch: the archive is damaged, or has changed during the push; export the image again",
        ))
    }
}

/// Sends a file from `offset` on. Returns the number of bytes on the wire, or `None` if the server
/// has stopped reading, in which case its response says why. Blocks.
fn send_blob(
    blob: &Extracted,
    mut offset: u64,
    requests: &mpsc::Sender<PushRequest>,
    quiet: bool,
) -> io::Result<Option<u64>> {
    let (mut file, size) = (blob.open(offset)?, blob.size);
    let mut compressor = zstd::bulk::Compressor::new(LEVEL)?;
    let (mut meter, mut sent) = ((!quiet).then(|| Meter::new("Pushed")), 0);
    loop {
        let mut plain = Vec::with_capacity(CHUNK_MAX);
        let count = (&mut file).take(CHUNK_MAX as u64).read_to_end(&mut plain)?;
        let packed = compressor.compress(&plain)?;
        let (compressed, last) = (packed.len() < count, count < CHUNK_MAX);
        let data = bytes::Bytes::from(if compressed { packed } else { plain });
        (sent, offset) = (sent + data.len() as u64, offset + count as u64);
        let chunk = BlobChunk {
            data,
            compressed,
            last,
        };
        let message = Some(push_request::Message::Chunk(chunk));
        if requests.blocking_send(PushRequest { message }).is_err() {
            return Ok(None);
        }
        if last {
            return Ok(Some(sent));
        }
        if let Some(meter) = &mut meter {
            meter.show(offset, size);
        }
    }
}
