//! `docker system df` for one node.

use swarm_docker_api::engine::system::DiskUsage;
use swarm_docker_api::engine::volume::VolumeUsage;

use crate::node::{self, images, show, tasks};
use crate::request::ApiRequest;
use crate::response::{ApiError, ApiResult, ok};
use crate::version::ApiVersion;

/// The values of the `type` parameter.
const TYPES: [&str; 4] = ["image", "container", "volume", "build-cache"];
/// First API version that has the `type` parameter.
pub const TYPE_SINCE: ApiVersion = ApiVersion(1, 42);

/// Returns a response with an empty list for each type of object that the client asks for.
///
/// # Errors
/// Fails if a type is unknown.
pub fn requested(req: &ApiRequest) -> Result<DiskUsage, ApiError> {
    let types = req.query.all("type").filter(|_| req.version >= TYPE_SINCE);
    let types: Vec<&str> = types.collect();
    if let Some(unknown) = types.iter().find(|kind| !TYPES.contains(kind)) {
        return Err(ApiError::bad_request(format!(
            "unknown object type: {unknown}"
        )));
    }
    let [images, containers, volumes, build_cache] =
        TYPES.map(|kind| types.is_empty() || types.contains(&kind));
    Ok(DiskUsage {
        layers_size: 0,
        images: images.then(Vec::new),
        containers: containers.then(Vec::new),
        volumes: volumes.then(Vec::new),
        build_cache: build_cache.then(Vec::new),
    })
}

/// `docker system df`
pub async fn disk_usage(req: ApiRequest) -> ApiResult {
    let mut usage = requested(&req)?;
    let Some(handle) = req.api.containers() else {
        return ok(&usage);
    };
    let views = tasks::completed(handle, handle.list()).await;
    if let Some(all) = &mut usage.images {
        let (bytes, items) = images::disk_usage(handle, req.version).await?;
        usage.layers_size = bytes;
        all.extend(items.into_iter().map(Into::into));
    }
    if let Some(all) = &mut usage.containers {
        let context = show::Context::of(&req).await?;
        for view in &views {
            let sizes = handle.sizes(&view.docker_id).await.unwrap_or_default();
            all.push(show::summary(view, &context, Some(sizes)).into());
        }
    }
    if let Some(all) = &mut usage.volumes {
        for view in handle.volumes() {
            let size = handle.volume_size(&view.volume.name).await.ok();
            let mut volume = node::volumes::convert(&view, &req);
            volume.usage_data = Some(VolumeUsage {
                size: size.and_then(|bytes| bytes.try_into().ok()).unwrap_or(-1),
                ref_count: view.used_by.len(),
            });
            all.push(volume.into());
        }
    }
    ok(&usage)
}
