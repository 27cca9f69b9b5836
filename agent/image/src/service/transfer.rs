//! Moves images in and out of the store for a client: `pull`, `load`, `save`, `push` and `import`.

use std::fs::{self, File};
use std::path::PathBuf;

use serde_json::Value;
use swarm_proto::image::ImageRef;
use swarm_proto::v1::RegistryAuth;
use swarm_sys::byte_stream::{ByteStream, Source, feed, packed};
use swarm_sys::tree::remove_tree;
use tokio::sync::mpsc;

use super::ImageService;
use crate::config::ImageConfig;
use crate::error::{ImageError, blocking};
use crate::load::{ArchivedImage, Files, decompress_layer};
use crate::platform::Platforms;
use crate::progress::{Progress, ProgressSender, ProgressStream};
use crate::pull::Puller;
use crate::push::push;
use crate::reference::{familiar, parse, short};
use crate::save::save;
use crate::store::{ImageRecord, ImageStore, dedup_layers, digest_of};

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

    /// Loads images from a `docker save` archive or an OCI layout, plain or compressed.
    pub fn load(&self, archive: ByteStream) -> ProgressStream {
        let (sender, receiver) = mpsc::channel(QUEUE);
        let (lock, puller, store) = (self.lock.clone(), self.puller.clone(), self.store.clone());
        let max_bytes = self.limits.unpacked_bytes;
        tokio::spawn(async move {
            let _hold = lock.read().await;
            let progress = ProgressSender(Some(sender.clone()));
            let dir = store.temporary();
            let loaded = async {
                let files = extract(archive, dir.clone(), max_bytes).await?;
                for found in files.images(Platforms::this())? {
                    load_one(&puller, &store, &files, found, &progress).await?;
                }
                Ok::<_, String>(())
            };
            let loaded = loaded.await;
            let _ = tokio::task::spawn_blocking(move || remove_tree(&dir)).await;
            if let Err(reason) = loaded {
                let reason = format!("invalid archive: {reason}");
                let _ = sender.send(Err(ImageError::Invalid(reason))).await;
            }
        });
        Box::pin(tokio_stream::wrappers::ReceiverStream::new(receiver))
    }

    /// Pushes an image to the registry and tag that its name specifies. Layers get new digests,
    /// because they are repacked as in [`Self::save`].
    pub async fn push(
        &self,
        image: &str,
        auth: Option<RegistryAuth>,
    ) -> Result<ProgressStream, ImageError> {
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
                let files = extract(archive, dir.clone(), u64::MAX).await?;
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
                let _ = sender.send(Err(ImageError::Invalid(reason))).await;
            }
        });
        Ok(Box::pin(tokio_stream::wrappers::ReceiverStream::new(
            receiver,
        )))
    }

    /// Creates a single-layer image from a tar archive, plain or compressed, and returns its ID.
    /// `config` is the image configuration without `rootfs`. An empty `name` leaves it untagged.
    pub async fn import(
        &self,
        archive: ByteStream,
        mut config: Value,
        name: &str,
    ) -> Result<String, ImageError> {
        let names = match name {
            "" => Vec::new(),
            name => vec![parse(name)?.whole()],
        };
        let (lock, puller, store) = (self.lock.clone(), self.puller.clone(), self.store.clone());
        let (dir, max_bytes) = (self.store.temporary(), self.limits.unpacked_bytes);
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
                let _hold = lock.read().await;
                load_one(&puller, &store, &files, found, &ProgressSender::default()).await?;
                Ok::<_, String>(digest_of(config.as_bytes()))
            };
            let made = made.await;
            let _ = tokio::task::spawn_blocking(move || remove_tree(&dir)).await;
            made
        });
        let made = importing.await.expect("an import does not panic");
        made.map_err(|reason| ImageError::Invalid(format!("invalid archive: {reason}")))
    }

    /// Exports images with their tags as an archive that is both a `docker save` archive and an OCI
    /// layout.
    pub async fn save(&self, images: &[String]) -> Result<ByteStream, ImageError> {
        let mut wanted = Vec::new();
        for name in images {
            let (image, by_id) = self.lookup(name).await?;
            let tags = match by_id {
                true => Vec::new(),
                false => vec![familiar(&parse(name)?.whole()).to_owned()],
            };
            wanted.push((image.records[0].clone(), tags));
        }
        let store = self.store.clone();
        let hold = self.lock.clone().read_owned().await;
        Ok(packed(move |packer| {
            let _hold = hold;
            save(&store, &wanted, packer)
        }))
    }
}

/// Extracts `archive` into the new directory `dir`, which the caller must remove.
async fn extract(archive: ByteStream, dir: PathBuf, max_bytes: u64) -> Result<Files, String> {
    let (feeder, source) = Source::new();
    let collect = tokio::task::spawn_blocking(move || {
        fs::create_dir(&dir)?;
        Files::collect(source, &dir, max_bytes)
    });
    let ((), files) = tokio::join!(feed(archive, feeder), collect);
    let files = files.expect("reading an archive does not panic");
    files.map_err(|err| err.to_string())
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
