//! Brings images from archives into the store: `load` and `import`.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use serde_json::Value;
use swarm_image_format::ArchiveError;
use swarm_proto::image::{ImageRef, ImageRefError};
use swarm_sys::byte_stream::{ByteStream, Source, feed};
use swarm_sys::tree::remove_tree;

use super::ImageService;
use crate::access::ImageAccess;
use crate::archive::decompress;
use crate::config::ImageConfig;
use crate::digest::digest_of;
use crate::document::{Document, layout_path};
use crate::error::{ImageError, blocking};
use crate::load::{ArchivedImage, Files, Selected};
use crate::platform::Platforms;
use crate::progress::{LoadedImage, Progress, ProgressSender, ProgressStream};
use crate::pull::{Puller, UnpackError};
use crate::reference::{familiar, parse_tag, short};
use crate::store::{ImageRecord, ImageStore, dedup_layers};

/// Why an archive's images are not stored.
#[derive(Debug, thiserror::Error)]
enum LoadError {
    #[error(transparent)]
    Extract(io::Error),
    #[error(transparent)]
    Archive(#[from] ArchiveError),
    #[error("the archive contains no image for the requested platform")]
    OtherPlatform,
    #[error(transparent)]
    Name(#[from] ImageRefError),
    #[error("damaged image configuration: {0}")]
    DamagedConfig(serde_json::Error),
    #[error("invalid manifest, layers length mismatch: expected {expected}, got {found}")]
    LayerCount { expected: usize, found: usize },
    #[error(transparent)]
    Unpack(#[from] UnpackError),
    #[error(transparent)]
    Store(#[from] ImageError),
}

impl From<LoadError> for ImageError {
    fn from(error: LoadError) -> Self {
        Self::Invalid(format!("invalid archive: {error}"))
    }
}

impl ImageService {
    /// Loads images from a `docker save` archive or an OCI layout, plain or compressed. If
    /// `platform`, such as "linux/arm64", is not empty, loads only the images for that platform.
    pub fn load(&self, archive: ByteStream, platform: &str) -> Result<ProgressStream, ImageError> {
        let only = Platforms::requested(platform)?;
        let (progress, stream) = ProgressSender::channel();
        let (lock, loader) = (self.lock.clone(), self.loader(progress));
        let max_bytes = self.limits.unpacked_bytes;
        tokio::spawn(async move {
            let dir = loader.store.temporary();
            let loaded = async {
                let collect = move |source, dir: &Path| Files::collect(source, dir, max_bytes);
                let files = receive(archive, dir.clone(), collect).await?;
                let _hold = lock.read().await;
                loader.load_all(&files, only.as_ref()).await
            };
            let loaded = loaded.await;
            let _ = tokio::task::spawn_blocking(move || remove_tree(&dir)).await;
            if let Err(error) = loaded {
                loader.progress.fail(error.into()).await;
            }
        });
        Ok(stream)
    }

    /// Creates a single-layer image from a tar archive, plain or compressed, and returns its ID.
    /// `config` is the image configuration without `rootfs`. An empty `name` leaves it untagged.
    pub async fn import(
        &self,
        archive: ByteStream,
        mut config: Value,
        name: &str,
    ) -> Result<String, ImageError> {
        if !name.is_empty() {
            parse_tag(name)?;
        }
        let image = ArchivedImage {
            config: "config".into(),
            layers: vec!["layer".into()],
            names: Vec::new(),
        };
        let (lock, loader) = (self.lock.clone(), self.loader(ProgressSender::default()));
        let max_bytes = self.limits.unpacked_bytes;
        let collect = move |source: Source, dir: &Path| {
            let mut files = Files::default();
            let diff_id = files.add(dir, "layer", decompress(source)?, max_bytes)?;
            config["rootfs"] = serde_json::json!({"type": "layers", "diff_ids": [diff_id]});
            files.add(dir, "config", config.to_string().as_bytes(), u64::MAX)?;
            Ok(files)
        };
        // Run in a separate task, so that cleanup happens even if the client disconnects.
        let importing = tokio::spawn(async move {
            let dir = loader.store.temporary();
            let made = async {
                let files = receive(archive, dir.clone(), collect).await?;
                let _hold = lock.read().await;
                let origin = None;
                loader.load_one(&files, Selected { image, origin }).await
            };
            let made = made.await;
            let _ = tokio::task::spawn_blocking(move || remove_tree(&dir)).await;
            made
        });
        let id = importing.await.expect("an import does not panic")?;
        if !name.is_empty() {
            self.tag(&id, name).await?;
        }
        Ok(id)
    }

    fn loader(&self, progress: ProgressSender) -> Loader {
        Loader {
            puller: self.puller.clone(),
            store: self.store.clone(),
            progress,
        }
    }
}

/// Passes `archive` to `collect`, which writes files into the new directory `dir`. The caller must
/// remove the directory.
async fn receive(
    archive: ByteStream,
    dir: PathBuf,
    collect: impl FnOnce(Source, &Path) -> io::Result<Files> + Send + 'static,
) -> Result<Files, LoadError> {
    let (feeder, source) = Source::new();
    let collect = tokio::task::spawn_blocking(move || {
        fs::create_dir(&dir)?;
        collect(source, &dir)
    });
    let ((), files) = tokio::join!(feed(archive, feeder), collect);
    let files = files.expect("reading an archive does not panic");
    files.map_err(LoadError::Extract)
}

/// Stores the images of an extracted archive. The caller holds the store lock.
struct Loader {
    puller: Arc<Puller>,
    store: ImageStore,
    progress: ProgressSender,
}

impl Loader {
    async fn load_all(&self, files: &Files, only: Option<&Platforms>) -> Result<(), LoadError> {
        let machine = only.unwrap_or(Platforms::this());
        let origins = files.origins();
        let mut selected = Vec::new();
        for image in files.images(machine)? {
            selected.extend(files.select(&image, &origins, machine)?);
        }
        if only.is_some() {
            selected.retain(|it| files.rank(&it.image.config, machine).is_some());
            if selected.is_empty() {
                return Err(LoadError::OtherPlatform);
            }
        }
        for image in selected {
            self.load_one(files, image).await?;
        }
        Ok(())
    }

    /// Stores and names one image, and returns its ID.
    async fn load_one(&self, files: &Files, selected: Selected<'_>) -> Result<String, LoadError> {
        let Selected { image, origin } = selected;
        let names = image.names.iter().map(|name| ImageRef::parse(name));
        let names = names.map(|name| name.map(|name| name.whole()));
        let names = names.collect::<Result<Vec<_>, _>>()?;
        let config = files.read(&image.config)?;
        let id = digest_of(&config);
        let mut record = ImageRecord {
            config: id.clone(),
            layers: self.unpack(files, &image, &config).await?,
            kept: true,
            access: ImageAccess::Loaded,
            ..ImageRecord::default()
        };
        let content = match origin {
            Some((manifest, origin)) => {
                record.set_origin(&manifest.digest, &origin.documents);
                Content::of_documents(files, &origin.documents)?
            }
            None => Content::generated(files, &image, &config)?,
        };
        let (store, all) = (self.store.clone(), names.clone());
        let stored = blocking(move || {
            store.put_blob(&record.config, &config)?;
            put_image(&store, record, &content, all)
        });
        stored.await?;
        if names.is_empty() {
            let loaded = LoadedImage::Id(id.clone());
            self.progress.send(Progress::Loaded(loaded)).await;
        }
        for name in names {
            let loaded = LoadedImage::Name(familiar(&name).to_owned());
            self.progress.send(Progress::Loaded(loaded)).await;
        }
        Ok(id)
    }

    /// Unpacks the image's layers, and returns the layers to mount.
    async fn unpack(
        &self,
        files: &Files,
        image: &ArchivedImage,
        config: &[u8],
    ) -> Result<Vec<String>, LoadError> {
        let config: ImageConfig =
            serde_json::from_slice(config).map_err(LoadError::DamagedConfig)?;
        let diff_ids = config.rootfs.diff_ids;
        if diff_ids.len() != image.layers.len() {
            return Err(LoadError::LayerCount {
                expected: image.layers.len(),
                found: diff_ids.len(),
            });
        }
        for (diff_id, layer) in diff_ids.iter().zip(&image.layers) {
            let is_new = !self.store.has_layer(diff_id);
            let file = match files.file(layer) {
                Ok(file) => file,
                // Like Docker, accept an archive that omits the layers which the node has.
                Err(_) if !is_new => continue,
                Err(error) => return Err(error.into()),
            };
            let show = |done| {
                if is_new {
                    self.progress
                        .bytes(short(diff_id), "Loading layer", done, file.size);
                }
            };
            show(0);
            self.puller
                .unpack(&file.place, &file.digest, diff_id)
                .await?;
            show(file.size);
        }
        Ok(self.puller.stack(dedup_layers(&diff_ids)).await?)
    }
}

/// What an archive contributes to the store's content for one image.
#[derive(Default)]
struct Content {
    /// The digest and the extracted file of each blob.
    files: Vec<(String, PathBuf)>,
    /// The manifest generated for an image that has none in the archive.
    generated: Option<Document>,
}

impl Content {
    fn of_documents(files: &Files, documents: &[Document]) -> Result<Self, LoadError> {
        let mut content = Self::default();
        for document in documents {
            let blobs = document.blobs().map(|blob| &blob.digest);
            for digest in blobs.chain([&document.digest]) {
                let file = files.file(Path::new(&layout_path(digest)))?;
                content.files.push((digest.clone(), file.place.clone()));
            }
        }
        Ok(content)
    }

    /// Returns no content if the archive omits a layer.
    fn generated(files: &Files, image: &ArchivedImage, config: &[u8]) -> Result<Self, LoadError> {
        let mut content = Self::default();
        for layer in &image.layers {
            let Ok(file) = files.file(layer) else {
                return Ok(Self::default());
            };
            content
                .files
                .push((file.digest.clone(), file.place.clone()));
        }
        content.generated = Some(files.generate_manifest(image, config)?);
        Ok(content)
    }
}

/// Stores the content of a loaded image, and its record under each of `names`. Other records of
/// the image that lack content get this content too.
fn put_image(
    store: &ImageStore,
    mut record: ImageRecord,
    content: &Content,
    mut names: Vec<String>,
) -> io::Result<()> {
    let mut known: Vec<ImageRecord> = store.records()?.collect();
    known.retain(|it| it.config == record.config);
    known.sort_by_key(|it| !names.contains(&it.reference));
    let (complete, incomplete): (Vec<_>, Vec<_>) =
        known.iter().partition(|it| store.has_content(it));
    match complete.first() {
        // A generated manifest must not replace the one that the image already has.
        Some(original) if record.manifest.is_empty() => record.copy_origin(original),
        _ => {
            for (digest, file) in &content.files {
                store.link_content(digest, file)?;
            }
            if let Some(manifest) = &content.generated {
                store.put_content(&manifest.bytes)?;
                record.manifest.clone_from(&manifest.digest);
            }
        }
    }
    if store.has_content(&record) {
        for before in incomplete {
            store.update_record(before, |it| it.copy_origin(&record))?;
        }
    }
    // An image without a name needs a record of its own if it is new, or if its digest is.
    let covers = |it: &ImageRecord| record.digests.iter().all(|one| it.digests.contains(one));
    if names.is_empty() && !known.iter().any(covers) {
        names.push(record.config.clone());
    }
    for reference in names {
        let mut record = record.clone();
        // Keep the digests that the name had for this image, because services may be pinned to them.
        if let Some(before) = known.iter().find(|it| it.reference == reference) {
            record.digests.retain(|it| !before.digests.contains(it));
            record.digests.extend_from_slice(&before.digests);
            if !before.access.is_unknown() {
                record.access = before.access.clone();
            }
        }
        record.reference = reference;
        store.put_record(&record)?;
    }
    Ok(())
}
