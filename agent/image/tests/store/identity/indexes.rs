//! Indexes with attestations, and indexes within indexes.

use swarm_test_registry::{Registry, architecture};

use super::images::{OCI_MANIFEST, Repositories as _};
use super::{Node, one_layer, put_two_platforms};

/// Adds "app:1" as an image and its attestation, inside `depth` indexes.
fn put_attested(registry: &Registry, depth: usize) -> String {
    let own = registry.put_platform("app", OCI_MANIFEST, architecture(), &one_layer());
    let mut entries = vec![own, registry.put_attestation("app")];
    for _ in 0..depth {
        entries = vec![registry.put_index("app", &entries)];
    }
    registry.name("app:1")
}

#[tokio::test]
#[ignore = "needs root"]
async fn the_digest_of_an_index_survives_pull_save_load_and_push() {
    for depth in 1..=3 {
        let registry = Registry::start();
        let name = put_attested(&registry, depth);
        let (first, second) = (Node::new(&registry), Node::new(&registry));
        first.pull(&name).await;
        first.pull_for_task(&name).await.unwrap();
        first.images.collect_garbage(&[]).await.unwrap();
        second.load(&first.save(&name).await).await;
        let listed = registry.name(&format!("app@{}", registry.digest_in("app")));
        let loaded = second.images.inspect(&name).await.unwrap();
        assert_eq!(loaded.digests, [listed], "{depth}");
        second.push(&name, &registry.name("copy:1")).await;
        assert_eq!(registry.digest_in("copy"), registry.digest_in("app"));
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn attestations_are_fetched_once_and_not_for_a_task() {
    let registry = Registry::start();
    let (node, name) = (Node::new(&registry), put_attested(&registry, 1));
    node.pull_for_task(&name).await.unwrap();
    assert_eq!(registry.lock().pulls, 2);
    node.pull(&name).await;
    node.pull(&name).await;
    assert_eq!(registry.lock().pulls, 3);
}

#[tokio::test]
#[ignore = "needs root"]
async fn attestations_are_not_fetched_for_an_index_that_stays_incomplete() {
    let registry = Registry::start();
    let [own, other, _] = put_two_platforms(&registry);
    registry.put_index("app", &[own, other, registry.put_attestation("app")]);
    Node::new(&registry).pull(&registry.name("app:1")).await;
    assert_eq!(registry.lock().pulls, 2);
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_missing_attestation_does_not_fail_a_pull() {
    let registry = Registry::start();
    let name = put_attested(&registry, 1);
    registry.lock().blobs.retain(|_, bytes| bytes != b"{}");
    Node::new(&registry).pull(&name).await;
}
