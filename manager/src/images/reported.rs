//! Validates a node's description of an image that it has. Pure.

use swarm_proto::image::ImageRef;
use swarm_proto::v1::ClusterImage;

/// Maximum number of an image's blobs, and of its declared volumes.
const ENTRIES_MAX: usize = 1000;
/// Maximum total length in bytes of an image's declared volumes and its platform.
const TEXT_MAX: usize = 64 << 10;

fn is_digest(text: &str) -> bool {
    let is_digit = |byte: u8| matches!(byte, b'0'..=b'9' | b'a'..=b'f');
    let hex = text.strip_prefix("sha256:");
    hex.is_some_and(|hex| hex.len() == 64 && hex.bytes().all(is_digit))
}

/// Returns a record called `name` with only what `image` says about its content.
pub(crate) fn record(name: &str, image: &ClusterImage) -> Result<ClusterImage, String> {
    let name = ImageRef::parse(name).ok();
    let name = name
        .filter(|name| name.digest().is_none())
        .ok_or("its name must be NAME[:TAG], with the name in lower case")?;
    if image.blobs.is_empty() || image.blobs.len().max(image.volumes.len()) > ENTRIES_MAX {
        return Err(format!(
            "it must have 1 to {ENTRIES_MAX} blobs, and at most as many volumes"
        ));
    }
    if !is_digest(&image.digest) || !image.blobs.iter().all(|blob| is_digest(blob)) {
        return Err("its digests must be sha256: and 64 hexadecimal digits".to_owned());
    }
    let platform = image
        .platform
        .iter()
        .flat_map(|it| [&it.os, &it.architecture]);
    let texts = platform.chain(&image.volumes);
    if texts.map(String::len).sum::<usize>() > TEXT_MAX {
        return Err(format!(
            "its platform and volumes exceed {} KiB",
            TEXT_MAX >> 10
        ));
    }
    Ok(ClusterImage {
        name: name.whole(),
        digest: image.digest.clone(),
        platform: image.platform.clone(),
        volumes: image.volumes.clone(),
        blobs: image.blobs.clone(),
        size_bytes: image.size_bytes,
        ..ClusterImage::default()
    })
}
