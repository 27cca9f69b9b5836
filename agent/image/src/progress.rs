//! Progress messages of a pull, push or load.

use std::fmt;
use std::pin::Pin;

use futures::Stream;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use crate::error::ImageError;

/// Channel capacity for progress messages.
const QUEUE: usize = 64;

/// A progress message of a pull, push or load, in the wording that Docker clients display.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Progress {
    /// A status update for one layer or for the whole image.
    Status {
        /// The first 12 hex digits of a layer digest, a tag, or empty for the whole image.
        id: String,
        /// The status text, such as "Downloading", "Pull complete" or "Digest: sha256:…".
        status: String,
        /// Bytes done and total bytes.
        bytes: Option<(u64, u64)>,
    },
    /// An image has been loaded from an archive.
    Loaded(LoadedImage),
    /// The result of a push, for programs.
    Pushed {
        /// The tag that was pushed.
        tag: String,
        /// The digest of the manifest or index that the tag has in the registry.
        digest: String,
        /// The size of that manifest or index, in bytes.
        size: u64,
    },
}

/// The reference under which an image has been loaded. It is displayed as Docker reports it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LoadedImage {
    /// One of the image's names, in its familiar form.
    Name(String),
    /// The ID of an image that has no name.
    Id(String),
}

impl LoadedImage {
    /// Returns the name or the ID.
    #[must_use]
    pub fn reference(&self) -> &str {
        match self {
            Self::Name(reference) | Self::Id(reference) => reference,
        }
    }
}

impl fmt::Display for LoadedImage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Name(name) => write!(f, "Loaded image: {name}"),
            Self::Id(id) => write!(f, "Loaded image ID: {id}"),
        }
    }
}

/// A stream of progress messages. It ends after the first error.
pub type ProgressStream = Pin<Box<dyn Stream<Item = Result<Progress, ImageError>> + Send>>;

/// The sender of progress messages to a client. The default value discards them.
#[derive(Clone, Default)]
pub(crate) struct ProgressSender(Option<mpsc::Sender<Result<Progress, ImageError>>>);

impl ProgressSender {
    pub fn has_receiver(&self) -> bool {
        self.0.is_some()
    }

    /// Creates a sender and the stream that receives its messages.
    pub fn channel() -> (Self, ProgressStream) {
        let (sender, receiver) = mpsc::channel(QUEUE);
        (Self(Some(sender)), Box::pin(ReceiverStream::new(receiver)))
    }

    /// Waits until the client has disconnected.
    pub async fn closed(&self) {
        match &self.0 {
            Some(sender) => sender.closed().await,
            None => std::future::pending().await,
        }
    }

    /// Sends the error that ends the stream.
    pub async fn fail(&self, error: ImageError) {
        if let Some(sender) = &self.0 {
            let _ = sender.send(Err(error)).await;
        }
    }

    /// Sends a status line for the layer or tag `id`.
    pub async fn status(&self, id: &str, status: &str) {
        self.send(Progress::Status {
            id: id.to_owned(),
            status: status.to_owned(),
            bytes: None,
        })
        .await;
    }

    /// Sends a message, waiting for channel capacity.
    pub async fn send(&self, progress: Progress) {
        if let Some(sender) = &self.0 {
            // If the client has disconnected, the message is discarded.
            let _ = sender.send(Ok(progress)).await;
        }
    }

    /// Sends a byte-count update. Drops it if the channel is full, because the next one supersedes
    /// it.
    pub fn bytes(&self, id: &str, status: &str, done: u64, of: u64) {
        if let Some(sender) = &self.0 {
            let _ = sender.try_send(Ok(Progress::Status {
                id: id.to_owned(),
                status: status.to_owned(),
                bytes: Some((done, of)),
            }));
        }
    }
}
