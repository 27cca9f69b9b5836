//! Pulls and garbage collection on a disk that has plenty of bytes and few inodes.

use std::fs;
use std::path::PathBuf;

use nix::mount::{MntFlags, MsFlags, mount, umount2};
use serde_json::json;
use swarm_image::{ImageService, ImageSettings, ImagesInUse, PullRules};
use swarm_test_registry::{Layer, Registry};

/// An image store on a file system of 1,000 inodes, and a registry.
struct Rig {
    images: ImageService,
    registry: Registry,
    dir: tempfile::TempDir,
}

impl Rig {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let (kind, options) = (Some("tmpfs"), Some("size=200m,nr_inodes=1000"));
        mount(kind, dir.path(), kind, MsFlags::empty(), options).unwrap();
        let in_use = || Ok(ImagesInUse::default());
        Self {
            images: ImageService::open(dir.path(), ImageSettings::default(), in_use).unwrap(),
            registry: Registry::start(),
            dir,
        }
    }

    /// Adds an image with this many empty files to the registry, and returns its reference.
    fn put(&self, name: &str, files: usize) -> String {
        let mut archive = tar::Builder::new(Vec::new());
        for number in 0..files {
            let mut header = tar::Header::new_gnu();
            header.set_size(0);
            header.set_mode(0o644);
            header.set_uid(0);
            header.set_gid(0);
            header.set_mtime(0);
            let path = format!("{name}{number}");
            archive.append_data(&mut header, path, &[][..]).unwrap();
        }
        let layer = Layer::plain(&archive.into_inner().unwrap());
        self.registry.put_image(name, json!({}), &[layer]).0
    }

    async fn pull(&self, image: &str) -> Result<String, swarm_image::ImageError> {
        self.images.pull(image, None, PullRules::default()).await
    }

    /// Collects the garbage, and returns the layers that are left.
    async fn collect(&self) -> Vec<PathBuf> {
        self.images.collect_garbage(&[]).await.unwrap();
        let layers = fs::read_dir(self.dir.path().join("layers")).unwrap();
        layers.map(|layer| layer.unwrap().path()).collect()
    }
}

impl Drop for Rig {
    fn drop(&mut self) {
        umount2(self.dir.path(), MntFlags::MNT_DETACH).unwrap();
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn unused_images_are_deleted_when_inodes_run_short() {
    let rig = Rig::new();
    rig.pull(&rig.put("one", 430)).await.unwrap();
    assert_eq!(rig.collect().await.len(), 1);
    rig.pull(&rig.put("two", 430)).await.unwrap();
    assert_eq!(rig.collect().await.len(), 0);
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_pull_that_lacks_inodes_names_them_and_displaces_unused_images() {
    let rig = Rig::new();
    rig.pull(&rig.put("old", 600)).await.unwrap();
    let new = rig.put("new", 600);
    // The second attempt is refused before it writes.
    for expected in ["last inodes are reserved", "inodes that were free"] {
        let error = rig.pull(&new).await.unwrap_err().to_string();
        assert!(
            error.contains(expected) && !error.contains("MiB"),
            "{error}"
        );
    }
    assert_eq!(rig.collect().await.len(), 0);
    rig.pull(&new).await.unwrap();
    assert_eq!(rig.collect().await.len(), 1);
}
