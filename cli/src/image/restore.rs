//! Sends the content of a recorded image back to the cluster, from the archive in a backup.

use std::fs::File;
use std::path::Path;

use swarm_image_format::Bundle;
use swarm_image_format::digest::digest_of;
use swarm_proto::v1::{ClusterImage, PushHead};

use super::push::scratch_dir;
use super::upload;
use crate::daemon::Daemon;
use crate::failure::Result;

/// Restores the content of `image` from the plain tar archive that `ImageTransfer.Export` wrote.
/// Moves no tag, and returns once the image has its copies.
pub async fn restore(daemon: &Daemon, image: &ClusterImage, archive: &Path) -> Result {
    let dir = scratch_dir()?;
    let (path, scratch) = (archive.to_owned(), dir.path().to_owned());
    let bundles = tokio::task::spawn_blocking(move || {
        let file = File::open(&path).map_err(|error| format!("{}: {error}", path.display()))?;
        // The archive has one manifest, which is taken whatever its platform is.
        Bundle::read_file(file, &path, &scratch, "linux/amd64").map_err(|error| error.to_string())
    });
    let bundles = bundles.await.map_err(|error| error.to_string())??;
    let bundle = bundles
        .iter()
        .find(|it| digest_of(&it.manifest) == image.digest);
    let bundle = bundle.ok_or_else(|| {
        format!(
            "the backup of {} is damaged or has another image: push the image again",
            image.short_reference()
        )
    })?;
    let head = PushHead {
        name: image.name.clone(),
        manifest: bundle.manifest.clone().into(),
        restores: image.id.clone(),
        ..PushHead::default()
    };
    upload::send(daemon, head, bundle, true).await.map(drop)
}
