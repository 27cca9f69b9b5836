//! Tests of pulling, unpacking and garbage-collecting images, with well-behaved and malicious
//! registries. Needs root.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde_json::json;
use swarm_proto::v1::{PullPolicy, RegistryAuth};
use swarm_runtime::{OciRuntime, PullRules, Runtime, RuntimeError};

use crate::support::{Fault, Host, Layer, Tar, architecture, busybox, digest, eventually};

/// Returns the directory with the unpacked files of `layer`.
fn unpacked(host: &Host, layer: &Layer) -> PathBuf {
    host.config
        .root
        .join("layers")
        .join(&layer.diff_id[7..33])
        .join("fs")
}

fn count(dir: &Path) -> usize {
    fs::read_dir(dir).unwrap().count()
}

/// Checks that pulling `archive` fails with a retryable error and leaves no files. Returns the
/// message.
async fn refused(host: &Host, runtime: &OciRuntime, archive: Vec<u8>) -> String {
    let (image, _) = host
        .registry
        .put_image("bad", json!({}), &[Layer::gzip(&archive)]);
    let err = runtime.pull(&image, None).await.unwrap_err();
    assert!(
        matches!(err, RuntimeError::Pull { .. }) && !err.is_fatal(),
        "{err}"
    );
    for dir in ["layers", "tmp", "downloads", "images"] {
        assert_eq!(count(&host.config.root.join(dir)), 0, "{dir}");
    }
    err.to_string()
}

#[tokio::test]
async fn archives_that_reach_outside_are_refused() {
    let host = Host::new();
    let runtime = host.runtime();
    let outside = host.dir.path().join("victim");
    fs::write(&outside, "untouched").unwrap();
    let victim = outside.to_str().unwrap();
    let up = format!("{}{}", "../".repeat(12), victim.trim_start_matches('/'));

    let archive = Tar::new().file(&up, 0o644, b"evil").finish();
    assert!(refused(&host, &runtime, archive).await.contains(".."));
    let archive = Tar::new().dir("a", 0o755).hardlink("a/link", &up).finish();
    assert!(refused(&host, &runtime, archive).await.contains(".."));
    // The target exists on the host but not inside the image.
    let layer = Layer::gzip(&Tar::new().hardlink("link", victim).finish());
    let (image, _) = host.registry.put_image("linked", json!({}), &[layer]);
    let err = runtime.pull(&image, None).await.unwrap_err().to_string();
    assert!(
        err.contains("/link: cannot create a hard link to")
            && err.contains("does not exist in any layer"),
        "{err}"
    );
    assert_eq!(count(&host.config.root.join("images")), 0);
    assert_eq!(fs::read_to_string(&outside).unwrap(), "untouched");
    assert_eq!(fs::metadata(&outside).unwrap().nlink(), 1);
}

#[tokio::test]
async fn symbolic_links_lead_to_places_inside_only() {
    let host = Host::new();
    let runtime = host.runtime();
    let outside = host.dir.path().join("victims");
    fs::create_dir(&outside).unwrap();
    fs::write(outside.join("file"), "untouched").unwrap();
    let target = outside.to_str().unwrap();
    let archive = Tar::new()
        .symlink("door", target)
        .file("door/file", 0o644, b"evil")
        .symlink("up", "../../../../../../..")
        .file("up/top", 0o644, b"top")
        .symlink("name", &format!("{target}/file"))
        .file("name", 0o644, b"replaced")
        .finish();
    let layer = Layer::plain(&archive);
    let (image, _) = host
        .registry
        .put_image("links", json!({}), std::slice::from_ref(&layer));
    // The symlink's target is not in the layer, so the pull may also fail.
    match runtime.pull(&image, None).await {
        Ok(_) => {
            let root = unpacked(&host, &layer);
            assert_eq!(fs::read(root.join("top")).unwrap(), b"top");
            assert!(fs::symlink_metadata(root.join("name")).unwrap().is_file());
        }
        Err(err) => assert!(err.to_string().contains("door/file"), "{err}"),
    }
    assert_eq!(count(&outside), 1);
    assert_eq!(
        fs::read_to_string(outside.join("file")).unwrap(),
        "untouched"
    );
}

#[tokio::test]
async fn all_compressions_are_read_and_file_metadata_is_preserved() {
    let host = Host::new();
    let runtime = host.runtime();
    let base = Tar::new()
        .dir("./", 0o755)
        .dir("etc", 0o750)
        .file("etc/gone", 0o644, b"old")
        .dir("etc/all", 0o755)
        .file("etc/all/x", 0o644, b"x")
        .file("bin/tool", 0o4755, b"tool")
        .hardlink("bin/same", "bin/tool")
        .owned("data", 4321, b"mine")
        .symlink("etc/link", "/nowhere/at/all")
        .finish();
    let above = Tar::new()
        .file("etc/.wh.gone", 0, b"")
        .file("etc/all/.wh..wh..opq", 0, b"")
        .finish();
    let layers = [
        Layer::gzip(&base),
        Layer::zstd(&above),
        Layer::plain(&Tar::new().dir("z", 0o700).finish()),
    ];
    let (image, _) = host.registry.put_image("packed", json!({}), &layers);
    runtime.pull(&image, None).await.unwrap();
    let root = unpacked(&host, &layers[0]);
    let meta = |path: &str| fs::symlink_metadata(root.join(path)).unwrap();
    assert_eq!(meta("etc").mode() & 0o7777, 0o750);
    assert_eq!(meta("etc").mtime(), 1_700_000_000);
    // For a hard-linked file, the metadata of the last entry wins.
    assert_eq!(meta("bin/tool").mode() & 0o7777, 0o777);
    assert_eq!(meta("bin/tool").ino(), meta("bin/same").ino());
    assert_eq!(meta("data").uid(), 4321);
    assert_eq!(
        fs::read_link(root.join("etc/link")).unwrap(),
        Path::new("/nowhere/at/all")
    );
    let root = unpacked(&host, &layers[1]);
    let gone = fs::symlink_metadata(root.join("etc/gone")).unwrap();
    assert!(gone.file_type().is_char_device() && gone.rdev() == 0);
    let opaque = xattr::get(root.join("etc/all"), "trusted.overlay.opaque").unwrap();
    assert_eq!(opaque.as_deref(), Some(&b"y"[..]));
    assert_eq!(count(&root.join("etc/all")), 0);
}

#[tokio::test]
async fn digest_mismatches_are_detected() {
    let host = Host::new();
    let runtime = host.runtime();
    let archive = Tar::new().file("a", 0o644, b"a").finish();
    let layer = Layer::gzip(&archive);

    let (image, _) = host
        .registry
        .put_image("swapped", json!({}), std::slice::from_ref(&layer));
    let other = vec![0; layer.packed.len()];
    host.registry
        .state
        .lock()
        .unwrap()
        .blobs
        .insert(digest(&layer.packed), other);
    let err = runtime.pull(&image, None).await.unwrap_err();
    assert!(err.to_string().contains("digest mismatch"), "{err}");

    let mut lying = Layer::gzip(&Tar::new().file("b", 0o644, b"b").finish());
    lying.diff_id = digest(b"something else");
    let (image, _) = host.registry.put_image("lying", json!({}), &[lying]);
    let err = runtime.pull(&image, None).await.unwrap_err();
    assert!(
        err.to_string().contains("the image configuration expects"),
        "{err}"
    );

    // The registry serves a manifest that does not match the requested digest.
    let (image, good) = host
        .registry
        .put_image("pinned", json!({}), &[Layer::gzip(&busybox())]);
    let wrong = digest(b"wrong");
    let manifest = host.registry.state.lock().unwrap().manifests["pinned:1"].clone();
    host.registry
        .state
        .lock()
        .unwrap()
        .manifests
        .insert(format!("pinned@{wrong}"), manifest);
    let err = runtime
        .pull(&format!("{image}@{wrong}"), None)
        .await
        .unwrap_err();
    assert!(matches!(err, RuntimeError::Pull { .. }), "{err}");
    runtime
        .pull(&format!("{image}@{good}"), None)
        .await
        .unwrap();
    assert_eq!(count(&host.config.root.join("downloads")), 0);
}

#[tokio::test]
async fn an_image_that_does_not_exist_is_final_and_a_dead_registry_is_not() {
    let host = Host::new();
    let runtime = host.runtime();
    let missing = format!("{}/nothing:1", host.registry.address);
    let err = runtime.pull(&missing, None).await.unwrap_err();
    assert!(
        matches!(err, RuntimeError::NoSuchImage { .. }) && err.is_fatal(),
        "{err}"
    );
    assert!(
        runtime
            .resolve(&missing, None)
            .await
            .unwrap_err()
            .is_fatal()
    );
    // A closed port.
    let err = runtime.pull("127.0.0.1:1/x:1", None).await.unwrap_err();
    assert!(matches!(err, RuntimeError::Pull { .. }), "{err}");
    assert!(err.to_string().contains("onnect"), "{err}");
    // A loopback registry may use plain HTTP without being configured as insecure.
    let mut plain = Host::new();
    plain.config.insecure_registries.clear();
    let image = plain.serve_busybox();
    plain.runtime().pull(&image, None).await.unwrap();
}

#[tokio::test]
async fn an_unread_saved_archive_blocks_no_other_operation() {
    let host = Host::new();
    let runtime = host.runtime();
    let image = host.serve_busybox();
    runtime.pull(&image, None).await.unwrap();
    let scope = swarm_runtime::image_service::ExportScope::Index;
    let unread =
        swarm_runtime::image_service::Images::save(&runtime, std::slice::from_ref(&image), scope);
    let unread = unread.await.unwrap();
    let others = async {
        runtime.collect_garbage(&[]).await.unwrap();
        runtime.pull(&image, None).await.unwrap();
    };
    let done = tokio::time::timeout(Duration::from_secs(10), others).await;
    assert!(done.is_ok());
    drop(unread);
}

#[tokio::test]
async fn a_pinned_image_on_disk_needs_no_registry() {
    let host = Host::new();
    let runtime = host.runtime();
    let layer = Layer::gzip(&busybox());
    let (image, known) = host.registry.put_image("busybox", json!({}), &[layer]);
    let config = runtime.pull(&image, None).await.unwrap();
    let (name, port) = host.registry.address.split_once(':').unwrap();
    assert!(!name.is_empty() && !port.is_empty());
    // Empty the registry.
    host.registry.state.lock().unwrap().manifests.clear();
    host.registry.state.lock().unwrap().blobs.clear();
    let pinned = format!("{image}@{known}");
    assert_eq!(runtime.pull(&pinned, None).await.unwrap(), config);
    let again = host.runtime();
    assert_eq!(again.pull(&pinned, None).await.unwrap(), config);
    // A tag is resolved on every pull. The registry no longer has it, so the node's image is used,
    // unless the policy forbids that.
    assert_eq!(again.pull(&image, None).await.unwrap(), config);
    let always = PullRules {
        in_cluster: false,
        policy: PullPolicy::Always,
        ..PullRules::default()
    };
    assert!(matches!(
        again.pull_with(&image, None, always).await,
        Err(RuntimeError::NoSuchImage { .. })
    ));
}

#[tokio::test]
async fn an_interrupted_download_is_resumed() {
    let host = Host::new();
    let runtime = host.runtime();
    let layer = Layer::gzip(&busybox());
    let blob = digest(&layer.packed);
    let half = layer.packed.len() / 2;
    let (image, _) = host
        .registry
        .put_image("busybox", json!({}), std::slice::from_ref(&layer));
    host.registry.state.lock().unwrap().break_after = Some((blob.clone(), half));
    runtime.pull(&image, None).await.unwrap();
    assert_eq!(host.registry.times_served(&blob), 2);
    assert!(unpacked(&host, &layer).join("bin/busybox").exists());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pulls_at_the_same_time_download_each_layer_once() {
    let host = Host::new();
    let runtime = host.runtime();
    let shared = Layer::gzip(&busybox());
    let blob = digest(&shared.packed);
    let images: Vec<String> = (0..8)
        .map(|index| {
            let own = Layer::gzip(
                &Tar::new()
                    .file(&format!("own{index}"), 0o644, b"x")
                    .finish(),
            );
            host.registry
                .put_image(&format!("i{index}"), json!({}), &[shared.clone(), own])
                .0
        })
        .collect();
    let pulls = images.iter().map(|image| runtime.pull(image, None));
    for result in futures::future::join_all(pulls).await {
        result.unwrap();
    }
    assert_eq!(host.registry.times_served(&blob), 1);
    assert_eq!(count(&host.config.root.join("layers")), 9);
}

#[tokio::test]
async fn an_index_is_resolved_for_this_machine_and_its_platforms_are_listed() {
    let host = Host::new();
    let runtime = host.runtime();
    let (_, mine) = host
        .registry
        .put_image("mine", json!({}), &[Layer::gzip(&busybox())]);
    let state = host.registry.state.lock().unwrap().manifests[&format!("mine@{mine}")].clone();
    host.registry
        .state
        .lock()
        .unwrap()
        .manifests
        .insert(format!("multi@{mine}"), state);
    let entry = |digest: &str, os: &str, architecture: &str| {
        json!({ "mediaType": "application/vnd.oci.image.manifest.v1+json", "size": 1,
            "digest": digest, "platform": { "os": os, "architecture": architecture } })
    };
    let kind = "application/vnd.oci.image.index.v1+json";
    let nowhere = digest(b"nowhere");
    let index = json!({ "schemaVersion": 2, "mediaType": kind, "manifests": [
        entry(&nowhere, "linux", "vax"), entry(&mine, "linux", architecture()),
        entry(&nowhere, "unknown", "unknown"),
    ]});
    let known = host.registry.put_manifest("multi", "1", kind, &index);
    let image = format!("{}/multi:1", host.registry.address);
    let found = runtime.resolve(&image, None).await.unwrap();
    let (pinned, platforms) = (found.image, found.platforms);
    assert_eq!(pinned, format!("{image}@{known}"));
    let shown: Vec<(&str, &str)> = platforms
        .iter()
        .map(|it| (it.os.as_str(), it.architecture.as_str()))
        .collect();
    assert_eq!(shown, [("linux", "vax"), ("linux", architecture())]);
    runtime.pull(&pinned, None).await.unwrap();

    let index = json!({ "schemaVersion": 2, "mediaType": kind, "manifests": [entry(&nowhere, "linux", "vax")]});
    host.registry.put_manifest("vax", "1", kind, &index);
    let err = runtime
        .pull(&format!("{}/vax:1", host.registry.address), None)
        .await
        .unwrap_err();
    assert!(
        err.is_fatal() && err.to_string().contains("linux/"),
        "{err}"
    );
}

#[tokio::test]
async fn an_index_leads_to_the_best_image_whatever_it_leaves_out() {
    let host = Host::new();
    let runtime = host.runtime();
    let registry = &host.registry;
    let image_of = |name: &str, top: serde_json::Value| {
        let layer = Layer::gzip(&Tar::new().file(name, 0o644, b"").finish());
        let (_, known) = registry.put_image(name, json!({}), &[layer]);
        let (kind, bytes) = registry.state.lock().unwrap().manifests[&format!("{name}:1")].clone();
        if top == json!({}) {
            return known;
        }
        // The same image, with top-level fields of its configuration overridden.
        let mut manifest: serde_json::Value = serde_json::from_slice(&bytes).unwrap();
        let config = manifest["config"]["digest"].as_str().unwrap().to_owned();
        let config = registry.state.lock().unwrap().blobs[&config].clone();
        let mut config: serde_json::Value = serde_json::from_slice(&config).unwrap();
        for (key, value) in top.as_object().unwrap() {
            config[key] = value.clone();
        }
        let config = config.to_string().into_bytes();
        manifest["config"]["size"] = config.len().into();
        manifest["config"]["digest"] = registry.put_blob(config).into();
        registry.put_manifest(name, "1", &kind, &manifest)
    };
    let plain = image_of("plain", json!({}));
    let newer = image_of("newer", json!({}));
    let other = image_of("other", json!({ "architecture": "vax" }));
    let silent = image_of("silent", json!({ "architecture": null, "os": null }));
    let kind = "application/vnd.oci.image.index.v1+json";
    let note = json!({ "schemaVersion": 2, "layers": [], "config": {
        "mediaType": "application/vnd.oci.empty.v1+json", "size": 2, "digest": registry.put_blob(b"{}".to_vec()),
    }});
    let note = registry.put_manifest("note", "1", kind, &note);
    let entry = |digest: &str, variant: Option<&str>| match variant {
        Some(variant) => json!({ "size": 1, "digest": digest,
            "platform": { "os": "linux", "architecture": architecture(), "variant": variant } }),
        None => json!({ "size": 1, "digest": digest }),
    };
    let inner =
        json!({ "schemaVersion": 2, "manifests": [entry(&other, None), entry(&plain, None)] });
    let inner = registry.put_manifest("inner", "1", kind, &inner);
    let gone = digest(b"gone");
    for (entries, expected) in [
        // No CPU supports variant v9.
        (
            vec![entry(&newer, Some("v9")), entry(&plain, Some(""))],
            Some(&plain),
        ),
        (
            vec![entry(&other, None), entry(&note, None), entry(&plain, None)],
            Some(&plain),
        ),
        (
            vec![entry(&newer, None), entry(&plain, Some(""))],
            Some(&plain),
        ),
        (vec![entry(&inner, None)], Some(&plain)),
        (
            vec![entry(&gone, None), entry(&silent, None)],
            Some(&silent),
        ),
        (vec![entry(&other, None), entry(&newer, Some("v9"))], None),
    ] {
        let index = json!({ "schemaVersion": 2, "manifests": entries });
        let index = registry.put_manifest("many", "1", kind, &index);
        {
            let mut state = registry.state.lock().unwrap();
            let all: Vec<_> = state.manifests.clone().into_iter().collect();
            for (key, manifest) in all {
                if let Some((_, digest)) = key.split_once('@') {
                    state.manifests.insert(format!("many@{digest}"), manifest);
                }
            }
        }
        // Do not fall back to the image of the previous case.
        let always = PullRules {
            in_cluster: false,
            policy: PullPolicy::Always,
            ..PullRules::default()
        };
        let image = format!("{}/many:1", registry.address);
        let found = runtime.pull_with(&image, None, always).await;
        match expected {
            Some(expected) => {
                found.unwrap();
                let records = fs::read_dir(host.config.root.join("images")).unwrap();
                let mut records = records.map(|it| fs::read_to_string(it.unwrap().path()).unwrap());
                let record = records.find(|it| it.contains(&index)).unwrap();
                assert!(record.contains(expected), "{entries:?}: {record}");
            }
            None => {
                let err = found.unwrap_err();
                assert!(
                    err.is_fatal() && err.to_string().contains("only for linux/"),
                    "{err}"
                );
            }
        }
    }
    // Entries without a platform may be for any node.
    let index = json!({ "schemaVersion": 2, "manifests": [entry(&plain, None)] });
    registry.put_manifest("any", "1", kind, &index);
    let found = runtime
        .resolve(&format!("{}/any:1", registry.address), None)
        .await
        .unwrap();
    assert_eq!(found.platforms, [swarm_proto::v1::Platform::default()]);
}

#[tokio::test]
async fn credentials_are_sent_and_not_shared_between_pulls() {
    let host = Host::new();
    let runtime = host.runtime();
    let image = host.serve_busybox();
    host.registry.state.lock().unwrap().login = Some("ann:secret".into());
    let auth = |password: &str| RegistryAuth {
        username: "ann".into(),
        password: password.into(),
        identity_token: String::new(),
    };
    let err = runtime
        .pull(&image, Some(&auth("wrong")))
        .await
        .unwrap_err();
    assert!(
        err.to_string().contains("refuses access") && !err.to_string().contains("wrong"),
        "{err}"
    );
    runtime.pull(&image, Some(&auth("secret"))).await.unwrap();
    assert!(runtime.resolve(&image, None).await.is_err());
}

#[tokio::test]
async fn a_credential_helper_overrides_expired_credentials() {
    let mut host = Host::new();
    let image = host.serve_busybox();
    host.registry.state.lock().unwrap().login = Some("ann:new".into());
    let program = host.dir.path().join("helper");
    let answers = |text: &str| {
        let script = format!(
            "#!/bin/sh\nread registry\n[ \"$1 $registry\" = 'get {}' ] || exit 9\n{text}\n",
            host.registry.address
        );
        fs::write(&program, script).unwrap();
        fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).unwrap();
    };
    answers("echo 'the vault is closed'; exit 1");
    let path = program.to_string_lossy().into_owned();
    host.config
        .credential_helpers
        .insert(host.registry.address.clone(), path);
    let runtime = host.runtime();
    let expired = RegistryAuth {
        username: "ann".into(),
        password: "old".into(),
        identity_token: String::new(),
    };
    let err = runtime.pull(&image, Some(&expired)).await.unwrap_err();
    assert!(err.to_string().contains("the vault is closed"), "{err}");
    answers(r#"echo '{"ServerURL":"x","Username":"ann","Secret":"new"}'"#);
    runtime.pull(&image, Some(&expired)).await.unwrap();
}

#[tokio::test]
async fn oversized_layers_are_refused() {
    let mut host = Host::new();
    host.config.images.layer_bytes = 1 << 20;
    host.config.images.unpacked_bytes = 2 << 20;
    let runtime = host.runtime();
    let bomb = Tar::new().file("zeros", 0o644, &vec![0; 4 << 20]).finish();
    let text = refused(&host, &runtime, bomb).await;
    assert!(text.contains("unpacked"), "{text}");
    let noise: Vec<u8> = (0..2_000_000u32)
        .map(|n| (n.wrapping_mul(2_654_435_761) >> 13) as u8)
        .collect();
    let big = Layer::plain(&Tar::new().file("noise", 0o644, &noise[..1 << 20]).finish());
    let (image, _) = host.registry.put_image("big", json!({}), &[big]);
    let err = runtime.pull(&image, None).await.unwrap_err();
    assert!(err.to_string().contains("the limit is"), "{err}");
}

#[tokio::test]
async fn garbage_collection_keeps_listed_and_used_images() {
    let mut host = Host::new();
    host.config.images.unused_for = Duration::ZERO;
    let runtime = host.runtime();
    let used = host.serve_busybox();
    runtime.pull(&used, None).await.unwrap();
    let mut images = BTreeMap::new();
    for name in ["kept", "dropped"] {
        let layer = Layer::gzip(&Tar::new().file(name, 0o644, name.as_bytes()).finish());
        let (image, _) = host
            .registry
            .put_image(name, json!({}), std::slice::from_ref(&layer));
        runtime.pull(&image, None).await.unwrap();
        images.insert(name, (image, layer));
    }
    let config = host.container(&used, &["true"]);
    runtime.create(&config).await.unwrap();
    fs::write(host.config.root.join("downloads/half.part"), b"half").unwrap();
    runtime
        .collect_garbage(&[images["kept"].0.clone()])
        .await
        .unwrap();
    assert!(unpacked(&host, &images["kept"].1).exists());
    assert!(!unpacked(&host, &images["dropped"].1).exists());
    assert_eq!(count(&host.config.root.join("layers")), 2);
    assert_eq!(count(&host.config.root.join("downloads")), 0);
    runtime.start(&config.owner).await.unwrap();
    assert_eq!(runtime.wait(&config.owner).await.unwrap().code, 0);
    runtime.remove(&config.owner).await.unwrap();
    runtime.collect_garbage(&[]).await.unwrap();
    for dir in ["layers", "blobs/sha256", "content", "images", "downloads"] {
        assert_eq!(count(&host.config.root.join(dir)), 0, "{dir}");
    }
    eventually("its files are deleted", || {
        count(&host.config.root.join("tmp")) == 0
    });
    eventually("no process is left", || host.processes().is_empty());
}

#[tokio::test]
async fn an_image_that_was_in_use_a_moment_ago_is_kept() {
    let host = Host::new();
    let runtime = host.runtime();
    let image = host.serve_busybox();
    let pinned = runtime.resolve(&image, None).await.unwrap().image;
    runtime.pull(&pinned, None).await.unwrap();
    let layers = count(&host.config.root.join("layers"));
    let config = host.container(&pinned, &["true"]);
    runtime.create(&config).await.unwrap();
    runtime.remove(&config.owner).await.unwrap();
    let next = runtime.collect_garbage(&[]).await.unwrap();
    assert!(
        next.is_some_and(|next| next <= host.config.images.unused_for),
        "{next:?}; is the disk nearly full?"
    );
    assert!(layers > 0);
    assert_eq!(count(&host.config.root.join("layers")), layers);
}

/// Returns a host whose registry injects `fault` for paths that contain `part`, and an image in
/// that registry.
fn with_fault(part: &str, fault: Fault) -> (Host, String) {
    let host = Host::new();
    let layer = Layer::gzip(&Tar::new().file("a", 0o644, b"a").finish());
    let (image, _) = host.registry.put_image("odd", json!({}), &[layer]);
    let mut state = host.registry.state.lock().unwrap();
    state.faults.push((part.to_owned(), fault));
    drop(state);
    (host, image)
}

#[tokio::test]
async fn an_endless_response_is_not_buffered() {
    for part in ["/manifests/", "/blobs/"] {
        for status in ["200 OK", "500 Internal Server Error", "400 Bad Request"] {
            let (host, image) = with_fault(part, Fault::Endless(status));
            let err = host.runtime().pull(&image, None).await.unwrap_err();
            assert!(matches!(err, RuntimeError::Pull { .. }), "{err}");
            assert!(err.to_string().len() < 700, "{err}");
            // The 4 MiB limit, plus the socket buffers.
            let sent = host.registry.state.lock().unwrap().endless;
            assert!(sent < 32 << 20, "{part} {status}: {sent} bytes were taken");
        }
    }
    // The token server's response is limited too.
    let (host, image) = with_fault("/token", Fault::Endless("200 OK"));
    let realm = format!("http://{}/token", host.registry.address);
    let challenge = ("/v2/".to_owned(), Fault::Challenge(realm));
    host.registry.state.lock().unwrap().faults.push(challenge);
    let err = host.runtime().pull(&image, None).await.unwrap_err();
    assert!(err.to_string().contains("more than"), "{err}");
    assert!(host.registry.state.lock().unwrap().endless < 32 << 20);
}

#[tokio::test]
async fn a_stalled_registry_times_out_with_the_reason() {
    // Long enough for requests that do get a response.
    let timeout = std::time::Duration::from_secs(1);
    let (mut host, image) = with_fault("/manifests/", Fault::Hang);
    host.config.images.registry_timeout = timeout;
    let err = host.runtime().pull(&image, None).await.unwrap_err();
    assert!(err.to_string().contains("did not respond within"), "{err}");
    assert!(!err.is_fatal());

    let (mut host, image) = with_fault("/manifests/", Fault::Drip(1 << 20));
    host.config.images.registry_timeout = timeout;
    let err = host.runtime().pull(&image, None).await.unwrap_err();
    assert!(err.to_string().contains("did not respond within"), "{err}");

    // The layer arrives too slowly to ever complete, while the configuration arrives immediately.
    let mut host = Host::new();
    host.config.images.registry_timeout = timeout;
    let noise: Vec<u8> = (0..400_000u32)
        .map(|n| (n.wrapping_mul(2_654_435_761) >> 13) as u8)
        .collect();
    let layer = Layer::plain(&Tar::new().file("noise", 0o644, &noise).finish());
    let size = layer.packed.len();
    let slow = digest(&layer.packed);
    let (image, _) = host.registry.put_image("slow", json!({}), &[layer]);
    host.registry
        .state
        .lock()
        .unwrap()
        .faults
        .push((slow, Fault::Drip(size)));
    let err = host.runtime().pull(&image, None).await.unwrap_err();
    assert!(
        err.to_string().contains("was interrupted after")
            && err.to_string().contains("bytes received within"),
        "{err}"
    );
}

#[tokio::test]
async fn a_download_that_progresses_survives_any_number_of_stalls() {
    let mut host = Host::new();
    host.config.images.registry_timeout = std::time::Duration::from_secs(1);
    let layer = Layer::plain(&Tar::new().file("zeros", 0o644, &[0; 200_000]).finish());
    let stall = (digest(&layer.packed), Fault::Stall(20_000));
    let (image, _) = host.registry.put_image("stalls", json!({}), &[layer]);
    host.registry.lock().faults_once = vec![stall; 5];
    host.runtime().pull(&image, None).await.unwrap();
    assert!(host.registry.lock().faults_once.is_empty());
}

#[tokio::test]
async fn redirects_are_limited_and_leak_no_credentials() {
    let auth = RegistryAuth {
        username: "ann".into(),
        password: "secret".into(),
        identity_token: String::new(),
    };
    let (host, image) = with_fault("/nowhere", Fault::Hang);
    let elsewhere = crate::support::Registry::start();
    {
        let mut state = host.registry.state.lock().unwrap();
        state.login = Some("ann:secret".into());
        elsewhere.state.lock().unwrap().blobs = state.blobs.clone();
        let blobs: Vec<String> = state.blobs.keys().cloned().collect();
        for blob in blobs {
            let to = format!("http://{}/v2/odd/blobs/{blob}", elsewhere.address);
            state.faults.push((blob, Fault::Redirect(to)));
        }
    }
    host.runtime().pull(&image, Some(&auth)).await.unwrap();
    let requests = elsewhere.state.lock().unwrap().requests.clone();
    assert_eq!(requests.len(), 2, "{requests:?}");
    assert!(
        requests.iter().all(|(_, shown)| shown.is_none()),
        "{requests:?}"
    );

    let (host, image) = with_fault("/nowhere", Fault::Hang);
    let round = Fault::Redirect(format!(
        "http://{}/v2/odd/manifests/1",
        host.registry.address
    ));
    host.registry
        .state
        .lock()
        .unwrap()
        .faults
        .push(("/manifests/".into(), round));
    let err = host.runtime().pull(&image, None).await.unwrap_err();
    assert!(err.to_string().contains("too many redirects"), "{err}");
    assert!(host.registry.state.lock().unwrap().requests.len() < 10);
}

#[tokio::test]
async fn a_bearer_token_is_fetched_and_sent_to_the_registry() {
    let (host, image) = with_fault("/nowhere", Fault::Hang);
    let tokens = crate::support::Registry::start();
    let realm = format!("http://{}/token", tokens.address);
    host.registry
        .state
        .lock()
        .unwrap()
        .faults
        .push(("/v2/".into(), Fault::Challenge(realm)));
    let auth = RegistryAuth {
        username: "ann".into(),
        password: "secret".into(),
        identity_token: String::new(),
    };
    host.runtime().pull(&image, Some(&auth)).await.unwrap();
    let requests = tokens.state.lock().unwrap().requests.clone();
    assert!(
        requests[0].0.contains("scope=repository%3Aodd%3Apull"),
        "{requests:?}"
    );
    assert!(
        requests[0]
            .1
            .as_ref()
            .is_some_and(|shown| shown.starts_with("Basic ")),
        "{requests:?}"
    );
    let shown = host.registry.state.lock().unwrap().requests.clone();
    let last = shown.last().unwrap();
    assert_eq!(last.1.as_deref(), Some("Bearer abc"), "{shown:?}");
}

#[tokio::test]
async fn an_identity_token_is_exchanged_and_never_sent_to_the_registry() {
    let (host, image) = with_fault("/nowhere", Fault::Hang);
    let tokens = crate::support::Registry::start();
    let realm = format!("http://{}/token", tokens.address);
    let challenge = ("/v2/".to_owned(), Fault::Challenge(realm));
    host.registry.state.lock().unwrap().faults.push(challenge);
    let auth = RegistryAuth {
        username: "00000000-0000-0000-0000-000000000000".into(),
        password: String::new(),
        identity_token: "from login & secret".into(),
    };
    host.runtime().pull(&image, Some(&auth)).await.unwrap();
    let form = tokens.state.lock().unwrap().forms[0].clone();
    for part in [
        "grant_type=refresh_token",
        "refresh_token=from+login+%26+secret",
        "scope=repository%3Aodd%3Apull",
        "service=r",
    ] {
        assert!(form.split('&').any(|field| field == part), "{part}: {form}");
    }
    let shown = host.registry.state.lock().unwrap().requests.clone();
    let shown: Vec<&str> = shown.iter().filter_map(|(_, it)| it.as_deref()).collect();
    assert!(
        !shown.is_empty() && shown.iter().all(|it| *it == "Bearer abc"),
        "{shown:?}"
    );
}

#[tokio::test]
async fn size_mismatches_with_the_manifest_are_detected() {
    let host = Host::new();
    let runtime = host.runtime();
    let layer = Layer::gzip(&Tar::new().file("a", 0o644, b"a").finish());
    let (image, _) = host
        .registry
        .put_image("sized", json!({}), std::slice::from_ref(&layer));
    let (kind, bytes) = host.registry.state.lock().unwrap().manifests["sized:1"].clone();
    let manifest: serde_json::Value = serde_json::from_slice(&bytes).unwrap();
    for (size, expected) in [
        (layer.packed.len() - 1, "digest mismatch"),
        (layer.packed.len() + 1, "was interrupted after"),
    ] {
        let mut other = manifest.clone();
        other["layers"][0]["size"] = size.into();
        host.registry.put_manifest("sized", "1", &kind, &other);
        let err = runtime.pull(&image, None).await.unwrap_err();
        assert!(err.to_string().contains(expected), "{err}");
    }
    let mut other = manifest.clone();
    other["config"]["size"] = (5 << 20).into();
    host.registry.put_manifest("sized", "1", &kind, &other);
    let err = runtime.pull(&image, None).await.unwrap_err();
    assert!(
        err.to_string()
            .contains("is too large or has an unsupported digest"),
        "{err}"
    );
    for dir in ["layers", "tmp", "images"] {
        assert_eq!(count(&host.config.root.join(dir)), 0, "{dir}");
    }
}

#[tokio::test]
async fn odd_entries_of_an_archive_are_refused() {
    let host = Host::new();
    let runtime = host.runtime();
    let archive = Tar::new().dir("a", 0o755).hardlink("b", "a").finish();
    assert!(
        refused(&host, &runtime, archive)
            .await
            .contains("hard link to a directory")
    );
    let archive = Tar::new()
        .link(tar::EntryType::new(b'Z'), "what", "")
        .finish();
    assert!(
        refused(&host, &runtime, archive)
            .await
            .contains("unknown tar entry type 'Z'")
    );
    let archive = Tar::new().file("a", 0o644, b"cut off here").finish();
    assert!(
        refused(&host, &runtime, archive[..515].to_vec())
            .await
            .contains("damaged")
    );
}
