//! An image keeps its ID and digests through `pull`, `save`, `load` and `push`. Needs root.

mod images;
mod indexes;

use std::collections::BTreeMap;
use std::fs;
use std::io::Read as _;
use std::os::unix::fs::MetadataExt as _;

use futures::TryStreamExt as _;
use serde_json::{Value, json};
use swarm_image::{
    ExportScope, ImageError, ImageService, ImageSettings, ImageUsers, ImagesInUse, Progress,
    ProgressStream, PruneOptions, PullRules,
};
use swarm_test_registry::{Registry, architecture, digest};

use self::images::{DOCKER_MANIFEST, Layer, OCI_MANIFEST, Repositories as _, config, tar};

/// The files of an archive, by path.
type Archive = BTreeMap<String, Vec<u8>>;

struct Node {
    dir: tempfile::TempDir,
    images: ImageService,
}

impl Node {
    fn new(registry: &Registry) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let settings = ImageSettings {
            insecure_registries: vec![registry.address.clone()],
            ..ImageSettings::default()
        };
        let images = ImageService::open(dir.path(), settings, || Ok(ImagesInUse::default()));
        let images = images.unwrap();
        Self { dir, images }
    }

    async fn pull(&self, name: &str) {
        let steps = self.images.fetch(name, "", None).unwrap();
        output(steps).await.unwrap();
    }

    /// Gets the image as a task does, and returns its ID.
    async fn pull_for_task(&self, name: &str) -> Result<String, ImageError> {
        self.images.pull(name, None, PullRules::default()).await
    }

    async fn save(&self, name: &str) -> Archive {
        let names = [name.to_owned()];
        let pieces = self.images.save(&names, ExportScope::Index).await.unwrap();
        untar(&pieces.try_collect::<Vec<_>>().await.unwrap().concat())
    }

    async fn load_for(&self, archive: &Archive, platform: &str) -> Result<String, ImageError> {
        let bytes = Box::pin(futures::stream::iter([Ok(tar(archive).into())]));
        output(self.images.load(bytes, platform)?).await
    }

    async fn load(&self, archive: &Archive) {
        self.load_for(archive, "").await.unwrap();
    }

    async fn push(&self, image: &str, name: &str) -> String {
        self.images.tag(image, name).await.unwrap();
        let steps = self.images.push(name, ExportScope::Index, None).await;
        output(steps.unwrap()).await.unwrap()
    }

    async fn id(&self, name: &str) -> String {
        self.images.inspect(name).await.unwrap().id
    }

    async fn prune(&self) -> u64 {
        let all = PruneOptions {
            all: true,
            ..PruneOptions::default()
        };
        let pruned = self.images.prune(&all, &ImageUsers::new()).await;
        pruned.unwrap().1
    }

    fn files(&self, directory: &str) -> Vec<fs::DirEntry> {
        let entries = fs::read_dir(self.dir.path().join(directory)).unwrap();
        entries.map(Result::unwrap).collect()
    }

    /// Deletes what older releases did not store.
    fn forget_content(&self) {
        for file in self.files("content") {
            fs::remove_file(file.path()).unwrap();
        }
    }
}

async fn output(steps: ProgressStream) -> Result<String, ImageError> {
    let steps: Vec<Progress> = steps.try_collect().await?;
    Ok(format!("{steps:?}"))
}

fn untar(bytes: &[u8]) -> Archive {
    let mut files = Archive::new();
    for entry in tar::Archive::new(bytes).entries().unwrap() {
        let (mut entry, mut bytes) = (entry.unwrap(), Vec::new());
        entry.read_to_end(&mut bytes).unwrap();
        let path = entry.path().unwrap().display().to_string();
        assert!(files.insert(path, bytes).is_none(), "a path occurs twice");
    }
    files
}

fn path(digest: &str) -> String {
    format!("blobs/{}", digest.replace(':', "/"))
}

fn read(archive: &Archive, path: &str) -> Value {
    serde_json::from_slice(&archive[path]).unwrap()
}

fn one_layer() -> [Layer; 1] {
    [Layer::new(Some("a"), "+gzip")]
}

/// Adds "app:1" as an index of this machine's platform and of s390x.
fn put_two_platforms(registry: &Registry) -> [Value; 3] {
    let own = registry.put_platform("app", OCI_MANIFEST, architecture(), &one_layer());
    let other = registry.put_platform("app", OCI_MANIFEST, "s390x", &[Layer::new(Some("b"), "")]);
    let index = registry.put_index("app", &[own.clone(), other.clone()]);
    [own, other, index]
}

/// Builds an archive as Docker 20.10 writes it.
fn legacy_archive(name: &str, layers: &[Layer]) -> Archive {
    let paths: Vec<String> = (0..layers.len())
        .map(|n| format!("{n}/layer.tar"))
        .collect();
    let manifest = json!([{ "Config": "c.json", "RepoTags": [name], "Layers": paths }]);
    let blobs = layers.iter().map(|layer| layer.blob.clone());
    let mut archive: Archive = paths.into_iter().zip(blobs).collect();
    archive.insert("c.json".into(), config(architecture(), layers));
    archive.insert("manifest.json".into(), manifest.to_string().into());
    archive
}

#[tokio::test]
#[ignore = "needs root"]
async fn digests_survive_pull_save_load_and_push_in_every_format() {
    let registry = Registry::start();
    let layers = [
        Layer::new(None, "+gzip"),
        Layer::new(Some("a"), "+gzip"),
        Layer::new(None, "+gzip"),
        Layer::new(Some("b"), "+zstd"),
        Layer::new(Some("c"), ""),
        Layer::new(Some("a"), "+zstd"),
    ];
    for (kind, copy) in [(OCI_MANIFEST, "oci"), (DOCKER_MANIFEST, "docker")] {
        registry.put_platform("app", kind, architecture(), &layers);
        let (first, second) = (Node::new(&registry), Node::new(&registry));
        let (name, target) = (registry.name("app:1"), registry.name(&format!("{copy}:1")));
        first.pull_for_task(&name).await.unwrap();
        let archive = first.save(&name).await;
        second.load(&archive).await;
        let image = first.images.inspect(&name).await.unwrap();
        assert_eq!(image.id, digest(&config(architecture(), &layers)));
        let loaded = second.images.inspect(&name).await.unwrap();
        assert_eq!((loaded.id, loaded.digests), (image.id, image.digests));
        assert_eq!(second.save(&name).await, archive);

        second.push(&name, &target).await;
        assert_eq!(registry.digest_in(copy), registry.digest_in("app"));
        assert_eq!(std::mem::take(&mut registry.lock().uploads), 6);
        let pushed = second.images.inspect(&target).await.unwrap().digests;
        assert!(pushed.contains(&registry.name(&format!("{copy}@{}", registry.digest_in(copy)))));
        second.push(&name, &target).await;
        assert_eq!(std::mem::take(&mut registry.lock().uploads), 0);
        Node::new(&registry).pull(&target).await;

        // Docker 20.10 cannot read zstd.
        let listed = &read(&archive, "manifest.json")[0]["Layers"];
        assert_eq!(listed[3], path(&layers[3].diff_id));
        assert_eq!(
            digest(&archive[&path(&layers[3].diff_id)]),
            layers[3].diff_id
        );
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_layer_in_two_compressions_is_unpacked_once_and_each_blob_goes_with_its_image() {
    let registry = Registry::start();
    let node = Node::new(&registry);
    for (name, suffix) in [("gzip", "+gzip"), ("zstd", "+zstd")] {
        registry.put_platform(
            name,
            OCI_MANIFEST,
            architecture(),
            &[Layer::new(Some("a"), suffix)],
        );
        node.pull(&registry.name(&format!("{name}:1"))).await;
    }
    assert_eq!(
        (node.files("layers").len(), node.files("content").len()),
        (1, 2)
    );
    for name in ["gzip", "zstd"] {
        let image = registry.name(&format!("{name}:1"));
        node.push(&image, &registry.name("copy:1")).await;
        assert_eq!(registry.digest_in("copy"), registry.digest_in(name));
    }
    let (gzip, users) = (registry.name("gzip:1"), ImageUsers::new());
    node.images.remove(&gzip, false, &users).await.unwrap();
    assert_eq!(node.files("content").len(), 1);
    let blob = node.files("content")[0].metadata().unwrap().len();
    assert_eq!(node.prune().await, blob + 1);
    assert!(node.files("content").is_empty());
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_task_pinned_to_an_index_starts_from_a_loaded_image() {
    let registry = Registry::start();
    put_two_platforms(&registry);
    let name = registry.name("app:1");
    let pinned = format!("{name}@{}", registry.digest_in("app"));
    let first = Node::new(&registry);
    let id = first.pull_for_task(&pinned).await.unwrap();
    first.images.tag(&id, "mine").await.unwrap();
    registry.clear();
    for saved_as in [&pinned, &id, "mine"] {
        let archive = first.save(saved_as).await;
        assert!(!read(&archive, "manifest.json").to_string().contains('@'));
        let second = Node::new(&registry);
        second.load(&archive).await;
        second.images.tag(&id, "later").await.unwrap();
        assert_eq!(second.pull_for_task(&pinned).await.unwrap(), id);
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_digest_that_an_archive_cannot_prove_is_ignored() {
    let registry = Registry::start();
    put_two_platforms(&registry);
    let (name, index) = (registry.name("app:1"), registry.digest_in("app"));
    let pinned = registry.name(&format!("app@{index}"));
    let first = Node::new(&registry);
    first.pull(&name).await;
    let mut altered = first.save(&name).await;
    altered.get_mut(&path(&index)).unwrap().push(b' ');
    let named = legacy_archive(&pinned, &[Layer::new(Some("other"), "")]);
    registry.clear();
    for archive in [altered, named] {
        let node = Node::new(&registry);
        node.load(&archive).await;
        assert!(node.images.list().await.unwrap()[0].digests.is_empty());
        assert!(node.pull_for_task(&pinned).await.is_err());
    }
    // A blob is checked even if its layer is unpacked already.
    let mut wrong = legacy_archive("a:1", &one_layer());
    wrong.insert("0/layer.tar".into(), Layer::new(Some("b"), "").blob);
    let refused = first.load_for(&wrong, "").await.unwrap_err().to_string();
    assert!(refused.contains("configuration expects"), "{refused}");
}

#[tokio::test]
#[ignore = "needs root"]
async fn an_index_is_pushed_only_if_the_registry_then_has_all_its_entries() {
    let registry = Registry::start();
    let [own, _, index] = put_two_platforms(&registry);
    let (node, name) = (Node::new(&registry), registry.name("app:1"));
    node.pull(&name).await;
    let output = node.push(&name, &registry.name("copy:1")).await;
    assert!(output.contains("Not all platforms"), "{output}");
    assert_eq!(own["digest"], registry.digest_in("copy"));
    node.push(&name, &name).await;
    assert_eq!(index["digest"], registry.digest_in("app"));
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_loaded_index_keeps_all_its_platforms() {
    let registry = Registry::start();
    let [_, _, mut index] = put_two_platforms(&registry);
    let (blobs, manifests) = {
        let state = registry.lock();
        (state.blobs.clone(), state.manifests.clone())
    };
    let files = blobs
        .into_values()
        .chain(manifests.into_values().map(|(_, bytes)| bytes));
    let mut archive: Archive = files.map(|it| (path(&digest(&it)), it)).collect();
    index["annotations"] = json!({ "io.containerd.image.name": "app:1" });
    let listed = json!({ "manifests": [index] }).to_string();
    archive.insert("index.json".into(), listed.into());
    let (first, second) = (Node::new(&registry), Node::new(&registry));
    assert!(first.load_for(&archive, "linux/riscv64").await.is_err());
    first.load_for(&archive, "linux/s390x").await.unwrap();
    first.images.collect_garbage(&[]).await.unwrap();
    // `manifest.json` now lists s390x, but a node takes its own platform.
    second.load(&first.save("app:1").await).await;
    assert!(second.images.inspect("app:1").await.unwrap().is_for(""));
    second.push("app:1", &registry.name("copy:1")).await;
    assert_eq!(registry.digest_in("copy"), registry.digest_in("app"));
}

#[tokio::test]
#[ignore = "needs root"]
async fn an_archive_without_a_manifest_gives_the_same_digests_on_every_node() {
    let registry = Registry::start();
    let layers = [Some("a"), None, None].map(|file| Layer::new(file, ""));
    let (first, second) = (Node::new(&registry), Node::new(&registry));
    for (node, copy) in [(&first, "one:1"), (&second, "two:1")] {
        node.load(&legacy_archive("app:1", &layers)).await;
        assert_eq!(
            node.id("app:1").await,
            digest(&config(architecture(), &layers))
        );
        node.push("app:1", &registry.name(copy)).await;
    }
    assert_eq!(registry.digest_in("one"), registry.digest_in("two"));
}

#[tokio::test]
#[ignore = "needs root"]
async fn an_archive_without_a_manifest_leaves_a_pulled_image_its_digest() {
    let registry = Registry::start();
    registry.put_platform("app", OCI_MANIFEST, architecture(), &one_layer());
    let (node, name) = (Node::new(&registry), registry.name("app:1"));
    node.pull(&name).await;
    let before = node.images.inspect(&name).await.unwrap();
    let archive = legacy_archive(&name, &[Layer::new(Some("a"), "")]);
    node.load(&archive).await;
    assert_eq!(node.images.inspect(&name).await.unwrap(), before);
}

#[tokio::test]
#[ignore = "needs root"]
async fn an_image_without_blobs_is_still_used_saved_and_pushed() {
    let registry = Registry::start();
    registry.put_platform("app", OCI_MANIFEST, architecture(), &one_layer());
    let (node, name) = (Node::new(&registry), registry.name("app:1"));
    let original = registry.digest_in("app");
    node.pull(&name).await;
    node.forget_content();
    node.pull_for_task(&name).await.unwrap();
    assert_eq!(registry.times_served(&digest(&one_layer()[0].blob)), 1);
    let image = node.images.inspect(&name).await.unwrap();
    assert!(image.save_warning().is_some());
    Node::new(&registry).load(&node.save(&name).await).await;
    // This repository has the original blobs.
    assert!(!node.push(&name, &name).await.contains("WARNING"));
    assert_eq!(registry.digest_in("app"), original);
    let copy = registry.name("copy:1");
    assert!(node.push(&name, &copy).await.contains("new ID"));
    Node::new(&registry).pull(&copy).await;
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_pull_or_load_completes_an_image_and_leaves_its_layers_alone() {
    let registry = Registry::start();
    put_two_platforms(&registry);
    let (node, name) = (Node::new(&registry), registry.name("app:1"));
    let pinned = registry.name(&format!("app@{}", registry.digest_in("app")));
    node.pull(&name).await;
    let archive = node.save(&name).await;
    let inode = || node.files("layers")[0].metadata().unwrap().ino();
    let before = inode();
    for pulled in [Some(&name), Some(&pinned), None] {
        node.forget_content();
        match pulled {
            Some(name) => node.pull(name).await,
            None => node.load(&archive).await,
        }
        assert_eq!(node.save(&name).await, archive, "{pulled:?}");
        assert_eq!(inode(), before);
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_prune_does_not_disturb_a_save() {
    let registry = Registry::start();
    let large = tar([("large", vec![1; 2 << 20])]);
    let mut layers = [Layer::new(None, ""), Layer::new(Some("a"), "")];
    (layers[0].diff_id, layers[0].blob) = (digest(&large), large);
    let node = Node::new(&registry);
    node.load(&legacy_archive("app:1", &layers)).await;
    let expected = node.save("app:1").await;
    let names = ["app:1".to_owned()];
    let unread = node.images.save(&names, ExportScope::Index).await.unwrap();
    node.prune().await;
    let pieces: Vec<_> = unread.try_collect().await.unwrap();
    assert!(untar(&pieces.concat()) == expected);
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_damaged_blob_fails_a_save_and_is_replaced_by_a_pull() {
    let registry = Registry::start();
    registry.put_platform("app", OCI_MANIFEST, architecture(), &one_layer());
    let (node, names) = (Node::new(&registry), [registry.name("app:1")]);
    node.pull(&names[0]).await;
    let expected = node.save(&names[0]).await;
    fs::write(node.files("content")[0].path(), "other").unwrap();
    let pieces = node.images.save(&names, ExportScope::Index).await.unwrap();
    let error = pieces.try_collect::<Vec<_>>().await.unwrap_err();
    assert!(error.to_string().contains("damaged"), "{error}");
    node.pull(&names[0]).await;
    assert_eq!(node.save(&names[0]).await, expected);
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_full_id_needs_no_prefix() {
    let node = Node::new(&Registry::start());
    node.load(&legacy_archive("app:1", &one_layer())).await;
    let id = node.id("app:1").await;
    assert_eq!(node.images.pulled(&id[7..]).await.unwrap().0.config, id);
}
