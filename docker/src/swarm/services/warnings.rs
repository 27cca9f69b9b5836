//! The `Warnings` of the response to a service create or update.

use std::time::Duration;

use swarm_proto::image_volumes;
use swarm_proto::v1::{GetVolumeWarningsRequest, ResolveImageRequest, Service};

use crate::api::Api;

/// Timeout for looking an image up in this node's store.
const STORE_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns `warnings`, followed by those about the service's volumes. The write has succeeded, so a
/// failure to get the latter is ignored.
pub(super) async fn collect(
    api: &Api,
    service: &Service,
    mut warnings: Vec<String>,
) -> Option<Vec<String>> {
    let (image, named) = tokio::join!(of_image(api, service), of_mounts(api, service));
    warnings.extend(image.into_iter().chain(named));
    let escaped = (warnings.iter()).map(|text| swarm_text::escape(text).into_owned());
    (!warnings.is_empty()).then(|| escaped.collect())
}

/// Returns the warning about the image's `VOLUME`s without a mount, if this node has the image or
/// has recently resolved it. Does not contact a registry.
async fn of_image(api: &Api, service: &Service) -> Option<String> {
    let container = service.spec.as_ref()?.task.as_ref()?.container.as_ref()?;
    let declared = match api.declared_volumes().get(&container.image) {
        Some(declared) => declared,
        None => declared_in_store(api, &container.image).await?,
    };
    let warning = image_volumes::warning(&declared, &container.mounts)?;
    Some(format!("service {}: {warning}", service.name()))
}

/// Returns the `VOLUME` paths of an image in this node's store.
async fn declared_in_store(api: &Api, image: &str) -> Option<Vec<String>> {
    let request = ResolveImageRequest {
        image: image.to_owned(),
        auth: None,
        local: true,
    };
    let mut node = api.local();
    let found = tokio::time::timeout(STORE_TIMEOUT, node.resolve_image(request)).await;
    Some(found.ok()?.ok()?.into_inner().volumes)
}

/// Returns the managers' warnings about further empty copies, conflicting options and bind mounts.
async fn of_mounts(api: &Api, service: &Service) -> Vec<String> {
    let tasks = service.spec.iter().flat_map(|spec| &spec.task);
    if (tasks.flat_map(|task| &task.container)).all(|container| container.mounts.is_empty()) {
        return Vec::new();
    }
    let services = vec![service.id.clone()];
    let mut client = api.volume_control();
    let response = client.get_volume_warnings(GetVolumeWarningsRequest { services });
    let warnings = response
        .await
        .map(|response| response.into_inner().warnings);
    warnings.unwrap_or_default()
}
