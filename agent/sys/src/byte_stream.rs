//! Adapters between asynchronous [`ByteStream`]s and the blocking tar readers and writers.

use std::io::{self, Read, Write};
use std::pin::Pin;

use bytes::Bytes;
use futures::{Stream, StreamExt};
use tokio::sync::mpsc;

use crate::pack::Packer;

/// A stream of bytes, such as an uploaded or downloaded archive.
pub type ByteStream = Pin<Box<dyn Stream<Item = io::Result<Bytes>> + Send>>;

/// Channel capacity for archive chunks.
pub const QUEUE: usize = 4;

/// Size of one archive chunk, in bytes.
const PIECE: usize = 64 << 10;

/// The writing end of a [`ByteStream`].
pub struct Sink(mpsc::Sender<io::Result<Bytes>>);

/// A tar writer that outputs to a [`ByteStream`].
pub type StreamPacker = Packer<io::BufWriter<Sink>>;

impl Write for Sink {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let sent = self.0.blocking_send(Ok(Bytes::copy_from_slice(bytes)));
        sent.map_err(|_| io::ErrorKind::BrokenPipe)?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// A blocking reader over a [`ByteStream`].
pub struct Source {
    pieces: mpsc::Receiver<io::Result<Bytes>>,
    piece: Bytes,
}

impl Source {
    /// Creates a reader and the sender that supplies its data. Pass the sender to [`feed`], which
    /// must run concurrently with the reads.
    pub fn new() -> (mpsc::Sender<io::Result<Bytes>>, Self) {
        let (sender, pieces) = mpsc::channel(QUEUE);
        let piece = Bytes::new();
        (sender, Self { pieces, piece })
    }
}

impl Read for Source {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        while self.piece.is_empty() {
            match self.pieces.blocking_recv() {
                None => return Ok(0),
                Some(piece) => self.piece = piece?,
            }
        }
        let length = into.len().min(self.piece.len());
        into[..length].copy_from_slice(&self.piece.split_to(length));
        Ok(length)
    }
}

/// Forwards the chunks of `stream` until it ends or the receiver is dropped.
pub async fn feed(mut stream: ByteStream, to: mpsc::Sender<io::Result<Bytes>>) {
    while let Some(piece) = stream.next().await {
        if to.send(piece).await.is_err() {
            return;
        }
    }
}

/// Runs `pack` on a blocking thread and streams the archive that it writes. An error from `pack`
/// becomes the stream's last item.
pub fn packed(pack: impl FnOnce(StreamPacker) -> io::Result<()> + Send + 'static) -> ByteStream {
    let (sender, receiver) = mpsc::channel(QUEUE);
    tokio::task::spawn_blocking(move || write_pieces(sender, pack));
    Box::pin(tokio_stream::wrappers::ReceiverStream::new(receiver))
}

/// Runs `pack` and sends the archive that it writes to `sender` in chunks. If `pack` fails, its
/// error is sent last. Blocks while the channel is full.
pub fn write_pieces(
    sender: mpsc::Sender<io::Result<Bytes>>,
    pack: impl FnOnce(StreamPacker) -> io::Result<()>,
) {
    let sink = Sink(sender.clone());
    let packer = Packer::new(io::BufWriter::with_capacity(PIECE, sink));
    if let Err(err) = pack(packer) {
        // Fails only if the client has disconnected.
        let _ = sender.blocking_send(Err(err));
    }
}
