//! `docker pull`, `import`, `load`, `save` and `push`, and their progress streams.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures::{FutureExt as _, StreamExt as _, stream};
use http::HeaderValue;
use serde_json::json;
use swarm_docker_api::engine::image::WARNING_HEADER;
use swarm_docker_api::engine::progress::{self, ProgressDetail, ProgressMessage, PushResult};
use swarm_docker_api::serialize::non_default_fields;
use swarm_engine::{Containers, EventKind};
use swarm_proto::image::ImageRef;
use swarm_runtime::RuntimeError;
use swarm_runtime::image_service::{
    ExportScope, Progress, ProgressStream, familiar, repository_of,
};

use super::params::{on_platform, platform, with_tag};
use super::{emit_event, handle};
use crate::node::{changes, files};
use crate::request::ApiRequest;
use crate::response::{self, ApiError, ApiResult};
use crate::swarm::registry_auth;
use crate::version::ApiVersion;

fn message(progress: Progress) -> ProgressMessage {
    match progress {
        Progress::Loaded(image) => ProgressMessage {
            stream: Some(format!("{image}\n")),
            ..ProgressMessage::default()
        },
        Progress::Status { id, status, bytes } => match bytes {
            Some((done, all)) => ProgressMessage::status(&id, status).with_bytes(done, all),
            None => ProgressMessage::status(&id, status),
        },
        Progress::Pushed { tag, digest, size } => ProgressMessage {
            progress_detail: Some(ProgressDetail::default()),
            aux: Some(PushResult { tag, digest, size }),
            ..ProgressMessage::default()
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
    let name = with_tag(req.query.get("repo"), req.query.get("tag"));
    let comment = match req.query.get("message") {
        "" => "Imported from -",
        message => message,
    };
    let now = jiff::Timestamp::now().to_string();
    let mut platform = req.query.get("platform").split('/').skip(1);
    let own = swarm_proto::architecture::canonical_arch(std::env::consts::ARCH);
    let architecture = platform.next().unwrap_or(own);
    let mut config = json!({
        "architecture": architecture,
        "os": "linux",
        "created": now,
        "comment": comment,
        "config": non_default_fields(&changes::config(req.query.all("changes"))?),
        "history": [{"created": now, "comment": comment}],
    });
    if let Some(variant) = platform.next() {
        config["variant"] = variant.into();
    }
    let handle = handle(&req)?.clone();
    let id = handle.images().import(req.body(), config, &name).await?;
    emit_event(&handle, "import", &id, &name).await;
    let line = Bytes::from(progress::line(&ProgressMessage::status("", id)));
    let all = stream::iter([line]);
    Ok(response::stream("application/json", all))
}

async fn pull(req: ApiRequest) -> ApiResult {
    let name = with_tag(req.query.get("fromImage"), req.query.get("tag"));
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
    let platform = platform(&req, "platform", ApiVersion(1, 48))?;
    let quiet = req.query.get("quiet").is_empty() || req.query.flag("quiet");
    let steps = handle.images().load(req.body(), &platform).await?;
    let steps = steps.then(move |step| {
        let handle = handle.clone();
        async move {
            if let Ok(Progress::Loaded(loaded)) = &step
                && let Ok(image) = handle.images().inspect(loaded.reference()).await
            {
                emit_by_id(&handle, "load", &image.id);
            }
            step
        }
    });
    let steps = held_back(Box::pin(steps), quiet).await;
    Ok(response::stream("application/json", lines(steps)))
}

/// Waits until the response to a load may begin: for the first step, which follows the upload, or
/// for the last one if the load is `quiet`. A client that closes the response unread would
/// otherwise cut off its own upload.
async fn held_back(mut steps: ProgressStream, quiet: bool) -> ProgressStream {
    if !quiet {
        let first = steps.next().await;
        return Box::pin(stream::iter(first).chain(steps));
    }
    let mut all = Vec::new();
    while let Some(step) = steps.next().await {
        if !matches!(step, Ok(Progress::Status { .. })) {
            all.push(step);
        }
    }
    Box::pin(stream::iter(all))
}

fn emit_by_id(handle: &Containers, action: &str, id: &str) {
    let attributes = BTreeMap::from([("name".to_owned(), id.to_owned())]);
    handle.emit(EventKind::Image, action, id, attributes);
}

/// Like Docker, exports a single manifest if the request names a platform.
fn scope(platform: &str) -> ExportScope {
    match platform {
        "" => ExportScope::Index,
        _ => ExportScope::Platform,
    }
}

/// Returns the tags of the repository `name`, or `name` itself if it has a tag or a digest or is
/// not a known repository.
async fn tags_of(handle: &Containers, name: &str) -> Result<Vec<String>, ApiError> {
    let all = handle.images().list().await?.into_iter();
    let mut tags: Vec<String> = all.flat_map(|image| image.tags).collect();
    tags.retain(|tag| repository_of(tag) == familiar(name));
    tags.sort_unstable();
    if tags.is_empty() {
        tags.push(name.to_owned());
    }
    Ok(tags)
}

/// `docker save`
pub async fn save(req: ApiRequest) -> ApiResult {
    let handle = handle(&req)?;
    let platform = platform(&req, "platform", ApiVersion(1, 48))?;
    let given: Vec<&str> = match req.variable("name") {
        "" => req.query.all("names").collect(),
        name => vec![name],
    };
    let (mut names, mut images) = (Vec::new(), BTreeMap::new());
    for name in given {
        names.extend(tags_of(handle, name).await?);
    }
    for name in &names {
        let image = on_platform(handle, name, &platform).await?;
        images.insert(image.id.clone(), image);
    }
    let mut response = files::archive(handle.images().save(&names, scope(&platform)).await?);
    for id in images.keys() {
        emit_by_id(handle, "save", id);
    }
    let warning = images.values().find_map(|image| image.save_warning());
    if let Some(warning) = warning.and_then(|text| HeaderValue::try_from(text).ok()) {
        response.headers_mut().insert(WARNING_HEADER, warning);
    }
    Ok(response)
}

/// `docker push`. A name without a tag means all tags of the repository.
pub async fn push(req: ApiRequest) -> ApiResult {
    let handle = handle(&req)?;
    let name = with_tag(req.variable("name"), req.query.get("tag"));
    ImageRef::parse(&name).map_err(|_| ApiError::bad_request("invalid reference format"))?;
    let auth = registry_auth(&req.headers)?;
    let platform = platform(&req, "platform", ApiVersion(1, 46))?;
    let tags = tags_of(handle, &name).await?;
    for tag in &tags {
        let image = handle.images().inspect(tag).await;
        if image.is_err() || tag.contains('@') {
            return Err(ApiError::not_found(format!(
                "An image does not exist locally with the tag: {}",
                repository_of(&name)
            )));
        }
        on_platform(handle, tag, &platform).await?;
    }
    let (handle, scope) = (handle.clone(), scope(&platform));
    // Push one tag after the other, so that a shared layer is uploaded once.
    let all = stream::iter(tags).then(move |tag| {
        let (handle, auth) = (handle.clone(), auth.clone());
        async move {
            match handle.images().push(&tag, scope, auth).await {
                Ok(steps) => {
                    let emit = async move { emit_event(&handle, "push", &tag, &tag).await };
                    on_success(steps, emit)
                }
                Err(error) => stream::iter([Err(error)]).boxed(),
            }
        }
    });
    let all = lines(Box::pin(all.flatten()));
    Ok(response::stream("application/json", all))
}

#[cfg(test)]
mod tests {
    use swarm_docker_api::serialize::to_json;
    use swarm_runtime::image_service::LoadedImage;

    use super::*;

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
    async fn a_load_is_answered_after_its_first_step_or_if_quiet_after_its_last() {
        let status = Progress::Status {
            id: "abc".to_owned(),
            status: "Loading layer".to_owned(),
            bytes: None,
        };
        let steps = [
            status,
            Progress::Loaded(LoadedImage::Name("a:1".to_owned())),
        ];
        let unfinished = |count: usize| {
            let sent = stream::iter(steps[..count].to_vec()).map(Ok);
            sent.chain(stream::pending()).boxed()
        };
        assert!(held_back(unfinished(0), false).now_or_never().is_none());
        assert!(held_back(unfinished(1), false).now_or_never().is_some());
        assert!(held_back(unfinished(2), true).now_or_never().is_none());
        let finished = stream::iter(steps.clone()).map(Ok).boxed();
        let shown: Vec<_> = held_back(finished, true).await.collect().await;
        assert!(matches!(shown[..], [Ok(Progress::Loaded(_))]));
    }

    #[tokio::test]
    async fn only_a_successful_pull_emits_its_event() {
        for fails in [false, true] {
            let mut steps = vec![Ok(Progress::Status {
                id: String::new(),
                status: "Pulling".to_owned(),
                bytes: None,
            })];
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
