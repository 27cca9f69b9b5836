//! Remembers the `VOLUME` paths of images that were looked up in a registry.
//!
//! A Docker client asks for an image's digest just before it creates or updates a service. That
//! lookup also fetches the image's configuration, so the write needs no registry request to warn
//! about the image's volumes.

use parking_lot::Mutex;
use swarm_proto::recent::{Recent, text_bytes};

/// Maximum number of images. The oldest is dropped when it would be exceeded.
const IMAGES_MAX: usize = 256;
/// Maximum memory for all images, in bytes.
const BYTES_MAX: usize = 256 << 10;

/// Maximum memory for one image's paths, in bytes. An image that needs more is not remembered.
const IMAGE_BYTES_MAX: usize = 16 << 10;

/// The `VOLUME` paths of recently resolved images, by digest. A digest identifies its content, so
/// an entry never becomes stale.
#[derive(Default)]
pub(crate) struct DeclaredVolumes(Mutex<Recent<(String, Vec<String>), BYTES_MAX, IMAGES_MAX>>);

impl DeclaredVolumes {
    /// Records the paths of `image`, if the reference has a digest.
    pub(crate) fn insert(&self, image: &str, paths: Vec<String>) {
        let bytes = text_bytes(&paths);
        let Some(digest) = digest(image).filter(|_| bytes <= IMAGE_BYTES_MAX) else {
            return;
        };
        let mut images = self.0.lock();
        images.retain(|(known, _)| known != digest);
        images.push((digest.to_owned(), paths), digest.len() + bytes);
    }

    /// Returns the paths of `image`, if the reference has a digest that was recorded.
    pub(crate) fn get(&self, image: &str) -> Option<Vec<String>> {
        let digest = digest(image)?;
        let images = self.0.lock();
        let (_, paths) = images.iter().find(|(known, _)| known == digest)?;
        Some(paths.clone())
    }
}

fn digest(image: &str) -> Option<&str> {
    image.rsplit_once('@').map(|(_, digest)| digest)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_image_is_found_by_its_digest_and_never_by_its_tag() {
        let known = DeclaredVolumes::default();
        known.insert("docker.io/library/db:1@sha256:a", vec!["/data".to_owned()]);
        known.insert("db:1", vec!["/other".to_owned()]);
        assert_eq!(known.get("db@sha256:a").unwrap(), ["/data"]);
        assert_eq!(known.get("db:1@sha256:b"), None);
        assert_eq!(known.get("db:1"), None);
    }

    #[test]
    fn memory_is_bounded() {
        let known = DeclaredVolumes::default();
        for number in 0..=IMAGES_MAX {
            known.insert(&format!("db@{number}"), Vec::new());
        }
        known.insert("db@2", Vec::new());
        known.insert("db@large", vec!["a".repeat(IMAGE_BYTES_MAX)]);
        let has = |image| known.get(image).is_some();
        assert!(!has("db@0") && has("db@1") && !has("db@large"));
    }
}
