//! `docker image`: the images of this node.

mod list;
mod params;
mod transfer;

use std::collections::BTreeMap;

use http::StatusCode;
use serde_json::{Value, json};
use swarm_docker_api::engine::config::Config;
use swarm_docker_api::engine::container::STORAGE_DRIVER;
use swarm_docker_api::engine::image::{
    HistoryItem, ImageDeleteItem, ImageGraphDriver, ImageInspect, ImageMetadata, RootFs,
};
use swarm_docker_api::engine::prune::{ImagePruneReport, PruneReport as _};
use swarm_docker_api::serialize::{non_default, to_json};
use swarm_docker_api::time::time;
use swarm_engine::{Containers, EventKind};
use swarm_runtime::image_service::{PruneOptions, Removed, familiar};

pub use self::list::{disk_usage, for_version, list, with_legacy_filter};
pub use self::params::{for_container, with_tag};
use self::params::{on_platform, platform};
pub use self::transfer::{create, load, push, save};
use crate::request::ApiRequest;
use crate::response::{ApiError, ApiResult, empty, ok};
use crate::version::ApiVersion;

fn handle(req: &ApiRequest) -> Result<&Containers, ApiError> {
    req.api.require_containers()
}

fn seconds(created: &str) -> i64 {
    created.parse().map_or(0, jiff::Timestamp::as_second)
}

/// `docker image inspect`
pub async fn inspect(req: ApiRequest) -> ApiResult {
    let platform = platform(&req, "platform", ApiVersion(1, 49))?;
    if !platform.is_empty() && req.query.flag("manifests") {
        return Err(ApiError::bad_request(
            "conflicting options: manifests and platform options cannot both be set",
        ));
    }
    let image = on_platform(handle(&req)?, req.variable("name"), &platform).await?;
    let container_config = with_defaults(&json!({"Volumes": image.config["Volumes"]}));
    ok(&ImageInspect {
        id: image.id,
        repo_tags: image.tags,
        repo_digests: image.digests,
        comment: image.comment,
        created: if image.created.is_empty() && req.version < ApiVersion(1, 44) {
            time(None)
        } else {
            image.created
        },
        docker_version: image.docker_version,
        author: image.author,
        config: if req.version < ApiVersion(1, 50) {
            with_defaults(&image.config)
        } else if image.config.is_null() {
            json!({})
        } else {
            image.config
        },
        architecture: image.architecture,
        variant: image.variant,
        os: image.os,
        os_version: image.os_version,
        size: image.size,
        graph_driver: ImageGraphDriver {
            data: None,
            name: STORAGE_DRIVER.to_owned(),
        },
        root_fs: RootFs {
            r#type: "layers".to_owned(),
            layers: image.layers,
        },
        metadata: ImageMetadata {
            last_tag_time: time(image.last_tagged.map(Into::into).as_ref()),
        },
        container_config,
        virtual_size: (req.version < ApiVersion(1, 44)).then_some(image.size),
        ..ImageInspect::default()
    })
}

/// Adds the fields that older clients expect in every image configuration.
fn with_defaults(config: &Value) -> Value {
    let mut all = to_json(&Config::default());
    for (key, value) in config.as_object().into_iter().flatten() {
        all[key] = value.clone();
    }
    all
}

/// `docker history`
pub async fn history(req: ApiRequest) -> ApiResult {
    let (handle, name) = (handle(&req)?, req.variable("name"));
    let platform = platform(&req, "platform", ApiVersion(1, 48))?;
    on_platform(handle, name, &platform).await?;
    let steps = handle.images().history(name).await?;
    let shown = steps.into_iter().map(|step| HistoryItem {
        comment: step.comment,
        created: seconds(&step.created),
        created_by: step.created_by,
        id: step.id,
        size: step.size,
        tags: non_default(step.tags),
    });
    ok(&shown.collect::<Vec<_>>())
}

/// `docker tag`
pub async fn tag(req: ApiRequest) -> ApiResult {
    let name = with_tag(req.query.get("repo"), req.query.get("tag"));
    let handle = handle(&req)?;
    handle.images().tag(req.variable("name"), &name).await?;
    emit_event(handle, "tag", req.variable("name"), &name).await;
    Ok(empty(StatusCode::CREATED))
}

async fn emit_event(handle: &Containers, action: &str, image: &str, name: &str) {
    let found = handle.images().inspect(image).await;
    let id = found.map_or_else(|_| image.to_owned(), |image| image.id);
    let attributes = BTreeMap::from([("name".to_owned(), familiar(name).to_owned())]);
    handle.emit(EventKind::Image, action, &id, attributes);
}

/// Emits an event for each removed tag or image, and returns the items of the `docker rmi`
/// response. `image` is the ID of the image that had the tags, or empty if unknown.
fn removed(handle: &Containers, image: &str, removed: Vec<Removed>) -> Vec<ImageDeleteItem> {
    let shown = removed.into_iter().map(|removed| {
        let (action, what) = match &removed {
            Removed::Untagged(name) => ("untag", name),
            Removed::Deleted(id) => ("delete", id),
        };
        let attributes = BTreeMap::from([("name".to_owned(), what.clone())]);
        let id = if image.is_empty() { what } else { image };
        handle.emit(EventKind::Image, action, id, attributes);
        match removed {
            Removed::Untagged(name) => ImageDeleteItem {
                untagged: Some(name),
                deleted: None,
            },
            Removed::Deleted(id) => ImageDeleteItem {
                untagged: None,
                deleted: Some(id),
            },
        }
    });
    shown.collect()
}

/// `docker rmi`
pub async fn remove(req: ApiRequest) -> ApiResult {
    let handle = handle(&req)?;
    let force = req.query.flag("force");
    let platforms = params::platforms(&req, "platforms", ApiVersion(1, 50))?;
    for platform in &platforms {
        on_platform(handle, req.variable("name"), platform).await?;
    }
    let image = handle.images().inspect(req.variable("name")).await;
    let image = image.map_or_else(|_| String::new(), |image| image.id);
    let gone = handle.images().remove(req.variable("name"), force).await?;
    ok(&removed(handle, &image, gone))
}

/// `docker image prune`
pub async fn prune(req: ApiRequest) -> ApiResult {
    let filters = req.filters()?;
    filters.only(&["dangling", "label", "label!", "until"])?;
    let options = PruneOptions {
        all: filters.flag("dangling")? == Some(false),
        until: filters.until()?,
        labels: filters.owned("label"),
        without_labels: filters.owned("label!"),
    };
    let handle = handle(&req)?;
    let (gone, freed) = handle.images().prune(&options).await?;
    ok(&ImagePruneReport::new(removed(handle, "", gone), freed))
}

/// `docker search`, which is unsupported; only Docker Hub implements it.
pub async fn search(_: ApiRequest) -> ApiResult {
    Err(ApiError::unsupported(
        "searching registries is not supported by this engine",
    ))
}
