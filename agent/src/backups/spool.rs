//! A queue of bytes on disk, so that a slow client does not keep containers paused.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;

use bytes::Bytes;
use swarm_space::Guard;
use tonic::Status;

use super::local::blocking;

/// Size of one chunk of an archive, in bytes.
pub(super) const CHUNK: usize = 256 << 10;

pub(super) struct Spool {
    /// An unlinked file, of which `read..written` is queued.
    file: Arc<File>,
    read: u64,
    written: u64,
    /// Maximum size of the file, in bytes.
    limit: u64,
    space: Guard,
    /// The newest chunk, if the file had no room for it.
    overflow: Option<Bytes>,
}

impl Spool {
    pub fn new(file: File, limit: u64) -> Self {
        Self {
            file: Arc::new(file),
            read: 0,
            written: 0,
            limit,
            space: Guard::default(),
            overflow: None,
        }
    }

    /// Changes the maximum size of the file, in bytes.
    pub fn limit_to(&mut self, limit: u64) {
        self.limit = limit;
    }

    pub fn is_empty(&self) -> bool {
        self.read == self.written && self.overflow.is_none()
    }

    /// Whether the spool must be emptied before the next [`Self::push`].
    pub fn is_full(&self) -> bool {
        self.overflow.is_some()
    }

    pub async fn push(&mut self, chunk: Bytes) {
        let (file, at, bytes) = (self.file.clone(), self.written, chunk.clone());
        let end = at + chunk.len() as u64;
        // A disk error only means that the spool is full.
        if end <= self.limit
            && self.space.take(&*file, end - at).is_ok()
            && blocking(move || file.write_all_at(&bytes, at))
                .await
                .is_ok()
        {
            self.written = end;
        } else {
            self.overflow = Some(chunk);
        }
    }

    /// Removes the oldest bytes, at most one chunk.
    pub async fn pop(&mut self) -> Result<Bytes, Status> {
        let (file, at) = (self.file.clone(), self.read);
        let length = (self.written - at).min(CHUNK as u64);
        if length == 0 {
            return Ok(self.overflow.take().unwrap_or_default());
        }
        self.read += length;
        if self.read == self.written {
            (self.read, self.written) = (0, 0);
        }
        blocking(move || {
            let mut chunk = vec![0; length as usize];
            file.read_exact_at(&mut chunk, at).map(|()| chunk.into())
        })
        .await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn bytes_keep_their_order_when_the_file_is_full() {
        let mut spool = Spool::new(tempfile::tempfile().unwrap(), 4);
        for _ in 0..2 {
            for chunk in ["ab", "cd", "ef"] {
                assert!(!spool.is_full());
                spool.push(chunk.into()).await;
            }
            assert!(spool.is_full());
            assert_eq!(spool.pop().await.unwrap(), "abcd");
            assert_eq!(spool.pop().await.unwrap(), "ef");
            assert!(spool.is_empty());
        }
    }
}
