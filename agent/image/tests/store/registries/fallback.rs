//! Pull policies, and the use of the node's own image after a failed pull.

use std::time::Duration;

use nix::sys::inotify::{AddWatchFlags, InitFlags, Inotify};
use swarm_proto::v1::PullPolicy;
use swarm_test_registry::{Fault, Registry, digest};

use super::{Node, assert_fails, layer, public, put};

#[tokio::test]
async fn any_failed_pull_uses_the_local_image_without_a_pause() {
    let node = Node::with(|settings| settings.limits.retry_pause = Duration::from_secs(50));
    let mut registries = vec![public(), Registry::start()];
    for fault in [
        Fault::Status("403 Forbidden"),
        Fault::Status("400 Bad Request"),
        Fault::Status("503 Service Unavailable"),
        Fault::Throttle("50"),
    ] {
        let registry = Registry::start();
        registry.lock().faults.push((String::new(), fault));
        registries.push(registry);
    }
    let lacks_blob = Registry::start();
    put(&lacks_blob, "app");
    lacks_blob.lock().blobs.remove(&layer("app").diff_id);
    registries.extend([lacks_blob, node.serve("no-tls.test", None)]);
    let addresses = registries.iter().map(|it| it.address.as_str());
    for address in addresses.chain(["unreachable.test"]) {
        let name = format!("{address}/app:1");
        let id = node.import(&name).await;
        let found = tokio::time::timeout(Duration::from_secs(20), node.task(&name)).await;
        assert_eq!(found.unwrap().unwrap(), id, "{name}");
    }
}

#[tokio::test]
async fn always_another_digest_and_an_explicit_pull_do_not_fall_back() {
    let (node, registry) = (Node::new(), public());
    let name = format!("{}/app:1", registry.address);
    node.import(&name).await;
    assert_fails(
        node.task_with(&name, PullPolicy::Always).await,
        "refuses access",
    );
    let pinned = format!("{name}@{}", digest(b"other"));
    assert_fails(node.task(&pinned).await, "refuses access");
    assert_fails(node.pull(&name).await, "refuses access");
}

#[tokio::test]
async fn a_loaded_image_satisfies_the_digest_of_its_manifest() {
    let (node, registry) = (Node::new(), public());
    let name = format!("{}/app:1", registry.address);
    let id = node.import(&name).await;
    let pinned = format!("{name}@{}", node.images.find(&name).await.unwrap().manifest);
    assert_eq!(node.task(&pinned).await.unwrap(), id);
    assert_eq!(node.images.pulled(&pinned).await.unwrap().0.config, id);
    assert!(registry.lock().requests.is_empty());
}

#[tokio::test]
async fn missing_and_never_ask_no_registry_for_a_local_image() {
    let (node, registry) = (Node::new(), public());
    let ((name, _), (absent, _)) = (put(&registry, "app"), put(&registry, "absent"));
    let id = node.import(&name).await;
    for policy in [PullPolicy::Missing, PullPolicy::Never] {
        assert_eq!(node.task_with(&name, policy).await.unwrap(), id);
    }
    assert_fails(
        node.task_with(&absent, PullPolicy::Never).await,
        "No such image",
    );
    assert!(registry.lock().requests.is_empty());
    node.task_with(&absent, PullPolicy::Missing).await.unwrap();
    assert_ne!(node.task(&name).await.unwrap(), id);
}

#[tokio::test]
async fn an_image_id_is_found_on_the_node_and_never_pulled() {
    let node = Node::new();
    let hub = node.serve_trusted("registry-1.docker.io");
    let id = node.import("app:1").await;
    assert_eq!(node.task(&id).await.unwrap(), id);
    assert_eq!(node.images.pulled(&id).await.unwrap().0.config, id);
    assert_fails(node.task(&digest(b"other")).await, "no such image");
    assert_fails(node.images.resolve(&id, None).await, "image ID");
    assert!(hub.lock().requests.is_empty());
}

#[tokio::test]
async fn always_asks_the_registry_for_a_pinned_image_too() {
    let (node, registry) = (Node::new(), public());
    let (name, digest) = put(&registry, "app");
    let pinned = format!("{name}@{digest}");
    for _ in 0..2 {
        node.task_with(&pinned, PullPolicy::Always).await.unwrap();
    }
    assert_eq!(registry.lock().pulls, 1);
    registry.lock().manifests.clear();
    let refused = node.task_with(&pinned, PullPolicy::Always).await;
    assert_fails(refused, "no such image");
    node.task(&pinned).await.unwrap();
}

#[tokio::test]
async fn a_task_finds_its_image_without_reading_the_records_of_others() {
    let (node, registry) = (Node::new(), public());
    let [app, other] = ["app", "other"].map(|name| {
        let (name, digest) = put(&registry, name);
        format!("{name}@{digest}")
    });
    node.task(&other).await.unwrap();
    let reads = Inotify::init(InitFlags::IN_NONBLOCK).unwrap();
    for record in std::fs::read_dir(node.dir.path().join("store/images")).unwrap() {
        let path = record.unwrap().path();
        reads.add_watch(&path, AddWatchFlags::IN_OPEN).unwrap();
    }
    // The first pull looks for the digest under other names.
    let id = node.task(&app).await.unwrap();
    assert!(reads.read_events().is_ok());
    assert_eq!(node.task(&app).await.unwrap(), id);
    node.images.pulled(&app).await.unwrap();
    assert_eq!(reads.read_events().err(), Some(nix::Error::EAGAIN));
}
