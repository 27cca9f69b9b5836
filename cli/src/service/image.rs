//! Pins an image to its digest before a service is created or updated, and warns about its volumes.

use std::time::Duration;

use swarm_proto::image::ImageRef;
use swarm_proto::image_volumes;
use swarm_proto::v1::{ResolveImageRequest, ServiceSpec};
use tonic::Code;

use super::flags::Common;
use crate::daemon::Daemon;
use crate::failure::Result;
use crate::{auth, output};

/// Timeout for resolving a tag to a digest. If it expires, each node resolves the tag on its own.
const REGISTRY_TIMEOUT: Duration = Duration::from_secs(30);

/// Timeout for looking up the volumes of an image that is not being pinned.
const VOLUMES_TIMEOUT: Duration = Duration::from_secs(3);

/// What was learned about an image that the user may need to know.
#[derive(Default)]
pub struct Findings {
    /// The warning that the image could not be pinned.
    unpinned: Option<String>,
    /// The paths that the image declares with `VOLUME`, if they are known.
    volumes: Vec<String>,
}

impl Findings {
    /// Looks up the volumes of an image on this node or, if `registry` is set and the node does not
    /// have the image, in its registry.
    pub async fn look_up(daemon: &Daemon, image: &str, registry: bool) -> Self {
        let volumes_of = async |local: bool| {
            let request = ResolveImageRequest {
                image: image.to_owned(),
                auth: if local { None } else { auth::for_image(image) },
                local,
            };
            let mut node = daemon.local();
            let found = tokio::time::timeout(VOLUMES_TIMEOUT, node.resolve_image(request)).await;
            Some(found.ok()?.ok()?.into_inner().volumes)
        };
        let volumes = match volumes_of(true).await {
            None if registry => volumes_of(false).await,
            found => found,
        };
        Self {
            unpinned: None,
            volumes: volumes.unwrap_or_default(),
        }
    }

    /// Prints the warnings for the service that uses the image.
    pub fn warn(&self, spec: &ServiceSpec) {
        if let Some(text) = &self.unpinned {
            output::warn(text);
        }
        let container = spec.task.as_ref().and_then(|task| task.container.as_ref());
        let mounts = container.map_or(&[][..], |container| &container.mounts);
        if let Some(text) = image_volumes::warning(&self.volumes, mounts) {
            output::warn_once(&format!("service {}: {text}", spec.name()));
        }
    }
}

/// Queries the registry for the image's digest and platforms, and writes them into the spec.
///
/// # Errors
/// Fails if the registry reports that the image does not exist, since no node could pull it.
pub async fn pin(daemon: &Daemon, spec: &mut ServiceSpec, flags: &Common) -> Result<Findings> {
    let task = spec.task.get_or_insert_default();
    let container = task.container.get_or_insert_default();
    let credentials = auth::for_image(&container.image);
    if flags.with_registry_auth {
        container.pull_auth.clone_from(&credentials);
    }
    container.image = with_tag(&container.image);
    if flags.no_resolve_image || container.image.contains('@') {
        return Ok(Findings::look_up(daemon, &container.image, !flags.no_resolve_image).await);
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
            Ok(Findings {
                unpinned: None,
                volumes: response.volumes,
            })
        }
        Ok(Err(status)) if status.code() == Code::NotFound => Err(format!(
            "{} in its registry (use --no-resolve-image to skip this check)",
            status.message()
        )
        .into()),
        _ => Ok(Findings {
            unpinned: Some(format!(
                "image {} could not be accessed on a registry to record its digest. Each node will access {} independently, \
             possibly leading to different nodes running different versions of the image.",
                container.image, container.image
            )),
            ..Findings::look_up(daemon, &container.image, false).await
        }),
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
