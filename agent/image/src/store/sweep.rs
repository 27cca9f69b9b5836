//! Garbage collection of the store.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;
use std::{fs, io};

use super::{ImageStore, sync_dir};

/// The result of one garbage collection.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Swept {
    pub images: usize,
    /// Directories of unused layers. The caller must delete them, which can be slow.
    pub layers: Vec<PathBuf>,
    pub blobs: usize,
    pub downloads: usize,
    /// Time until the next unused image expires.
    pub next: Option<Duration>,
}

impl ImageStore {
    /// Removes the images that have been unused for the duration `unused_for`, then the layers and
    /// blobs that no image or container needs. Spares an image if its reference is reserved or in `keep`, its
    /// configuration is in `used_configs`, or a user pulled, loaded or tagged it.
    pub(crate) fn sweep(
        &self,
        keep: &BTreeSet<String>,
        used_configs: &BTreeSet<String>,
        used_layers: &BTreeSet<String>,
        unused_for: Duration,
    ) -> io::Result<Swept> {
        let (mut swept, reserved) = (Swept::default(), self.reserved()?);
        let mut blobs: BTreeSet<String> = used_configs.clone();
        let mut layers: BTreeSet<String> = used_layers
            .iter()
            .map(|layer| Self::layer_name(layer).to_owned())
            .collect();
        for (path, record) in self.stored_records()? {
            let used = record.kept
                || reserved.contains(&record.reference)
                || keep.contains(&record.reference)
                || used_configs.contains(&record.config);
            // If the clock was set back and the mtime is in the future, treat the age as zero.
            let age = fs::metadata(&path)?.modified()?.elapsed();
            let left = unused_for.saturating_sub(age.unwrap_or_default());
            if !used && !left.is_zero() {
                swept.next = Some(swept.next.map_or(left, |next| next.min(left)));
            }
            if used || !left.is_zero() {
                blobs.extend(self.blobs_of(&record)?);
                layers.extend(
                    record
                        .layers
                        .iter()
                        .map(|id| Self::layer_name(id).to_owned()),
                );
            } else {
                fs::remove_file(path)?;
                swept.images += 1;
            }
        }
        sync_dir(&self.root.join("images"))?;
        for entry in fs::read_dir(self.layers_dir())? {
            let entry = entry?;
            if !layers.contains(entry.file_name().to_string_lossy().as_ref()) {
                // Rename first, so that a partly deleted layer never looks complete.
                let doomed = self.temporary();
                swarm_space::spare::retry(|| fs::rename(entry.path(), &doomed))?;
                swept.layers.push(doomed);
            }
        }
        let content = fs::read_dir(self.root.join("content"))?;
        for entry in fs::read_dir(self.root.join("blobs/sha256"))?.chain(content) {
            let entry = entry?;
            if !blobs.contains(&format!("sha256:{}", entry.file_name().to_string_lossy())) {
                fs::remove_file(entry.path())?;
                swept.blobs += 1;
            }
        }
        for entry in fs::read_dir(self.root.join("downloads"))? {
            fs::remove_file(entry?.path())?;
            swept.downloads += 1;
        }
        Ok(swept)
    }
}
