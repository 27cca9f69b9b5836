//! Pins an image to its digest before a service is created or updated.

use std::time::Duration;

use swarm_proto::image::ImageRef;
use swarm_proto::v1::{
    Cause, ContainerSpec, ListImagesRequest, PullPolicy, RegistryAuth, ResolveImageRequest,
    ResolveImageResponse, ServiceSpec,
};
use tokio::time::timeout;
use tonic::{Code, Status};

use super::flags::Common;
use crate::daemon::Daemon;
use crate::engine::ApiRequest;
use crate::failure::Result;
use crate::image::pull::tagged;
use crate::{auth, output};

/// Timeout for resolving a tag to a digest. If it expires, each node resolves the tag on its own.
const REGISTRY_TIMEOUT: Duration = Duration::from_secs(30);

/// Timeout for looking an image up in the cluster.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);

/// How a command treats the image of a service.
#[derive(Clone, Copy)]
pub struct Options {
    /// Whether to store the user's registry credentials with the service.
    pub with_registry_auth: bool,
    /// Whether to query the registry.
    pub resolve: bool,
    /// The command's flag that turns `resolve` off, for messages.
    pub skip_flag: &'static str,
}

impl From<&Common> for Options {
    fn from(flags: &Common) -> Self {
        Self {
            with_registry_auth: flags.with_registry_auth,
            resolve: !flags.no_resolve_image,
            skip_flag: "--no-resolve-image",
        }
    }
}

/// What was learned about an image that the user may need to know.
#[derive(Default)]
pub struct Findings {
    /// The warning that nodes may get different images, or none.
    warning: Option<String>,
}

impl Findings {
    /// Prints the warning.
    pub fn warn(&self) {
        if let Some(text) = &self.warning {
            output::warn(text);
        }
    }
}

/// Whether this node has the image.
async fn is_local(daemon: &Daemon, image: &str) -> bool {
    let request = ResolveImageRequest {
        image: image.to_owned(),
        auth: None,
        local: true,
        service: None,
    };
    let found = timeout(LOOKUP_TIMEOUT, daemon.local().resolve_image(request)).await;
    matches!(found, Ok(Ok(_)))
}

/// Queries the image's registry through this node.
async fn resolve(
    daemon: &Daemon,
    service: Option<&str>,
    image: &str,
    auth: Option<RegistryAuth>,
    limit: Duration,
) -> std::result::Result<ResolveImageResponse, Status> {
    let request = ResolveImageRequest {
        image: image.to_owned(),
        auth,
        local: false,
        service: service.map(str::to_owned),
    };
    let found = timeout(limit, daemon.local().resolve_image(request)).await;
    let found = found.map_err(|_| Status::deadline_exceeded("the registry did not respond"))?;
    Ok(found?.into_inner())
}

/// Resolves an image as the nodes will. If that fails and the service has no credentials, tries the
/// user's own; the warning is set if the registry required them.
async fn resolve_for_nodes(
    daemon: &Daemon,
    service: &str,
    container: &ContainerSpec,
) -> std::result::Result<(ResolveImageResponse, Option<String>), Status> {
    let (service, image) = (Some(service), &container.image);
    let error = match resolve(
        daemon,
        service,
        image,
        container.pull_auth.clone(),
        REGISTRY_TIMEOUT,
    )
    .await
    {
        Ok(found) => return Ok((found, None)),
        Err(error) if container.pull_auth.is_some() || error.code() == Code::DeadlineExceeded => {
            return Err(error);
        }
        Err(error) => error,
    };
    let Some(own) = auth::for_query(image) else {
        return Err(error);
    };
    let found = resolve(daemon, service, image, Some(own), REGISTRY_TIMEOUT).await?;
    let is_private = error.code() == Code::NotFound
        || swarm_proto::cause::of_status(&error) == Cause::RegistryDenied;
    let warning = is_private.then(|| {
        format!("image {image} is private, and your credentials are not sent to the nodes: add --with-registry-auth, unless the service or the nodes already have credentials")
    });
    Ok((found, warning))
}

/// Whether it is certain that no reachable node has the image.
async fn is_on_no_node(daemon: &Daemon, image: &str) -> bool {
    let Some(cluster) = daemon.engine().whole_cluster() else {
        return false;
    };
    let found = timeout(
        LOOKUP_TIMEOUT,
        cluster.call(ApiRequest::get(&["images", image, "json"])),
    )
    .await;
    matches!(found, Ok(Err(failure)) if failure.is_missing())
}

/// Stores the user's credentials for the image's registry in the spec, or warns if there are none.
pub fn attach_credentials(spec: &mut ServiceSpec) -> std::result::Result<(), String> {
    let container = spec
        .task
        .get_or_insert_default()
        .container
        .get_or_insert_default();
    container.pull_auth = auth::for_nodes(&container.image)?;
    if container.pull_auth.is_none() {
        output::warn_once(&format!(
            "--with-registry-auth found no credentials for {}: run `docker login` as this user",
            auth::registry(&container.image)
        ));
    }
    Ok(())
}

/// Queries the registry for the image's digest and platforms, and writes them into the spec. Leaves
/// the tag if the pull policy selects the nodes' own image. If the query fails, an unchanged name
/// keeps the digest and platforms of the `deployed` spec.
///
/// # Errors
/// Fails if the registry reports that a new image does not exist, and no node could use its own.
pub async fn pin(
    daemon: &Daemon,
    spec: &mut ServiceSpec,
    deployed: Option<&ServiceSpec>,
    options: Options,
) -> Result<Findings> {
    if options.with_registry_auth {
        attach_credentials(spec)?;
    }
    let service = spec.name().to_owned();
    let task = spec.task.get_or_insert_default();
    let container = task.container.get_or_insert_default();
    container.image = with_tag(&container.image);
    let (image, policy) = (container.image.clone(), container.pull_policy());
    let queries = options.resolve
        && policy != PullPolicy::Never
        && (policy != PullPolicy::Missing || !is_local(daemon, &image).await);
    if !queries || image.contains('@') {
        return Ok(Findings::default());
    }
    match resolve_for_nodes(daemon, &service, container).await {
        Ok((found, warning)) => {
            container.image = found.image;
            // A name with a registry or a user may also have been pushed there since.
            let hides = (found.in_cluster && image.contains('/')).then(|| {
                format!("image {image} is the one that was pushed to the cluster: to use the registry's, add its digest")
            });
            if !found.platforms.is_empty() {
                task.placement.get_or_insert_default().platforms = found.platforms;
            }
            Ok(Findings {
                warning: warning.or(hides),
            })
        }
        // Another user has pushed the tag, so the managers choose the image.
        Err(error) if error.code() == Code::FailedPrecondition => Ok(Findings::default()),
        Err(error) => {
            if let Some(kept) = deployed.and_then(|old| spec.keep_deployed_image(old)) {
                return Ok(Findings {
                    warning: Some(format!("{kept}: {}", error.message())),
                });
            }
            if let Some(text) = pushed_instead(daemon, &image).await {
                output::warn(&text);
            }
            if error.code() == Code::NotFound
                && (policy == PullPolicy::Always || is_on_no_node(daemon, &image).await)
            {
                let (message, flag) = (error.message(), options.skip_flag);
                return Err(
                    format!("{message} in its registry (use {flag} to skip this check)").into(),
                );
            }
            Ok(Findings {
                warning: Some(format!(
                    "image {image} could not be accessed on a registry to record its digest. Each node will access {image} independently, \
                     possibly leading to different nodes running different versions of the image."
                )),
            })
        }
    }
}

/// Names the cluster's latest image of the same repository, for a name that has not resolved.
async fn pushed_instead(daemon: &Daemon, image: &str) -> Option<String> {
    let repository = |name: &str| {
        let name = ImageRef::parse(name).ok()?;
        Some(format!("{}/{}", name.registry(), name.repository()))
    };
    let (wanted, mut client) = (repository(image)?, daemon.images());
    let listed = timeout(LOOKUP_TIMEOUT, client.list_images(ListImagesRequest {})).await;
    let mut images = listed.ok()?.ok()?.into_inner().images.into_iter();
    let found = images.find(|it| repository(&it.name).as_ref() == Some(&wanted))?;
    let reference = found.short_reference();
    Some(format!(
        "the cluster has a pushed image with this name: to use it, specify {reference}"
    ))
}

/// Appends ":latest" to an untagged image. An invalid reference is left for the manager to reject.
fn with_tag(image: &str) -> String {
    ImageRef::parse(image).map_or_else(|_| image.to_owned(), |_| tagged(image))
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
