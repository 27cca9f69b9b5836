//! The tags and digests that a pull adds and a removal takes away.

use serde_json::json;

use crate::{Node, assert_fails, public, put};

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
