//! Implements [`Images`] for [`OciRuntime`], by combining the image service with what the runtime
//! knows about containers.

use std::{fs, io};

use futures::TryStreamExt;
use serde_json::Value;
use swarm_image::{ImageUser, ImageUsers};
use swarm_proto::id::docker_id;
use swarm_proto::v1::{ClusterImage, RegistryAuth};
use swarm_sys::byte_stream::ByteStream;
use swarm_sys::owner::Owner;

use super::OciRuntime;
use crate::error::{blocking, failed};
use crate::image_service::{
    ExportScope, HistoryEntry, Image, Images, ProgressStream, PruneOptions, Removed,
};
use crate::shim::record;
use crate::{ContainerState, RuntimeError};

impl OciRuntime {
    /// Prepares the image with the tag `name` to become one of the cluster's, and describes it.
    ///
    /// # Errors
    /// Fails if the node lacks the image or its archives.
    pub async fn share_image(&self, name: &str) -> Result<ClusterImage, RuntimeError> {
        Ok(self.images.share(name).await?)
    }

    /// Returns the containers that use each image, by image ID.
    fn users(&self) -> io::Result<ImageUsers> {
        let mut users = ImageUsers::new();
        for entry in fs::read_dir(self.config.root.join("containers"))? {
            let dir = entry?.path();
            if let Ok(shim) = record::load(&dir) {
                let owner: Owner = shim.owner();
                let running = matches!(self.state(&owner, &dir), ContainerState::Running { .. });
                let id = docker_id(owner.as_str());
                users
                    .entry(shim.image_config)
                    .or_default()
                    .push(ImageUser { id, running });
            }
        }
        for ended in self.logs.containers() {
            let (id, running) = (docker_id(&ended.task.id), false);
            let known = users.entry(ended.image_id.clone()).or_default();
            known.push(ImageUser { id, running });
        }
        Ok(users)
    }
}

#[async_trait::async_trait]
impl Images for OciRuntime {
    async fn list(&self) -> Result<Vec<Image>, RuntimeError> {
        Ok(self.images.list().await?)
    }

    async fn inspect(&self, image: &str) -> Result<Image, RuntimeError> {
        Ok(self.images.inspect(image).await?)
    }

    async fn history(&self, image: &str) -> Result<Vec<HistoryEntry>, RuntimeError> {
        Ok(self.images.history(image).await?)
    }

    async fn tag(&self, image: &str, name: &str) -> Result<(), RuntimeError> {
        Ok(self.images.tag(image, name).await?)
    }

    async fn login(&self, registry: &str, auth: RegistryAuth) -> Result<bool, RuntimeError> {
        Ok(self.images.login(registry, auth).await?)
    }

    async fn import(
        &self,
        files: ByteStream,
        config: Value,
        name: &str,
    ) -> Result<String, RuntimeError> {
        Ok(self.images.import(files, config, name).await?)
    }

    async fn save(
        &self,
        images: &[String],
        scope: ExportScope,
    ) -> Result<ByteStream, RuntimeError> {
        Ok(self.images.save(images, scope).await?)
    }

    async fn id_of(&self, container: &Owner) -> Option<String> {
        if let Some(ended) = self.logs.container(container.as_str()) {
            return Some(ended.image_id.clone());
        }
        let dir = self.existing(container).ok()?;
        let load = move || record::load(&dir).map_err(io::Error::other);
        let shim = blocking("read container record", load).await.ok()?;
        Some(shim.image_config)
    }

    async fn volumes_of(&self, container: &Owner) -> Result<Vec<String>, RuntimeError> {
        let dir = self.existing(container)?;
        let load = move || record::load(&dir).map_err(io::Error::other);
        let shim = blocking("read container record", load).await?;
        Ok(self.images.volumes(shim.image_config).await?)
    }

    async fn remove(&self, image: &str, force: bool) -> Result<Vec<Removed>, RuntimeError> {
        let users = self.users().map_err(failed("list containers"))?;
        Ok(self.images.remove(image, force, &users).await?)
    }

    async fn prune(&self, options: &PruneOptions) -> Result<(Vec<Removed>, u64), RuntimeError> {
        let users = self.users().map_err(failed("prune images"))?;
        Ok(self.images.prune(options, &users).await?)
    }

    async fn fetch(
        &self,
        image: &str,
        platform: &str,
        auth: Option<RegistryAuth>,
    ) -> Result<ProgressStream, RuntimeError> {
        Ok(Box::pin(
            self.images.fetch(image, platform, auth)?.err_into(),
        ))
    }

    async fn load(
        &self,
        archive: ByteStream,
        platform: &str,
    ) -> Result<ProgressStream, RuntimeError> {
        Ok(Box::pin(self.images.load(archive, platform)?.err_into()))
    }

    async fn push(
        &self,
        image: &str,
        scope: ExportScope,
        auth: Option<RegistryAuth>,
    ) -> Result<ProgressStream, RuntimeError> {
        Ok(Box::pin(
            self.images.push(image, scope, auth).await?.err_into(),
        ))
    }
}
