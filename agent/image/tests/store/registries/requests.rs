//! What a pull asks of a registry: counted requests, redirects, retries and mirrors.

use std::time::{Duration, Instant};

use futures::future::try_join_all;
use serde_json::{Value, json};
use swarm_image::PullRules;
use swarm_test_registry::{Fault, Head, Ranges, Registry, architecture};

use super::{Node, ann, assert_fails, layer, public, put};

const INDEX: &str = "application/vnd.oci.image.index.v1+json";

#[tokio::test]
async fn a_resolution_and_twelve_tasks_make_one_pull_with_one_token() {
    for is_pinned in [true, false] {
        let (node, registry) = (Node::new(), public());
        let (name, _) = put(&registry, "app");
        let pinned = node.images.resolve(&name, None).await.unwrap().image;
        let image = if is_pinned { &pinned } else { &name };
        try_join_all((0..12).map(|_| node.task(image)))
            .await
            .unwrap();
        // Two HEADs, a challenge, a token, the manifest, the configuration and the layer.
        assert_eq!(registry.lock().requests.len(), 7);
        node.pull(&name).await.unwrap();
        let state = registry.lock();
        assert_eq!((state.pulls, state.issued.len()), (1, 1));
    }
}

#[tokio::test]
async fn an_index_and_its_image_are_fetched_once_even_across_a_restart() {
    let (mut node, registry) = (Node::new(), public());
    let (name, own) = put(&registry, "app");
    let platform = json!({ "os": "linux", "architecture": architecture() });
    let entry = json!({ "digest": own, "size": 1, "platform": platform });
    let index = json!({ "schemaVersion": 2, "manifests": [entry] });
    registry.put_manifest("app", "1", INDEX, &index);
    let found = node.images.resolve(&name, None).await.unwrap();
    assert_eq!(found.media_type, INDEX);
    assert_eq!(found.size, index.to_string().len() as u64);
    node.task(&found.image).await.unwrap();
    let root = node.dir.path().join("store");
    let in_use = || Ok(Default::default());
    node.images = swarm_image::ImageService::open(&root, Default::default(), in_use).unwrap();
    node.images.collect_garbage(&[found.image]).await.unwrap();
    node.pull(&name).await.unwrap();
    assert_eq!(registry.lock().pulls, 2);
}

#[tokio::test]
async fn a_registry_without_a_usable_head_is_asked_by_get() {
    for head in [
        Head::WithoutDigest,
        Head::Rejected("403 Forbidden"),
        Head::Rejected("404 Not Found"),
        Head::Rejected("405 Method Not Allowed"),
        Head::Rejected("501 Not Implemented"),
    ] {
        let (node, registry) = (Node::new(), public());
        let (name, _) = put(&registry, "app");
        registry.lock().head = head;
        try_join_all((0..12).map(|_| node.task(&name)))
            .await
            .unwrap();
        assert_eq!(registry.lock().pulls, 1, "{head:?}");
    }
}

#[tokio::test]
async fn an_expired_token_is_replaced() {
    let (node, registry) = (Node::new(), public());
    let (name, _) = put(&registry, "app");
    node.pull(&name).await.unwrap();
    registry.lock().issued[0].clear();
    node.pull(&name).await.unwrap();
    assert_eq!(registry.lock().issued.len(), 2);
}

#[tokio::test]
async fn a_second_origin_gets_its_own_token_and_never_the_password() {
    let (node, first, second) = (Node::new(), Registry::start(), public());
    let (name, _) = put(&first, "app");
    put(&second, "app");
    first.lock().login = Some("ann:secret".into());
    first.lock().storage = Some(format!("http://{}", second.address));
    // A further redirect within the second origin must not bring the password back.
    let blob = layer("app").diff_id;
    let again = Fault::Redirect(format!("/v2/app/blobs/{blob}"));
    second.lock().faults_once.push((blob, again));
    let pulled = node
        .images
        .pull(&name, Some(&ann("secret")), PullRules::default())
        .await;
    pulled.unwrap();
    let state = second.lock();
    let mut shown = state
        .requests
        .iter()
        .filter_map(|(_, shown)| shown.as_deref());
    assert!(state.issued.len() == 1 && shown.all(|it| it == "Bearer t0"));
}

#[tokio::test]
async fn rate_limits_are_waited_out_for_manifests_tokens_and_blobs() {
    let (node, registry) = (Node::new(), public());
    let (name, _) = put(&registry, "app");
    let parts = ["/manifests/".into(), "/token".into(), layer("app").diff_id];
    registry.lock().faults_once = parts.map(|part| (part, Fault::Throttle("1"))).into();
    let started = Instant::now();
    node.task(&name).await.unwrap();
    assert!(started.elapsed() >= Duration::from_secs(3));

    registry
        .lock()
        .faults
        .push((String::new(), Fault::Throttle("21600")));
    assert_fails(
        node.pull(&name).await,
        "429 Too Many Requests (retry after 21600 s)",
    );
}

#[tokio::test]
async fn a_download_goes_on_for_as_long_as_it_makes_progress() {
    let (node, registry) = (Node::new(), public());
    let ((name, _), (stuck, _)) = (put(&registry, "app"), put(&registry, "stuck"));
    let blob = layer("app").diff_id;
    registry.lock().faults = vec![
        (blob.clone(), Fault::Cut(100)),
        (layer("stuck").diff_id, Fault::Cut(0)),
    ];
    node.task(&name).await.unwrap();
    assert!(registry.times_served(&blob) > 10);
    assert_fails(node.task(&stuck).await, "was interrupted after 0 of");
}

#[tokio::test]
async fn the_download_of_a_pinned_image_is_resumed_too() {
    let (node, registry) = (Node::new(), public());
    let (name, digest) = put(&registry, "app");
    registry.lock().faults = vec![(layer("app").diff_id, Fault::Cut(100))];
    node.task(&format!("{name}@{digest}")).await.unwrap();
}

#[tokio::test]
async fn a_mirror_that_fails_or_lacks_a_blob_is_passed_over() {
    let (broken, partial) = (Registry::start(), Registry::start());
    let mirrors = [&broken, &partial].map(|it| format!("http://{}", it.address));
    let node = Node::with(|settings| settings.registry_mirrors = mirrors.into());
    let hub = node.serve_trusted("registry-1.docker.io");
    broken
        .lock()
        .faults
        .push((String::new(), Fault::Status("500 Internal Server Error")));
    for registry in [&partial, &hub] {
        put(registry, "library/app");
    }
    partial.lock().blobs.remove(&layer("library/app").diff_id);
    node.task("app:1").await.unwrap();
    assert_eq!((partial.lock().pulls, hub.lock().pulls), (1, 0));
}

#[tokio::test]
async fn a_foreign_layer_comes_from_its_urls_without_credentials() {
    let (node, registry, vendor) = (Node::new(), public(), Registry::start());
    let (name, _) = put(&registry, "app");
    let (kind, bytes) = registry.lock().manifests["app:1"].clone();
    let blob = vendor.put_blob(layer("app").packed);
    registry.lock().blobs.remove(&blob);
    let mut manifest: Value = serde_json::from_slice(&bytes).unwrap();
    let url = |path: &str| format!("http://{}/{path}", vendor.address);
    manifest["layers"][0]["urls"] =
        json!(["invalid", url("gone"), url(&format!("x/blobs/{blob}"))]);
    registry.put_manifest("app", "1", &kind, &manifest);
    let pulled = node
        .images
        .pull(&name, Some(&ann("secret")), PullRules::default())
        .await;
    pulled.unwrap();
    assert!(
        vendor
            .lock()
            .requests
            .iter()
            .all(|(_, shown)| shown.is_none())
    );
}

#[tokio::test]
async fn a_login_requests_no_scope_and_checks_the_password_each_time() {
    let (node, registry) = (Node::new(), public());
    let login = || node.images.login(&registry.address, ann("secret"));
    assert!(login().await.unwrap());
    registry.lock().login = Some("ann:new".into());
    assert!(!login().await.unwrap());
    assert!(
        registry
            .lock()
            .requests
            .iter()
            .all(|(path, _)| !path.contains("scope"))
    );
}

#[tokio::test]
async fn a_registry_that_hides_private_repositories_gets_the_credentials() {
    for tokens in [true, false] {
        let (node, registry) = (Node::new(), public());
        let (name, _) = put(&registry, "app");
        registry.lock().tokens = tokens;
        registry.lock().hides_repositories = true;
        assert_fails(node.task(&name).await, "no such image");
        let (auth, rules) = (ann("secret"), PullRules::default());
        node.images.pull(&name, Some(&auth), rules).await.unwrap();
    }
}

#[tokio::test]
async fn a_download_starts_over_if_the_server_cannot_resume_it() {
    for ranges in [
        Ranges::Ignored,
        Ranges::Shifted,
        Ranges::Rejected("400 Bad Request"),
        Ranges::Rejected("416 Range Not Satisfiable"),
    ] {
        let (node, registry) = (Node::new(), public());
        let (name, _) = put(&registry, "app");
        registry.lock().ranges = ranges;
        registry.lock().break_after = Some((layer("app").diff_id, 100));
        node.task(&name).await.unwrap();
    }
}

#[tokio::test]
async fn status_401_without_a_challenge_is_answered_with_the_general_one() {
    let (node, registry) = (Node::new(), public());
    let (name, _) = put(&registry, "app");
    let fault = ("/blobs/".to_owned(), Fault::Status("401 Unauthorized"));
    registry.lock().faults_once.push(fault);
    node.task(&name).await.unwrap();
}
