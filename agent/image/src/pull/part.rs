//! The file of a download in progress, which can be read while it grows.

use std::io::{self, Read};
use std::path::{Path, PathBuf};

use swarm_image_format::digest::Hasher;
use swarm_space::Guard;
use tokio::fs::{File, OpenOptions};
use tokio::io::{AsyncReadExt, AsyncSeekExt, AsyncWriteExt};
use tokio::sync::watch;
use tokio::task::JoinHandle;

use crate::store::sync;

/// Minimum number of bytes that arrive between two background syncs.
const SYNC_STEP: u64 = 64 << 20;
/// Estimated bytes that are written for each downloaded one: itself, and what it unpacks to.
const WRITTEN_PER_BYTE: u64 = 4;

/// How far a download is.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Progress {
    /// Whether the file is complete and has the right digest.
    pub is_verified: bool,
    /// Whether data has been discarded, which a follower may have read.
    pub has_restarted: bool,
}

/// A partial download, with the hash of its contents.
pub(super) struct Part {
    pub path: PathBuf,
    pub size: u64,
    file: File,
    hash: Hasher,
    space: Guard,
    /// The latest background sync.
    sync: Option<JoinHandle<io::Result<()>>>,
    /// Bytes appended since it began.
    unsynced: u64,
    /// Also notifies when the file grows.
    pub progress: watch::Sender<Progress>,
}

impl Part {
    /// Opens or creates the file. Discards its contents if they exceed `max_size`.
    pub async fn open(path: &Path, max_size: u64) -> io::Result<Self> {
        let mut options = OpenOptions::new();
        options.create(true).truncate(false).read(true).write(true);
        let mut part = Self {
            path: path.to_owned(),
            size: 0,
            file: options.open(path).await?,
            hash: Hasher::default(),
            space: Guard::default(),
            sync: None,
            unsynced: 0,
            progress: watch::Sender::default(),
        };
        let mut buffer = vec![0; 128 << 10];
        while let count @ 1.. = part.file.read(&mut buffer).await? {
            part.hash.update(&buffer[..count]);
            part.size += count as u64;
        }
        if part.size > max_size {
            part.clear().await?;
        }
        Ok(part)
    }

    /// Returns a reader of the whole download.
    pub async fn follow(&self) -> io::Result<Follower> {
        Ok(Follower {
            file: File::open(&self.path).await?.into_std().await,
            progress: self.progress.subscribe(),
        })
    }

    pub async fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.space.take(&self.file, bytes.len() as u64)?;
        self.hash.update(bytes);
        self.size += bytes.len() as u64;
        self.file.write_all(bytes).await?;
        // The write continues in the background. Followers find it at the next notification.
        self.progress.send_modify(|_| {});
        self.unsynced += bytes.len() as u64;
        if self.unsynced >= SYNC_STEP && self.sync.as_ref().is_none_or(JoinHandle::is_finished) {
            self.finish_sync().await?;
            self.start_sync();
        }
        Ok(())
    }

    /// Starts to write the download and the files unpacked from it to disk, so that little is left for
    /// the sync that commits the layer.
    fn start_sync(&mut self) {
        let path = self.path.clone();
        let own = self.unsynced.saturating_mul(WRITTEN_PER_BYTE);
        let sync = move || sync::download(&std::fs::File::open(path)?, own);
        self.sync = Some(tokio::task::spawn_blocking(sync));
        self.unsynced = 0;
    }

    /// Returns the result of the background sync. A later sync would not report its error again.
    async fn finish_sync(&mut self) -> io::Result<()> {
        match self.sync.take() {
            Some(sync) => sync.await.map_err(io::Error::other)?,
            None => Ok(()),
        }
    }

    /// Starts over. If that discards data, the followers fail.
    pub async fn clear(&mut self) -> io::Result<()> {
        self.progress
            .send_modify(|it| it.has_restarted |= self.size > 0);
        (self.hash, self.size) = (Hasher::default(), 0);
        self.file.set_len(0).await?;
        self.file.rewind().await.map(drop)
    }

    pub async fn flush(&mut self) -> io::Result<()> {
        self.file.flush().await
    }

    /// Whether the data so far has this size and digest.
    pub fn matches(&self, size: u64, digest: &str) -> bool {
        self.size == size && digest == self.hash.digest()
    }

    /// Ends the download, and returns whether it has this size and digest. If not, deletes the file.
    pub async fn verify(mut self, size: u64, digest: &str) -> io::Result<bool> {
        self.flush().await?;
        self.finish_sync().await?;
        let is_right = self.matches(size, digest);
        if !is_right {
            let _ = tokio::fs::remove_file(&self.path).await;
        }
        self.progress.send_modify(|it| it.is_verified = is_right);
        Ok(is_right)
    }
}

/// A blocking reader of a [`Part`]. It reports the end of the file only after the download has been
/// verified, and fails if the download starts over or ends in any other way.
pub(super) struct Follower {
    file: std::fs::File,
    progress: watch::Receiver<Progress>,
}

impl Read for Follower {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        loop {
            let progress = *self.progress.borrow_and_update();
            if progress.has_restarted {
                return Err(io::Error::other("the download has started over"));
            }
            let count = self.file.read(buffer)?;
            if count > 0 || progress.is_verified || buffer.is_empty() {
                return Ok(count);
            }
            futures::executor::block_on(self.progress.changed())
                .map_err(|_| io::Error::other("the download did not complete"))?;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::digest::digest_of;

    /// Starts a download with "ab". Returns it, and the thread of a follower that has read that much.
    async fn begin(dir: &Path) -> (Part, JoinHandle<io::Result<Vec<u8>>>) {
        let mut part = Part::open(&dir.join("part"), 4).await.unwrap();
        part.clear().await.unwrap();
        let mut follower = part.follow().await.unwrap();
        part.append(b"ab").await.unwrap();
        part.flush().await.unwrap();
        let mut read = vec![0; 2];
        follower.read_exact(&mut read).unwrap();
        let rest = move || follower.read_to_end(&mut read).map(|_| read);
        (part, tokio::task::spawn_blocking(rest))
    }

    #[tokio::test]
    async fn a_follower_reads_during_the_download_and_ends_only_with_a_verified_one() {
        for (rest, is_right) in [(b"cd", true), (b"cX", false)] {
            let dir = tempfile::tempdir().unwrap();
            let (mut part, follower) = begin(dir.path()).await;
            part.append(rest).await.unwrap();
            assert_eq!(part.verify(4, &digest_of(b"abcd")).await.unwrap(), is_right);
            let read = follower.await.unwrap().ok();
            assert_eq!(read, is_right.then(|| b"abcd".to_vec()));
        }
    }

    #[tokio::test]
    async fn a_follower_fails_if_it_may_have_read_other_bytes_than_the_verified_ones() {
        let dir = tempfile::tempdir().unwrap();
        let (mut part, follower) = begin(dir.path()).await;
        part.clear().await.unwrap();
        part.append(b"XYcd").await.unwrap();
        assert!(part.verify(4, &digest_of(b"XYcd")).await.unwrap());
        assert!(follower.await.unwrap().is_err());
    }
}
