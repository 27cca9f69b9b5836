//! The rights of users with limits to the images on a node.

use std::fs;
use std::os::unix::fs::MetadataExt as _;

use futures::{StreamExt as _, TryStreamExt as _};
use serde_json::{Value, json};
use swarm_image::{ExportScope, ImageError, PullRules};
use swarm_proto::v1::{PullPolicy, RegistryAuth};
use swarm_test_registry::{Fault, Registry};

use super::{Node, ann, assert_fails, layer, public, put};

const RESTRICTED: PullRules = PullRules {
    in_cluster: false,
    kept: false,
    policy: PullPolicy::Unspecified,
    restricted: true,
};

impl Node {
    async fn limited(
        &self,
        image: &str,
        auth: Option<&RegistryAuth>,
    ) -> Result<String, ImageError> {
        self.images.pull(image, auth, RESTRICTED).await
    }
}

fn take_down(registry: &Registry) {
    let fault = Fault::Status("503 Service Unavailable");
    registry.lock().faults.push((String::new(), fault));
}

/// Returns a node that has pulled a private image, with the image's name and digest.
async fn with_private_image() -> (Node, Registry, String, String) {
    let (node, registry) = (Node::new(), public());
    let (name, digest) = put(&registry, "private");
    registry.lock().private.push("private".into());
    node.limited(&name, Some(&ann("secret"))).await.unwrap();
    (node, registry, name, digest)
}

#[tokio::test]
async fn a_private_image_needs_its_credentials_under_every_policy() {
    let (node, registry, name, digest) = with_private_image().await;
    let names = [format!("{name}@{digest}"), name];
    for _ in ["the registry is up", "the registry is down"] {
        for image in &names {
            for policy in [
                PullPolicy::Unspecified,
                PullPolicy::Missing,
                PullPolicy::Never,
            ] {
                let rules = PullRules {
                    policy,
                    ..RESTRICTED
                };
                for auth in [None, Some(ann("wrong"))] {
                    assert_fails(
                        node.images.pull(image, auth.as_ref(), rules).await,
                        "ask an admin",
                    );
                }
                node.images
                    .pull(image, Some(&ann("secret")), rules)
                    .await
                    .unwrap();
                node.task_with(image, policy).await.unwrap();
            }
        }
        take_down(&registry);
    }
    for record in fs::read_dir(node.dir.path().join("store/images")).unwrap() {
        assert!(
            !fs::read_to_string(record.unwrap().path())
                .unwrap()
                .contains("secret")
        );
    }
}

#[tokio::test]
async fn new_credentials_are_checked_without_a_pull_and_remembered() {
    let (node, registry, name, digest) = with_private_image().await;
    registry.lock().login = Some("ann:new".into());
    let pinned = format!("{name}@{digest}");
    node.limited(&pinned, Some(&ann("new"))).await.unwrap();
    assert_eq!(registry.lock().pulls, 1);
    take_down(&registry);
    node.limited(&name, Some(&ann("new"))).await.unwrap();
}

#[tokio::test]
async fn another_registry_gives_no_right_by_listing_the_same_digests() {
    let (node, registry, _, digest) = with_private_image().await;
    let other = Registry::start();
    let manifests = registry.lock().manifests.clone();
    other.lock().manifests = manifests;
    let pinned = format!("{}/private:1@{digest}", other.address);
    assert_fails(node.limited(&pinned, None).await, "ask an admin");
    assert!(node.images.resolve(&pinned, None).await.is_err());

    let (name, _) = other.put_image("mine", json!({ "Cmd": ["cat"] }), &[layer("private")]);
    other.lock().blobs.remove(&layer("private").diff_id);
    assert_fails(node.limited(&name, None).await, "no such image");
}

#[tokio::test]
async fn public_and_loaded_images_run_while_the_registry_is_down() {
    let (node, registry) = (Node::new(), public());
    let (name, _) = put(&registry, "app");
    node.task(&name).await.unwrap();
    let loaded = format!("{}/loaded:1", registry.address);
    node.import(&loaded).await;
    assert_fails(node.limited(&loaded, None).await, "ask an admin");
    take_down(&registry);
    node.limited(&name, None).await.unwrap();
    node.limited(&loaded, None).await.unwrap();
}

#[tokio::test]
async fn a_repeated_pull_replaces_no_file() {
    let (node, registry) = (Node::new(), public());
    let (name, _) = put(&registry, "app");
    node.task(&name).await.unwrap();
    let dirs = ["store/images", "store/blobs/sha256"].map(|dir| node.dir.path().join(dir));
    let entries = dirs.iter().flat_map(|dir| fs::read_dir(dir).unwrap());
    let files: Vec<_> = entries
        .map(|entry| fs::File::open(entry.unwrap().path()).unwrap())
        .collect();
    node.task(&name).await.unwrap();
    let links: Vec<_> = files
        .iter()
        .map(|file| file.metadata().unwrap().nlink())
        .collect();
    assert_eq!(links, [1; 3]);
}

#[tokio::test]
async fn status_404_gives_a_right_only_to_a_loaded_image() {
    let (node, registry, name, _) = with_private_image().await;
    // An older release did not record access.
    for entry in fs::read_dir(node.dir.path().join("store/images")).unwrap() {
        let path = entry.unwrap().path();
        let mut record: Value = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
        record.as_object_mut().unwrap().remove("access").unwrap();
        fs::write(path, record.to_string()).unwrap();
    }
    registry.lock().hides_repositories = true;
    registry.lock().issued.fill(String::new());
    assert_fails(node.limited(&name, None).await, "ask an admin");
    let loaded = format!("{}/loaded:1", registry.address);
    node.import(&loaded).await;
    node.limited(&loaded, None).await.unwrap();
}

#[tokio::test]
async fn a_private_image_stays_private_when_it_is_loaded_again() {
    let (node, registry, name, _) = with_private_image().await;
    let names = [name.clone()];
    let saved = node.images.save(&names, ExportScope::Index).await.unwrap();
    let archive = futures::stream::iter(saved.collect::<Vec<_>>().await).boxed();
    let steps = node.images.load(archive, "").unwrap();
    steps.try_collect::<Vec<_>>().await.unwrap();
    take_down(&registry);
    assert_fails(node.limited(&name, None).await, "ask an admin");
}

#[tokio::test]
async fn the_id_of_a_private_image_gives_no_right_to_it() {
    let (node, _registry, name, _) = with_private_image().await;
    let id = node.images.inspect(&name).await.unwrap().id;
    assert_fails(node.limited(&id, None).await, "ask an admin");
    node.limited(&id, Some(&ann("secret"))).await.unwrap();
}
