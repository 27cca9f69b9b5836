//! Encrypts a backup into a [`Sink`], on a thread of its own.

use std::cell::RefCell;
use std::io::{self, Write};
use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::{mpsc, oneshot};

use crate::destination::Sink;
use crate::encryption::Encryption;

/// Chunks that may wait for the thread.
const QUEUE: usize = 4;
/// The zstd level of images. Their layers are often compressed already.
const LEVEL: i32 = 1;

/// What a backup contains.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Content {
    /// The archive of a volume, which its node has compressed.
    Volume,
    /// The tar archive of an image, which the writer compresses.
    Image,
}

enum Message {
    /// With the expected size of the whole content.
    Data(Bytes, u64),
    End,
}

/// A backup that is being written. Dropping it without [`Self::finish`] stores nothing; a stream
/// then lacks its final block, so no tool accepts it.
pub struct Writer {
    messages: mpsc::Sender<Message>,
    outcome: oneshot::Receiver<io::Result<()>>,
}

impl Writer {
    /// Returns once the key is derived, so that no container is paused meanwhile.
    ///
    /// # Errors
    /// Fails if the header cannot be written.
    pub async fn start(
        sink: Box<dyn Sink>,
        encryption: Arc<Encryption>,
        content: Content,
    ) -> io::Result<Self> {
        let (messages, mut queue) = mpsc::channel(QUEUE);
        let ((started, has_started), (report, outcome)) = (oneshot::channel(), oneshot::channel());
        // The runtime waits for this thread at exit, so an unfinished file is always deleted.
        tokio::task::spawn_blocking(move || {
            let _ = report.send(run(sink, &encryption, content, started, &mut queue));
        });
        let mut writer = Self { messages, outcome };
        match has_started.await {
            Ok(()) => Ok(writer),
            Err(_) => Err(writer.failure().await),
        }
    }

    /// Appends `data`. `total` estimates the size of the whole content in bytes; 0 if it is unknown.
    ///
    /// # Errors
    /// Fails if earlier data could not be written. The writer must then be dropped.
    pub async fn write(&mut self, data: Bytes, total: u64) -> io::Result<()> {
        match self.messages.send(Message::Data(data, total)).await {
            Ok(()) => Ok(()),
            Err(_) => Err(self.failure().await),
        }
    }

    /// Completes the backup, and waits until it is stored.
    ///
    /// # Errors
    /// Fails if it cannot be stored.
    pub async fn finish(self) -> io::Result<()> {
        let _ = self.messages.send(Message::End).await;
        self.outcome.await.unwrap_or_else(|_| Err(aborted()))
    }

    async fn failure(&mut self) -> io::Error {
        let outcome = (&mut self.outcome).await;
        outcome.ok().and_then(Result::err).unwrap_or_else(aborted)
    }
}

fn aborted() -> io::Error {
    io::Error::other("the backup was aborted")
}

/// Lets the encryption write to a sink that also gets hints.
struct Shared<'a>(&'a RefCell<Box<dyn Sink>>);

impl Write for Shared<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.borrow_mut().write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn run(
    sink: Box<dyn Sink>,
    encryption: &Encryption,
    content: Content,
    started: oneshot::Sender<()>,
    queue: &mut mpsc::Receiver<Message>,
) -> io::Result<()> {
    let sink = RefCell::new(sink);
    let mut file = encryption.wrap(Shared(&sink))?;
    let _ = started.send(());
    let mut copy_to = |out: &mut dyn Write| {
        while let Message::Data(data, total) = queue.blocking_recv().ok_or_else(aborted)? {
            sink.borrow_mut().expect(total);
            out.write_all(&data)?;
        }
        io::Result::Ok(())
    };
    match content {
        Content::Volume => copy_to(&mut file)?,
        Content::Image => {
            let mut compressed = zstd::Encoder::new(&mut file, LEVEL)?;
            compressed.include_checksum(true)?;
            copy_to(&mut compressed)?;
            compressed.finish()?;
        }
    }
    file.finish()?;
    sink.into_inner().commit()
}
