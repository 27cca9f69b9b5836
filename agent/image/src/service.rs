//! [`ImageService`]: the operations on a node's images.

mod adoption;
mod export;
mod loading;
mod lookup;
mod removal;
mod sharing;
mod transfer;
mod untag;

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::SystemTime;

use swarm_proto::task_model::Port;
use swarm_proto::v1::RegistryAuth;
use tokio::sync::{RwLock, RwLockReadGuard};

pub use self::export::ExportScope;
use self::lookup::{NamedImage, all, describe, find, raw_config};
use self::sharing::Sharing;
pub use self::sharing::{Received, SharedImages};
use crate::config::{ImageConfig, declared_volumes, exposed_ports};
use crate::error::{ImageError, blocking, failed};
use crate::model::{HistoryEntry, Image, ImagesInUse};
use crate::pull::{PullRules, Puller, ResolvedImage};
use crate::reference::{parse, parse_tag, repository_of};
use crate::registry::RegistryError;
use crate::settings::{ImageLimits, ImageSettings};
use crate::store::{ImageRecord, ImageStore};

/// The images of one node.
///
/// Methods take an image as it is named on the command line: "nginx", "nginx:1.27",
/// "host/name@sha256:…", an ID, or an ID prefix.
pub struct ImageService {
    store: ImageStore,
    puller: Arc<Puller>,
    limits: ImageLimits,
    /// The store lock. Deleting layers takes the write lock. Pulling images and creating containers
    /// take the read lock.
    lock: Arc<RwLock<()>>,
    in_use: Arc<dyn Fn() -> io::Result<ImagesInUse> + Send + Sync>,
    sharing: Sharing,
}

impl ImageService {
    /// Opens the store in the directory `root`, creating it if necessary.
    ///
    /// `in_use` reports what the node's containers need. It is called before any layer is deleted,
    /// and may block. If it fails, no layer is deleted.
    pub fn open(
        root: &Path,
        settings: ImageSettings,
        in_use: impl Fn() -> io::Result<ImagesInUse> + Send + Sync + 'static,
    ) -> Result<Self, ImageError> {
        let store = ImageStore::open(root).map_err(failed("cannot open the image store"))?;
        Ok(Self {
            limits: settings.limits,
            puller: Arc::new(Puller::new(store.clone(), settings)),
            store,
            lock: Arc::default(),
            in_use: Arc::new(in_use),
            sharing: Sharing::default(),
        })
    }

    /// Returns the store, for access to layers and configurations.
    pub fn store(&self) -> &ImageStore {
        &self.store
    }

    /// Prevents the deletion of layers until the guard is dropped. When creating a container, take
    /// the guard before looking up the image, and keep it until the `in_use` callback reports that
    /// image.
    pub async fn hold(&self) -> RwLockReadGuard<'_, ()> {
        self.lock.read().await
    }

    /// Returns `image` pinned to its current digest at its registry, its platforms and its volumes.
    pub async fn resolve(
        &self,
        image: &str,
        auth: Option<&RegistryAuth>,
    ) -> Result<ResolvedImage, ImageError> {
        self.puller.resolve(image, auth).await
    }

    /// Pulls an image for a task, and returns its ID. If the pull fails, uses the node's own image
    /// where `rules` allow it. A pulled image is garbage-collected once unused.
    pub async fn pull(
        &self,
        image: &str,
        auth: Option<&RegistryAuth>,
        rules: PullRules,
    ) -> Result<String, ImageError> {
        let _pulling = self.sharing.announce(image);
        let _hold = self.hold().await;
        let pull = self
            .puller
            .pull_for_task(image, auth, rules, self.sharing.peers());
        Ok(pull.await?.config)
    }

    /// Returns the record and configuration of an image that [`Self::pull`] has pulled.
    pub async fn pulled(&self, reference: &str) -> Result<(ImageRecord, ImageConfig), ImageError> {
        // A full ID without "sha256:" is not a valid reference.
        let parsed = parse(reference).ok();
        let store = self.store.clone();
        let record = blocking(move || {
            Ok(parsed.and_then(|parsed| {
                let by_name = store.find(&parsed.whole());
                by_name.or_else(|| store.find_digest(parsed.digest()?))
            }))
        })
        .await?;
        let record = match record {
            Some(record) => record,
            // No image has this name or digest, so try the reference as an image ID.
            None => self.find(reference).await.map_err(|_| ImageError::Failed {
                step: "cannot look up the image",
                reason: format!("image {reference} is not on this node"),
            })?,
        };
        let config = self.store.config(&record)?;
        Ok((record, config))
    }

    /// Finds an image by name, ID or ID prefix.
    pub async fn find(&self, wanted: &str) -> Result<ImageRecord, ImageError> {
        let (image, _) = self.lookup(wanted).await?;
        let record = image.records.into_iter().next();
        record.ok_or_else(|| ImageError::NoSuchImage {
            image: wanted.to_owned(),
        })
    }

    /// Finds an image with all its references. Also returns whether it matched by ID.
    async fn lookup(&self, wanted: &str) -> Result<(NamedImage, bool), ImageError> {
        let (store, name) = (self.store.clone(), wanted.to_owned());
        blocking(move || Ok(find(&store, &name))).await?
    }

    /// Lists all images.
    pub async fn list(&self) -> Result<Vec<Image>, ImageError> {
        let store = self.store.clone();
        blocking(move || {
            let images = all(&store)?;
            images
                .values()
                .map(|image| describe(&store, image))
                .collect()
        })
        .await
    }

    /// Describes an image.
    pub async fn inspect(&self, image: &str) -> Result<Image, ImageError> {
        let (store, (image, _)) = (self.store.clone(), self.lookup(image).await?);
        let described = blocking(move || Ok(describe(&store, &image))).await?;
        described.map_err(failed("cannot inspect the image"))
    }

    /// Returns the paths that the image with this ID declares with `VOLUME`.
    pub async fn volumes(&self, id: String) -> Result<Vec<String>, ImageError> {
        let store = self.store.clone();
        blocking(move || {
            let config = store.blob(&id).ok_or(io::ErrorKind::NotFound)?;
            Ok(declared_volumes(&config))
        })
        .await
    }

    /// Whether the image has a regular file in or below the directory `path`.
    pub async fn has_files(&self, image: ImageRecord, path: String) -> Result<bool, ImageError> {
        let store = self.store.clone();
        blocking(move || crate::contents::has_files(&store, &image.layers, path.as_ref())).await
    }

    /// Returns the ports that the image with this config digest declares with `EXPOSE`.
    pub async fn ports(&self, id: String) -> Result<Vec<Port>, ImageError> {
        let store = self.store.clone();
        blocking(move || {
            Ok(exposed_ports(
                &store.blob(&id).ok_or(io::ErrorKind::NotFound)?,
            ))
        })
        .await
    }

    /// Returns the image's build history, newest step first.
    pub async fn history(&self, image: &str) -> Result<Vec<HistoryEntry>, ImageError> {
        let image = self.inspect(image).await?;
        let store = self.store.clone();
        blocking(move || {
            let config = raw_config(&store, &image.id)?;
            let mut layers = image.layers.iter();
            let mut steps = Vec::new();
            for step in config["history"].as_array().into_iter().flatten() {
                let text = |name: &str| step[name].as_str().unwrap_or_default().to_owned();
                let size = if step["empty_layer"] == true {
                    0
                } else {
                    layers
                        .next()
                        .map_or(Ok(0), |layer| store.layer_size(layer))?
                };
                steps.push(HistoryEntry {
                    id: "<missing>".to_owned(),
                    created: text("created"),
                    created_by: text("created_by"),
                    tags: Vec::new(),
                    size,
                    comment: text("comment"),
                });
            }
            steps.reverse();
            if let Some(newest) = steps.first_mut() {
                newest.id = image.id;
                newest.tags = image.tags;
            }
            Ok(steps)
        })
        .await
    }

    /// Tags an image as `name`, moving the tag if another image has it.
    pub async fn tag(&self, image: &str, name: &str) -> Result<(), ImageError> {
        let reference = parse_tag(name)?.whole();
        let _hold = self.hold().await;
        let (NamedImage { records, .. }, _) = self.lookup(image).await?;
        let Some(source) = records.first() else {
            let image = image.to_owned();
            return Err(ImageError::NoSuchImage { image });
        };
        // Repeating a tag keeps the digests that the name already has.
        let is_same = |it: &&ImageRecord| {
            it.reference == reference && it.manifest == source.manifest && it.index == source.index
        };
        let mut record = records.iter().find(is_same).unwrap_or(source).clone();
        // Repository digests are valid only in their repository. An untagged image passes them on,
        // because its record is removed below.
        let is_untagged = record.reference == record.config;
        if !is_untagged && repository_of(&record.reference) != repository_of(&reference) {
            record.digests.clear();
        }
        record.reference = reference;
        record.kept = true;
        record.last_tagged = Some(SystemTime::now());
        let store = self.store.clone();
        blocking(move || {
            store.put_record(&record)?;
            // The time belongs to the image, so it must outlast this tag.
            for other in &records {
                store.update_record(other, |it| it.last_tagged = record.last_tagged)?;
            }
            // Remove the untagged record, now that the image has a name.
            store.remove_record(&record.config)
        })
        .await
    }

    /// Returns whether a registry accepts these credentials or requires none.
    pub async fn login(&self, registry: &str, auth: RegistryAuth) -> Result<bool, ImageError> {
        let host = registry
            .split_once("://")
            .map_or(registry, |(_, rest)| rest);
        let host = host.split('/').next().unwrap_or_default();
        let image = match host {
            "" | "docker.io" | "index.docker.io" | "registry-1.docker.io" => "any".to_owned(),
            host => format!("{host}/any"),
        };
        let image = parse(&image)?;
        let accepted = self.puller.registries().login(&image, &auth).await;
        match accepted {
            Ok(()) => Ok(true),
            Err(RegistryError::Denied) => Ok(false),
            Err(error) => Err(ImageError::Failed {
                step: "cannot log in to the registry",
                reason: format!("{registry}: {error}"),
            }),
        }
    }
}
