//! Sends images out of the store: `save` and `push`. Both hold the store lock from the lookup to
//! the last byte, so a prune cannot delete a blob that they need.

use swarm_proto::image::ImageRef;
use swarm_proto::v1::RegistryAuth;
use swarm_sys::byte_stream::{ByteStream, packed};

use super::ImageService;
use super::lookup::{NamedImage, find};
use crate::error::{ImageError, blocking};
use crate::exportable::Exportable;
use crate::model::rebuilt_warning;
use crate::progress::{Progress, ProgressSender, ProgressStream};
use crate::push::{Push, PushError};
use crate::reference::{familiar, parse, repository_of};
use crate::registry::Repository;
use crate::save::ArchiveWriter;
use crate::store::{ImageRecord, ImageStore};

/// What to export of an image that came with an index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExportScope {
    /// The index, with every platform that the node has.
    Index,
    /// Only the manifest of the platform that the node has unpacked.
    Platform,
}

impl ImageService {
    /// Exports images with their names as an archive that is both a `docker save` archive and an
    /// OCI layout.
    pub async fn save(
        &self,
        images: &[String],
        scope: ExportScope,
    ) -> Result<ByteStream, ImageError> {
        let hold = self.lock.clone().read_owned().await;
        let (store, images) = (self.store.clone(), images.to_vec());
        let wanted = blocking(move || Ok(to_save(&store, &images, scope))).await??;
        let store = self.store.clone();
        Ok(packed(move |packer| {
            let _hold = hold;
            let mut archive = ArchiveWriter::new(packer);
            for (record, names) in wanted {
                let id = record.config.clone();
                let image = Exportable::new(&store, record)?;
                if image.is_rebuilt() {
                    tracing::warn!("{}", rebuilt_warning(&id));
                }
                archive.add(&image, &names)?;
            }
            archive.finish()
        }))
    }

    /// Pushes an image to the registry and tag that its name specifies. Dropping the stream cancels
    /// the push.
    pub async fn push(
        &self,
        image: &str,
        scope: ExportScope,
        auth: Option<RegistryAuth>,
    ) -> Result<ProgressStream, ImageError> {
        let reference = parse(image)?;
        let hold = self.lock.clone().read_owned().await;
        let (found, _) = self.lookup(image).await?;
        let store = self.store.clone();
        let record = blocking(move || Ok(source(&store, &found, scope))).await?;
        let (progress, stream) = ProgressSender::channel();
        let (store, puller) = (self.store.clone(), self.puller.clone());
        tokio::spawn(async move {
            let _hold = hold;
            let repository = puller.registries().writable(&reference, auth.as_ref());
            let pushed = tokio::select! {
                () = progress.closed() => return,
                pushed = push(&store, record, &reference, &repository, &progress) => pushed,
            };
            if let Err(error) = pushed {
                progress.fail(ImageError::Invalid(error.to_string())).await;
            }
        });
        Ok(stream)
    }
}

async fn push(
    store: &ImageStore,
    record: ImageRecord,
    reference: &ImageRef,
    repository: &Repository<'_>,
    progress: &ProgressSender,
) -> Result<(), PushError> {
    let (whole, id) = (reference.whole(), record.config.clone());
    let refers = format!("The push refers to repository [{}]", repository_of(&whole));
    progress.status("", &refers).await;
    let push = Push {
        repository,
        progress,
    };
    let image = push.prepare(store, record).await?;
    if image.is_rebuilt() {
        let warning = format!("WARNING: {}", rebuilt_warning(familiar(&whole)));
        progress.status("", &warning).await;
    }
    let tag = reference.tag().unwrap_or("latest").to_owned();
    let pushed = push.run(&image, &tag).await?;
    let (digest, size) = (pushed.digest, pushed.size);
    if image.record.config == id {
        let (store, digest) = (store.clone(), digest.clone());
        let recorded = blocking(move || {
            let Some(record) = store.find(&whole).filter(|record| record.config == id) else {
                return Ok(());
            };
            // The last digest is the one that the repository is listed with.
            store.update_record(&record, |record| {
                record.digests.retain(|known| *known != digest);
                record.digests.push(digest);
            })
        });
        recorded.await?;
    }
    let done = format!("{tag}: digest: {digest} size: {size}");
    progress.status("", &done).await;
    progress.send(Progress::Pushed { tag, digest, size }).await;
    Ok(())
}

/// Returns the record to export for `image`: its first one, or else one that has the blobs.
fn source(store: &ImageStore, image: &NamedImage, scope: ExportScope) -> ImageRecord {
    let complete = image.records.iter().find(|it| store.has_content(it));
    let mut record = ImageRecord {
        config: image.id.clone(),
        layers: image.layers().to_vec(),
        ..ImageRecord::default()
    };
    if let Some(found) = complete.or(image.records.first()) {
        record.copy_origin(found);
    }
    if scope == ExportScope::Platform {
        record.index.clear();
    }
    record
}

/// Returns each image that `wanted` names once, with the names to save it under.
fn to_save(
    store: &ImageStore,
    wanted: &[String],
    scope: ExportScope,
) -> Result<Vec<(ImageRecord, Vec<ImageRef>)>, ImageError> {
    let mut images: Vec<(ImageRecord, Vec<ImageRef>)> = Vec::new();
    for name in wanted {
        let (image, by_id) = find(store, name)?;
        let name = (!by_id).then(|| parse(name)).transpose()?;
        let record = source(store, &image, scope);
        match images.iter_mut().find(|(known, _)| *known == record) {
            Some((_, names)) => names.extend(name),
            None => images.push((record, name.into_iter().collect())),
        }
    }
    Ok(images)
}
