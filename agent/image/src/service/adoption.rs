//! Prepares an image of this node to become one of the cluster's, without a push.

use swarm_proto::v1::{ClusterImage, Platform};

use super::ImageService;
use super::lookup::NamedImage;
use crate::config::declared_volumes;
use crate::error::{ImageError, blocking};
use crate::reference::parse_tag;
use crate::store::ImageRecord;

impl ImageService {
    /// Stores the image with the tag `name` under the digest of its manifest too, which is how other
    /// nodes ask for it. Returns its name, digest and content, for the managers to record.
    pub async fn share(&self, name: &str) -> Result<ClusterImage, ImageError> {
        let tag = parse_tag(name)?;
        let _hold = self.hold().await;
        let (NamedImage { records, .. }, _) = self.lookup(name).await?;
        let whole = records.into_iter().find(|it| self.store.has_content(it));
        let source = whole.ok_or_else(|| {
            ImageError::Invalid(format!(
                "an earlier release stored image {name} without its archives: remove it with `swarm rmi`, and try again"
            ))
        })?;
        let (store, config) = (self.store.clone(), self.store.config(&source)?);
        blocking(move || {
            let record = ImageRecord {
                reference: tag.pinned(&source.manifest).whole(),
                digests: vec![source.manifest.clone()],
                index: String::new(),
                attached: Vec::new(),
                kept: false,
                ..source
            };
            store.put_record(&record)?;
            let manifest = store.document(&record.manifest).unwrap_or_default();
            Ok(ClusterImage {
                name: tag.whole(),
                platform: Some(Platform {
                    architecture: config.architecture,
                    os: config.os,
                }),
                volumes: declared_volumes(&store.blob(&record.config).unwrap_or_default()),
                blobs: manifest.blobs().map(|it| it.digest.clone()).collect(),
                size_bytes: manifest
                    .blobs()
                    .fold(0, |sum, it| it.size.saturating_add(sum)),
                digest: record.manifest,
                ..ClusterImage::default()
            })
        })
        .await
    }
}
