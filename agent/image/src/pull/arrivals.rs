//! The blobs of the pulls in progress, which other nodes can read before those pulls have ended.

use std::path::PathBuf;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use swarm_image_format::CHUNK_MAX;
use tokio::fs::File;
use tokio::io::{AsyncReadExt as _, AsyncSeekExt as _};
use tokio::sync::watch;

use super::part::{Part, Progress};
use super::peers::{BlobError, BlobStream};

/// The blobs of all pulls in progress.
#[derive(Default)]
pub(crate) struct Arrivals(watch::Sender<Vec<Arrival>>);

#[derive(Clone)]
struct Arrival {
    /// The reference of the image that is being pulled. Its address identifies the pull.
    image: Arc<str>,
    digest: String,
    content: Content,
}

/// Where a pull has a blob.
#[derive(Clone)]
pub(super) enum Content {
    /// A manifest, an index or a configuration, which is stored only at the end of the pull.
    Document(Bytes),
    /// A layer's download.
    Download(PathBuf, watch::Receiver<Progress>),
    /// A layer that is complete.
    Stored,
}

impl From<&Part> for Content {
    fn from(part: &Part) -> Self {
        Self::Download(part.path.clone(), part.progress.subscribe())
    }
}

/// The blobs of one pull, which stay listed until this is dropped.
pub(super) struct Listing<'a> {
    arrivals: &'a Arrivals,
    image: Arc<str>,
}

impl Listing<'_> {
    /// Lists a blob of the image, in place of its earlier entry.
    pub(super) fn add(&self, digest: &str, content: Content) {
        self.arrivals.0.send_modify(|all| {
            all.retain(|it| !(Arc::ptr_eq(&it.image, &self.image) && it.digest == digest));
            all.push(Arrival {
                image: Arc::clone(&self.image),
                digest: digest.to_owned(),
                content,
            });
        });
    }
}

impl Drop for Listing<'_> {
    fn drop(&mut self) {
        let is_own = |it: &Arrival| Arc::ptr_eq(&it.image, &self.image);
        self.arrivals
            .0
            .send_modify(|all| all.retain(|it| !is_own(it)));
    }
}

impl Arrivals {
    /// Begins the listing of a pull of `image`.
    pub(super) fn of(&self, image: &str) -> Listing<'_> {
        Listing {
            arrivals: self,
            image: image.into(),
        }
    }

    /// Waits until a pull of `image` has reached the blob `digest`, and streams it from `offset`. The
    /// stream of a download fails unless that is verified. Returns `None` if the download is over, so
    /// that the blob is in the store or nowhere.
    pub(crate) async fn follow(
        &self,
        image: &str,
        digest: &str,
        offset: u64,
    ) -> Option<BlobStream> {
        let is_wanted = |it: &Arrival| *it.image == *image && it.digest == digest;
        let mut listed = self.0.subscribe();
        let content = {
            let all = listed
                .wait_for(|all| all.iter().any(is_wanted))
                .await
                .ok()?;
            all.iter().find(|it| is_wanted(it))?.content.clone()
        };
        match content {
            Content::Stored => None,
            Content::Document(bytes) => {
                let rest = bytes.get(usize::try_from(offset).ok()?..)?;
                let chunks = rest.chunks(CHUNK_MAX / 4).map(|it| Ok(bytes.slice_ref(it)));
                Some(Box::pin(futures::stream::iter(chunks.collect::<Vec<_>>())))
            }
            Content::Download(path, progress) => {
                let mut file = File::open(path).await.ok()?;
                file.seek(std::io::SeekFrom::Start(offset)).await.ok()?;
                let reader = Reader { file, progress };
                Some(Box::pin(futures::stream::try_unfold(reader, Reader::next)))
            }
        }
    }
}

struct Reader {
    file: File,
    progress: watch::Receiver<Progress>,
}

impl Reader {
    async fn next(mut self) -> Result<Option<(Bytes, Self)>, BlobError> {
        let mut chunk = BytesMut::with_capacity(CHUNK_MAX / 4);
        loop {
            let progress = *self.progress.borrow_and_update();
            if progress.has_restarted {
                return Err(BlobError::DownloadRestarted);
            }
            let count = self.file.read_buf(&mut chunk).await;
            if count.map_err(BlobError::ReadDownload)? > 0 {
                return Ok(Some((chunk.freeze(), self)));
            }
            if progress.is_verified {
                return Ok(None);
            }
            let changed = self.progress.changed().await;
            changed.map_err(|_| BlobError::DownloadIncomplete)?;
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::{FutureExt as _, TryStreamExt as _};

    use super::*;
    use crate::digest::digest_of;

    #[tokio::test]
    async fn a_layer_is_passed_on_while_it_arrives_and_ends_only_if_it_is_right() {
        for (rest, is_right) in [(b"cd", true), (b"cX", false)] {
            let (dir, arrivals) = (tempfile::tempdir().unwrap(), Arrivals::default());
            let digest = digest_of(b"abcd");
            let mut part = Part::open(&dir.path().join("part"), 4).await.unwrap();
            let listing = arrivals.of("app:1");
            listing.add(&digest, Content::from(&part));
            assert!(
                arrivals
                    .follow("other:1", &digest, 0)
                    .now_or_never()
                    .is_none()
            );
            let mut chunks = arrivals.follow("app:1", &digest, 1).await.unwrap();
            part.append(b"ab").await.unwrap();
            part.flush().await.unwrap();
            assert_eq!(chunks.try_next().await.unwrap().unwrap(), "b");
            part.append(rest).await.unwrap();
            part.verify(4, &digest).await.unwrap();
            let read: Result<Vec<Bytes>, _> = chunks.try_collect().await;
            assert_eq!(
                read.ok().map(|it| it.concat()),
                is_right.then(|| b"cd".to_vec())
            );
        }
    }
}
