//! The images of this node, as people see and change them.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::path::PathBuf;

use serde_json::Value;
use swarm_proto::id::docker_id;
use swarm_proto::image::ImageRef;
use swarm_proto::v1::RegistryAuth;
use tokio::sync::mpsc;

use super::OciRuntime;
use super::in_use::InUse;
use super::personal::{Source, feed};
use crate::owner::Owner;
use crate::runtime::images::load::{Files, Found, keep_layer};
use crate::runtime::images::people::{
    HistoryEntry, Image, Images, Progress, ProgressStream, PruneOptions, Removed, Teller, familiar,
};
use crate::runtime::images::platform::Platforms;
use crate::runtime::images::pull::{Puller, blocking, parse, short};
use crate::runtime::images::push::push;
use crate::runtime::images::registry::RegistryError;
use crate::runtime::images::store::{
    ImageRecord, ImageStore, digest_of, parse_digest, topmost_once,
};
use crate::runtime::personal::ByteStream;
use crate::runtime::shim::record;
use crate::runtime::spec::bundle::ImageConfig;
use crate::runtime::tree::remove_tree;
use crate::runtime::{ContainerState, RuntimeError};

/// Lines about a pull on their way.
const QUEUE: usize = 64;

/// One image with all its names.
#[derive(Clone, Debug)]
struct Named {
    /// Digest of its configuration.
    id: String,
    records: Vec<ImageRecord>,
}

/// A container that uses an image.
struct User {
    id: String,
    runs: bool,
}

impl Named {
    /// "nginx:latest"
    fn tags(&self) -> Vec<String> {
        let names = self.records.iter().map(|record| record.reference.as_str());
        let tags = names.filter(|name| !name.contains('@') && parse_digest(name).is_none());
        tags.map(|name| familiar(name).to_owned()).collect()
    }

    /// "nginx@sha256:…"
    fn digests(&self) -> Vec<String> {
        let found = self.records.iter().filter_map(|record| {
            let (name, digest) = match record.reference.split_once('@') {
                None if parse_digest(&record.reference).is_some() => return None,
                Some((name, digest)) => (name, digest),
                None => (record.reference.as_str(), record.digests.last()?.as_str()),
            };
            let name = familiar(name);
            // Without the tag, which comes after the last slash.
            let end = name.rfind('/').map_or(0, |slash| slash + 1);
            let end = name[end..]
                .find(':')
                .map_or(name.len(), |colon| end + colon);
            Some(format!("{}@{digest}", &name[..end]))
        });
        found.collect::<BTreeSet<String>>().into_iter().collect()
    }
}

/// All images that are whole, by ID.
fn all(store: &ImageStore) -> io::Result<BTreeMap<String, Named>> {
    let mut images: BTreeMap<String, Named> = BTreeMap::new();
    for record in store.records()?.into_values() {
        if store.is_complete(&record) {
            let id = record.config.clone();
            let image = images.entry(id.clone()).or_insert(Named {
                id,
                records: Vec::new(),
            });
            image.records.push(record);
        }
    }
    Ok(images)
}

/// What a name, an ID or its first digits mean. Also whether it was an ID.
fn find(store: &ImageStore, wanted: &str) -> Result<(Named, bool), RuntimeError> {
    let failed = |err: io::Error| RuntimeError::Failed {
        step: "find image",
        reason: err.to_string(),
    };
    let images = all(store).map_err(failed)?;
    if let Ok(name) = ImageRef::parse(wanted) {
        let whole = name.whole();
        let named = |image: &&Named| {
            image.records.iter().any(|record| {
                let pinned = name
                    .digest()
                    .is_some_and(|digest| record.digests.iter().any(|known| known == digest));
                record.reference == whole || pinned
            })
        };
        if let Some(image) = images.values().find(named) {
            return Ok((image.clone(), false));
        }
    }
    let digits = wanted.strip_prefix("sha256:").unwrap_or(wanted);
    let is_hex = !digits.is_empty() && digits.bytes().all(|byte| byte.is_ascii_hexdigit());
    let mut found = images
        .values()
        .filter(|image| image.id[7..].starts_with(digits));
    match (is_hex.then(|| found.next()).flatten(), found.next()) {
        (Some(image), None) => Ok((image.clone(), true)),
        (Some(_), Some(_)) => Err(RuntimeError::InvalidConfig(format!(
            "ambiguous image ID {wanted:?}: more digits are needed"
        ))),
        _ => Err(RuntimeError::NoSuchImage {
            image: wanted.to_owned(),
        }),
    }
}

fn describe(store: &ImageStore, image: &Named) -> io::Result<Image> {
    let config = raw_config(store, &image.id)?;
    let text = |name: &str| config[name].as_str().unwrap_or_default().to_owned();
    let mut size = 0;
    for layer in image
        .records
        .first()
        .into_iter()
        .flat_map(|one| &one.layers)
    {
        size += store.layer_size(layer)?;
    }
    let layers = config["rootfs"]["diff_ids"].clone();
    Ok(Image {
        id: image.id.clone(),
        tags: image.tags(),
        digests: image.digests(),
        created: text("created"),
        size,
        architecture: text("architecture"),
        variant: text("variant"),
        os: text("os"),
        author: text("author"),
        comment: text("comment"),
        layers: serde_json::from_value(layers).unwrap_or_default(),
        config: config["config"].clone(),
    })
}

fn raw_config(store: &ImageStore, id: &str) -> io::Result<Value> {
    let bytes = store.blob(id).ok_or(io::ErrorKind::NotFound)?;
    serde_json::from_slice(&bytes).map_err(io::Error::other)
}

/// The names by which Docker knows layers on top of each other, lowest first.
fn chain(layers: &[String]) -> Vec<String> {
    let mut chain: Vec<String> = Vec::new();
    for layer in layers {
        chain.push(match chain.last() {
            None => layer.clone(),
            Some(below) => digest_of(format!("{below} {layer}").as_bytes()),
        });
    }
    chain
}

impl OciRuntime {
    /// What an image name or ID means here.
    pub(super) async fn find_image(&self, wanted: &str) -> Result<ImageRecord, RuntimeError> {
        let (store, name) = (self.store.clone(), wanted.to_owned());
        let found = tokio::task::spawn_blocking(move || find(&store, &name)).await;
        let (image, _) = found.expect("file work does not panic")?;
        let record = image.records.into_iter().next();
        record.ok_or_else(|| RuntimeError::NoSuchImage {
            image: wanted.to_owned(),
        })
    }

    /// The containers of each image, by its ID.
    fn users(&self) -> io::Result<BTreeMap<String, Vec<User>>> {
        let mut users: BTreeMap<String, Vec<User>> = BTreeMap::new();
        for entry in fs::read_dir(self.config.root.join("containers"))? {
            let dir = entry?.path();
            if let Ok(shim) = record::load(&dir) {
                let owner: Owner = shim.owner();
                let runs = matches!(self.state(&owner, &dir), ContainerState::Running { .. });
                let id = docker_id(owner.as_str());
                users
                    .entry(shim.image_config)
                    .or_default()
                    .push(User { id, runs });
            }
        }
        Ok(users)
    }

    /// Removes layers and configurations that nothing needs any more. While something is pulled that is left for later.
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

    /// Takes names away, and tells what has become of the image.
    async fn forget(&self, image: Named, names: Vec<String>) -> Result<Vec<Removed>, RuntimeError> {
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
            // It came from elsewhere.
            digests: Vec::new(),
            kept: true,
            ..self.find_image(image).await?
        };
        let store = self.store.clone();
        blocking(move || {
            store.put_record(&record)?;
            // It has a name now.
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
                (true, true) => self.forget(image, vec![whole]).await,
                // By a digest, which stands for all of its tags.
                (true, false) if !force => conflict(format!(
                    "conflict: unable to delete {id} (must be forced) - image is referenced in multiple repositories"
                )),
                // With the last tag goes what it was pinned to.
                _ => self.forget(image, names).await,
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
        self.forget(image, names).await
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
            removed.extend(self.forget(named, names).await?);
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
        let reference = parse(image)?;
        let other = match platform {
            "" => None,
            platform => Some(Platforms::only(platform).map_err(RuntimeError::InvalidConfig)?),
        };
        let (sender, receiver) = mpsc::channel(QUEUE);
        let (images, puller, store) =
            (self.images.clone(), self.puller.clone(), self.store.clone());
        let image = image.to_owned();
        // Ends when the client goes.
        tokio::spawn(async move {
            let teller = Teller(Some(sender.clone()));
            let pull = async {
                let _images = images.read().await;
                let (known, name) = (store.clone(), reference.whole());
                let before = blocking(move || Ok(known.find(&name))).await?;
                let machine = other.as_ref().unwrap_or(Platforms::this());
                let mut record = puller
                    .pull_for(&image, auth.as_ref(), machine, &teller)
                    .await?;
                let is_new = before.is_none_or(|before| before.config != record.config);
                record.reference = reference.whole();
                record.kept = true;
                let digest = record.digests.last().cloned().unwrap_or_default();
                blocking(move || store.put_record(&record)).await?;
                let whole = reference.whole();
                teller.say("", &format!("Digest: {digest}")).await;
                let status = match is_new {
                    true => "Downloaded newer image for",
                    false => "Image is up to date for",
                };
                teller
                    .say("", &format!("Status: {status} {}", familiar(&whole)))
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

    async fn load(&self, archive: ByteStream) -> Result<ProgressStream, RuntimeError> {
        let (sender, receiver) = mpsc::channel(QUEUE);
        let (images, puller, store) =
            (self.images.clone(), self.puller.clone(), self.store.clone());
        let max_bytes = self.config.images.unpacked_bytes;
        tokio::spawn(async move {
            let _images = images.read().await;
            let teller = Teller(Some(sender.clone()));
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
                    load_one(&puller, &store, &files, found, &teller).await?;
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
        Ok(Box::pin(tokio_stream::wrappers::ReceiverStream::new(
            receiver,
        )))
    }

    async fn push(
        &self,
        image: &str,
        auth: Option<RegistryAuth>,
    ) -> Result<ProgressStream, RuntimeError> {
        let reference = parse(image)?;
        let archive = self.save(&[image.to_owned()]).await?;
        let (sender, receiver) = mpsc::channel(QUEUE);
        let (store, puller) = (self.store.clone(), self.puller.clone());
        // Ends when the client goes.
        tokio::spawn(async move {
            let teller = Teller(Some(sender.clone()));
            let name = reference.whole();
            let name = name
                .rsplit_once(':')
                .map_or(name.as_str(), |(name, _)| name);
            let tag = reference.tag().unwrap_or("latest");
            let dir = store.temporary();
            let pushing = async {
                let refers = format!("The push refers to repository [{name}]");
                teller.say("", &refers).await;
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
                let (digest, size) = push(&repository, &files, tag, &teller).await?;
                let done = format!("{tag}: digest: {digest} size: {size}");
                teller.say("", &done).await;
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

    async fn import(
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
        // It cleans up after itself, also if the client has gone.
        let importing = tokio::spawn(async move {
            let (layer, place) = (dir.join("layer"), dir.join("config"));
            let (feeder, source) = Source::new();
            let (scratch, to) = (dir.clone(), layer.clone());
            let keep = tokio::task::spawn_blocking(move || {
                fs::create_dir(&scratch)?;
                keep_layer(source, &to, max_bytes)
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
                let found = Found {
                    config: two,
                    layers: vec![one],
                    names,
                };
                let _images = images.read().await;
                load_one(&puller, &store, &files, found, &Teller::default()).await?;
                Ok::<_, String>(digest_of(config.as_bytes()))
            };
            let made = made.await;
            let _ = tokio::task::spawn_blocking(move || remove_tree(&dir)).await;
            made
        });
        let made = importing.await.expect("an import does not panic");
        made.map_err(|reason| RuntimeError::InvalidConfig(format!("invalid archive: {reason}")))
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
        Ok(super::personal::packed(move |packer| {
            let _images = images;
            crate::runtime::images::save::save(&store, &wanted, packer)
        }))
    }
}

/// Seconds since 1970 of a time as images have it; 0 if it is none.
fn seconds(time: &str) -> i64 {
    time.parse::<prost_types::Timestamp>()
        .map_or(0, |time| time.seconds)
}

async fn load_one(
    puller: &Puller,
    store: &ImageStore,
    files: &Files,
    found: Found,
    teller: &Teller,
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
        teller.count(short(diff_id), "Loading layer", 0, size);
        puller.unpack(file, diff_id).await?;
        teller.count(short(diff_id), "Loading layer", size, size);
    }
    let id = digest_of(&bytes);
    let mut record = ImageRecord {
        reference: id.clone(),
        config: id.clone(),
        layers: puller.stack(topmost_once(&diff_ids)).await?,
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
    let kept = blocking(move || {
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
    kept.await.map_err(|err| err.to_string())?;
    if names.is_empty() {
        teller
            .tell(Progress::Text(format!("Loaded image ID: {id}\n")))
            .await;
    }
    for name in names {
        let text = format!("Loaded image: {}\n", familiar(&name));
        teller.tell(Progress::Text(text)).await;
    }
    Ok(())
}

#[cfg(test)]
mod tests;
