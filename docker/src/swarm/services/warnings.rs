//! The `Warnings` of the response to a service create or update.

use std::time::Duration;

use swarm_proto::image_volumes;
use swarm_proto::v1::{GetVolumeWarningsRequest, ImageVolumes, ResolveImageRequest, Service};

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
    if let Some(container) = service.container() {
        let declared = declared(api, &container.image).await;
        let unmounted =
            (declared.as_ref()).and_then(|it| image_volumes::warning(&it.paths, &container.mounts));
        warnings.extend(unmounted.map(|text| format!("service {}: {text}", service.name())));
        if !container.mounts.is_empty() {
            warnings.extend(of_mounts(api, service, declared).await);
        }
    }
    let escaped = (warnings.iter()).map(|text| swarm_text::escape(text).into_owned());
    (!warnings.is_empty()).then(|| escaped.collect())
}

/// Returns the image's `VOLUME` paths, if this node has the image or has recently resolved it. Does
/// not contact a registry.
async fn declared(api: &Api, image: &str) -> Option<ImageVolumes> {
    let paths = match api.declared_volumes().get(image) {
        Some(declared) => declared,
        None => declared_in_store(api, image).await?,
    };
    let image = image.to_owned();
    Some(ImageVolumes { image, paths })
}

/// Returns the `VOLUME` paths of an image in this node's store.
async fn declared_in_store(api: &Api, image: &str) -> Option<Vec<String>> {
    let request = ResolveImageRequest {
        image: image.to_owned(),
        auth: None,
        local: true,
        service: None,
    };
    let mut node = api.local();
    let found = tokio::time::timeout(STORE_TIMEOUT, node.resolve_image(request)).await;
    Some(found.ok()?.ok()?.into_inner().volumes)
}

/// Returns the managers' warnings about the service's mounts.
async fn of_mounts(api: &Api, service: &Service, declared: Option<ImageVolumes>) -> Vec<String> {
    let (services, images) = (vec![service.id.clone()], Vec::from_iter(declared));
    let mut client = api.volume_control();
    let response = client.get_volume_warnings(GetVolumeWarningsRequest { services, images });
    let warnings = response
        .await
        .map(|response| response.into_inner().warnings);
    warnings.unwrap_or_default()
}
