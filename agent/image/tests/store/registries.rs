//! Tests of the registry client against a stand-in for the public registries.
//!
//! Every name is served by the test's own proxy, so no request leaves the machine.

mod access;
mod fallback;
mod names;
mod peers;
mod requests;
mod space;
mod tls;

use std::fs;
use std::net::TcpListener;
use std::time::Duration;

use futures::{StreamExt as _, TryStreamExt as _};
use serde_json::json;
use swarm_image::{ImageError, ImageService, ImageSettings, ImagesInUse, Proxies, PullRules};
use swarm_proto::v1::{PullPolicy, RegistryAuth};
use swarm_test_registry::{Identity, Layer, Proxy, Registry, Tls};

/// A node, and the proxy through which it reaches registries.
struct Node {
    dir: tempfile::TempDir,
    proxy: Proxy,
    images: ImageService,
}

impl Node {
    fn new() -> Self {
        Self::with(|_| {})
    }

    fn with(change: impl FnOnce(&mut ImageSettings)) -> Self {
        let (dir, proxy) = (tempfile::tempdir().unwrap(), Proxy::start());
        let mut settings = ImageSettings {
            certificate_dirs: vec![dir.path().join("swarm"), dir.path().join("docker")],
            proxies: Proxies {
                http: proxy.url.clone(),
                https: proxy.url.clone(),
                except: String::new(),
            },
            ..ImageSettings::default()
        };
        settings.limits.retry_pause = Duration::from_millis(5);
        change(&mut settings);
        let root = dir.path().join("store");
        let images = ImageService::open(&root, settings, || Ok(ImagesInUse::default())).unwrap();
        Self { dir, proxy, images }
    }

    /// Starts a registry that this node reaches as `name`.
    fn serve(&self, name: &str, tls: Option<Tls>) -> Registry {
        let mut registry = Registry::serve(TcpListener::bind("127.0.0.1:0").unwrap(), tls);
        self.proxy.add(name, &registry.address);
        name.clone_into(&mut registry.address);
        registry
    }

    /// Like [`Self::serve`], with a certificate that this node trusts.
    fn serve_trusted(&self, name: &str) -> Registry {
        let server = Identity::self_signed(name);
        self.write(&format!("swarm/{name}/ca.crt"), &server.certificate);
        self.serve(name, Some(Tls::new(&server, None)))
    }

    fn write(&self, path: &str, text: &str) {
        let path = self.dir.path().join(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }

    /// Gets the image for a task with the default rules.
    async fn task(&self, image: &str) -> Result<String, ImageError> {
        self.images.pull(image, None, PullRules::default()).await
    }

    /// Gets the image for a task with a pull policy.
    async fn task_with(&self, image: &str, policy: PullPolicy) -> Result<String, ImageError> {
        let restricted = false;
        self.images
            .pull(
                image,
                None,
                PullRules {
                    policy,
                    restricted,
                    ..PullRules::default()
                },
            )
            .await
    }

    /// Pulls the image as `docker pull` does.
    async fn pull(&self, image: &str) -> Result<(), ImageError> {
        let steps = self.images.fetch(image, "", None)?;
        steps.map_ok(drop).try_collect().await
    }

    /// Imports an image that no registry has, and returns its ID.
    async fn import(&self, name: &str) -> String {
        let files = futures::stream::iter([Ok(archive("local").into())]).boxed();
        self.images.import(files, json!({}), name).await.unwrap()
    }
}

/// Builds a tar archive with one file.
fn archive(name: &str) -> Vec<u8> {
    let mut archive = tar::Builder::new(Vec::new());
    let mut header = tar::Header::new_gnu();
    header.set_size(0);
    header.set_mode(0o644);
    header.set_uid(nix::unistd::geteuid().as_raw().into());
    header.set_gid(nix::unistd::getegid().as_raw().into());
    header.set_mtime(0);
    archive.append_data(&mut header, name, &[][..]).unwrap();
    archive.into_inner().unwrap()
}

fn layer(name: &str) -> Layer {
    Layer::plain(&archive(name))
}

/// Adds the image `name` with one layer. Returns its reference and digest.
fn put(registry: &Registry, name: &str) -> (String, String) {
    registry.put_image(name, json!({}), &[layer(name)])
}

/// Starts a registry that acts like Docker Hub, with the user "ann:secret".
fn public() -> Registry {
    let registry = Registry::start();
    registry.lock().tokens = true;
    registry.lock().login = Some("ann:secret".into());
    registry
}

fn ann(password: &str) -> RegistryAuth {
    RegistryAuth {
        username: "ann".into(),
        password: password.into(),
        ..RegistryAuth::default()
    }
}

#[track_caller]
fn assert_fails<T: std::fmt::Debug>(result: Result<T, ImageError>, fragment: &str) {
    let error = result.unwrap_err().to_string();
    assert!(error.contains(fragment), "{error}");
}
