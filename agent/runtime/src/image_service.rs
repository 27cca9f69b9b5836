//! The image service: list, inspect, tag, remove, pull, push, load and save the images of a node.
//!
//! An image is named as on the command line: "nginx", "nginx:1.27", "host/name@sha256:…", an ID, or
//! an ID prefix. Images that a user has pulled, loaded or tagged stay until they are removed
//! explicitly. Images pulled for tasks are garbage-collected after a period of disuse.

use std::pin::Pin;

use futures::Stream;
use serde_json::Value;
pub use swarm_image::{
    ExportScope, HistoryEntry, Image, LoadedImage, Progress, PruneOptions, Removed, familiar,
    repository_of,
};
use swarm_proto::v1::RegistryAuth;
use swarm_sys::byte_stream::ByteStream;
use swarm_sys::owner::Owner;

use crate::error::RuntimeError;

/// A stream of progress messages. It ends after the first error.
pub type ProgressStream = Pin<Box<dyn Stream<Item = Result<Progress, RuntimeError>> + Send>>;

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

    /// Returns the ID of the image that a container was created from; `None` if it is unknown.
    async fn id_of(&self, _container: &Owner) -> Option<String> {
        None
    }

    /// Returns the image's build history, newest step first.
    async fn history(&self, image: &str) -> Result<Vec<HistoryEntry>, RuntimeError>;

    /// Tags an image as `name`, moving the tag if another image has it.
    async fn tag(&self, image: &str, name: &str) -> Result<(), RuntimeError>;

    /// Removes a tag, and deletes the image if that was its last tag. Returns
    /// `RuntimeError::Conflict` if a container uses the image. `force` also allows removing an
    /// image by ID when it has several tags, and removing an image that only stopped containers
    /// use.
    async fn remove(&self, image: &str, force: bool) -> Result<Vec<Removed>, RuntimeError>;

    /// Removes images that no container uses. Returns the removed tags and IDs, and the bytes
    /// freed.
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

    /// Loads images from a `docker save` archive or an OCI layout, plain or compressed. If
    /// `platform`, such as "linux/arm64", is not empty, loads only the images for that platform.
    async fn load(
        &self,
        archive: ByteStream,
        platform: &str,
    ) -> Result<ProgressStream, RuntimeError>;

    /// Pushes an image to the registry and tag that its name specifies. Dropping the stream cancels
    /// the push.
    async fn push(
        &self,
        image: &str,
        scope: ExportScope,
        auth: Option<RegistryAuth>,
    ) -> Result<ProgressStream, RuntimeError>;

    /// Creates a single-layer image from a tar archive, plain or compressed, and returns its ID.
    /// `config` is the image configuration without `rootfs`. An empty `name` leaves it untagged.
    async fn import(
        &self,
        files: ByteStream,
        config: Value,
        name: &str,
    ) -> Result<String, RuntimeError>;

    /// Exports images with their tags as an archive that is both a `docker save` archive and an OCI
    /// layout.
    async fn save(&self, images: &[String], scope: ExportScope)
    -> Result<ByteStream, RuntimeError>;
}
