//! `docker image`: the images of this node.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures::{FutureExt as _, StreamExt as _, stream};
use http::StatusCode;
use serde_json::{Value, json};
use swarm_docker_api::engine::config::Config;
use swarm_docker_api::engine::container::STORAGE_DRIVER;
use swarm_docker_api::engine::image::{
    HistoryItem, ImageDeleteItem, ImageGraphDriver, ImageInspect, ImageMetadata, ImageSummary,
    RootFs,
};
use swarm_docker_api::engine::progress::{self, ProgressMessage};
use swarm_docker_api::engine::prune::{ImagePruneReport, PruneReport as _};
use swarm_docker_api::serialize::{non_default, non_default_fields, to_json};
use swarm_docker_api::time::time;
use swarm_engine::{Containers, EventKind};
use swarm_runtime::RuntimeError;
use swarm_runtime::image_service::{
    Image, Progress, ProgressStream, PruneOptions, Removed, familiar,
};

use super::changes;
use crate::request::ApiRequest;
use crate::response::{self, ApiError, ApiResult, empty, ok};
use crate::swarm::registry_auth;
use crate::version::ApiVersion;

fn handle(req: &ApiRequest) -> Result<&Containers, ApiError> {
    req.api.require_containers()
}

fn seconds(created: &str) -> i64 {
    created.parse().map_or(0, jiff::Timestamp::as_second)
}

/// `docker images`
pub async fn list(req: ApiRequest) -> ApiResult {
    let filters = req.filters()?;
    filters.only(&["dangling", "label", "before", "since", "reference", "until"])?;
    let handle = handle(&req)?;
    let made = async |name: &str| -> Result<Option<i64>, ApiError> {
        match filters.of(name) {
            [] => Ok(None),
            [image, ..] => Ok(Some(seconds(
                &handle.images().inspect(image).await?.created,
            ))),
        }
    };
    let (before, since) = (made("before").await?, made("since").await?);
    let (dangling, until) = (filters.flag("dangling")?, filters.until()?);
    let containers = handle.list();
    let mut images = handle.images().list().await?;
    // Sort the newest images first.
    images.sort_by_key(|image| std::cmp::Reverse(seconds(&image.created)));
    let chosen = images.iter().filter(|image| {
        let created = seconds(&image.created);
        filters.labels(&image.labels())
            && dangling.is_none_or(|dangling| dangling == image.tags.is_empty())
            && before.is_none_or(|before| created < before)
            && since.is_none_or(|since| created > since)
            && until.is_none_or(|until| created < until)
            && filters.any("reference", |pattern| {
                image.tags.iter().any(|tag| matches(pattern, tag))
            })
    });
    let shown = chosen.map(|image| {
        // Show only the tags that match the reference filter.
        let mut image = image.clone();
        (image.tags).retain(|tag| filters.any("reference", |pattern| matches(pattern, tag)));
        let users = containers.iter();
        let users = users
            .filter(|view| view.container.image_id == image.id)
            .count();
        summary(image, users)
    });
    ok(&shown.collect::<Vec<_>>())
}

/// Builds a `docker images` item. `users` is the number of containers that use the image.
#[must_use]
pub fn summary(image: Image, users: usize) -> ImageSummary {
    ImageSummary {
        containers: users,
        created: seconds(&image.created),
        labels: non_default(image.labels()),
        id: image.id,
        parent_id: String::new(),
        repo_digests: image.digests,
        repo_tags: image.tags,
        shared_size: -1,
        size: image.size,
    }
}

/// Matches a tag against a glob such as "ngin*" or "nginx:1.*". `*` does not match a slash.
fn matches(pattern: &str, tag: &str) -> bool {
    fn like(pattern: &[u8], text: &[u8]) -> bool {
        match (pattern.split_first(), text.split_first()) {
            (None, None) => true,
            (Some((b'*', rest)), _) if like(rest, text) => true,
            (Some((b'*', _)), Some((next, text))) => *next != b'/' && like(pattern, text),
            (Some((b'?', rest)), Some((next, text))) => *next != b'/' && like(rest, text),
            (Some((wanted, rest)), Some((next, text))) => wanted == next && like(rest, text),
            _ => false,
        }
    }
    // The tag follows the last colon; a colon before a slash introduces a port.
    let name = tag.rsplit_once(':').map_or(tag, |(name, _)| name);
    // Limit backtracking, which grows exponentially with the number of stars.
    pattern.matches('*').count() <= 8
        && (like(pattern.as_bytes(), tag.as_bytes()) || like(pattern.as_bytes(), name.as_bytes()))
}

/// `docker image inspect`
pub async fn inspect(req: ApiRequest) -> ApiResult {
    let image = handle(&req)?.images().inspect(req.variable("name")).await?;
    let container_config = with_defaults(&json!({"Volumes": image.config["Volumes"]}));
    ok(&ImageInspect {
        id: image.id,
        repo_tags: image.tags,
        repo_digests: image.digests,
        comment: image.comment,
        created: image.created,
        author: image.author,
        config: match req.version < ApiVersion(1, 50) {
            true => with_defaults(&image.config),
            false => image.config,
        },
        architecture: image.architecture,
        variant: image.variant,
        os: image.os,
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
            last_tag_time: time(None),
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
    let steps = handle(&req)?.images().history(req.variable("name")).await?;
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
    let name = match (req.query.get("repo"), req.query.get("tag")) {
        (repo, "") => repo.to_owned(),
        (repo, tag) => format!("{repo}:{tag}"),
    };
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

fn message(progress: Progress) -> ProgressMessage {
    match progress {
        Progress::Text(text) => ProgressMessage {
            stream: Some(text),
            ..ProgressMessage::default()
        },
        Progress::Status { id, status, bytes } => match bytes {
            Some((done, all)) => ProgressMessage::status(&id, status).with_bytes(done, all),
            None => ProgressMessage::status(&id, status),
        },
    }
}

fn lines(steps: ProgressStream) -> impl futures::Stream<Item = Bytes> + Send + 'static {
    steps.map(|step| {
        let message = step.map_or_else(
            |error| ProgressMessage::error(swarm_text::escape(&ApiError::from(error).message)),
            message,
        );
        progress::line(&message).into()
    })
}

/// Forwards a progress stream. When it ends without an error, calls the `then` callback.
fn on_success(
    steps: ProgressStream,
    then: impl Future<Output = ()> + Send + 'static,
) -> ProgressStream {
    let state = (steps, Some(then.boxed()));
    Box::pin(stream::unfold(state, |(mut steps, then)| async move {
        let Some(step) = steps.next().await else {
            then?.await;
            return None;
        };
        let then = then.filter(|_| step.is_ok());
        Some((step, (steps, then)))
    }))
}

/// `docker pull`, and `docker import`
pub async fn create(req: ApiRequest) -> ApiResult {
    match req.query.get("fromImage") {
        "" => import(req).await,
        _ => pull(req).await,
    }
}

/// Imports an image from a filesystem archive.
async fn import(req: ApiRequest) -> ApiResult {
    if req.query.get("fromSrc") != "-" {
        return Err(ApiError::unsupported(
            "importing from a URL is not supported by this engine: send the archive instead",
        ));
    }
    let name = match (req.query.get("repo"), req.query.get("tag")) {
        (repo, "") => repo.to_owned(),
        (repo, tag) => format!("{repo}:{tag}"),
    };
    let comment = match req.query.get("message") {
        "" => "Imported from -",
        message => message,
    };
    let now = jiff::Timestamp::now().to_string();
    let architecture = match req.query.get("platform").split('/').nth(1) {
        Some(architecture) => architecture,
        None if cfg!(target_arch = "aarch64") => "arm64",
        None => "amd64",
    };
    let config = json!({
        "architecture": architecture,
        "os": "linux",
        "created": now,
        "comment": comment,
        "config": non_default_fields(&changes::config(req.query.all("changes"))?),
        "history": [{"created": now, "comment": comment}],
    });
    let handle = handle(&req)?.clone();
    let id = handle.images().import(req.body(), config, &name).await?;
    emit_event(&handle, "import", &id, &name).await;
    let line = Bytes::from(progress::line(&ProgressMessage::status("", id)));
    let all = stream::iter([line]);
    Ok(response::stream("application/json", all))
}

async fn pull(req: ApiRequest) -> ApiResult {
    let (image, tag) = (req.query.get("fromImage"), req.query.get("tag"));
    let name = match tag {
        "" => image.to_owned(),
        digest if digest.contains(':') => format!("{image}@{digest}"),
        tag => format!("{image}:{tag}"),
    };
    let auth = registry_auth(&req.headers)?;
    let handle = handle(&req)?.clone();
    let platform = req.query.get("platform");
    // Use Docker's exact error message, because tools match on its text.
    let unknown = |error: RuntimeError| match error {
        RuntimeError::NoSuchImage { .. } => ApiError::not_found(format!(
            "manifest for {name} not found: manifest unknown: manifest unknown"
        )),
        _ => error.into(),
    };
    let mut steps = handle
        .images()
        .fetch(&name, platform, auth)
        .await
        .map_err(unknown)?;
    // If the first item is an error, return it as the HTTP status instead of inside the stream.
    let first = steps.next().await.transpose().map_err(unknown)?;
    let first = stream::iter(first.map(Ok));
    let emit = async move { emit_event(&handle, "pull", &name, &name).await };
    let all = lines(on_success(Box::pin(first.chain(steps)), emit));
    Ok(response::stream("application/json", all))
}

/// `docker load`
pub async fn load(req: ApiRequest) -> ApiResult {
    let handle = handle(&req)?.clone();
    let steps = handle.images().load(req.body()).await?;
    Ok(response::stream("application/json", lines(steps)))
}

/// `docker save`
pub async fn save(req: ApiRequest) -> ApiResult {
    let names: Vec<String> = match req.variable("name") {
        "" => req.query.all("names").map(str::to_owned).collect(),
        name => vec![name.to_owned()],
    };
    let archive = handle(&req)?.images().save(&names).await?;
    Ok(super::files::archive(archive))
}

/// `docker search`, which is unsupported; only Docker Hub implements it.
pub async fn search(_: ApiRequest) -> ApiResult {
    Err(ApiError::unsupported(
        "searching registries is not supported by this engine",
    ))
}

/// `docker push`
pub async fn push(req: ApiRequest) -> ApiResult {
    let handle = handle(&req)?;
    let repository = req.variable("name");
    let auth = registry_auth(&req.headers)?;
    let tags: Vec<String> = match req.query.get("tag") {
        // No tag means all tags of the repository.
        "" => {
            let all = handle.images().list().await?.into_iter();
            let tags = all.flat_map(|image| image.tags);
            let of_it = |tag: &String| {
                tag.rsplit_once(':')
                    .is_some_and(|(name, _)| name == repository)
            };
            tags.filter(of_it).collect()
        }
        tag => vec![format!("{repository}:{tag}")],
    };
    if tags.is_empty() {
        return Err(ApiError::not_found(format!(
            "An image does not exist locally with the tag: {repository}"
        )));
    }
    let missing = |_| {
        ApiError::not_found(format!(
            "An image does not exist locally with the tag: {repository}"
        ))
    };
    handle.images().inspect(&tags[0]).await.map_err(missing)?;
    let handle = handle.clone();
    // Push sequentially, because each image is first packed on the local disk.
    let all = stream::iter(tags).then(move |tag| {
        let (handle, auth) = (handle.clone(), auth.clone());
        async move {
            let pushed = handle.images().push(&tag, auth).await;
            pushed
                .unwrap_or_else(|error| -> ProgressStream { Box::pin(stream::iter([Err(error)])) })
        }
    });
    let all = all.flatten();
    Ok(response::stream("application/json", lines(Box::pin(all))))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn references_match_with_stars() {
        for (pattern, tag, expected) in [
            ("nginx", "nginx:1.27", true),
            ("nginx:1.*", "nginx:1.27", true),
            ("ngin*", "nginx:1.27", true),
            ("*", "host/nginx:1", false),
            ("*/nginx", "host/nginx:1", true),
            ("ng", "nginx:1", false),
        ] {
            assert_eq!(matches(pattern, tag), expected, "{pattern} {tag}");
        }
    }

    #[test]
    fn progress_uses_dockers_format() {
        let progress = Progress::Status {
            id: "abc".to_owned(),
            status: "Downloading".to_owned(),
            bytes: Some((1, 2)),
        };
        assert_eq!(
            to_json(&message(progress)).to_string(),
            r#"{"status":"Downloading","progressDetail":{"current":1,"total":2},"id":"abc"}"#
        );
    }

    #[tokio::test]
    async fn only_a_successful_pull_emits_its_event() {
        for fails in [false, true] {
            let mut steps = vec![Ok(Progress::Text("Pulling".to_owned()))];
            steps.extend(fails.then(|| Err(RuntimeError::Conflict("no space".to_owned()))));
            let count = steps.len();
            let (emit, mut emitted) = tokio::sync::oneshot::channel();
            let emit = async move { emit.send(()).unwrap() };
            let passed = on_success(Box::pin(stream::iter(steps)), emit);
            assert_eq!(passed.count().await, count);
            assert_eq!(emitted.try_recv().is_ok(), !fails);
        }
    }
}
