//! Populates empty volumes with the files that the image has at their mount targets.

use std::io;
use std::path::Path;

use super::OciRuntime;
use crate::files::populate::populate;
use crate::files::view::{self, View};
use crate::shim::record;
use crate::{Fill, RuntimeError};

impl OciRuntime {
    /// Populates the empty ones among these volumes from the container in `dir`.
    pub(super) async fn fill_all(&self, dir: &Path, wanted: &[Fill]) -> Result<(), RuntimeError> {
        for fill in wanted {
            let filled = self.fill(dir, fill.clone()).await;
            filled.map_err(|err| RuntimeError::Failed {
                step: "populate volume",
                reason: format!(
                    "cannot copy {} from the image into volume {}: {err}; to mount the volume as it is, add the mount option volume-nocopy",
                    fill.target, fill.name
                ),
            })?;
        }
        Ok(())
    }

    async fn fill(&self, dir: &Path, fill: Fill) -> io::Result<()> {
        let config = record::load(dir).map_err(io::Error::other)?;
        // A second container that shares a new volume must not start while it is half populated.
        let filling = self.steps.lock(&fill.volume.to_string_lossy()).await;
        // Mount the root without volumes, because they would hide the image's files.
        let view = View::Bare(Box::new(config), dir.to_owned());
        view.with_root(move |root| {
            let _filling = filling;
            match view::find(root, &format!("{}/", fill.target))? {
                Some(found) => populate(root, &found.place, &fill),
                None => Ok(()),
            }
        })
        .await
    }
}
