//! Populates empty volumes with the files that the image has at their mount targets.

use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;

use super::OciRuntime;
use crate::error::failed;
use crate::files::view::{self, View};
use crate::files::{copy, subpath};
use crate::shim::record;
use crate::{Fill, RuntimeError};

impl OciRuntime {
    /// Populates the empty ones among these volumes from the container in `dir`.
    pub(super) async fn fill_all(&self, dir: &Path, wanted: &[Fill]) -> Result<(), RuntimeError> {
        for fill in wanted {
            let filled = self.fill(dir, fill.clone()).await;
            filled.map_err(failed("populate volume"))?;
        }
        Ok(())
    }

    async fn fill(&self, dir: &Path, fill: Fill) -> io::Result<()> {
        let config = record::load(dir).map_err(io::Error::other)?;
        // A second container that shares a new volume must not start while it is half populated.
        let filling = self.lock_of(&fill.volume.to_string_lossy());
        let filling = filling.lock_owned().await;
        // Mount the root without volumes, because they would hide the image's files.
        let view = View::Bare(Box::new(config), dir.to_owned());
        view.with_root(move |root| {
            let _filling = filling;
            populate(root, &fill)
        })
        .await
    }
}

fn populate(root: &OwnedFd, fill: &Fill) -> io::Result<()> {
    let Some(found) = view::find(root, &format!("{}/", fill.target))? else {
        return Ok(());
    };
    match subpath::open_dir(&fill.volume, &fill.sub_path) {
        Ok(to) if copy::is_empty(&to)? => copy::copy(root, &found.place, to),
        Err(err) if fill.sub_path.is_empty() => Err(err),
        // A subpath may be a file. If it is invalid, mounting it reports the error.
        _ => Ok(()),
    }
}
