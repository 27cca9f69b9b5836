//! Moves images in and out of the store for a client: `pull`, `load`, `push` and `import`.

use std::fs::{self, File};
use std::path::PathBuf;

use serde_json::Value;
use swarm_proto::image::ImageRef;
use swarm_proto::v1::RegistryAuth;
use tokio::sync::mpsc;

use crate::RuntimeError;
use crate::images::load::{ArchivedImage, Files, decompress_layer};
use crate::images::platform::Platforms;
use crate::images::pull::{Puller, blocking, parse, short};
use crate::images::push::push;
use crate::images::service::{Images, Progress, ProgressSender, ProgressStream, familiar};
use crate::images::store::{ImageRecord, ImageStore, dedup_layers, digest_of};
use crate::oci::OciRuntime;
use crate::oci::byte_stream::{Source, feed};
use crate::spec::bundle::ImageConfig;
use crate::standalone::ByteStream;
use crate::tree::remove_tree;

/// Channel capacity for progress messages.
const QUEUE: usize = 64;

impl OciRuntime {
    /// Implements [`Images::fetch`].
    pub(super) fn pull_image(
        &self,
        image: &str,
        platform: &str,
        auth: Option<RegistryAuth>,
    ) -> Result<ProgressStream, RuntimeError> {
        let reference = parse(image)?;
        let other = match platform {
            "" => None,
            platform => Some(Platforms::only(platform).map_err(RuntimeError::InvalidConfig)?),
        };
        let (sender, receiver) = mpsc::channel(QUEUE);
        let (images, puller, store) =
            (self.images.clone(), self.puller.clone(), self.store.clone());
        let image = image.to_owned();
        // The pull is cancelled when the client disconnects.
        tokio::spawn(async move {
            let progress = ProgressSender(Some(sender.clone()));
            let pull = async {
                let _images = images.read().await;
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
                Ok::<_, RuntimeError>(())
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

    /// Implements [`Images::load`].
    pub(super) fn load_images(&self, archive: ByteStream) -> ProgressStream {
        let (sender, receiver) = mpsc::channel(QUEUE);
        let (images, puller, store) =
            (self.images.clone(), self.puller.clone(), self.store.clone());
        let max_bytes = self.config.images.unpacked_bytes;
        tokio::spawn(async move {
            let _images = images.read().await;
            let progress = ProgressSender(Some(sender.clone()));
            let dir = store.temporary();
            let (feeder, source) = Source::new();
            let scratch = dir.clone();
            let collect = tokio::task::spawn_blocking(move || {
                fs::create_dir(&scratch)?;
                Files::collect(source, &scratch, max_bytes)
            });
            let ((), files) = tokio::join!(feed(archive, feeder), collect);
            let loaded = async {
                let files = files.expect("reading an archive does not panic");
                let files = files.map_err(|err| err.to_string())?;
                for found in files.images(Platforms::this())? {
                    load_one(&puller, &store, &files, found, &progress).await?;
                }
                Ok::<_, String>(())
            };
            let loaded = loaded.await;
            let _ = tokio::task::spawn_blocking(move || remove_tree(&dir)).await;
            if let Err(reason) = loaded {
                let reason = format!("invalid archive: {reason}");
                let _ = sender.send(Err(RuntimeError::InvalidConfig(reason))).await;
            }
        });
        Box::pin(tokio_stream::wrappers::ReceiverStream::new(receiver))
    }

    /// Implements [`Images::push`].
    pub(super) async fn push_image(
        &self,
        image: &str,
        auth: Option<RegistryAuth>,
    ) -> Result<ProgressStream, RuntimeError> {
        let reference = parse(image)?;
        let archive = self.save(&[image.to_owned()]).await?;
        let (sender, receiver) = mpsc::channel(QUEUE);
        let (store, puller) = (self.store.clone(), self.puller.clone());
        // The push is cancelled when the client disconnects.
        tokio::spawn(async move {
            let progress = ProgressSender(Some(sender.clone()));
            let name = reference.whole();
            let name = name
                .rsplit_once(':')
                .map_or(name.as_str(), |(name, _)| name);
            let tag = reference.tag().unwrap_or("latest");
            let dir = store.temporary();
            let pushing = async {
                let refers = format!("The push refers to repository [{name}]");
                progress.status("", &refers).await;
                let (feeder, source) = Source::new();
                let scratch = dir.clone();
                let collect = tokio::task::spawn_blocking(move || {
                    fs::create_dir(&scratch)?;
                    Files::collect(source, &scratch, u64::MAX)
                });
                let ((), files) = tokio::join!(feed(archive, feeder), collect);
                let files = files.expect("reading an archive does not panic");
                let files = files.map_err(|err| err.to_string())?;
                let repository = puller.registries().writable(&reference, auth.as_ref());
                let (digest, size) = push(&repository, &files, tag, &progress).await?;
                let done = format!("{tag}: digest: {digest} size: {size}");
                progress.status("", &done).await;
                Ok::<_, String>(())
            };
            let pushed = tokio::select! {
                () = sender.closed() => Ok(()),
                pushed = pushing => pushed,
            };
            let _ = tokio::task::spawn_blocking(move || remove_tree(&dir)).await;
            if let Err(reason) = pushed {
                let _ = sender.send(Err(RuntimeError::InvalidConfig(reason))).await;
            }
        });
        Ok(Box::pin(tokio_stream::wrappers::ReceiverStream::new(
            receiver,
        )))
    }

    /// Implements [`Images::import`].
    pub(super) async fn import_image(
        &self,
        archive: ByteStream,
        mut config: Value,
        name: &str,
    ) -> Result<String, RuntimeError> {
        let names = match name {
            "" => Vec::new(),
            name => vec![parse(name)?.whole()],
        };
        let (images, puller, store) =
            (self.images.clone(), self.puller.clone(), self.store.clone());
        let (dir, max_bytes) = (self.store.temporary(), self.config.images.unpacked_bytes);
        // Run in a separate task, so that cleanup happens even if the client disconnects.
        let importing = tokio::spawn(async move {
            let (layer, place) = (dir.join("layer"), dir.join("config"));
            let (feeder, source) = Source::new();
            let (scratch, to) = (dir.clone(), layer.clone());
            let keep = tokio::task::spawn_blocking(move || {
                fs::create_dir(&scratch)?;
                decompress_layer(source, &to, max_bytes)
            });
            let ((), digest) = tokio::join!(feed(archive, feeder), keep);
            let made = async {
                let digest = digest.expect("reading an archive does not panic");
                let digest = digest.map_err(|err| err.to_string())?;
                config["rootfs"] = serde_json::json!({"type": "layers", "diff_ids": [digest]});
                let config = config.to_string();
                fs::write(&place, &config).map_err(|err| err.to_string())?;
                let [one, two] = ["layer", "config"].map(PathBuf::from);
                let files = Files::of([(one.clone(), layer), (two.clone(), place)]);
                let found = ArchivedImage {
                    config: two,
                    layers: vec![one],
                    names,
                };
                let _images = images.read().await;
                load_one(&puller, &store, &files, found, &ProgressSender::default()).await?;
                Ok::<_, String>(digest_of(config.as_bytes()))
            };
            let made = made.await;
            let _ = tokio::task::spawn_blocking(move || remove_tree(&dir)).await;
            made
        });
        let made = importing.await.expect("an import does not panic");
        made.map_err(|reason| RuntimeError::InvalidConfig(format!("invalid archive: {reason}")))
    }
}

/// Unpacks one image of an extracted archive into the store, and tags it.
async fn load_one(
    puller: &Puller,
    store: &ImageStore,
    files: &Files,
    found: ArchivedImage,
    progress: &ProgressSender,
) -> Result<(), String> {
    let bytes = files.read(&found.config)?;
    let config: ImageConfig = serde_json::from_slice(&bytes)
        .map_err(|err| format!("damaged image configuration: {err}"))?;
    let diff_ids = config.rootfs.diff_ids;
    if diff_ids.len() != found.layers.len() {
        return Err(format!(
            "invalid manifest, layers length mismatch: expected {}, got {}",
            found.layers.len(),
            diff_ids.len()
        ));
    }
    for (diff_id, layer) in diff_ids.iter().zip(&found.layers) {
        if store.has_layer(diff_id) {
            continue;
        }
        let file = File::open(files.place(layer)?).map_err(|err| err.to_string())?;
        let size = file.metadata().map_or(0, |meta| meta.len());
        progress.bytes(short(diff_id), "Loading layer", 0, size);
        puller.unpack(file, diff_id).await?;
        progress.bytes(short(diff_id), "Loading layer", size, size);
    }
    let id = digest_of(&bytes);
    let mut record = ImageRecord {
        reference: id.clone(),
        config: id.clone(),
        layers: puller.stack(dedup_layers(&diff_ids)).await?,
        kept: true,
        ..ImageRecord::default()
    };
    let mut names = Vec::new();
    for name in &found.names {
        names.push(
            ImageRef::parse(name)
                .map_err(|err| err.to_string())?
                .whole(),
        );
    }
    let (to, all) = (store.clone(), names.clone());
    let stored = blocking(move || {
        to.put_blob(&record.config, &bytes)?;
        if all.is_empty()
            && !to
                .records()?
                .values()
                .any(|one| one.config == record.config)
        {
            to.put_record(&record)?;
        }
        for name in all {
            record.reference = name;
            to.put_record(&record)?;
        }
        Ok(())
    });
    stored.await.map_err(|err| err.to_string())?;
    if names.is_empty() {
        progress
            .send(Progress::Text(format!("Loaded image ID: {id}\n")))
            .await;
    }
    for name in names {
        let text = format!("Loaded image: {}\n", familiar(&name));
        progress.send(Progress::Text(text)).await;
    }
    Ok(())
}
