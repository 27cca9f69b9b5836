//! The image service of [`OciRuntime`].

mod lookup;
mod transfer;

use std::collections::{BTreeMap, BTreeSet};
use std::{fs, io};

use serde_json::Value;
use swarm_proto::id::docker_id;
use swarm_proto::v1::RegistryAuth;
use swarm_sys::owner::Owner;

use self::lookup::{NamedImage, all, chain, describe, find, raw_config};
use super::OciRuntime;
use super::byte_stream::packed;
use super::in_use::InUse;
use crate::images::pull::{blocking, parse, short};
use crate::images::registry::RegistryError;
use crate::images::service::{
    HistoryEntry, Image, Images, ProgressStream, PruneOptions, Removed, familiar,
};
use crate::images::store::{ImageRecord, parse_digest};
use crate::shim::record;
use crate::standalone::ByteStream;
use crate::tree::remove_tree;
use crate::{ContainerState, RuntimeError};

/// A container that uses an image.
struct ImageUser {
    id: String,
    runs: bool,
}

impl OciRuntime {
    /// Finds an image by name, ID or ID prefix.
    pub(super) async fn find_image(&self, wanted: &str) -> Result<ImageRecord, RuntimeError> {
        let (store, name) = (self.store.clone(), wanted.to_owned());
        let found = tokio::task::spawn_blocking(move || find(&store, &name)).await;
        let (image, _) = found.expect("file work does not panic")?;
        let record = image.records.into_iter().next();
        record.ok_or_else(|| RuntimeError::NoSuchImage {
            image: wanted.to_owned(),
        })
    }

    /// Returns the containers that use each image, by image ID.
    fn users(&self) -> io::Result<BTreeMap<String, Vec<ImageUser>>> {
        let mut users: BTreeMap<String, Vec<ImageUser>> = BTreeMap::new();
        for entry in fs::read_dir(self.config.root.join("containers"))? {
            let dir = entry?.path();
            if let Ok(shim) = record::load(&dir) {
                let owner: Owner = shim.owner();
                let runs = matches!(self.state(&owner, &dir), ContainerState::Running { .. });
                let id = docker_id(owner.as_str());
                users
                    .entry(shim.image_config)
                    .or_default()
                    .push(ImageUser { id, runs });
            }
        }
        Ok(users)
    }

    /// Deletes unreferenced layers and configurations. Does nothing while a pull is in progress.
    async fn drop_layers(&self) -> Result<(), RuntimeError> {
        let Ok(_images) = self.images.clone().try_write_owned() else {
            return Ok(());
        };
        let (store, dir) = (self.store.clone(), self.config.root.join("containers"));
        blocking(move || {
            let used = InUse::read(&dir)?;
            let never = std::time::Duration::MAX;
            let swept = store.sweep(&BTreeSet::new(), &used.configs, &used.layers, never)?;
            swept.layers.iter().try_for_each(|layer| remove_tree(layer))
        })
        .await
    }

    /// Removes the references `names`, and deletes the image if it has no references left. Returns
    /// what was removed.
    async fn remove_references(
        &self,
        image: NamedImage,
        names: Vec<String>,
    ) -> Result<Vec<Removed>, RuntimeError> {
        let store = self.store.clone();
        let removed = blocking(move || {
            let last = names.len() == image.records.len();
            let mut removed = Vec::new();
            for name in &names {
                store.remove_record(name)?;
                if parse_digest(name).is_none() {
                    removed.push(Removed::Untagged(familiar(name).to_owned()));
                }
            }
            if last {
                let others = all(&store)?;
                let layers = |id: &str| -> Vec<String> {
                    let config = raw_config(&store, id).unwrap_or_default();
                    let layers = config["rootfs"]["diff_ids"].clone();
                    chain(&serde_json::from_value::<Vec<String>>(layers).unwrap_or_default())
                };
                let used: BTreeSet<String> = others.keys().flat_map(|id| layers(id)).collect();
                for digest in image.digests() {
                    removed.push(Removed::Untagged(digest));
                }
                removed.push(Removed::Deleted(image.id.clone()));
                let gone = layers(&image.id).into_iter().rev();
                removed.extend(gone.filter(|one| !used.contains(one)).map(Removed::Deleted));
            }
            Ok(removed)
        })
        .await?;
        self.drop_layers().await?;
        Ok(removed)
    }
}

#[async_trait::async_trait]
impl Images for OciRuntime {
    async fn list(&self) -> Result<Vec<Image>, RuntimeError> {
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

    async fn inspect(&self, image: &str) -> Result<Image, RuntimeError> {
        let (store, wanted) = (self.store.clone(), image.to_owned());
        let found = tokio::task::spawn_blocking(move || {
            let (image, _) = find(&store, &wanted)?;
            describe(&store, &image).map_err(|err| RuntimeError::Failed {
                step: "inspect image",
                reason: err.to_string(),
            })
        });
        found.await.expect("file work does not panic")
    }

    async fn volumes_of(&self, container: &Owner) -> Result<Vec<String>, RuntimeError> {
        let (store, dir) = (self.store.clone(), self.existing(container)?);
        blocking(move || {
            let shim = record::load(&dir).map_err(io::Error::other)?;
            let config = raw_config(&store, &shim.image_config)?;
            let volumes = config["config"]["Volumes"]
                .as_object()
                .into_iter()
                .flatten();
            Ok(volumes.map(|(path, _)| path.clone()).collect())
        })
        .await
    }

    async fn history(&self, image: &str) -> Result<Vec<HistoryEntry>, RuntimeError> {
        let image = self.inspect(image).await?;
        let store = self.store.clone();
        blocking(move || {
            let config = raw_config(&store, &image.id)?;
            let mut layers = image.layers.iter();
            let mut steps = Vec::new();
            for step in config["history"].as_array().into_iter().flatten() {
                let text = |name: &str| step[name].as_str().unwrap_or_default().to_owned();
                let size = match step["empty_layer"] == true {
                    true => 0,
                    false => layers
                        .next()
                        .map_or(Ok(0), |layer| store.layer_size(layer))?,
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

    async fn tag(&self, image: &str, name: &str) -> Result<(), RuntimeError> {
        let name = parse(name)?;
        if name.digest().is_some() {
            return Err(RuntimeError::InvalidConfig(
                "refusing to create a tag with a digest reference".into(),
            ));
        }
        let _images = self.images.read().await;
        let record = ImageRecord {
            reference: name.whole(),
            // The digests belong to the original repository, not to the new name.
            digests: Vec::new(),
            kept: true,
            ..self.find_image(image).await?
        };
        let store = self.store.clone();
        blocking(move || {
            store.put_record(&record)?;
            // Remove the untagged record, now that the image has a name.
            store.remove_record(&record.config)
        })
        .await
    }

    async fn remove(&self, wanted: &str, force: bool) -> Result<Vec<Removed>, RuntimeError> {
        let (store, name) = (self.store.clone(), wanted.to_owned());
        let found = tokio::task::spawn_blocking(move || find(&store, &name)).await;
        let (image, by_id) = found.expect("file work does not panic")?;
        let users = self.users().map_err(|err| RuntimeError::Failed {
            step: "list containers",
            reason: err.to_string(),
        })?;
        let users = users.get(&image.id).map(Vec::as_slice).unwrap_or_default();
        let names: Vec<String> = image
            .records
            .iter()
            .map(|one| one.reference.clone())
            .collect();
        let tags = image.tags().len();
        let (id, conflict) = (short(&image.id), |why: String| {
            Err(RuntimeError::Conflict(why))
        });
        if !by_id {
            let reference = parse(wanted)?;
            let whole = reference.whole();
            if let (false, true, Some(user)) = (force, tags <= 1, users.first()) {
                return conflict(format!(
                    "conflict: unable to remove repository reference {wanted:?} (must force) - container {} is using its referenced image {id}",
                    &user.id[..12]
                ));
            }
            return match (tags > 1, names.contains(&whole)) {
                (true, true) => self.remove_references(image, vec![whole]).await,
                // The image was named by a digest, which covers all its tags.
                (true, false) if !force => conflict(format!(
                    "conflict: unable to delete {id} (must be forced) - image is referenced in multiple repositories"
                )),
                // Removing the last tag also removes the digest references.
                _ => self.remove_references(image, names).await,
            };
        }
        if let Some(user) = users.iter().find(|user| user.runs) {
            return conflict(format!(
                "conflict: unable to delete {id} (cannot be forced) - image is being used by running container {}",
                &user.id[..12]
            ));
        }
        if tags > 1 && !force {
            return conflict(format!(
                "conflict: unable to delete {id} (must be forced) - image is referenced in multiple repositories"
            ));
        }
        if let (false, Some(user)) = (force, users.first()) {
            return conflict(format!(
                "conflict: unable to delete {id} (must be forced) - image is being used by stopped container {}",
                &user.id[..12]
            ));
        }
        self.remove_references(image, names).await
    }

    async fn prune(&self, options: &PruneOptions) -> Result<(Vec<Removed>, u64), RuntimeError> {
        let failed = |err: io::Error| RuntimeError::Failed {
            step: "prune images",
            reason: err.to_string(),
        };
        let users = self.users().map_err(failed)?;
        let store = self.store.clone();
        let images = blocking(move || {
            let images = all(&store)?.into_values();
            let described = images.map(|image| Ok((describe(&store, &image)?, image)));
            described.collect::<io::Result<Vec<_>>>()
        })
        .await?;
        let (mut removed, mut freed) = (Vec::new(), 0);
        for (image, named) in images {
            let labels = image.labels();
            let has = |wanted: &String| match wanted.split_once('=') {
                Some((key, value)) => labels.get(key).is_some_and(|known| known == value),
                None => labels.contains_key(wanted),
            };
            let made = seconds(&image.created);
            let wanted = (options.all || image.tags.is_empty())
                && options.until.is_none_or(|until| made < until)
                && options.labels.iter().all(has)
                && !options.without_labels.iter().any(has);
            if !wanted || users.contains_key(&image.id) {
                continue;
            }
            let names = named.records.iter().map(|one| one.reference.clone());
            let names = names.collect();
            removed.extend(self.remove_references(named, names).await?);
            freed += image.size;
        }
        Ok((removed, freed))
    }

    async fn fetch(
        &self,
        image: &str,
        platform: &str,
        auth: Option<RegistryAuth>,
    ) -> Result<ProgressStream, RuntimeError> {
        self.pull_image(image, platform, auth)
    }

    async fn load(&self, archive: ByteStream) -> Result<ProgressStream, RuntimeError> {
        Ok(self.load_images(archive))
    }

    async fn push(
        &self,
        image: &str,
        auth: Option<RegistryAuth>,
    ) -> Result<ProgressStream, RuntimeError> {
        self.push_image(image, auth).await
    }

    async fn import(
        &self,
        archive: ByteStream,
        config: Value,
        name: &str,
    ) -> Result<String, RuntimeError> {
        self.import_image(archive, config, name).await
    }

    async fn login(&self, registry: &str, auth: RegistryAuth) -> Result<bool, RuntimeError> {
        let host = registry
            .split_once("://")
            .map_or(registry, |(_, rest)| rest);
        let host = host.split('/').next().unwrap_or_default();
        let image = match host {
            "" | "docker.io" | "index.docker.io" | "registry-1.docker.io" => "any".to_owned(),
            host => format!("{host}/any"),
        };
        let image = parse(&image)?;
        let taken = self
            .puller
            .registries()
            .repository(&image, Some(&auth))
            .login()
            .await;
        match taken {
            Ok(()) => Ok(true),
            Err(RegistryError::Denied) => Ok(false),
            Err(error) => Err(RuntimeError::Failed {
                step: "log in",
                reason: format!("{registry}: {error}"),
            }),
        }
    }

    async fn save(&self, images: &[String]) -> Result<ByteStream, RuntimeError> {
        let mut wanted = Vec::new();
        for name in images {
            let (store, name) = (self.store.clone(), name.clone());
            let found = tokio::task::spawn_blocking(move || {
                let (image, by_id) = find(&store, &name)?;
                let tags = match by_id {
                    true => Vec::new(),
                    false => vec![familiar(&parse(&name)?.whole()).to_owned()],
                };
                Ok::<_, RuntimeError>((image.records[0].clone(), tags))
            });
            wanted.push(found.await.expect("file work does not panic")?);
        }
        let store = self.store.clone();
        let images = self.images.clone().read_owned().await;
        Ok(packed(move |packer| {
            let _images = images;
            crate::images::save::save(&store, &wanted, packer)
        }))
    }
}

/// Parses an RFC 3339 time into seconds since the Unix epoch. Returns 0 if it is invalid.
fn seconds(time: &str) -> i64 {
    time.parse::<prost_types::Timestamp>()
        .map_or(0, |time| time.seconds)
}
