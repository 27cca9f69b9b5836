//! Backs up the pushed images that are in use.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::sync::Arc;

use swarm_backup::destination::Destination;
use swarm_backup::encryption::{Encryption, MAGIC};
use swarm_backup::layout::{IMAGES, ImageFile};
use swarm_backup::receive::{self, Error};
use swarm_proto::v1::{ClusterImage, ExportImageRequest, ListImagesRequest};

use crate::daemon::Daemon;
use crate::failure::{Failure, Result};
use crate::output;

/// Writes each image once. Continues after a failure, and returns all of them.
pub async fn write(
    destination: &Destination,
    encryption: &Arc<Encryption>,
    daemon: &Daemon,
) -> Vec<Failure> {
    let mut images = match daemon.images().list_images(ListImagesRequest {}).await {
        Ok(response) => response.into_inner().images,
        Err(status) => return vec![status.into()],
    };
    images.retain(|image| image.unused_since.is_none());
    images.sort_by_key(|image| image.holders().next().is_none());
    let (mut digests, mut errors) = (BTreeSet::new(), Vec::new());
    for image in images.iter().filter(|it| digests.insert(&it.digest)) {
        let name = image.short_reference();
        if image.holders().next().is_none() {
            output::warn(&format!(
                "WARNING: image {name} is not backed up: no node has it"
            ));
        } else if let Err(failure) = save(image, destination, encryption, daemon).await {
            errors.push(format!("cannot back up image {name}: {}", failure.reason()).into());
        }
    }
    errors
}

async fn save(
    image: &ClusterImage,
    destination: &Destination,
    encryption: &Arc<Encryption>,
    daemon: &Daemon,
) -> Result {
    let file = ImageFile {
        digest: image.digest.clone(),
        scheduled: None,
    };
    let (path, id) = (file.path(), image.id.clone());
    let shown = destination.show(&path);
    let failed = |error: std::io::Error| format!("cannot write {shown}: {error}");
    let response = daemon
        .image_transfer()
        .export(ExportImageRequest { id })
        .await;
    let chunks = response?.into_inner();
    let sink = destination.create(&path, MAGIC, "").await.map_err(failed)?;
    match receive::image(chunks, (sink, encryption.clone()), image.size_bytes).await {
        Ok(()) => output::line(&format!("Image {} saved to {shown}.", image.short_name())),
        // The bucket does not allow replacing an object.
        Err(Error::Sink(error))
            if error.kind() == ErrorKind::PermissionDenied && exists(destination, &path).await =>
        {
            output::line(&format!(
                "Image {} is already in {shown}, with the passphrase of that backup.",
                image.short_name()
            ))
        }
        Err(Error::Sink(error)) => Err(failed(error).into()),
        Err(Error::Source(status)) => Err(status.into()),
    }
}

async fn exists(destination: &Destination, path: &str) -> bool {
    let listed = destination.list(IMAGES, false).await;
    listed.is_ok_and(|entries| entries.iter().any(|entry| entry.name == path))
}
