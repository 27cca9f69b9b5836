//! Decides between the registry and the node's own copy of a task's image.

use swarm_proto::v1::{ContainerSpec, PullPolicy};

use super::ImageService;
use crate::error::ImageError;
use crate::pull::Fallback;

impl ImageService {
    /// Provides a task's image as its pull policy asks, and returns the image's ID.
    ///
    /// If a user with limits chose the image, the node's copy does not override a registry that
    /// refuses access: it may have been pulled with another user's credentials.
    pub async fn provide(&self, spec: &ContainerSpec) -> Result<String, ImageError> {
        let (image, policy) = (spec.image.as_str(), spec.pull_policy());
        let _hold = self.hold().await;
        let own = match spec.image_restricted || policy == PullPolicy::Always {
            true => None,
            false => self
                .pulled(image)
                .await
                .ok()
                .map(|(record, _)| record.config),
        };
        let fallback = match (policy, &own) {
            (PullPolicy::Missing | PullPolicy::Never, Some(id)) => return Ok(id.clone()),
            (PullPolicy::Never, None) => {
                let why = match spec.image_restricted {
                    true => "a user with limits may run only images from a registry",
                    false => "this node does not have it",
                };
                return Err(ImageError::Invalid(format!(
                    "cannot use image {image} under the pull policy never: {why}"
                )));
            }
            (PullPolicy::Always, _) => Fallback::Never,
            _ => Fallback::IfUnreachable,
        };
        let pulled = self.puller.pull(image, spec.pull_auth.as_ref(), fallback);
        match (pulled.await, own) {
            (Ok(record), _) => Ok(record.config),
            (Err(error), Some(id)) => {
                tracing::warn!(image, %error, "cannot pull the image; using this node's copy");
                Ok(id)
            }
            (Err(error), None) => Err(error),
        }
    }
}
