//! Restores the content of lost pushed images from their backups.

use std::io;
use std::sync::Arc;

use swarm_backup::destination::Destination;
use swarm_backup::encryption::OpenError;
use swarm_backup::inventory::Stored;
use swarm_backup::layout::ImageFile;
use swarm_backup::manifest::decompressed;
use swarm_proto::v1::{ClusterImage, ListImagesRequest, Node};

use crate::daemon::Daemon;
use crate::failure::{Failure, Result};
use crate::keys::Keys;
use crate::level::ClusterLevel;
use crate::volume::inventory;
use crate::{image, output};

/// Returns a failure for each image that a service names, and that is still lost.
pub(super) async fn restore(
    daemon: &Daemon,
    destination: &Destination,
    files: &[Stored<ImageFile>],
    keys: &Arc<Keys>,
) -> Result<Vec<Failure>> {
    let info = daemon.info().await?;
    if !info.control_available {
        return Ok(Vec::new());
    }
    ClusterLevel::checked(&info)?;
    let listed = daemon.images().list_images(ListImagesRequest {}).await?;
    let mut lost = listed.into_inner().images;
    let nodes = inventory::nodes(daemon).await?;
    lost.retain(|it| {
        !it.holders()
            .any(|id| nodes.get(id).is_some_and(Node::is_ready))
    });
    let (services, mut errors) = (daemon.services(Default::default()).await?, Vec::new());
    for image in &lost {
        let name = image.short_name();
        let mut result = Err(format!(
            "image {name} is lost, and has no backup in {}: push it again",
            destination.show("")
        )
        .into());
        // Each manager has written its own copy.
        for file in files.iter().filter(|it| it.file.digest == image.digest) {
            result = restore_one(daemon, image, destination, &file.path, keys).await;
            if result.is_ok() {
                output::line(&format!("Image {name} restored."))?;
                break;
            }
        }
        let mut containers = services.iter().filter_map(|it| it.container());
        errors.extend(
            result
                .err()
                .filter(|_| containers.any(|it| it.image.ends_with(&image.digest))),
        );
    }
    Ok(errors)
}

async fn restore_one(
    daemon: &Daemon,
    image: &ClusterImage,
    destination: &Destination,
    path: &str,
    keys: &Arc<Keys>,
) -> Result {
    let failed = |error: OpenError| format!("cannot read {}: {error}", destination.show(path));
    let file = destination
        .open(path)
        .await
        .map_err(|error| failed(error.into()))?;
    let (dir, keys) = (image::push::scratch_dir()?, Arc::clone(keys));
    let archive = dir.path().join("image.tar");
    let mut plain = std::fs::File::create(&archive)
        .map_err(|error| format!("{}: {error}", archive.display()))?;
    let decrypt = move || {
        Ok(io::copy(
            &mut decompressed(keys.archives.open(file)?)?,
            &mut plain,
        )?)
    };
    let decrypted = tokio::task::spawn_blocking(decrypt).await;
    decrypted
        .map_err(|error| error.to_string())?
        .map_err(failed)?;
    image::restore::restore(daemon, image, &archive).await
}
