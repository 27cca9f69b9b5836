//! Removes images: on request, by pruning, and by garbage collection.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::time::Duration;

use swarm_space::Capacity;
use swarm_sys::tree::remove_tree;

use super::ImageService;
use super::lookup::{NamedImage, all, chain, describe, raw_config};
use crate::error::{ImageError, blocking};
use crate::model::{ImageUsers, PruneOptions, Removed};
use crate::reference::{familiar, parse, short};
use crate::store::{ImageRecord, ImageStore};
use crate::timing::GC_RETRY;

/// The free share of the disk's bytes or inodes, in percent, below which unused images are deleted
/// immediately.
const FREE_PERCENT_MIN: u8 = 15;

impl ImageService {
    /// Removes a tag or a digest, and deletes the image if that was its last name. Fails if `users`
    /// lists a container that uses the image. `force` also allows removing an image by ID when it
    /// has several tags, and removing an image that only stopped containers use.
    pub async fn remove(
        &self,
        wanted: &str,
        force: bool,
        users: &ImageUsers,
    ) -> Result<Vec<Removed>, ImageError> {
        let (image, by_id) = self.lookup(wanted).await?;
        let users = users.get(&image.id).map(Vec::as_slice).unwrap_or_default();
        let (id, conflict) = (short(&image.id), |why: String| {
            Err(ImageError::Conflict(why))
        });
        if !by_id {
            let Some(rest) = image.without(&parse(wanted)?) else {
                let image = wanted.to_owned();
                return Err(ImageError::NoSuchImage { image });
            };
            if let (false, true, Some(user)) = (force, image.has_single_reference(), users.first())
            {
                return conflict(format!(
                    "conflict: unable to remove repository reference {wanted:?} (must force) - container {} is using its referenced image {id}",
                    &user.id[..12]
                ));
            }
            return self.reduce(image, rest).await;
        }
        if let Some(user) = users.iter().find(|user| user.running) {
            return conflict(format!(
                "conflict: unable to delete {id} (cannot be forced) - image is being used by running container {}",
                &user.id[..12]
            ));
        }
        if image.tags().len() > 1 && !force {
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
        self.reduce(image, Vec::new()).await
    }

    /// Removes the images that match `options` and that no container uses. Returns the removed tags
    /// and IDs, and the bytes freed.
    pub async fn prune(
        &self,
        options: &PruneOptions,
        users: &ImageUsers,
    ) -> Result<(Vec<Removed>, u64), ImageError> {
        let (store, in_use, options) = (self.store.clone(), self.in_use.clone(), options.clone());
        let used: BTreeSet<String> = users.keys().cloned().collect();
        let (selected, freed) = blocking(move || {
            let (mut selected, mut remaining) = (Vec::new(), Vec::new());
            let reserved = store.reserved()?;
            for image in all(&store)?.into_values() {
                let is_needed = used.contains(&image.id)
                    || image
                        .records
                        .iter()
                        .any(|it| reserved.contains(&it.reference));
                if !is_needed && options.selects(&describe(&store, &image)?) {
                    selected.push(image)
                } else {
                    remaining.push(image)
                }
            }
            if selected.is_empty() {
                return Ok((selected, 0));
            }
            let mut needed = in_use()?.layers;
            needed.extend(remaining.iter().flat_map(NamedImage::layers).cloned());
            let layers = exclusive_size(&store, &selected, &needed)?;
            let mut blobs = content_sizes(&store, &selected)?;
            let shared = content_sizes(&store, &remaining)?;
            blobs.retain(|digest, _| !shared.contains_key(digest));
            Ok((selected, layers + blobs.values().sum::<u64>()))
        })
        .await?;
        let mut removed = Vec::new();
        for image in selected {
            removed.extend(self.reduce(image, Vec::new()).await?);
        }
        Ok((removed, freed))
    }

    /// Deletes unfinished downloads and expired images. An image expires after it has been unused
    /// for the retention period, or at once if the disk is nearly full or a pull did not fit. Images
    /// used by a container or listed in `keep` never expire.
    /// Returns the time until the next unused image expires.
    pub async fn collect_garbage(&self, keep: &[String]) -> Result<Option<Duration>, ImageError> {
        let mut references = BTreeSet::new();
        for image in keep {
            references.insert(parse(image)?.whole());
        }
        // Do not wait for the write lock: a queued writer blocks all new readers, and a
        // `docker save` client may hold a read lock for hours.
        let Ok(lock) = self.lock.try_write() else {
            return Ok(Some(GC_RETRY));
        };
        let (store, in_use) = (self.store.clone(), self.in_use.clone());
        let (retention, lacked_room) = (self.limits.unused_for, self.puller.take_lacked_room());
        let swept = blocking(move || {
            let mut used_now = in_use()?;
            let disk = Capacity::at(&store.layers_dir())?;
            let unused_for = if lacked_room || disk.has_less_free_than(FREE_PERCENT_MIN) {
                Duration::ZERO
            } else {
                used_now.configs.append(&mut used_now.in_history);
                retention
            };
            store.sweep(&references, &used_now.configs, &used_now.layers, unused_for)
        })
        .await?;
        // Release the store lock first, because deleting a layer with 100,000 files is slow.
        drop(lock);
        let doomed = swept.layers.clone();
        blocking(move || doomed.iter().try_for_each(|layer| remove_tree(layer))).await?;
        tracing::debug!(?swept, "image garbage collection finished");
        Ok(swept.next)
    }

    /// Deletes unreferenced layers and blobs. Does nothing while a transfer is in progress.
    async fn drop_layers(&self) -> Result<(), ImageError> {
        let Ok(_lock) = self.lock.clone().try_write_owned() else {
            return Ok(());
        };
        let (store, in_use) = (self.store.clone(), self.in_use.clone());
        blocking(move || {
            let used = in_use()?;
            let never = Duration::MAX;
            let swept = store.sweep(&BTreeSet::new(), &used.configs, &used.layers, never)?;
            swept.layers.iter().try_for_each(|layer| remove_tree(layer))
        })
        .await
    }

    /// Leaves the image with the records `rest`, and deletes it if there are none. Returns what was
    /// removed.
    async fn reduce(
        &self,
        image: NamedImage,
        rest: Vec<ImageRecord>,
    ) -> Result<Vec<Removed>, ImageError> {
        let store = self.store.clone();
        let reserved = blocking(move || store.reserved()).await?;
        let mut changed = image.records.iter().filter(|it| !rest.contains(it));
        if let Some(record) = changed.find(|it| reserved.contains(&it.reference)) {
            return Err(ImageError::Conflict(format!(
                "conflict: unable to delete {} (cannot be forced) - this node keeps it for the cluster; use `swarm image rm`",
                familiar(&record.reference)
            )));
        }
        let store = self.store.clone();
        let removed = blocking(move || {
            for record in &image.records {
                match rest.iter().find(|it| it.reference == record.reference) {
                    Some(changed) => store.update_record(record, |it| it.clone_from(changed))?,
                    None => store.remove_record(&record.reference)?,
                }
            }
            let after = NamedImage {
                id: image.id.clone(),
                records: rest,
            };
            let names = |image: &NamedImage| [image.tags(), image.digests()].concat();
            let left = names(&after);
            let gone = names(&image).into_iter().filter(|it| !left.contains(it));
            let mut removed: Vec<Removed> = gone.map(Removed::Untagged).collect();
            if after.records.is_empty() {
                let others = all(&store)?;
                let layers = |id: &str| -> Vec<String> {
                    let config = raw_config(&store, id).unwrap_or_default();
                    let layers = config["rootfs"]["diff_ids"].clone();
                    chain(&serde_json::from_value::<Vec<String>>(layers).unwrap_or_default())
                };
                let used: BTreeSet<String> = others.keys().flat_map(|id| layers(id)).collect();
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

/// Returns the total size in bytes of the layers of `images`, excluding the layers listed in
/// `needed`. A layer that several images share counts once.
fn exclusive_size(
    store: &ImageStore,
    images: &[NamedImage],
    needed: &BTreeSet<String>,
) -> io::Result<u64> {
    let layers: BTreeSet<&String> = images.iter().flat_map(NamedImage::layers).collect();
    let exclusive = layers.into_iter().filter(|layer| !needed.contains(*layer));
    exclusive.map(|layer| store.layer_size(layer)).sum()
}

/// Returns the size in bytes of each blob that is kept for `images`, by digest.
fn content_sizes(store: &ImageStore, images: &[NamedImage]) -> io::Result<BTreeMap<String, u64>> {
    let mut sizes = BTreeMap::new();
    for record in images.iter().flat_map(|image| &image.records) {
        sizes.extend(store.content_sizes(record)?);
    }
    Ok(sizes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::digest::digest_of;
    use crate::implicit::ImplicitEntries;
    use crate::model::ImagesInUse;
    use crate::settings::ImageSettings;

    fn layer_id(size: usize) -> String {
        digest_of(&size.to_le_bytes())
    }

    /// Stores an image whose layers have these sizes. Layers of the same size are identical.
    fn add_image(store: &ImageStore, name: &str, sizes: &[usize]) {
        for &size in sizes {
            let new = store.new_layer().unwrap();
            std::fs::write(new.dir.join("fs/file"), vec![0; size]).unwrap();
            store
                .commit_layer(&new, &layer_id(size), &ImplicitEntries::default())
                .unwrap();
        }
        let config = serde_json::json!({ "config": { "Labels": { name: "" } } }).to_string();
        let record = ImageRecord {
            reference: format!("docker.io/library/{name}:latest"),
            config: digest_of(config.as_bytes()),
            layers: sizes.iter().copied().map(layer_id).collect(),
            ..ImageRecord::default()
        };
        store.put_blob(&record.config, config.as_bytes()).unwrap();
        store.put_record(&record).unwrap();
    }

    #[tokio::test]
    async fn prune_counts_only_the_layers_that_it_deletes() {
        let dir = tempfile::tempdir().unwrap();
        let in_use = || {
            Ok(ImagesInUse {
                layers: [layer_id(50_000)].into(),
                ..ImagesInUse::default()
            })
        };
        let images = ImageService::open(dir.path(), ImageSettings::default(), in_use).unwrap();
        add_image(images.store(), "one", &[4000, 300, 1]);
        add_image(images.store(), "two", &[4000, 300, 20, 50_000]);
        add_image(images.store(), "kept", &[4000]);
        let options = PruneOptions {
            all: true,
            without_labels: vec!["kept".into()],
            ..PruneOptions::default()
        };
        let (_, freed) = images.prune(&options, &ImageUsers::new()).await.unwrap();
        assert_eq!(freed, 321);
        for (size, exists) in [
            (1, false),
            (20, false),
            (300, false),
            (4000, true),
            (50_000, true),
        ] {
            assert_eq!(images.store().has_layer(&layer_id(size)), exists, "{size}");
        }
    }
}
