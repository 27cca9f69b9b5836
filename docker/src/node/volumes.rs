//! `docker volume` for this node's local volumes.

use http::StatusCode;
use serde_json::{Value, json};
use swarm_engine::{Containers, VolumeView};
use swarm_proto::v1::Volume;

use super::input;
use crate::fields::time;
use crate::request::ApiRequest;
use crate::response::{self, ApiError, ApiResult, empty, ok};
use crate::swarm::read::reject_if_set;
use crate::version::ApiVersion;

fn handle(req: &ApiRequest) -> Result<&Containers, ApiError> {
    super::containers(&req.api)
}

/// Converts a volume to Docker's JSON.
#[must_use]
pub fn to_json(view: &VolumeView) -> Value {
    let volume = &view.volume;
    let options = (!volume.options.is_empty()).then_some(&volume.options);
    let mut labels = volume.labels.clone();
    if volume.anonymous {
        labels.insert("com.docker.volume.anonymous".to_owned(), String::new());
    }
    let labels = (!labels.is_empty()).then_some(labels);
    json!({
        "CreatedAt": time(volume.created_at.as_ref()),
        "Driver": "local",
        "Labels": labels,
        "Mountpoint": view.path.to_string_lossy(),
        "Name": volume.name,
        "Options": options,
        "Scope": "local",
    })
}

/// `docker volume ls`
pub async fn list(req: ApiRequest) -> ApiResult {
    let filters = req.filters()?;
    filters.only(&["dangling", "driver", "label", "name"])?;
    let dangling = filters.flag("dangling")?;
    let volumes = handle(&req)?.volumes();
    let chosen = volumes.iter().filter(|view| {
        dangling.is_none_or(|dangling| dangling == view.used_by.is_empty())
            && filters.any("driver", |driver| driver == "local")
            && filters.matches("name", &view.volume.name)
            && filters.labels(&view.volume.labels)
    });
    ok(&json!({"Volumes": chosen.map(to_json).collect::<Vec<_>>(), "Warnings": null}))
}

/// `docker volume inspect`
pub async fn inspect(req: ApiRequest) -> ApiResult {
    ok(&to_json(&handle(&req)?.volume(req.variable("name"))?))
}

/// `docker volume create`
pub async fn create(mut req: ApiRequest) -> ApiResult {
    let given: input::Volume = req.json().await?;
    reject_if_set("a cluster volume", &given.cluster_volume_spec)?;
    if !matches!(given.driver.as_str(), "" | "local") {
        return Err(ApiError::not_found(format!(
            "create {1}: error looking up volume plugin {0}: plugin \"{0}\" not found",
            given.driver, given.name
        )));
    }
    let volume = Volume {
        anonymous: given.name.is_empty(),
        name: given.name,
        labels: given.labels,
        driver: "local".to_owned(),
        options: given.driver_opts,
        ..Volume::default()
    };
    let made = handle(&req)?.create_volume(volume).await?;
    Ok(response::json(StatusCode::CREATED, &to_json(&made)))
}

/// `docker volume rm`
pub async fn remove(req: ApiRequest) -> ApiResult {
    let force = req.query.flag("force");
    handle(&req)?
        .remove_volume(req.variable("name"), force)
        .await?;
    Ok(empty(StatusCode::NO_CONTENT))
}

/// `docker volume prune`
pub async fn prune(req: ApiRequest) -> ApiResult {
    let filters = req.filters()?;
    filters.only(&["label", "label!", "all"])?;
    // Before API 1.42, prune also removes named volumes.
    let all = filters
        .flag("all")?
        .unwrap_or(req.version < ApiVersion(1, 42));
    let chosen = |view: &VolumeView| {
        (all || view.volume.anonymous)
                // As in Docker, volumes created with driver options are never pruned.
                && view.volume.options.is_empty()
                && filters.labels(&view.volume.labels)
    };
    let pruned = handle(&req)?.prune_volumes(chosen).await?;
    let removed = (!pruned.removed.is_empty()).then_some(pruned.removed);
    ok(&json!({"VolumesDeleted": removed, "SpaceReclaimed": pruned.reclaimed}))
}
