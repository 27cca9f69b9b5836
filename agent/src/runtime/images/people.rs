//! What people do with the images of a node.
//!
//! Names are as people write them: "nginx", "nginx:1.27", "host/name@sha256:…", an ID, or the first digits of one.
//! Images that somebody has pulled, loaded or tagged here stay until he removes them; those that came with tasks are dropped
//! when they were not used for a while.

use std::collections::BTreeMap;
use std::pin::Pin;

use futures::Stream;
use serde_json::Value;
use swarm_proto::v1::RegistryAuth;
use tokio::sync::mpsc;

use crate::owner::Owner;
use crate::runtime::RuntimeError;
use crate::runtime::personal::ByteStream;

/// An image of this node.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Image {
    /// Digest of its configuration: "sha256:…".
    pub id: String,
    /// "nginx:latest", "host:5000/name:1": as people write them.
    pub tags: Vec<String>,
    /// "nginx@sha256:…"
    pub digests: Vec<String>,
    /// When it was built, as its configuration says: RFC 3339, or empty.
    pub created: String,
    /// Bytes of its layers, unpacked.
    pub size: u64,
    /// "amd64"
    pub architecture: String,
    /// "v8", or empty.
    pub variant: String,
    /// "linux"
    pub os: String,
    /// Who made it, or empty.
    pub author: String,
    /// What its maker says of it, or empty.
    pub comment: String,
    /// Digests of its layers, unpacked, lowest first.
    pub layers: Vec<String>,
    /// How it wants to be run, with the keys of Docker's API: `Env`, `Cmd`, `Entrypoint`, `Volumes`, `ExposedPorts`, `Labels`…
    pub config: Value,
}

impl Image {
    /// Its labels.
    #[must_use]
    pub fn labels(&self) -> BTreeMap<String, String> {
        serde_json::from_value(self.config["Labels"].clone()).unwrap_or_default()
    }
}

/// A step in the making of an image, the newest first.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HistoryEntry {
    /// The image's ID for the newest, "<missing>" for others.
    pub id: String,
    /// RFC 3339, or empty.
    pub created: String,
    /// The instruction.
    pub created_by: String,
    /// Names of the image, at the newest.
    pub tags: Vec<String>,
    /// Bytes that it has added.
    pub size: u64,
    /// Or empty.
    pub comment: String,
}

/// An image's name as people write it: without Docker's registry, and without its `library`.
#[must_use]
pub fn familiar(reference: &str) -> &str {
    let name = reference.strip_prefix("docker.io/").unwrap_or(reference);
    name.strip_prefix("library/").unwrap_or(name)
}

/// What has happened to an image or one of its names.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Removed {
    /// This name is gone.
    Untagged(String),
    /// The image or layer with this ID is gone.
    Deleted(String),
}

/// What becomes of an image that is being fetched or loaded, in the words that Docker's clients show.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Progress {
    /// How far something is.
    Status {
        /// The first 12 digits of a layer, a tag, or empty for the whole.
        id: String,
        /// "Downloading", "Pull complete", "Digest: sha256:…"
        status: String,
        /// Bytes done, and of how many.
        bytes: Option<(u64, u64)>,
    },
    /// A line of text, with its newline: "Loaded image: nginx:latest\n".
    Text(String),
}

/// How something goes on; it ends with the first error.
pub type ProgressStream = Pin<Box<dyn Stream<Item = Result<Progress, RuntimeError>> + Send>>;

/// Tells somebody, or nobody, how a pull goes on.
#[derive(Clone, Default)]
pub(crate) struct Teller(pub Option<mpsc::Sender<Result<Progress, RuntimeError>>>);

impl Teller {
    pub fn is_heard(&self) -> bool {
        self.0.is_some()
    }

    pub async fn say(&self, id: &str, status: &str) {
        self.tell(Progress::Status {
            id: id.to_owned(),
            status: status.to_owned(),
            bytes: None,
        })
        .await;
    }

    /// Waits until there is room for it.
    pub async fn tell(&self, progress: Progress) {
        if let Some(sender) = &self.0 {
            // He may have gone: then all of it ends.
            let _ = sender.send(Ok(progress)).await;
        }
    }

    /// Left out while others wait to be heard: the next one says more.
    pub fn count(&self, id: &str, status: &str, done: u64, of: u64) {
        if let Some(sender) = &self.0 {
            let _ = sender.try_send(Ok(Progress::Status {
                id: id.to_owned(),
                status: status.to_owned(),
                bytes: Some((done, of)),
            }));
        }
    }
}

/// Which images [`Images::prune`] removes, of those that no container uses.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PruneOptions {
    /// Also those that have a name.
    pub all: bool,
    /// Only what was made before this time, seconds since 1970.
    pub until: Option<i64>,
    /// Only those with all of these labels: "key" or "key=value".
    pub labels: Vec<String>,
    /// Only those with none of these.
    pub without_labels: Vec<String>,
}

/// The images of a node, for people. Where there is no such image, the error is [`RuntimeError::NoSuchImage`].
#[async_trait::async_trait]
pub trait Images: Send + Sync + 'static {
    /// All of them.
    async fn list(&self) -> Result<Vec<Image>, RuntimeError>;

    /// The one that this name or ID means.
    async fn inspect(&self, image: &str) -> Result<Image, RuntimeError>;

    /// Returns the paths that a container's image declares with `VOLUME`, whatever has become of the image's name.
    async fn volumes_of(&self, _container: &Owner) -> Result<Vec<String>, RuntimeError> {
        Ok(Vec::new())
    }

    /// How it was made, the newest step first.
    async fn history(&self, image: &str) -> Result<Vec<HistoryEntry>, RuntimeError>;

    /// Gives an image a further name, which another may have had.
    async fn tag(&self, image: &str, name: &str) -> Result<(), RuntimeError>;

    /// Takes a name away, and removes the image with the last one. `RuntimeError::Conflict` while a container uses it; `force` removes
    /// all names by an ID, and names that ended containers use.
    async fn remove(&self, image: &str, force: bool) -> Result<Vec<Removed>, RuntimeError>;

    /// Removes images that no container uses. Also returns how many bytes that has freed.
    async fn prune(&self, options: &PruneOptions) -> Result<(Vec<Removed>, u64), RuntimeError>;

    /// Fetches an image from its registry, or from a mirror. `platform`: "linux/arm64", or empty for this machine's.
    /// Dropping the stream gives up.
    async fn fetch(
        &self,
        image: &str,
        platform: &str,
        auth: Option<RegistryAuth>,
    ) -> Result<ProgressStream, RuntimeError>;

    /// Whether a registry ("host:5000", or as clients call Docker's own) takes these credentials, or wants none.
    async fn login(&self, registry: &str, auth: RegistryAuth) -> Result<bool, RuntimeError>;

    /// Takes images out of an archive, plain or compressed, as `docker save` and builders of OCI images write it.
    async fn load(&self, archive: ByteStream) -> Result<ProgressStream, RuntimeError>;

    /// Sends an image to the registry that this name of it says, with its tag. Layers get new digests, as by [`Self::save`].
    async fn push(
        &self,
        image: &str,
        auth: Option<RegistryAuth>,
    ) -> Result<ProgressStream, RuntimeError>;

    /// Makes an image of one layer with the files of an archive, plain or compressed, and returns its ID. `config` is its
    /// configuration without the layer. `name` may be empty.
    async fn import(
        &self,
        files: ByteStream,
        config: Value,
        name: &str,
    ) -> Result<String, RuntimeError>;

    /// Images with their names, in an archive that both kinds of readers understand.
    async fn save(&self, images: &[String]) -> Result<ByteStream, RuntimeError>;
}
