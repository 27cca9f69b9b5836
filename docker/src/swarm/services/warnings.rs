//! The `Warnings` of the response to a service create or update.

use swarm_proto::v1::{GetVolumeWarningsRequest, Service};

use crate::api::Api;

/// Returns `warnings`, followed by those about the service's volumes. The write has succeeded, so a
/// failure to get the latter is ignored.
pub(super) async fn collect(
    api: &Api,
    service: &Service,
    mut warnings: Vec<String>,
) -> Option<Vec<String>> {
    if service.container().is_some_and(|it| !it.mounts.is_empty()) {
        warnings.extend(of_mounts(api, service).await);
    }
    let escaped = warnings
        .iter()
        .map(|text| swarm_text::escape(text).into_owned());
    (!warnings.is_empty()).then(|| escaped.collect())
}

/// Returns the managers' warnings about the service's mounts.
async fn of_mounts(api: &Api, service: &Service) -> Vec<String> {
    let services = vec![service.id.clone()];
    let mut client = api.volume_control();
    let response = client.get_volume_warnings(GetVolumeWarningsRequest { services });
    let warnings = response
        .await
        .map(|response| response.into_inner().warnings);
    warnings.unwrap_or_default()
}
