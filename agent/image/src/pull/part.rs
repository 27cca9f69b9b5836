//! The file of a download in progress, which can be read while it grows.

use std::io::{self, Read};
use std::path::{Path, PathBuf};

use sha2::{Digest, Sha256};
use tokio::fs::{File, OpenOptions};
use tokio::io::{AsyncReadExt, AsyncSeekExt, AsyncWriteExt};
use tokio::sync::watch;

/// A partial download, with the hash of its contents.
pub(super) struct Part {
    pub path: PathBuf,
    pub size: u64,
    file: File,
    hash: Sha256,
    /// Whether the file is complete and has the right digest. Also notifies when the file grows.
    is_verified: watch::Sender<bool>,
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
            hash: Sha256::new(),
            is_verified: watch::Sender::new(false),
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
            is_verified: self.is_verified.subscribe(),
        })
    }

    pub async fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.hash.update(bytes);
        self.size += bytes.len() as u64;
        self.file.write_all(bytes).await?;
        // The write continues in the background. Followers find it at the next notification.
        self.is_verified.send_replace(false);
        Ok(())
    }

    /// Starts over. Followers keep their position, and go on once the file has passed it again.
    pub async fn clear(&mut self) -> io::Result<()> {
        (self.hash, self.size) = (Sha256::new(), 0);
        self.file.set_len(0).await?;
        self.file.rewind().await.map(drop)
    }

    pub async fn flush(&mut self) -> io::Result<()> {
        self.file.flush().await
    }

    /// Ends the download, and returns whether it has this size and digest. If not, deletes the file.
    pub async fn verify(mut self, size: u64, digest: &str) -> io::Result<bool> {
        self.flush().await?;
        let found = format!("sha256:{}", hex::encode(self.hash.finalize()));
        let is_right = self.size == size && found == digest;
        if !is_right {
            let _ = tokio::fs::remove_file(&self.path).await;
        }
        self.is_verified.send_replace(is_right);
        Ok(is_right)
    }
}

/// A blocking reader of a [`Part`]. It reports the end of the file only after the download has been
/// verified, and fails if the download ends in any other way.
pub(super) struct Follower {
    file: std::fs::File,
    is_verified: watch::Receiver<bool>,
}

impl Read for Follower {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        loop {
            let is_verified = *self.is_verified.borrow_and_update();
            let count = self.file.read(buffer)?;
            if count > 0 || is_verified || buffer.is_empty() {
                return Ok(count);
            }
            futures::executor::block_on(self.is_verified.changed())
                .map_err(|_| io::Error::other("the download did not complete"))?;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::digest_of;

    /// Downloads "ab", starts over, downloads "abcd" and verifies it against `expected`. Returns
    /// what a follower has read meanwhile.
    async fn followed(expected: Option<&[u8]>) -> io::Result<Vec<u8>> {
        let dir = tempfile::tempdir().unwrap();
        let mut part = Part::open(&dir.path().join("part"), 4).await.unwrap();
        let mut follower = part.follow().await.unwrap();
        part.append(b"ab").await.unwrap();
        part.flush().await.unwrap();
        let mut read = vec![0; 2];
        follower.read_exact(&mut read).unwrap();
        let rest =
            tokio::task::spawn_blocking(move || follower.read_to_end(&mut read).map(|_| read));
        part.clear().await.unwrap();
        part.append(b"abcd").await.unwrap();
        match expected {
            Some(expected) => _ = part.verify(4, &digest_of(expected)).await.unwrap(),
            None => drop(part),
        }
        rest.await.unwrap()
    }

    #[tokio::test]
    async fn a_follower_reads_during_the_download_and_ends_only_with_a_verified_one() {
        assert_eq!(followed(Some(b"abcd")).await.unwrap(), b"abcd");
        assert!(followed(Some(b"abcX")).await.is_err());
        assert!(followed(None).await.is_err());
    }
}
