//! Pulls an image for a client.

use swarm_proto::v1::RegistryAuth;
use tokio::sync::mpsc;

use super::ImageService;
use crate::error::{ImageError, blocking};
use crate::platform::Platforms;
use crate::progress::{ProgressSender, ProgressStream};
use crate::reference::{familiar, parse};

/// Channel capacity for progress messages.
const QUEUE: usize = 64;

impl ImageService {
    /// Pulls an image from its registry or a mirror. `platform` is a value such as "linux/arm64",
    /// or empty for this machine's platform. Dropping the stream cancels the pull.
    pub fn fetch(
        &self,
        image: &str,
        platform: &str,
        auth: Option<RegistryAuth>,
    ) -> Result<ProgressStream, ImageError> {
        let reference = parse(image)?;
        let other = match platform {
            "" => None,
            platform => Some(Platforms::only(platform).map_err(ImageError::Invalid)?),
        };
        let (sender, receiver) = mpsc::channel(QUEUE);
        let (lock, puller, store) = (self.lock.clone(), self.puller.clone(), self.store.clone());
        let image = image.to_owned();
        // The pull is cancelled when the client disconnects.
        tokio::spawn(async move {
            let progress = ProgressSender(Some(sender.clone()));
            let pull = async {
                let _hold = lock.read().await;
                let (known, name) = (store.clone(), reference.whole());
                let before = blocking(move || Ok(known.find(&name))).await?;
                let machine = other.as_ref().unwrap_or(Platforms::this());
                let mut record = puller
                    .pull_for(&image, auth.as_ref(), machine, &progress)
                    .await?;
                let is_new = before.is_none_or(|before| before.config != record.config);
                record.reference = reference.whole();
                record.kept = true;
                let digest = record.digests.last().cloned().unwrap_or_default();
                blocking(move || store.put_record(&record)).await?;
                let whole = reference.whole();
                progress.status("", &format!("Digest: {digest}")).await;
                let status = match is_new {
                    true => "Downloaded newer image for",
                    false => "Image is up to date for",
                };
                progress
                    .status("", &format!("Status: {status} {}", familiar(&whole)))
                    .await;
                Ok::<_, ImageError>(())
            };
            let pulled = tokio::select! {
                () = sender.closed() => return,
                pulled = pull => pulled,
            };
            if let Err(err) = pulled {
                let _ = sender.send(Err(err)).await;
            }
        });
        Ok(Box::pin(tokio_stream::wrappers::ReceiverStream::new(
            receiver,
        )))
    }
}
