//! Images that are ready to be saved or pushed. All functions block.

use std::io;
use std::path::PathBuf;

use crate::migrations::rebuild_blobs;
use crate::store::{ImageRecord, ImageStore};

/// An image with all its blobs, ready to be saved or pushed.
pub(crate) struct Exportable {
    /// The store that holds the blobs.
    pub store: ImageStore,
    pub record: ImageRecord,
    /// The directory of `store`, if that is a temporary store for rebuilt blobs.
    scratch: Option<PathBuf>,
}

impl Exportable {
    /// Uses the image as it is stored.
    pub fn stored(store: &ImageStore, record: ImageRecord) -> Self {
        Self {
            store: store.clone(),
            record,
            scratch: None,
        }
    }

    /// Uses the image as it is stored if it has its blobs, and otherwise rebuilds them.
    pub fn new(store: &ImageStore, record: ImageRecord) -> io::Result<Self> {
        if store.has_content(&record) {
            return Ok(Self::stored(store, record));
        }
        let dir = store.temporary();
        let mut rebuilt = Self {
            store: ImageStore::open(&dir)?,
            record: ImageRecord::default(),
            scratch: Some(dir),
        };
        rebuilt.record = rebuild_blobs(store, &record, &rebuilt.store)?;
        Ok(rebuilt)
    }

    /// Returns whether the blobs were rebuilt.
    pub fn is_rebuilt(&self) -> bool {
        self.scratch.is_some()
    }
}

impl Drop for Exportable {
    fn drop(&mut self) {
        if let Some(dir) = self.scratch.take() {
            swarm_sys::deletion::start(vec![dir]);
        }
    }
}
