//! Brings images from registries into the [`ImageStore`].
//!
//! What a registry says is believed only as far as digests prove it: a pinned
//! manifest must have that digest, every blob the digest its manifest gives,
//! every unpacked layer the one in the image's configuration. Plain HTTP only to
//! the registries named in the configuration. Layers that several pulls need
//! are downloaded once. Touches the network and the store's directories.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::path::Path;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use serde::Deserialize;
use sha2::{Digest, Sha256};
use swarm_proto::errors::chain;
use swarm_proto::image::ImageRef;
use swarm_proto::v1::{Platform, RegistryAuth};
use tokio::io::{AsyncReadExt, AsyncSeekExt, AsyncWriteExt};
use tokio::sync::{OwnedMutexGuard, Semaphore};
use tokio::time::Instant;

use super::helper::Credentials;
use super::layer;
use super::people::Teller;
use super::platform::Platforms;
use super::registry::{Blob, MANIFEST_MAX, Registries, RegistryError, Repository};
use super::store::{
    ImageRecord, ImageStore, MAX_LAYERS, at, digest_of, parse_digest, topmost_once,
};
use crate::runtime::RuntimeError;
use crate::runtime::spec::bundle::{ImageConfig, null_is_default};

/// What an image may take.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ImageLimits {
    /// Bytes of one layer as the registry sends it.
    pub layer_bytes: u64,
    /// Bytes of one layer unpacked.
    pub unpacked_bytes: u64,
    /// How long one that nothing uses is kept, while the disk has room: the next start of it
    /// needs neither its registry nor unpacking.
    pub unused_for: Duration,
    /// How long a registry may take for a small answer, or go on sending less than 16 KiB a second.
    pub patience: Duration,
}

/// Images in an index.
const MAX_PLATFORMS: usize = 1024;
/// Manifests that are looked at to find the one for this machine.
const MAX_MANIFESTS: usize = 100;
/// Layers in flight at once, over all pulls.
const PARALLEL_LAYERS: usize = 4;
/// A layer is asked for again, from where it broke off, this many times.
const ATTEMPTS: usize = 4;
/// Fewer bytes in a second than this, over [`ImageLimits::patience`], are a standstill: a registry that
/// sends for ever would keep others from pulling.
const RATE_MIN: u64 = 16 << 10;

/// A manifest or an index, with the fields that matter here.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Manifest {
    #[serde(default = "current_schema")]
    schema_version: u32,
    config: Option<Descriptor>,
    layers: Option<Vec<Descriptor>>,
    manifests: Option<Vec<Descriptor>>,
}

#[derive(Clone, Debug, Deserialize)]
struct Descriptor {
    digest: String,
    size: u64,
    platform: Option<ManifestPlatform>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
struct ManifestPlatform {
    #[serde(deserialize_with = "null_is_default")]
    architecture: String,
    #[serde(deserialize_with = "null_is_default")]
    os: String,
    #[serde(deserialize_with = "null_is_default")]
    variant: String,
}

fn current_schema() -> u32 {
    2
}

/// The manifest of one image, with its configuration.
struct Found {
    digest: String,
    bytes: Vec<u8>,
    layers: Vec<Descriptor>,
    /// Of the configuration.
    config: String,
    config_bytes: Vec<u8>,
    image: ImageConfig,
}

/// Pulls images. One per runtime.
pub(crate) struct Puller {
    store: ImageStore,
    registries: Registries,
    /// Programs that have credentials, by registry.
    helpers: BTreeMap<String, String>,
    limits: ImageLimits,
    slots: Arc<Semaphore>,
    /// Whoever holds a layer's lock may download it; the others wait and find it.
    locks: Mutex<HashMap<String, Weak<tokio::sync::Mutex<()>>>>,
}

/// One image's conversation with its registry.
struct Remote<'a> {
    /// As the user wrote it.
    image: &'a str,
    reference: &'a ImageRef,
    repository: Repository<'a>,
    /// Why there are no credentials from this node, if that is so.
    trouble: &'a str,
    /// Who is told how it goes on.
    teller: &'a Teller,
    /// What it is for.
    machine: &'a Platforms,
}

impl Puller {
    pub fn new(
        store: ImageStore,
        insecure_registries: Vec<String>,
        mirrors: Vec<String>,
        helpers: BTreeMap<String, String>,
        limits: ImageLimits,
    ) -> Result<Self, RuntimeError> {
        let registries = Registries::new(insecure_registries, mirrors, limits.patience);
        Ok(Self {
            store,
            registries: registries.map_err(|err| RuntimeError::Failed {
                step: "make registry client",
                reason: err.to_string(),
            })?,
            helpers,
            limits,
            slots: Arc::new(Semaphore::new(PARALLEL_LAYERS)),
            locks: Mutex::default(),
        })
    }

    /// The record of an image on this node, after pulling what is missing.
    pub async fn pull(
        &self,
        image: &str,
        auth: Option<&RegistryAuth>,
    ) -> Result<ImageRecord, RuntimeError> {
        self.pull_for(image, auth, Platforms::this(), &Teller::default())
            .await
    }

    /// The same for a machine that runs `machine`. If somebody is told how it goes on, an image that is here already does
    /// not stand for one that cannot be reached.
    pub async fn pull_for(
        &self,
        image: &str,
        auth: Option<&RegistryAuth>,
        machine: &Platforms,
        teller: &Teller,
    ) -> Result<ImageRecord, RuntimeError> {
        let reference = parse(image)?;
        if let Some(digest) = reference.digest()
            && let Some(record) = self.local_by_digest(&reference, digest).await?
        {
            return Ok(record);
        }
        let credentials = self.credentials(&reference, auth).await;
        let reached = self.reach(image, &reference, &credentials, machine, teller);
        let (remote, found) = reached.await;
        let (body, digest) = match found {
            Ok(found) => found,
            Err(err @ RegistryError::Unreachable(_)) if !teller.is_heard() => {
                let name = reference.whole();
                let store = self.store.clone();
                return match blocking(move || Ok(store.find(&name))).await? {
                    Some(record) if reference.digest().is_none() => {
                        tracing::warn!(image, error = %err, "registry unreachable, using the image on this node");
                        Ok(record)
                    }
                    _ => Err(remote.error(err)),
                };
            }
            Err(err) => return Err(remote.error(err)),
        };
        let (repository, tag) = (reference.repository(), reference.tag().unwrap_or(""));
        teller.say(tag, &format!("Pulling from {repository}")).await;
        let found = self.for_machine(&remote, body, &digest).await?;
        let diff_ids = found.image.rootfs.diff_ids;
        if found.layers.len() != diff_ids.len() {
            return Err(remote.fail(format!(
                "its manifest has {} layers, its configuration {}",
                found.layers.len(),
                diff_ids.len()
            )));
        }
        let needed = topmost_once(&diff_ids);
        if needed.len() > MAX_LAYERS {
            return Err(remote.fail(format!(
                "it has {} different layers, the kernel's limit is {MAX_LAYERS}",
                needed.len()
            )));
        }
        // Each once, bounded by MAX_LAYERS, and by the slots for what is heavy.
        let wanted: BTreeMap<&String, &Descriptor> = diff_ids.iter().zip(&found.layers).collect();
        let is_new = |diff_id: &&String| !self.store.has_layer(diff_id);
        // Of an image that is all there, Docker does not name the layers.
        if wanted.keys().any(is_new) {
            for (diff_id, layer) in &wanted {
                let what = match is_new(diff_id) {
                    true => "Pulling fs layer",
                    false => "Already exists",
                };
                teller.say(short(&layer.digest), what).await;
            }
        }
        let fetches: Vec<_> = wanted
            .into_iter()
            .map(|(diff_id, layer)| self.ensure_layer(&remote, layer, diff_id))
            .collect();
        futures::future::try_join_all(fetches).await?;
        let mut digests = vec![found.digest.clone()];
        if digest != found.digest {
            digests.push(digest);
        }
        let record = ImageRecord {
            reference: reference.whole(),
            digests,
            manifest: found.digest,
            config: found.config,
            layers: self
                .stack(needed)
                .await
                .map_err(|reason| remote.fail(reason))?,
            kept: false,
        };
        let (store, kept) = (self.store.clone(), record.clone());
        blocking(move || {
            store.put_blob(&kept.manifest, &found.bytes)?;
            store.put_blob(&kept.config, &found.config_bytes)?;
            store.put_record(&kept)
        })
        .await?;
        Ok(record)
    }

    /// The image as the user wrote it with the digest it has now, and its platforms.
    pub async fn resolve(
        &self,
        image: &str,
        auth: Option<&RegistryAuth>,
    ) -> Result<(String, Vec<Platform>), RuntimeError> {
        let reference = parse(image)?;
        let (machine, teller) = (Platforms::this(), Teller::default());
        let credentials = self.credentials(&reference, auth).await;
        let reached = self.reach(image, &reference, &credentials, machine, &teller);
        let (remote, found) = reached.await;
        let (body, digest) = found.map_err(|err| remote.error(err))?;
        let manifest = remote.parse(&body)?;
        let platforms = if let Some(platforms) = platforms(&manifest) {
            platforms
        } else if let Some(config) = manifest.config {
            let config: ImageConfig = serde_json::from_slice(&remote.small_blob(&config).await?)
                .map_err(|err| remote.fail(format!("damaged image configuration: {err}")))?;
            vec![Platform {
                architecture: config.architecture,
                os: config.os,
            }]
        } else {
            return Err(remote.fail("the manifest is not of an image".into()));
        };
        Ok((reference.pinned(&digest).to_string(), platforms))
    }

    async fn local_by_digest(
        &self,
        reference: &ImageRef,
        digest: &str,
    ) -> Result<Option<ImageRecord>, RuntimeError> {
        let (store, digest, whole) = (self.store.clone(), digest.to_owned(), reference.whole());
        blocking(move || {
            let Some(mut record) = store.find_digest(&digest) else {
                return Ok(None);
            };
            if record.reference != whole && store.find(&whole).is_none() {
                // From now on it also goes by this name, which garbage collection is told.
                record.reference = whole;
                store.put_record(&record)?;
            }
            Ok(Some(record))
        })
        .await
    }

    /// The ways to all registries.
    pub(crate) fn registries(&self) -> &Registries {
        &self.registries
    }

    async fn credentials(&self, image: &ImageRef, given: Option<&RegistryAuth>) -> Credentials {
        Credentials::find(&self.helpers, image.registry(), given).await
    }

    /// The first mirror that has the image, or its own registry, and its manifest there.
    async fn reach<'a>(
        &self,
        image: &'a str,
        reference: &'a ImageRef,
        credentials: &'a Credentials,
        machine: &'a Platforms,
        teller: &'a Teller,
    ) -> (Remote<'a>, Result<(Vec<u8>, String), RegistryError>) {
        let remote = |repository| Remote {
            image,
            reference,
            repository,
            trouble: &credentials.trouble,
            teller,
            machine,
        };
        for mirror in self.registries.mirrored(reference) {
            let remote = remote(mirror);
            match remote.manifest(None).await {
                Ok(found) => return (remote, Ok(found)),
                Err(error) => tracing::debug!(image, %error, "not at a mirror"),
            }
        }
        let remote = remote(
            self.registries
                .repository(reference, credentials.auth.as_ref()),
        );
        let found = remote.manifest(None).await;
        (remote, found)
    }

    /// The image for this machine, from its manifest or from an index, however deep. The best variant that the
    /// processor runs goes first; an entry that names no platform is asked for its configuration.
    async fn for_machine(
        &self,
        remote: &Remote<'_>,
        body: Vec<u8>,
        digest: &str,
    ) -> Result<Found, RuntimeError> {
        let machine = remote.machine;
        let mut manifest = remote.parse(&body)?;
        let (mut body, mut digest) = (body, digest.to_owned());
        // Still to be looked at, the best last.
        let mut waiting: Vec<Descriptor> = Vec::new();
        let mut others = BTreeSet::new();
        let mut missing = None;
        // Whether somebody has said that this one is for this machine.
        let mut known = true;
        for _ in 0..MAX_MANIFESTS {
            if let Some(entries) = manifest.manifests.take() {
                let mut fitting = Vec::new();
                for entry in entries {
                    match entry.rank(machine) {
                        Some(rank) => fitting.push((rank, entry)),
                        None => others.extend(entry.platform.map(|platform| platform.to_string())),
                    }
                }
                fitting.sort_by_key(|(rank, _)| *rank);
                waiting.extend(fitting.into_iter().rev().map(|(_, entry)| entry));
            } else {
                match remote.image(manifest, body, digest).await? {
                    Ok(found) if known || found.runs_on(machine) => return Ok(found),
                    Ok(found) => drop(others.insert(found.platform().to_string())),
                    // Signatures and the like are in indexes too.
                    Err(_) if !known => {}
                    Err(reason) => return Err(remote.fail(reason)),
                }
            }
            (manifest, body, digest) = loop {
                let Some(entry) = waiting.pop() else {
                    if let Some(err) = missing {
                        return Err(remote.error(err));
                    }
                    others.remove("unknown/unknown");
                    return Err(remote.not_for(machine, others));
                };
                if parse_digest(&entry.digest).is_none() {
                    return Err(remote.fail(format!("unsupported digest {:?}", entry.digest)));
                }
                known = entry.platform.is_some();
                match remote.manifest(Some(&entry.digest)).await {
                    Ok((body, digest)) => break (remote.parse(&body)?, body, digest),
                    // Copies of an index often leave images out.
                    Err(err @ RegistryError::Missing) => missing = Some(err),
                    Err(err) => return Err(remote.error(err)),
                }
            };
        }
        Err(remote.fail(format!(
            "more than {MAX_MANIFESTS} manifests in its index that could be for this machine"
        )))
    }

    async fn lock(&self, key: &str) -> OwnedMutexGuard<()> {
        let lock = {
            let mut locks = self.locks.lock();
            locks.retain(|_, lock| lock.strong_count() > 0);
            let found = locks.get(key).and_then(Weak::upgrade);
            found.unwrap_or_else(|| {
                let lock = Arc::new(tokio::sync::Mutex::new(()));
                locks.insert(key.to_owned(), Arc::downgrade(&lock));
                lock
            })
        };
        lock.lock_owned().await
    }

    async fn ensure_layer(
        &self,
        remote: &Remote<'_>,
        layer: &Descriptor,
        diff_id: &str,
    ) -> Result<(), RuntimeError> {
        if parse_digest(&layer.digest).is_none() || parse_digest(diff_id).is_none() {
            return Err(remote.fail(format!(
                "unsupported digest {:?} or {diff_id:?}",
                layer.digest
            )));
        }
        if layer.size > self.limits.layer_bytes {
            return Err(remote.fail(format!(
                "layer {} has {} bytes, the limit is {}",
                layer.digest, layer.size, self.limits.layer_bytes
            )));
        }
        let (teller, id) = (remote.teller, short(&layer.digest));
        let guard = self.lock(diff_id).await;
        if self.store.has_layer(diff_id) {
            return Ok(());
        }
        let _slot = self
            .slots
            .acquire()
            .await
            .expect("the semaphore is never closed");
        let part = self.store.download(&layer.digest, diff_id);
        self.download(remote, layer, &part).await?;
        teller.say(id, "Download complete").await;
        teller.count(id, "Extracting", layer.size, layer.size);
        let (store, diff_id, limit) = (
            self.store.clone(),
            diff_id.to_owned(),
            self.limits.unpacked_bytes,
        );
        let unpacked = tokio::task::spawn_blocking(move || {
            // Held to the end even if the caller goes away.
            let _guard = guard;
            let dir = store.new_layer()?;
            let result = std::fs::File::open(&part)
                .map_err(|err| at(&part, err).into())
                .and_then(|file| layer::unpack(file, &dir.join("fs"), &diff_id, limit))
                .and_then(|borrowed| Ok(store.keep_layer(&dir, &diff_id, &borrowed)?));
            // Unpacked or useless: in both cases the archive has done its work.
            let _ = std::fs::remove_file(&part);
            let _ = crate::runtime::tree::remove_tree(&dir);
            result
        })
        .await
        .expect("unpacking does not panic");
        unpacked.map_err(|err| {
            let reason = format!("layer {}: {}", layer.digest, chain(&err));
            remote.fail(truncated(reason))
        })?;
        teller.say(id, "Pull complete").await;
        Ok(())
    }

    /// Unpacks a layer from a file, unless it is here.
    ///
    /// # Errors
    /// Why it is unusable.
    pub async fn unpack(&self, file: std::fs::File, diff_id: &str) -> Result<(), String> {
        if parse_digest(diff_id).is_none() {
            return Err(format!("unsupported digest {diff_id:?}"));
        }
        let guard = self.lock(diff_id).await;
        let (store, diff_id) = (self.store.clone(), diff_id.to_owned());
        let limit = self.limits.unpacked_bytes;
        let unpacked = tokio::task::spawn_blocking(move || {
            let _guard = guard;
            if store.has_layer(&diff_id) {
                return Ok(());
            }
            let dir = store.new_layer()?;
            let result = layer::unpack(file, &dir.join("fs"), &diff_id, limit)
                .and_then(|borrowed| Ok(store.keep_layer(&dir, &diff_id, &borrowed)?));
            let _ = crate::runtime::tree::remove_tree(&dir);
            result
        });
        let unpacked = unpacked.await.expect("unpacking does not panic");
        unpacked.map_err(|err| truncated(chain(&err)))
    }

    /// What is mounted of these layers.
    ///
    /// # Errors
    /// Why they do not fit over each other.
    pub async fn stack(&self, layers: Vec<String>) -> Result<Vec<String>, String> {
        // One that is made twice would be taken away from under a container.
        let guard = self.lock("supplement").await;
        let store = self.store.clone();
        let made = tokio::task::spawn_blocking(move || {
            let _guard = guard;
            store.stack(layers)
        });
        let made = made.await.expect("file work does not panic");
        made.map_err(|err| truncated(err.to_string()))
    }

    /// Fills `part` with the layer, going on where an earlier attempt ended.
    async fn download(
        &self,
        remote: &Remote<'_>,
        layer: &Descriptor,
        part: &Path,
    ) -> Result<(), RuntimeError> {
        let failed = |err: std::io::Error| RuntimeError::Failed {
            step: "write layer",
            reason: format!("{}: {err}", part.display()),
        };
        let mut file = tokio::fs::OpenOptions::new()
            .create(true)
            .truncate(false)
            .read(true)
            .write(true)
            .open(part)
            .await
            .map_err(failed)?;
        let mut hash = Sha256::new();
        let mut have = 0;
        let mut buffer = vec![0; 128 << 10];
        loop {
            match file.read(&mut buffer).await.map_err(failed)? {
                0 => break,
                n => {
                    hash.update(&buffer[..n]);
                    have += n as u64;
                }
            }
        }
        let mut last = None;
        for _ in 0..ATTEMPTS {
            if have > layer.size {
                (have, hash) = (0, Sha256::new());
                file.set_len(0).await.map_err(failed)?;
                file.rewind().await.map_err(failed)?;
            }
            if have == layer.size {
                break;
            }
            let mut blob = match remote.repository.blob(&layer.digest, have).await {
                Ok(blob) => blob,
                Err(err @ RegistryError::Unreachable(_)) => {
                    last = Some(err);
                    continue;
                }
                Err(err) => return Err(remote.error(err)),
            };
            if !blob.resumed {
                // The registry does not know ranges: from the start.
                (have, hash) = (0, Sha256::new());
                file.set_len(0).await.map_err(failed)?;
                file.rewind().await.map_err(failed)?;
            }
            let mut pace = Pace::new(self.limits.patience);
            last = None;
            loop {
                let chunk = match pace.next(&mut blob).await {
                    Ok(Some(chunk)) => chunk,
                    Ok(None) => break,
                    Err(err) => {
                        last = Some(err);
                        break;
                    }
                };
                have += chunk.len() as u64;
                if have > layer.size {
                    break;
                }
                hash.update(&chunk);
                file.write_all(&chunk).await.map_err(failed)?;
                let id = short(&layer.digest);
                remote.teller.count(id, "Downloading", have, layer.size);
            }
            if have > layer.size {
                break;
            }
        }
        file.flush().await.map_err(failed)?;
        if have < layer.size {
            let reason = last.map_or_else(String::new, |err| format!(": {err}"));
            return Err(remote.fail(truncated(format!(
                "layer {} broke off after {have} of {} bytes{reason}",
                layer.digest, layer.size
            ))));
        }
        let found = format!("sha256:{}", hex::encode(hash.finalize()));
        if have > layer.size || found != layer.digest {
            let _ = tokio::fs::remove_file(part).await;
            return Err(remote.fail(format!(
                "the registry sent other bytes than layer {} (digest mismatch)",
                layer.digest
            )));
        }
        Ok(())
    }
}

/// The digits of a digest that people see.
pub(crate) fn short(digest: &str) -> &str {
    let hex = digest.strip_prefix("sha256:").unwrap_or(digest);
    hex.get(..12).unwrap_or(hex)
}

impl Remote<'_> {
    /// A manifest with its digest: the one that the reference names, or the one with this digest.
    async fn manifest(&self, digest: Option<&str>) -> Result<(Vec<u8>, String), RegistryError> {
        let wanted = digest.or(self.reference.digest());
        let which = wanted.or(self.reference.tag()).unwrap_or("latest");
        let body = self.repository.manifest(which).await?;
        let digest = digest_of(&body);
        if let Some(wanted) = wanted
            && wanted != digest
        {
            return Err(RegistryError::Unusable(format!(
                "digest mismatch: the manifest is {digest}, not {wanted}"
            )));
        }
        Ok((body, digest))
    }

    fn parse(&self, body: &[u8]) -> Result<Manifest, RuntimeError> {
        parse_manifest(body).map_err(|reason| self.fail(reason))
    }

    async fn small_blob(&self, blob: &Descriptor) -> Result<Vec<u8>, RuntimeError> {
        if parse_digest(&blob.digest).is_none() || blob.size > MANIFEST_MAX as u64 {
            return Err(self.fail(format!("unusable image configuration {}", blob.digest)));
        }
        let bytes = self.repository.small_blob(&blob.digest).await;
        let bytes = bytes.map_err(|err| self.error(err))?;
        if digest_of(&bytes) != blob.digest {
            return Err(self.fail(format!(
                "digest mismatch in image configuration {}",
                blob.digest
            )));
        }
        Ok(bytes)
    }

    /// The image that this manifest is of, or why it is of none.
    async fn image(
        &self,
        manifest: Manifest,
        bytes: Vec<u8>,
        digest: String,
    ) -> Result<Result<Found, String>, RuntimeError> {
        let (Some(config), Some(layers)) = (manifest.config, manifest.layers) else {
            return Ok(Err("the manifest is not of an image".to_owned()));
        };
        let config_bytes = self.small_blob(&config).await?;
        Ok(match serde_json::from_slice(&config_bytes) {
            Ok(image) => Ok(Found {
                digest,
                bytes,
                layers,
                config: config.digest,
                config_bytes,
                image,
            }),
            Err(err) => Err(format!("damaged image configuration: {err}")),
        })
    }

    fn not_for(&self, machine: &Platforms, others: BTreeSet<String>) -> RuntimeError {
        let others: Vec<String> = others.into_iter().collect();
        let others = match others.as_slice() {
            [] => String::new(),
            some => format!(", only for {}", some.join(", ")),
        };
        RuntimeError::InvalidConfig(truncated(format!(
            "image {} is not made for linux/{}{others}",
            self.image,
            machine.architecture()
        )))
    }

    fn fail(&self, reason: String) -> RuntimeError {
        RuntimeError::Pull {
            image: self.image.to_owned(),
            reason,
        }
    }

    fn error(&self, err: RegistryError) -> RuntimeError {
        let reason = match err {
            RegistryError::Missing => {
                let image = self.image.to_owned();
                return RuntimeError::NoSuchImage { image };
            }
            RegistryError::Denied if !self.trouble.is_empty() => format!(
                "{} refuses access: {}",
                self.reference.registry(),
                self.trouble
            ),
            RegistryError::Denied => format!(
                "{} refuses access: log in, or use --with-registry-auth",
                self.reference.registry()
            ),
            RegistryError::Unreachable(reason) | RegistryError::Unusable(reason) => reason,
        };
        self.fail(truncated(reason))
    }
}

impl Descriptor {
    /// How well this machine runs it; those that do not say go last.
    fn rank(&self, machine: &Platforms) -> Option<usize> {
        match &self.platform {
            Some(it) => machine.rank(&it.os, &it.architecture, &it.variant),
            None => Some(usize::MAX),
        }
    }
}

impl std::fmt::Display for ManifestPlatform {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}/{}", self.os, self.architecture)?;
        match self.variant.as_str() {
            "" => Ok(()),
            variant => write!(f, "/{variant}"),
        }
    }
}

impl Found {
    /// As its configuration says.
    fn platform(&self) -> ManifestPlatform {
        ManifestPlatform {
            architecture: self.image.architecture.clone(),
            os: self.image.os.clone(),
            variant: self.image.variant.clone().unwrap_or_default(),
        }
    }

    /// One that does not say is taken for what it is found as.
    fn runs_on(&self, machine: &Platforms) -> bool {
        let it = self.platform();
        it.architecture.is_empty()
            || machine
                .rank(&it.os, &it.architecture, &it.variant)
                .is_some()
    }
}

/// Whether a blob still comes fast enough.
struct Pace {
    patience: Duration,
    /// The end of the present stretch, and what must still come in it.
    until: Instant,
    wanted: u64,
}

impl Pace {
    fn new(patience: Duration) -> Self {
        Self {
            patience,
            until: Instant::now() + patience,
            wanted: Self::wanted(patience),
        }
    }

    fn wanted(patience: Duration) -> u64 {
        (RATE_MIN as f64 * patience.as_secs_f64()) as u64
    }

    async fn next(&mut self, blob: &mut Blob) -> Result<Option<bytes::Bytes>, RegistryError> {
        let chunk = tokio::time::timeout_at(self.until, blob.response.chunk()).await;
        let chunk = match chunk {
            Ok(Ok(chunk)) => chunk,
            Ok(Err(err)) => return Err(RegistryError::Unreachable(chain(&err))),
            Err(_) => {
                return Err(RegistryError::Unreachable(format!(
                    "less than {} bytes came within {:?}",
                    Self::wanted(self.patience),
                    self.patience
                )));
            }
        };
        let came = chunk.as_ref().map_or(0, |chunk| chunk.len() as u64);
        self.wanted = self.wanted.saturating_sub(came);
        if self.wanted == 0 {
            *self = Self::new(self.patience);
        }
        Ok(chunk)
    }
}

/// Reads a manifest or an index.
pub(crate) fn parse_manifest(body: &[u8]) -> Result<Manifest, String> {
    let manifest: Manifest =
        serde_json::from_slice(body).map_err(|err| format!("damaged manifest: {err}"))?;
    if manifest.schema_version != 2 {
        return Err(format!(
            "manifests of schema version {} are not supported: push the image again with a current builder",
            manifest.schema_version
        ));
    }
    if manifest
        .manifests
        .as_ref()
        .is_some_and(|it| it.len() > MAX_PLATFORMS)
    {
        return Err(format!("an index of more than {MAX_PLATFORMS} images"));
    }
    Ok(manifest)
}

/// The platforms of an index; `None` for the manifest of one image. An entry that does not say is for any.
pub(crate) fn platforms(manifest: &Manifest) -> Option<Vec<Platform>> {
    let mut platforms: Vec<Platform> = Vec::new();
    for entry in manifest.manifests.as_ref()? {
        let said = entry.platform.clone().unwrap_or_default();
        let platform = Platform {
            architecture: said.architecture,
            os: said.os,
        };
        // Attestations are for "unknown", and variants are one platform.
        if platform.os != "unknown" && !platforms.contains(&platform) {
            platforms.push(platform);
        }
    }
    Some(platforms)
}

/// What a registry sends ends up in task statuses; those are small.
fn truncated(mut reason: String) -> String {
    if reason.len() > 500 {
        let end = (0..=500)
            .rev()
            .find(|at| reason.is_char_boundary(*at))
            .unwrap_or(0);
        reason.truncate(end);
        reason.push('…');
    }
    reason
}

/// Parses an image reference; "nginx" is "docker.io/library/nginx:latest".
pub(crate) fn parse(image: &str) -> Result<ImageRef, RuntimeError> {
    ImageRef::parse(image)
        .map_err(|_| RuntimeError::InvalidConfig(format!("invalid image reference {image:?}")))
}

/// Runs file work on a thread of its own.
pub(crate) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> std::io::Result<T> + Send + 'static,
) -> Result<T, RuntimeError> {
    tokio::task::spawn_blocking(work)
        .await
        .expect("file work does not panic")
        .map_err(|err| RuntimeError::Failed {
            step: "use the image store",
            reason: err.to_string(),
        })
}

#[cfg(test)]
mod tests;
