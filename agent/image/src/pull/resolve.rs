//! Describes an image as its registry has it, without downloading its layers.

use swarm_proto::v1::{Cause, Platform, RegistryAuth};

use super::Puller;
use super::local::Reusable;
use super::manifest::platforms;
use super::peers::Peers;
use super::remote::{Pull, Remote};
use crate::config::{ImageConfig, declared_volumes};
use crate::digest::parse_digest;
use crate::document::Document;
use crate::error::ImageError;
use crate::platform::Platforms;
use crate::progress::ProgressSender;
use crate::reference::parse;
use crate::registry::Patience;

/// An image at its registry.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ResolvedImage {
    /// The reference pinned to its current digest: "host/name:tag@sha256:…".
    pub image: String,
    /// The platforms that the image supports.
    pub platforms: Vec<Platform>,
    /// The paths that the image for this machine declares with `VOLUME`.
    pub volumes: Vec<String>,
    /// The media type of the manifest or index that the digest names.
    pub media_type: String,
    /// The size of that document, in bytes.
    pub size: u64,
    /// Whether the image was pushed to the cluster.
    pub in_cluster: bool,
}

impl ResolvedImage {
    /// The gRPC metadata key that carries [`Self::media_type`] in a `ResolveImage` response.
    pub const MEDIA_TYPE_KEY: &str = "swarm-manifest-type";
    /// The gRPC metadata key that carries [`Self::size`].
    pub const SIZE_KEY: &str = "swarm-manifest-size";
}

impl Puller {
    pub async fn resolve(
        &self,
        image: &str,
        auth: Option<&RegistryAuth>,
    ) -> Result<ResolvedImage, ImageError> {
        if parse_digest(image).is_some() {
            return Err(ImageError::Pull {
                image: image.to_owned(),
                reason: "it is an image ID, so each node needs its own copy".to_owned(),
                cause: Cause::Other,
            });
        }
        let reference = parse(image)?;
        let pull = Pull {
            image,
            reference: &reference,
            credentials: &self.credentials(&reference, auth).await,
            progress: &ProgressSender::default(),
            machine: Platforms::this(),
            patience: Patience::Brief,
            peers: &Peers::default(),
            // Users with limits resolve images too.
            reusable: &Reusable::of(
                &self.store,
                self.local_images(&reference).await?.visible(auth),
            )
            .await?,
        };
        let found = self.at_any_endpoint(pull, |remote, body, digest| async move {
            describe(&remote, body, &digest).await
        });
        found.await.map_err(|failure| failure.error)
    }
}

async fn describe(
    remote: &Remote<'_>,
    body: Vec<u8>,
    digest: &str,
) -> Result<ResolvedImage, ImageError> {
    let manifest = remote.parse(&body)?;
    let descriptor = Document::parse(body.clone())
        .unwrap_or_default()
        .descriptor();
    let (platforms, config) = if let Some(platforms) = platforms(&manifest) {
        // The index may have no image for this machine, and still serve other nodes.
        let own = remote.select_image(body, digest).await;
        (platforms, own.map(|it| it.config_bytes).unwrap_or_default())
    } else if let Some(config) = manifest.config {
        let bytes = remote.config(&config).await?;
        let config: ImageConfig = serde_json::from_slice(&bytes)
            .map_err(|err| remote.fail(format!("damaged image configuration: {err}")))?;
        let platform = Platform {
            architecture: config.architecture,
            os: config.os,
        };
        (vec![platform], bytes)
    } else {
        return Err(remote.fail("the manifest does not describe an image".into()));
    };
    Ok(ResolvedImage {
        image: remote.pull.reference.pinned(digest).to_string(),
        platforms,
        volumes: declared_volumes(&config),
        media_type: descriptor.media_type,
        size: descriptor.size,
        in_cluster: false,
    })
}
