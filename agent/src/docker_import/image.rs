//! Copies an image from the Docker Engine, by streaming its archive into this node's store.

use futures::TryStreamExt as _;
use swarm_docker_api::import::{Image, copy_tag};
use swarm_proto::v1::{ImportImageRequest, ImportImageResponse};
use swarm_runtime::OciRuntime;
use swarm_runtime::image_service::{Images, LoadedImage, Progress};
use tonic::Status;

use super::engine::{Engine, escaped};

pub(super) async fn import(
    engine: &Engine,
    runtime: &OciRuntime,
    request: &ImportImageRequest,
) -> Result<ImportImageResponse, Status> {
    let mut response = copy(engine, runtime, request).await?;
    if !request.dry_run && !request.share_as.is_empty() {
        Images::tag(runtime, &response.image_id, &request.share_as).await?;
        response.shared = Some(runtime.share_image(&request.share_as).await?);
    }
    Ok(response)
}

async fn copy(
    engine: &Engine,
    images: &dyn Images,
    request: &ImportImageRequest,
) -> Result<ImportImageResponse, Status> {
    let path = format!("/images/{}/json", escaped(&request.image));
    let mut source: Image = engine.get(&path).await?;
    // With the containerd store, Docker also lists digests as tags.
    source.repo_tags.retain(|tag| !tag.contains('@'));
    let own_tag = copy_tag(&request.image);
    let mut response = ImportImageResponse {
        image_id: source.id.clone(),
        existed: images.inspect(&source.id).await.is_ok(),
        warnings: Vec::new(),
        shared: None,
    };
    for tag in source.repo_tags.iter().chain(&own_tag) {
        let found = images.inspect(tag).await.ok();
        if found.as_ref().is_some_and(|found| found.id != source.id) {
            let warning = format!("Docker's image replaces the one that is tagged {tag}");
            response.warnings.push(warning);
        }
        response.existed &= found.is_some_and(|found| found.id == source.id);
    }
    if response.existed || request.dry_run {
        return Ok(response);
    }
    let loaded = load(engine, images, &source).await?;
    let loaded = images.inspect(&loaded).await;
    response.image_id = loaded?.id;
    if let Some(tag) = own_tag {
        images.tag(&response.image_id, &tag).await?;
    }
    Ok(response)
}

/// Loads the image with its tags, and returns a name or ID under which this node has it.
async fn load(engine: &Engine, images: &dyn Images, source: &Image) -> Result<String, Status> {
    let names = match source.repo_tags.as_slice() {
        [] => std::slice::from_ref(&source.id),
        tags => tags,
    };
    let query = names.iter().map(|name| format!("names={}", escaped(name)));
    let path = format!("/images/get?{}", query.collect::<Vec<_>>().join("&"));
    let mut progress = images.load(engine.download(&path).await?, "").await?;
    let mut loaded = source.repo_tags.first().cloned();
    while let Some(message) = progress.try_next().await? {
        // With the containerd store, Docker's ID is another digest than ours.
        if let Progress::Loaded(LoadedImage::Id(id)) = message {
            loaded.get_or_insert(id);
        }
    }
    Ok(loaded.unwrap_or_else(|| source.id.clone()))
}
