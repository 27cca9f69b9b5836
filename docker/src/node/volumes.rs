//! `docker volume` for this node's volumes.

use std::collections::HashSet;

use http::Method;
use http::header::{CONTENT_TYPE, USER_AGENT};
use serde_json::json;
use swarm_docker_api::common::reject_if_set;
use swarm_docker_api::engine::prune::{
    ConfirmedPrune, PrunableVolume, PruneReport as _, VolumePruneReport,
};
use swarm_docker_api::engine::volume::{Volume, VolumeCreateRequest, VolumeList};
use swarm_engine::{Containers, EventKind, VolumeView};
use swarm_proto::{confirmation, v1};

use super::prune_event::emit_prune;
use crate::request::ApiRequest;
use crate::response::{self, ApiError, ApiResult, done, ok};
use crate::version::ApiVersion;

fn handle(req: &ApiRequest) -> Result<&Containers, ApiError> {
    req.api.require_containers()
}

/// Converts a volume to Docker's type, for the client of `req`.
pub fn convert(view: &VolumeView, req: &ApiRequest) -> Volume {
    let is_shown = !view.status.is_empty() && !is_from_bollard(req);
    Volume {
        status: is_shown.then(|| view.status.clone()),
        ..Volume::new(&view.volume, &view.path)
    }
}

/// Whether the client is the Rust library bollard, which refuses a whole response if a volume's
/// `Status` holds text. It sends no `User-Agent`, and a `Content-Type` even without a body.
fn is_from_bollard(req: &ApiRequest) -> bool {
    req.method == Method::GET
        && req.headers.contains_key(CONTENT_TYPE)
        && !req.headers.contains_key(USER_AGENT)
}

/// `docker volume ls`
pub async fn list(req: ApiRequest) -> ApiResult {
    let filters = req.filters()?;
    filters.only(&["dangling", "driver", "label", "name"])?;
    let dangling = filters.flag("dangling")?;
    let (volumes, warnings) = handle(&req)?.volumes_with_plugins().await;
    let chosen = volumes.iter().filter(|view| {
        dangling.is_none_or(|dangling| dangling == view.used_by.is_empty())
            && filters.any("driver", |driver| *driver == view.volume.driver)
            && filters.matches("name", &view.volume.name)
            && filters.labels(&view.volume.labels)
    });
    ok(&VolumeList {
        volumes: chosen.map(|view| convert(view, &req).into()).collect(),
        warnings: Some(warnings).filter(|warnings| !warnings.is_empty()),
    })
}

/// `docker volume inspect`
pub async fn inspect(req: ApiRequest) -> ApiResult {
    let view = handle(&req)?.inspect_volume(req.variable("name")).await?;
    ok(&convert(&view, &req))
}

/// `docker volume create`
pub async fn create(mut req: ApiRequest) -> ApiResult {
    let given: VolumeCreateRequest = req.json().await?;
    reject_if_set("a cluster volume", &given.cluster_volume_spec)?;
    let volume = v1::Volume {
        anonymous: given.name.is_empty(),
        name: given.name,
        labels: given.labels,
        driver: given.driver,
        options: given.driver_opts,
        ..v1::Volume::default()
    };
    let made = handle(&req)?.create_volume(volume).await?;
    response::created(&convert(&made, &req))
}

/// `docker volume rm`
pub async fn remove(req: ApiRequest) -> ApiResult {
    let force = req.query.flag("force");
    handle(&req)?
        .remove_volume(req.variable("name"), force)
        .await?;
    done()
}

/// `swarm volume revive`. Not part of Docker's API.
pub async fn revive(req: ApiRequest) -> ApiResult {
    let handle = req.api.require_containers()?;
    handle.revive_volume(req.variable("name")).await?;
    done()
}

/// `docker volume prune`
pub async fn prune(req: ApiRequest) -> ApiResult {
    prune_chosen(handle(&req)?, prune_filter(&req)?).await
}

/// Lists what `swarm volume prune` asks to confirm. Not part of Docker's API.
pub async fn list_prunable(req: ApiRequest) -> ApiResult {
    let chosen = prune_filter(&req)?;
    let all = handle(&req)?.prunable_volumes().await?;
    let listed: Vec<_> = all.iter().filter(|it| chosen(it)).map(prunable).collect();
    ok(&listed)
}

/// Prunes the listed volumes, or nothing if one of them has changed. Not part of Docker's API.
pub async fn prune_confirmed(mut req: ApiRequest) -> ApiResult {
    let ConfirmedPrune { volumes } = req.json().await?;
    let all = handle(&req)?.prunable_volumes().await?;
    let current: HashSet<String> = all.iter().map(|it| prunable(it).fingerprint).collect();
    if let Some(changed) = volumes.iter().find(|it| !current.contains(&it.fingerprint)) {
        let subject = format!("volume {}", changed.name);
        return Err(ApiError::conflict(confirmation::outdated_message(&subject)));
    }
    let confirmed: HashSet<String> = volumes.into_iter().map(|it| it.fingerprint).collect();
    prune_chosen(handle(&req)?, |view| {
        confirmed.contains(&prunable(view).fingerprint)
    })
    .await
}

fn prunable(view: &VolumeView) -> PrunableVolume {
    let volume = &view.volume;
    let times = [volume.created_at, volume.last_used_at];
    let times = times.map(|time| time.map(|it| (it.seconds, it.nanos)));
    let data = json!([volume.id(), volume.restored_from, volume.serial]);
    let facts = json!([volume.name, volume.role, volume.generation, times, data]);
    PrunableVolume {
        name: volume.name.clone(),
        fingerprint: confirmation::fingerprint(&facts),
    }
}

/// Returns the test for the volumes that the request's filters select.
fn prune_filter(
    req: &ApiRequest,
) -> Result<impl Fn(&VolumeView) -> bool + Send + Sync + use<>, ApiError> {
    let filters = req.filters()?;
    filters.only(&["label", "label!", "all"])?;
    // Before API 1.42, prune also removes named volumes.
    let all = filters
        .flag("all")?
        .unwrap_or(req.version < ApiVersion(1, 42));
    Ok(move |view: &VolumeView| {
        let is_superseded = view.volume.role() == v1::VolumeRole::Superseded;
        (all || view.volume.anonymous || is_superseded) && filters.labels(&view.volume.labels)
    })
}

async fn prune_chosen(
    containers: &Containers,
    chosen: impl Fn(&VolumeView) -> bool + Send + Sync,
) -> ApiResult {
    let pruned = containers.prune_volumes(chosen).await?;
    emit_prune(containers, EventKind::Volume, pruned.reclaimed);
    ok(&VolumePruneReport::new(pruned.removed, pruned.reclaimed))
}
