//! Blobs that come from another node or from a push.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde_json::json;
use swarm_image::{BlobError, BlobSource, BlobStream, SharedImages as _};
use swarm_test_registry::{Fault, Layer, digest};

use super::{Node, archive, assert_fails, public, put};

struct Blobs(BTreeMap<String, Vec<u8>>);

#[async_trait::async_trait]
impl BlobSource for Blobs {
    async fn open(&self, _: &str, digest: &str, offset: u64) -> Result<BlobStream, BlobError> {
        let bytes = self
            .0
            .get(digest)
            .ok_or_else(|| tonic::Status::not_found("not sent"))?[offset as usize..]
            .to_vec();
        Ok(Box::pin(futures::stream::iter([Ok(bytes.into())])))
    }
}

/// Returns an image of one layer and a source for it. `blob` is the layer in its manifest.
fn pushed(name: &str, diff_id: &str, blob: &[u8], is_sent: bool) -> (String, Arc<Blobs>) {
    let config = json!({
        "os": "linux",
        "architecture": swarm_test_registry::architecture(),
        "rootfs": { "diff_ids": [diff_id] },
    });
    let config = config.to_string().into_bytes();
    let describe = |bytes: &[u8]| json!({ "digest": digest(bytes), "size": bytes.len() });
    let manifest =
        json!({ "schemaVersion": 2, "config": describe(&config), "layers": [describe(blob)] });
    let manifest = manifest.to_string().into_bytes();
    let image = format!("docker.io/library/{name}:1@{}", digest(&manifest));
    let all = [config, manifest]
        .into_iter()
        .chain(is_sent.then(|| blob.to_vec()));
    (
        image,
        Arc::new(Blobs(all.map(|it| (digest(&it), it)).collect())),
    )
}

#[tokio::test]
async fn a_push_cannot_claim_the_blob_of_another_image_for_its_own_layer() {
    let node = Node::new();
    let [theirs, ours] = ["theirs", "ours"].map(|name| Layer::gzip(&archive(name)));
    let (other, source) = pushed("theirs", &theirs.diff_id, &theirs.packed, true);
    node.images.receive(&other, source, None).await.unwrap();
    let (own, source) = pushed("ours", &ours.diff_id, &ours.packed, true);
    node.images.receive(&own, source, None).await.unwrap();
    let visible = BTreeSet::from([own]);

    let (again, source) = pushed("again", &ours.diff_id, &ours.packed, false);
    node.images
        .receive(&again, source, Some(&visible))
        .await
        .unwrap();
    let (forged, source) = pushed("forged", &ours.diff_id, &theirs.packed, false);
    assert_fails(
        node.images.receive(&forged, source, Some(&visible)).await,
        "not sent",
    );
}

struct Peer(Node);

#[async_trait::async_trait]
impl BlobSource for Peer {
    async fn open(&self, image: &str, digest: &str, offset: u64) -> Result<BlobStream, BlobError> {
        let found = self.0.images.read_blob(image, digest, offset, false).await;
        found
            .unwrap()
            .ok_or_else(|| BlobError::Missing(digest.to_owned()))
    }
}

#[tokio::test]
async fn a_pinned_image_comes_from_another_node_while_the_registry_is_down() {
    let (first, second, registry) = (Node::new(), Node::new(), public());
    let (name, digest) = put(&registry, "web");
    let pinned = format!("{name}@{digest}");
    first.task(&pinned).await.unwrap();
    second.images.set_peers(Some(Arc::new(Peer(first))));
    let fault = Fault::Status("503 Service Unavailable");
    registry.lock().faults.push((String::new(), fault));
    assert_fails(second.task(&name).await, "503");
    second.task(&pinned).await.unwrap();
}

#[tokio::test]
async fn a_node_that_waits_for_a_pull_gets_its_manifest_before_the_pull_has_ended() {
    let (node, registry) = (Node::new(), public());
    let (name, digest) = put(&registry, "web");
    let pinned = format!("{name}@{digest}");
    let fault = Fault::Status("503 Service Unavailable");
    registry.lock().faults.push(("/blobs/".to_owned(), fault));
    tokio::select! {
        pulled = node.task(&pinned) => panic!("the pull has ended first: {pulled:?}"),
        manifest = node.images.read_blob(&pinned, &digest, 0, true) => {
            assert!(manifest.unwrap().is_some());
        }
    }
}
