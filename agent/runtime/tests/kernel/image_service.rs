//! Tests of the image service: pull, tag, remove, prune, save and load. Needs root.

use futures::StreamExt;
use serde_json::json;
use swarm_proto::ContainerId;
use swarm_runtime::image_service::{
    ExportScope, Image, Images, Progress, ProgressStream, PruneOptions, Removed,
};
use swarm_runtime::standalone::StandaloneRuntime;
use swarm_runtime::{Runtime, RuntimeError};
use swarm_sys::owner::Owner;

use crate::support::{Host, run};

/// Collects the progress lines as `docker` prints them, without byte counts.
async fn lines(mut stream: ProgressStream) -> Result<Vec<String>, RuntimeError> {
    let mut lines = Vec::new();
    while let Some(next) = stream.next().await {
        lines.push(match next? {
            Progress::Status { id, status, .. } if id.is_empty() => status,
            Progress::Status { id, status, .. } => format!("{id}: {status}"),
            Progress::Loaded(image) => format!("{image}\n"),
            Progress::Pushed { digest, .. } => digest,
        });
    }
    Ok(lines)
}

async fn names(images: &dyn Images) -> Vec<Vec<String>> {
    let images = images.list().await.unwrap();
    images.into_iter().map(|image: Image| image.tags).collect()
}

#[tokio::test]
async fn an_image_pulled_by_a_user_stays_until_it_is_removed() {
    let mut host = Host::new();
    host.config.images.unused_for = std::time::Duration::ZERO;
    let runtime = host.runtime();
    let busybox = host.serve_busybox();
    let output = lines(runtime.fetch(&busybox, "", None).await.unwrap());
    let output = output.await.unwrap().join("\n");
    for words in [
        "Pulling from busybox",
        "Pulling fs layer",
        "Download complete",
        "Pull complete",
        "Digest: sha256:",
        "Status: Downloaded newer image for ",
    ] {
        assert!(output.contains(words), "{words}: {output}");
    }
    let again = lines(runtime.fetch(&busybox, "", None).await.unwrap());
    assert!(again.await.unwrap().last().unwrap().contains("up to date"));
    runtime.collect_garbage(&[]).await.unwrap();
    let image = runtime.inspect(&busybox).await.unwrap();
    assert_eq!(image.config["Cmd"], json!(["/bin/sh"]));
    assert!(image.size > 100_000 && image.layers.len() == 1);

    runtime.tag(&busybox, "mine").await.unwrap();
    let digits = &image.id[7..19];
    assert_eq!(runtime.inspect(digits).await.unwrap().tags.len(), 2);
    assert_eq!(runtime.inspect("mine").await.unwrap().id, image.id);
    let refused = Images::remove(&runtime, digits, false).await.unwrap_err();
    assert!(
        refused.to_string().contains("referenced in multiple"),
        "{refused}"
    );
    let removed = Images::remove(&runtime, &busybox, false).await.unwrap();
    let untagged = [&busybox, &image.digests[0]].map(|name| Removed::Untagged(name.clone()));
    assert_eq!(removed, untagged);
    assert_eq!(names(&runtime).await, [["mine:latest"]]);

    let mut config = host.container("mine", &["true"]);
    config.owner = Owner::Container(ContainerId::random());
    runtime.create_rootfs(&config).await.unwrap();
    let refused = Images::remove(&runtime, "mine", false).await.unwrap_err();
    assert!(matches!(refused, RuntimeError::Conflict(_)), "{refused}");
    let all = PruneOptions {
        all: true,
        ..PruneOptions::default()
    };
    assert_eq!(runtime.prune(&all).await.unwrap(), (Vec::new(), 0));
    // After a forced removal, the container still has its layers.
    Images::remove(&runtime, "mine", true).await.unwrap();
    assert!(runtime.inspect("mine").await.is_err());
    runtime.prepare_start(&config).await.unwrap();
    runtime.start(&config.owner).await.unwrap();
    assert_eq!(runtime.wait(&config.owner).await.unwrap().code, 0);
}

#[tokio::test]
async fn saved_images_are_loaded_again_and_run() {
    let host = Host::new();
    let runtime = host.runtime();
    let busybox = host.serve_busybox();
    lines(runtime.fetch(&busybox, "", None).await.unwrap())
        .await
        .unwrap();
    runtime.tag(&busybox, "mine:1").await.unwrap();
    let mut archive = runtime
        .save(&["mine:1".to_owned()], ExportScope::Index)
        .await
        .unwrap();
    let mut pieces = Vec::new();
    while let Some(piece) = archive.next().await {
        pieces.push(Ok(piece.unwrap()));
    }
    let other = Host::new();
    let runtime = other.runtime();
    let archive = Box::pin(futures::stream::iter(pieces));
    let output = lines(runtime.load(archive, "").await.unwrap())
        .await
        .unwrap();
    assert_eq!(output.last().unwrap(), "Loaded image: mine:1\n");
    let config = other.container("mine:1", &["echo", "loaded"]);
    let (exit, text) = run(&runtime, &config).await;
    assert_eq!((exit.code, text.as_str()), (0, "loaded\n"));
    Runtime::remove(&runtime, &config.owner).await.unwrap();
    let all = PruneOptions {
        all: true,
        ..PruneOptions::default()
    };
    let (removed, freed) = runtime.prune(&all).await.unwrap();
    assert_eq!(removed[0], Removed::Untagged("mine:1".into()));
    assert!(freed > 100_000 && names(&runtime).await.is_empty());
    let nonsense = Box::pin(futures::stream::iter([Ok(vec![0; 2048].into())]));
    let refused = lines(runtime.load(nonsense, "").await.unwrap()).await;
    assert!(refused.unwrap_err().to_string().contains("manifest.json"));
}
