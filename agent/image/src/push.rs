//! Pushes an image to its registry by uploading the files of the archive that [`super::save`]
//! creates.

use std::path::Path;

use serde::Deserialize;

use crate::load::Files;
use crate::progress::ProgressSender;
use crate::reference::short;
use crate::registry::{RegistryError, Repository};

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Descriptor {
    media_type: String,
    digest: String,
    size: u64,
}

#[derive(Deserialize)]
struct Index {
    manifests: Vec<Descriptor>,
}

#[derive(Deserialize)]
struct Manifest {
    config: Descriptor,
    layers: Vec<Descriptor>,
}

/// Pushes the single image in `files`, skipping blobs that the registry already has. Returns the
/// digest and size of the manifest.
///
/// # Errors
/// Fails if the registry is unreachable or rejects the upload.
pub(crate) async fn push(
    repository: &Repository<'_>,
    files: &Files,
    tag: &str,
    progress: &ProgressSender,
) -> Result<(String, u64), String> {
    let index: Index = files.json(Path::new("index.json"))?;
    let image = index
        .manifests
        .first()
        .ok_or("the archive contains no image")?;
    let bytes = files.read(&blob(&image.digest))?;
    let manifest: Manifest = serde_json::from_slice(&bytes).map_err(|err| err.to_string())?;
    for layer in &manifest.layers {
        progress.status(short(&layer.digest), "Preparing").await;
    }
    let blobs = manifest.layers.iter().chain([&manifest.config]);
    for (number, part) in blobs.enumerate() {
        let id = short(&part.digest);
        let is_layer = number < manifest.layers.len();
        let status = if repository.has(&part.digest).await.map_err(error_message)? {
            "Layer already exists"
        } else {
            progress.bytes(id, "Pushing", 0, part.size);
            let file = files.place(&blob(&part.digest))?;
            let sent = repository.put_blob(&part.digest, file).await;
            sent.map_err(error_message)?;
            "Pushed"
        };
        if is_layer {
            progress.status(id, status).await;
        }
    }
    let sent = repository.put_manifest(tag, &image.media_type, &bytes);
    sent.await.map_err(error_message)?;
    Ok((image.digest.clone(), image.size))
}

fn blob(digest: &str) -> std::path::PathBuf {
    Path::new("blobs/sha256").join(digest.trim_start_matches("sha256:"))
}

fn error_message(error: RegistryError) -> String {
    match error {
        // Use Docker's exact wording, because client programs check for it.
        RegistryError::Denied => "denied: requested access to the resource is denied".to_owned(),
        error => error.to_string(),
    }
}
