//! Endpoints of unsupported features. Lists are empty, and other requests fail with an explanation.

use serde_json::json;

use crate::request::ApiRequest;
use crate::response::{ApiError, ApiResult, ok};

/// Returns an empty list.
pub async fn none(_: ApiRequest) -> ApiResult {
    ok(&json!([]))
}

/// `plugin install`, and every other request that changes a plugin
pub async fn plugin(_: ApiRequest) -> ApiResult {
    Err(ApiError::unsupported(
        "plugins are not supported by this engine",
    ))
}

/// `plugin inspect`, which never finds a plugin.
pub async fn no_plugin(req: ApiRequest) -> ApiResult {
    Err(ApiError::not_found(format!(
        "plugin {:?} not found",
        req.variable("name")
    )))
}

/// `volume update`, which applies only to cluster volumes
pub async fn cluster_volume(_: ApiRequest) -> ApiResult {
    Err(ApiError::unsupported(
        "cluster volumes, the only ones that can be updated, are not supported by this engine",
    ))
}

/// `checkpoint`
pub async fn checkpoint(_: ApiRequest) -> ApiResult {
    Err(ApiError::unsupported(
        "checkpoints are not supported by this engine",
    ))
}

/// `commit`
pub async fn commit(_: ApiRequest) -> ApiResult {
    Err(ApiError::unsupported(
        "committing a container to an image is not supported by this engine",
    ))
}
