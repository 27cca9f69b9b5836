//! `certs.d`, client certificates and insecure registries.

use futures::TryStreamExt as _;
use swarm_image::ExportScope;
use swarm_test_registry::{Fault, Identity, Tls};

use super::{Node, ann, assert_fails, put};

#[tokio::test]
async fn a_certificate_in_certs_d_takes_effect_and_ends_without_a_restart() {
    let (own, ca) = (Identity::self_signed("r.test"), Identity::self_signed("ca"));
    for (server, trusted, dir) in [(&own, &own, "docker"), (&ca.issue("r.test"), &ca, "swarm")] {
        let node = Node::new();
        let registry = node.serve("r.test:5000", Some(Tls::new(server, None)));
        let (name, _) = put(&registry, "app");
        assert_fails(node.pull(&name).await, "swarm/r.test:5000/ca.crt");
        let path = format!("{dir}/r.test:5000/ca.crt");
        node.write(
            &path,
            &format!("\u{feff}{}", trusted.certificate.replace('\n', "\r\n")),
        );
        node.pull(&name).await.unwrap();
        node.write(&path, "not a certificate");
        assert_fails(node.pull(&name).await, "ca.crt has no PEM certificate");
        std::fs::remove_file(node.dir.path().join(path)).unwrap();
        assert_fails(node.pull(&name).await, "insecure-registries");
    }
}

#[tokio::test]
async fn a_trusted_certificate_must_be_current_and_name_its_server() {
    for server in [
        Identity::self_signed("other.test"),
        Identity::self_signed_until("r.test", 2001),
    ] {
        let node = Node::new();
        node.write("swarm/r.test/ca.crt", &server.certificate);
        let (name, _) = put(&node.serve("r.test", Some(Tls::new(&server, None))), "app");
        assert_fails(
            node.pull(&name).await,
            "a current certificate with its name",
        );
    }
}

#[tokio::test]
async fn a_client_certificate_serves_pull_push_and_login_at_its_own_origin_only() {
    let (node, ca) = (Node::new(), Identity::self_signed("ca"));
    let [registry, storage] = ["r.test", "storage.test"].map(|name| {
        node.write(&format!("swarm/{name}/ca.crt"), &ca.certificate);
        node.serve(name, Some(Tls::new(&ca.issue(name), Some(&ca))))
    });
    let (name, _) = put(&registry, "app");
    assert_fails(node.pull(&name).await, "client.cert and client.key");
    let (foreign, client) = (Identity::self_signed("foreign"), ca.issue("node"));
    node.write("docker/r.test/a.cert", &foreign.certificate);
    assert_fails(node.pull(&name).await, "missing key");
    node.write("docker/r.test/a.key", &foreign.key);
    node.write("docker/r.test/b.cert", &client.certificate);
    node.write("docker/r.test/b.key", &client.key);
    node.pull(&name).await.unwrap();
    assert!(node.images.login("r.test", ann("secret")).await.unwrap());
    node.import("r.test/pushed:1").await;
    let steps = node
        .images
        .push("r.test/pushed:1", ExportScope::Index, None)
        .await
        .unwrap();
    steps.try_collect::<Vec<_>>().await.unwrap();
    assert!(registry.lock().manifests.contains_key("pushed:1"));

    let (other, _) = put(&registry, "other");
    registry.lock().storage = Some("https://storage.test".into());
    assert_fails(node.pull(&other).await, "TLS with storage.test failed");
    assert!(storage.lock().requests.is_empty());
}

#[tokio::test]
async fn an_insecure_registry_may_have_any_certificate_or_none() {
    let entries = ["tls.test:5000", "plain.test:5000"].map(str::to_owned);
    let node = Node::with(|settings| settings.insecure_registries = entries.into());
    let expired = Tls::new(&Identity::self_signed_until("other", 2001), None);
    for registry in [
        node.serve("tls.test:5000", Some(expired)),
        node.serve("plain.test:5000", None),
    ] {
        node.pull(&put(&registry, "app").0).await.unwrap();
    }
    let (name, _) = put(&node.serve("unlisted.test", None), "app");
    assert_fails(
        node.pull(&name).await,
        "add \"unlisted.test\" to insecure-registries",
    );
}

#[tokio::test]
async fn only_blobs_are_followed_from_tls_to_plain_http() {
    let node = Node::new();
    let (registry, storage) = (
        node.serve_trusted("r.test"),
        node.serve("storage.test", None),
    );
    let (name, _) = put(&registry, "app");
    put(&storage, "app");
    registry.lock().storage = Some("http://storage.test".into());
    node.pull(&name).await.unwrap();
    let redirect = Fault::Redirect("http://storage.test/v2/app/manifests/1".into());
    registry
        .lock()
        .faults
        .push(("/manifests/".into(), redirect));
    assert_fails(node.pull(&name).await, "from TLS to plain HTTP");
}
