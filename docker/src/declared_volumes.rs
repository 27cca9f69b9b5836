//! Remembers the `VOLUME` paths of images that were looked up in a registry.
//!
//! A Docker client asks for an image's digest just before it creates or updates a service. That
//! lookup also fetches the image's configuration, so the write needs no registry request to warn
//! about the image's volumes.

use std::collections::VecDeque;

use parking_lot::Mutex;

/// Maximum number of images. The oldest is dropped when it would be exceeded.
const IMAGES_MAX: usize = 256;

/// Maximum memory for one image's paths, in bytes. An image that needs more is not remembered.
const IMAGE_BYTES_MAX: usize = 16 << 10;

/// The `VOLUME` paths of recently resolved images, by digest. A digest identifies its content, so
/// an entry never becomes stale.
#[derive(Default)]
pub(crate) struct DeclaredVolumes(Mutex<VecDeque<(String, Vec<String>)>>);

impl DeclaredVolumes {
    /// Records the paths of `image`, if the reference has a digest.
    pub(crate) fn insert(&self, image: &str, paths: Vec<String>) {
        let sizes = paths.iter().map(|path| size_of::<String>() + path.len());
        let fits = sizes.sum::<usize>() <= IMAGE_BYTES_MAX;
        let Some(digest) = digest(image).filter(|_| fits) else {
            return;
        };
        let mut images = self.0.lock();
        images.retain(|(known, _)| known != digest);
        images.truncate(IMAGES_MAX - 1);
        images.push_front((digest.to_owned(), paths));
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
