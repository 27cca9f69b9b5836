//! The layers that this node is downloading, which other nodes can read while they arrive.

use std::path::PathBuf;

use bytes::{Bytes, BytesMut};
use swarm_image_format::CHUNK_MAX;
use tokio::fs::File;
use tokio::io::{AsyncReadExt as _, AsyncSeekExt as _};
use tokio::sync::watch;

use super::part::{Part, Progress};
use super::peers::BlobStream;

/// The downloads in progress.
#[derive(Default)]
pub(crate) struct Arrivals(watch::Sender<Vec<Arrival>>);

#[derive(Clone)]
struct Arrival {
    /// The reference of the image for which the layer is downloaded.
    image: String,
    digest: String,
    path: PathBuf,
    progress: watch::Receiver<Progress>,
}

/// Lists a download until it is dropped.
pub(super) struct Listed<'a>(&'a Arrivals, PathBuf);

impl Drop for Listed<'_> {
    fn drop(&mut self) {
        self.0
            .0
            .send_modify(|all| all.retain(|it| it.path != self.1));
    }
}

impl Arrivals {
    /// Lists `part` as the download of the layer `digest` of `image`.
    pub(super) fn list(&self, image: &str, digest: &str, part: &Part) -> Listed<'_> {
        let arrival = Arrival {
            image: image.to_owned(),
            digest: digest.to_owned(),
            path: part.path.clone(),
            progress: part.progress.subscribe(),
        };
        self.0.send_modify(|all| all.push(arrival));
        Listed(self, part.path.clone())
    }

    /// Waits until this node downloads the layer `digest` of `image`, and streams it from `offset`.
    /// The stream fails unless the download is verified. Returns `None` if it has just ended.
    pub(crate) async fn follow(
        &self,
        image: &str,
        digest: &str,
        offset: u64,
    ) -> Option<BlobStream> {
        let is_wanted = |it: &Arrival| it.image == image && it.digest == digest;
        let mut listed = self.0.subscribe();
        let arrival = {
            let all = listed
                .wait_for(|all| all.iter().any(is_wanted))
                .await
                .ok()?;
            all.iter().find(|it| is_wanted(it))?.clone()
        };
        let mut file = File::open(&arrival.path).await.ok()?;
        file.seek(std::io::SeekFrom::Start(offset)).await.ok()?;
        let reader = Reader {
            file,
            progress: arrival.progress,
        };
        Some(Box::pin(futures::stream::try_unfold(reader, Reader::next)))
    }
}

struct Reader {
    file: File,
    progress: watch::Receiver<Progress>,
}

impl Reader {
    async fn next(mut self) -> Result<Option<(Bytes, Self)>, String> {
        let mut chunk = BytesMut::with_capacity(CHUNK_MAX / 4);
        loop {
            let progress = *self.progress.borrow_and_update();
            if progress.has_restarted {
                return Err("the other node's download has started over".to_owned());
            }
            let count = self.file.read_buf(&mut chunk).await;
            if count.map_err(|error| format!("cannot read the download: {error}"))? > 0 {
                return Ok(Some((chunk.freeze(), self)));
            }
            if progress.is_verified {
                return Ok(None);
            }
            let changed = self.progress.changed().await;
            changed.map_err(|_| "the other node's download did not complete")?;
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
            let _listed = arrivals.list("app:1", &digest, &part);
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
