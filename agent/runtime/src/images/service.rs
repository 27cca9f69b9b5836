//! The image service: list, inspect, tag, remove, pull, push, load and save the images of a node.
//!
//! An image is named as on the command line: "nginx", "nginx:1.27", "host/name@sha256:…", an ID, or
//! an ID prefix. Images that a user has pulled, loaded or tagged stay until they are removed
//! explicitly. Images pulled for tasks are garbage-collected after a period of disuse.

use std::collections::BTreeMap;
use std::pin::Pin;

use futures::Stream;
use serde_json::Value;
use swarm_proto::v1::RegistryAuth;
use swarm_sys::owner::Owner;
use tokio::sync::mpsc;

use crate::RuntimeError;
use crate::standalone::ByteStream;

/// An image of this node.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Image {
    /// The digest of the image configuration, such as "sha256:…".
    pub id: String,
    /// Tags in Docker's short form, such as "nginx:latest" or "host:5000/name:1".
    pub tags: Vec<String>,
    /// Repository digests, such as "nginx@sha256:…".
    pub digests: Vec<String>,
    /// The build time from the image configuration, in RFC 3339 format; may be empty.
    pub created: String,
    /// Unpacked size of all layers, in bytes.
    pub size: u64,
    /// CPU architecture, such as "amd64".
    pub architecture: String,
    /// CPU variant, such as "v8"; may be empty.
    pub variant: String,
    /// Operating system, such as "linux".
    pub os: String,
    /// The image's author; may be empty.
    pub author: String,
    /// The author's comment; may be empty.
    pub comment: String,
    /// Digests of the uncompressed layers (diff IDs), lowest first.
    pub layers: Vec<String>,
    /// Default container settings, with the keys of Docker's API: `Env`, `Cmd`, `Entrypoint`,
    /// `Volumes`, `ExposedPorts`, `Labels` and so on.
    pub config: Value,
}

impl Image {
    /// Returns the image's labels.
    #[must_use]
    pub fn labels(&self) -> BTreeMap<String, String> {
        serde_json::from_value(self.config["Labels"].clone()).unwrap_or_default()
    }
}

/// One build step in an image's history.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HistoryEntry {
    /// The image ID for the newest step, `<missing>` for the others.
    pub id: String,
    /// Creation time in RFC 3339 format; may be empty.
    pub created: String,
    /// The build instruction.
    pub created_by: String,
    /// The image's tags; set only on the newest step.
    pub tags: Vec<String>,
    /// Bytes added by this step.
    pub size: u64,
    /// The step's comment; may be empty.
    pub comment: String,
}

/// Returns Docker's short form of an image reference, without the `docker.io/` and `library/`
/// prefixes.
#[must_use]
pub fn familiar(reference: &str) -> &str {
    let name = reference.strip_prefix("docker.io/").unwrap_or(reference);
    name.strip_prefix("library/").unwrap_or(name)
}

/// One effect of removing an image.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Removed {
    /// This tag or digest reference was removed.
    Untagged(String),
    /// The image or layer with this ID was deleted.
    Deleted(String),
}

/// A progress message of a pull, push or load, in the wording that Docker clients display.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Progress {
    /// A status update for one layer or for the whole image.
    Status {
        /// The first 12 hex digits of a layer digest, a tag, or empty for the whole image.
        id: String,
        /// The status text, such as "Downloading", "Pull complete" or "Digest: sha256:…".
        status: String,
        /// Bytes done and total bytes.
        bytes: Option<(u64, u64)>,
    },
    /// A line of text, with its newline: "Loaded image: nginx:latest\n".
    Text(String),
}

/// A stream of progress messages. It ends after the first error.
pub type ProgressStream = Pin<Box<dyn Stream<Item = Result<Progress, RuntimeError>> + Send>>;

/// The sender of progress messages to a client. The default value discards them.
#[derive(Clone, Default)]
pub(crate) struct ProgressSender(pub Option<mpsc::Sender<Result<Progress, RuntimeError>>>);

impl ProgressSender {
    pub fn has_receiver(&self) -> bool {
        self.0.is_some()
    }

    /// Sends a status line for the layer or tag `id`.
    pub async fn status(&self, id: &str, status: &str) {
        self.send(Progress::Status {
            id: id.to_owned(),
            status: status.to_owned(),
            bytes: None,
        })
        .await;
    }

    /// Sends a message, waiting for channel capacity.
    pub async fn send(&self, progress: Progress) {
        if let Some(sender) = &self.0 {
            // If the client has disconnected, the message is discarded.
            let _ = sender.send(Ok(progress)).await;
        }
    }

    /// Sends a byte count, or drops it if the channel is full: the next count supersedes it.
    pub fn bytes(&self, id: &str, status: &str, done: u64, of: u64) {
        if let Some(sender) = &self.0 {
            let _ = sender.try_send(Ok(Progress::Status {
                id: id.to_owned(),
                status: status.to_owned(),
                bytes: Some((done, of)),
            }));
        }
    }
}

/// Filters that select which unused images [`Images::prune`] removes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PruneOptions {
    /// Whether to remove tagged images too.
    pub all: bool,
    /// Selects only images created before this time, in seconds since the Unix epoch.
    pub until: Option<i64>,
    /// Selects only images with all of these labels, each "key" or "key=value".
    pub labels: Vec<String>,
    /// Selects only images with none of these labels.
    pub without_labels: Vec<String>,
}

/// The image service of a node. Methods return [`RuntimeError::NoSuchImage`] if the image does not
/// exist.
#[async_trait::async_trait]
pub trait Images: Send + Sync + 'static {
    /// Lists all images.
    async fn list(&self) -> Result<Vec<Image>, RuntimeError>;

    /// Returns the image with this name or ID.
    async fn inspect(&self, image: &str) -> Result<Image, RuntimeError>;

    /// Returns the paths that a container's image declares with `VOLUME`, even if the image was
    /// since retagged or untagged.
    async fn volumes_of(&self, _container: &Owner) -> Result<Vec<String>, RuntimeError> {
        Ok(Vec::new())
    }

    /// Returns the image's build history, newest step first.
    async fn history(&self, image: &str) -> Result<Vec<HistoryEntry>, RuntimeError>;

    /// Tags an image as `name`, moving the tag if another image has it.
    async fn tag(&self, image: &str, name: &str) -> Result<(), RuntimeError>;

    /// Removes a tag, and deletes the image if that was its last tag. Returns
    /// `RuntimeError::Conflict` while a container uses the image. `force` allows two more cases:
    /// removing by ID an image that has several tags, and removing an image used by stopped
    /// containers.
    async fn remove(&self, image: &str, force: bool) -> Result<Vec<Removed>, RuntimeError>;

    /// Removes images that no container uses. Returns the removals and the bytes freed.
    async fn prune(&self, options: &PruneOptions) -> Result<(Vec<Removed>, u64), RuntimeError>;

    /// Pulls an image from its registry or a mirror. `platform` is a value such as "linux/arm64",
    /// or empty for this machine's platform. Dropping the stream cancels the pull.
    async fn fetch(
        &self,
        image: &str,
        platform: &str,
        auth: Option<RegistryAuth>,
    ) -> Result<ProgressStream, RuntimeError>;

    /// Returns whether a registry ("host:5000", or a name of Docker Hub) accepts these credentials
    /// or requires none.
    async fn login(&self, registry: &str, auth: RegistryAuth) -> Result<bool, RuntimeError>;

    /// Loads images from a `docker save` archive or an OCI layout, plain or compressed.
    async fn load(&self, archive: ByteStream) -> Result<ProgressStream, RuntimeError>;

    /// Pushes an image to the registry and tag that its name specifies. Layers get new digests,
    /// because they are repacked as in [`Self::save`].
    async fn push(
        &self,
        image: &str,
        auth: Option<RegistryAuth>,
    ) -> Result<ProgressStream, RuntimeError>;

    /// Creates a single-layer image from a tar archive, plain or compressed, and returns its ID.
    /// `config` is the image configuration without `rootfs`. `name` may be empty.
    async fn import(
        &self,
        files: ByteStream,
        config: Value,
        name: &str,
    ) -> Result<String, RuntimeError>;

    /// Exports images with their tags as an archive that is both a `docker save` archive and an OCI
    /// layout.
    async fn save(&self, images: &[String]) -> Result<ByteStream, RuntimeError>;
}
