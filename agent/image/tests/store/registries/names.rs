//! The tags and digests that a pull adds and a removal takes away.

use serde_json::json;
use swarm_image::{ImageError, ImageUsers, Removed};

use super::{Node, assert_fails, public, put};

impl Node {
    async fn remove(&self, name: &str) -> Result<Vec<Removed>, ImageError> {
        self.images.remove(name, false, &ImageUsers::new()).await
    }
}

#[tokio::test]
async fn a_name_without_a_tag_pulls_every_tag() {
    let (node, registry) = (Node::new(), public());
    put(&registry, "app");
    let (kind, bytes) = registry.lock().manifests["app:1"].clone();
    for tag in ["2", "3", "4", "latest"] {
        registry.lock().tag_manifest("app", tag, &kind, &bytes);
    }
    node.pull(&format!("{}/app", registry.address))
        .await
        .unwrap();
    assert_eq!(node.images.list().await.unwrap()[0].tags.len(), 5);
    assert_eq!(registry.lock().pulls, 1);
    let absent = format!("{}/absent", registry.address);
    assert_fails(node.pull(&absent).await, "refuses access");
}

#[tokio::test]
async fn a_pinned_pull_for_another_platform_does_not_take_the_local_image() {
    let (node, registry) = (Node::new(), public());
    let (name, own) = put(&registry, "app");
    let platform = json!({ "os": "linux", "architecture": swarm_test_registry::architecture() });
    let entry = json!({ "digest": own, "size": 1, "platform": platform });
    let index = json!({ "schemaVersion": 2, "manifests": [entry] });
    let kind = "application/vnd.oci.image.index.v1+json";
    let pinned = format!("{name}@{}", registry.put_manifest("app", "1", kind, &index));
    node.pull(&pinned).await.unwrap();
    let steps = node.images.fetch(&pinned, "linux/s390x", None).unwrap();
    let steps = futures::TryStreamExt::try_collect::<Vec<_>>(steps).await;
    assert_fails(steps, "is not available for linux/s390x");
}

#[tokio::test]
async fn removing_a_digest_leaves_the_tag() {
    let (node, registry) = (Node::new(), public());
    let (name, digest) = put(&registry, "app");
    let listed = format!("{}/app@{digest}", registry.address);
    node.pull(&name).await.unwrap();
    node.task(&format!("{name}@{digest}")).await.unwrap();
    assert_fails(
        node.remove(&format!("other@{digest}")).await,
        "no such image",
    );
    let removed = node.remove(&listed).await.unwrap();
    assert_eq!(removed, [Removed::Untagged(listed.clone())]);
    assert!(node.images.inspect(&name).await.unwrap().digests.is_empty());
    assert_fails(node.remove(&listed).await, "no such image");
}

#[tokio::test]
async fn an_image_is_deleted_with_its_last_name() {
    let (node, registry) = (Node::new(), public());
    let (name, digest) = put(&registry, "app");
    let listed = format!("{}/app@{digest}", registry.address);
    let id = node.task(&format!("{name}@{digest}")).await.unwrap();
    node.images.tag(&id, "mine:1").await.unwrap();
    let removed = node.remove("mine:1").await.unwrap();
    assert_eq!(removed, [Removed::Untagged("mine:1".into())]);
    let removed = node.remove(&listed).await.unwrap();
    assert_eq!(
        removed[..2],
        [Removed::Untagged(listed), Removed::Deleted(id)]
    );
    assert!(node.images.list().await.unwrap().is_empty());
}

#[tokio::test]
async fn the_time_of_the_last_tag_outlasts_that_tag_and_a_pull() {
    let (node, registry) = (Node::new(), public());
    let (name, _) = put(&registry, "app");
    let last_tagged = async |name: &str| node.images.inspect(name).await.unwrap().last_tagged;
    node.pull(&name).await.unwrap();
    assert_eq!(last_tagged(&name).await, None);
    node.images.tag(&name, "mine").await.unwrap();
    let tagged = last_tagged("mine").await.unwrap();
    node.remove("mine").await.unwrap();
    node.pull(&name).await.unwrap();
    assert_eq!(last_tagged(&name).await, Some(tagged));
    node.import("imported").await;
    assert!(last_tagged("imported").await.is_some());
}
