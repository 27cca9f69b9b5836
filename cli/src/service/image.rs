//! Pins an image to its digest before a service is created or updated.

use std::time::Duration;

use swarm_proto::image::ImageRef;
use swarm_proto::v1::{ResolveImageRequest, ServiceSpec};
use tonic::Code;

use super::flags::Common;
use crate::auth;
use crate::daemon::Daemon;
use crate::failure::Result;

/// Timeout for resolving a tag to a digest. If it expires, each node resolves the tag on its own.
const REGISTRY_TIMEOUT: Duration = Duration::from_secs(30);

/// Queries the registry for the image's digest and platforms, and writes them into the spec.
/// Returns a warning for the user if the registry is unreachable.
///
/// # Errors
/// Fails if the registry reports that the image does not exist, since no node could pull it.
pub async fn pin(
    daemon: &Daemon,
    spec: &mut ServiceSpec,
    flags: &Common,
) -> Result<Option<String>> {
    let task = spec.task.get_or_insert_default();
    let container = task.container.get_or_insert_default();
    let credentials = auth::for_image(&container.image);
    if flags.with_registry_auth {
        container.pull_auth.clone_from(&credentials);
    }
    container.image = with_tag(&container.image);
    if flags.no_resolve_image || container.image.contains('@') {
        return Ok(None);
    }
    let request = ResolveImageRequest {
        image: container.image.clone(),
        auth: credentials,
        local: false,
    };
    let mut local = daemon.local();
    let resolved = tokio::time::timeout(REGISTRY_TIMEOUT, local.resolve_image(request)).await;
    match resolved {
        Ok(Ok(response)) => {
            let response = response.into_inner();
            container.image = response.image;
            if !response.platforms.is_empty() {
                task.placement.get_or_insert_default().platforms = response.platforms;
            }
            Ok(None)
        }
        Ok(Err(status)) if status.code() == Code::NotFound => Err(format!(
            "{} in its registry (use --no-resolve-image to skip this check)",
            status.message()
        )
        .into()),
        _ => Ok(Some(format!(
            "image {} could not be accessed on a registry to record its digest. Each node will access {} independently, \
             possibly leading to different nodes running different versions of the image.",
            container.image, container.image
        ))),
    }
}

/// Appends ":latest" to an untagged image. An invalid reference is left for the manager to reject.
fn with_tag(image: &str) -> String {
    let bare = ImageRef::parse(image).is_ok() && !image.contains('@');
    let name = image.rsplit('/').next().unwrap_or(image);
    match bare && !name.contains(':') {
        true => format!("{image}:latest"),
        false => image.to_owned(),
    }
}

/// Copies the image, registry credentials and platforms into `spec` from `pinned`, a spec whose
/// image is already resolved.
pub fn take(spec: &mut ServiceSpec, pinned: &ServiceSpec) {
    let Some(from) = &pinned.task else { return };
    let task = spec.task.get_or_insert_default();
    if let Some(from) = &from.container {
        let container = task.container.get_or_insert_default();
        container.image.clone_from(&from.image);
        if from.pull_auth.is_some() {
            container.pull_auth.clone_from(&from.pull_auth);
        }
    }
    match (&from.placement, &mut task.placement) {
        (Some(from), _) => {
            task.placement
                .get_or_insert_default()
                .platforms
                .clone_from(&from.platforms);
        }
        // Clear the old image's platforms, because the new image may support different ones.
        (None, Some(placement)) => placement.platforms.clear(),
        (None, None) => {}
    }
}

#[cfg(test)]
mod tests {
    use super::with_tag;

    #[test]
    fn an_image_without_a_tag_is_the_latest() {
        for (given, shown) in [
            ("nginx", "nginx:latest"),
            ("host:5000/nginx", "host:5000/nginx:latest"),
            ("nginx:1", "nginx:1"),
            ("NO image", "NO image"),
        ] {
            assert_eq!(with_tag(given), shown);
        }
    }
}
