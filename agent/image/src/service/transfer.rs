//! Pulls images for a client.

use std::sync::Arc;

use swarm_proto::v1::RegistryAuth;

use super::ImageService;
use crate::error::{ImageError, blocking};
use crate::platform::Platforms;
use crate::progress::{ProgressSender, ProgressStream};
use crate::pull::Puller;
use crate::reference::{familiar, parse, repository_of};
use crate::store::ImageStore;

impl ImageService {
    /// Pulls an image from its registry or a mirror. As in Docker's API, a name without a tag or
    /// digest means every tag of the repository. `platform` is a value such as "linux/arm64", or
    /// empty for this machine's platform. Dropping the stream cancels the pull.
    pub fn fetch(
        &self,
        image: &str,
        platform: &str,
        auth: Option<RegistryAuth>,
    ) -> Result<ProgressStream, ImageError> {
        parse(image)?;
        let platform = match platform {
            "" => None,
            platform => Some(Platforms::only(platform)?),
        };
        let (progress, stream) = ProgressSender::channel();
        let fetch = Fetch {
            puller: self.puller.clone(),
            store: self.store.clone(),
            platform,
            auth,
            progress,
        };
        let (lock, image) = (self.lock.clone(), image.to_owned());
        tokio::spawn(async move {
            let pull = async {
                let _hold = lock.read().await;
                fetch.run(&image).await
            };
            let pulled = tokio::select! {
                () = fetch.progress.closed() => return,
                pulled = pull => pulled,
            };
            if let Err(error) = pulled {
                fetch.progress.fail(error).await;
            }
        });
        Ok(stream)
    }
}

/// One client's pull. The caller holds the store lock.
struct Fetch {
    puller: Arc<Puller>,
    store: ImageStore,
    platform: Option<Platforms>,
    auth: Option<RegistryAuth>,
    progress: ProgressSender,
}

impl Fetch {
    async fn run(&self, name: &str) -> Result<(), ImageError> {
        let whole = parse(name)?.whole();
        let (images, shown) = if repository_of(name) == name {
            let images = self.puller.all_tags(name, self.auth.as_ref()).await?;
            (images, repository_of(&whole))
        } else {
            (vec![name.to_owned()], whole.as_str())
        };
        let mut status = "Image is up to date for";
        for image in images {
            if self.pull(&image).await? {
                status = "Downloaded newer image for";
            }
        }
        let status = format!("Status: {status} {}", familiar(shown));
        self.progress.status("", &status).await;
        Ok(())
    }

    /// Pulls one image, and exempts it from garbage collection. Returns whether it is new under
    /// this name.
    async fn pull(&self, image: &str) -> Result<bool, ImageError> {
        let (store, name) = (self.store.clone(), parse(image)?.whole());
        let before = blocking(move || Ok(store.find(&name))).await?;
        let machine = self.platform.as_ref().unwrap_or(Platforms::this());
        let auth = self.auth.as_ref();
        let mut record = self
            .puller
            .pull_for(image, auth, machine, &self.progress)
            .await?;
        let is_new = before.is_none_or(|before| before.config != record.config);
        record.kept = true;
        let digest = record.digests.last().cloned().unwrap_or_default();
        let store = self.store.clone();
        blocking(move || store.put_record(&record)).await?;
        self.progress.status("", &format!("Digest: {digest}")).await;
        Ok(is_new)
    }
}
