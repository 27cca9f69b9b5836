//! Pulls images from registries into the [`ImageStore`].
//!
//! Everything from a registry is verified by digest: a pinned manifest against the reference, each
//! blob against the manifest, and each unpacked layer against the image configuration. Concurrent
//! pulls fetch a shared manifest or layer only once. This module accesses the network and the image
//! store.

mod arrivals;
mod attestations;
mod documents;
mod download;
mod flights;
mod layers;
mod local;
pub(crate) mod manifest;
mod part;
mod peers;
mod remote;
mod resolve;
mod select;
mod space;
mod task;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Instant;

use parking_lot::Mutex;
use swarm_proto::image::ImageRef;
use swarm_proto::v1::RegistryAuth;
use swarm_space::Shortfalls;
use swarm_sys::locks::Locks;
use tokio::sync::Semaphore;

use self::arrivals::Arrivals;
use self::documents::RecentDocuments;
use self::flights::Flights;
pub(crate) use self::layers::UnpackError;
use self::local::{LocalImages, Reusable};
use self::peers::Peers;
pub use self::peers::{BlobError, BlobSource, BlobStream};
use self::remote::{Pull, Remote};
pub use self::resolve::ResolvedImage;
pub use self::task::PullRules;
use self::task::SharedPull;
use crate::access::{ImageAccess, Verdict};
use crate::credential_helper::Credentials;
use crate::digest::digest_of;
use crate::error::{ImageError, blocking};
use crate::platform::Platforms;
use crate::progress::ProgressSender;
use crate::reference::parse;
use crate::registry::{Patience, Registries, RegistryError, Repository};
use crate::settings::{ImageLimits, ImageSettings};
use crate::store::{ImageRecord, ImageStore};

/// Maximum number of layers downloaded and unpacked at once, across all pulls.
const PARALLEL_LAYERS: usize = 4;

/// The image downloader. Each image service has one.
pub(crate) struct Puller {
    store: ImageStore,
    registries: Registries,
    /// Credential helpers, by registry.
    helpers: BTreeMap<String, String>,
    limits: ImageLimits,
    slots: Arc<Semaphore>,
    /// One mutex per layer or document. The pull that locks it fetches the content, and the pulls
    /// that wait for it then find it on the node.
    locks: Locks,
    documents: RecentDocuments,
    /// The images that did not fit on the disk, by ID.
    shortfalls: Shortfalls,
    /// When an image last did not fit, unless a garbage collection has followed.
    lacked_room: Mutex<Option<Instant>>,
    /// The pulls for tasks that are in progress.
    pulls: Flights<SharedPull, Result<ImageRecord, Failure>>,
    /// The layers that are being downloaded.
    pub arrivals: Arrivals,
}

/// A failed pull.
#[derive(Clone)]
struct Failure {
    error: ImageError,
    verdict: Verdict,
}

impl Puller {
    pub fn new(store: ImageStore, settings: ImageSettings) -> Self {
        Self {
            store,
            registries: Registries::new(&settings),
            helpers: settings.credential_helpers,
            limits: settings.limits,
            slots: Arc::new(Semaphore::new(PARALLEL_LAYERS)),
            locks: Locks::default(),
            documents: RecentDocuments::default(),
            shortfalls: Shortfalls::default(),
            lacked_room: Mutex::default(),
            pulls: Flights::default(),
            arrivals: Arrivals::default(),
        }
    }

    /// Pulls the image for a user's `pull` command, for the best matching platform in `machine`.
    /// Never falls back to a local image.
    pub async fn pull_for(
        &self,
        image: &str,
        auth: Option<&RegistryAuth>,
        machine: &Platforms,
        progress: &ProgressSender,
    ) -> Result<ImageRecord, ImageError> {
        let reference = parse(image)?;
        if reference.digest().is_some()
            && let Some(record) = &self.local_image(&reference).await?
            && self.store.has_content(record)
            && self
                .store
                .config(record)
                .is_ok_and(|it| it.runs_on(machine))
        {
            return self.adopt(&reference, record).await;
        }
        let pull = Pull {
            image,
            reference: &reference,
            credentials: &self.credentials(&reference, auth).await,
            progress,
            machine,
            patience: Patience::Full,
            peers: &Peers::default(),
            reusable: &Reusable::All,
        };
        self.pull(pull).await.map_err(|failure| failure.error)
    }

    /// Stores an image that has no registry, with all its blobs. `image` must have a digest. With
    /// `only_from`, reuses only the content of the images that have these references.
    pub async fn receive(
        &self,
        image: &str,
        source: Option<Arc<dyn BlobSource>>,
        only_from: Option<&BTreeSet<String>>,
    ) -> Result<ImageRecord, ImageError> {
        let reference = parse(image)?;
        let pull = Pull {
            image,
            reference: &reference,
            credentials: &Credentials::default(),
            progress: &ProgressSender::default(),
            machine: Platforms::this(),
            patience: Patience::Full,
            peers: &Peers::new(source, true),
            reusable: &match only_from {
                Some(names) => {
                    let records = self.local_images(&reference).await?.named(names);
                    Reusable::of(&self.store, records).await?
                }
                None => Reusable::All,
            },
        };
        self.pull(pull).await.map_err(|failure| failure.error)
    }

    /// Returns a reference for each tag of the repository `name`.
    pub async fn all_tags(
        &self,
        name: &str,
        auth: Option<&RegistryAuth>,
    ) -> Result<Vec<String>, ImageError> {
        let reference = parse(name)?;
        let pull = Pull {
            image: name,
            reference: &reference,
            credentials: &self.credentials(&reference, auth).await,
            progress: &ProgressSender::default(),
            machine: Platforms::this(),
            patience: Patience::Full,
            peers: &Peers::default(),
            reusable: &Reusable::All,
        };
        let named = |tags: Vec<String>| tags.iter().filter_map(|it| with_tag(name, it)).collect();
        for mirror in self.registries.mirrored(&reference, pull.patience) {
            if let Ok(tags) = mirror.tags().await {
                return Ok(named(tags));
            }
        }
        let auth = pull.credentials.auth.as_ref();
        let own = self.registries.repository(&reference, auth, pull.patience);
        let remote = Remote::new(self, pull, own);
        let tags = remote.repository.tags().await;
        tags.map(named).map_err(|err| remote.error(err))
    }

    /// Returns the shared registry client.
    pub(crate) fn registries(&self) -> &Registries {
        &self.registries
    }

    async fn credentials(&self, image: &ImageRef, given: Option<&RegistryAuth>) -> Credentials {
        Credentials::find(&self.helpers, image.registry(), given).await
    }

    async fn local_image(&self, reference: &ImageRef) -> Result<Option<ImageRecord>, ImageError> {
        let (store, reference) = (self.store.clone(), reference.clone());
        blocking(move || local::find(&store, &reference)).await
    }

    async fn local_images(&self, reference: &ImageRef) -> Result<LocalImages, ImageError> {
        let (store, reference) = (self.store.clone(), reference.clone());
        blocking(move || LocalImages::read(&store, &reference)).await
    }

    /// Fetches the parts of the image that the node lacks, and stores its record.
    async fn pull(&self, pull: Pull<'_>) -> Result<ImageRecord, Failure> {
        let store = |remote, body, digest| self.store_image(remote, body, digest);
        self.at_any_endpoint(pull, store).await
    }

    /// Calls `work` with the reference's manifest and digest at each mirror and then at the image's
    /// own registry, until it succeeds.
    async fn at_any_endpoint<'a, T, F>(
        &'a self,
        pull: Pull<'a>,
        work: impl Fn(Remote<'a>, Vec<u8>, String) -> F,
    ) -> Result<T, Failure>
    where
        F: Future<Output = Result<T, ImageError>>,
    {
        let work = &work;
        let attempt = |repository: Repository<'a>| async move {
            let mut remote = Remote::new(self, pull, repository);
            let (body, digest) = remote.root().await.map_err(|error| Failure {
                verdict: verdict_of(&error),
                error: remote.error(error),
            })?;
            remote.repository.has_responded();
            let verdict = Verdict::Granted;
            work(remote, body, digest)
                .await
                .map_err(|error| Failure { error, verdict })
        };
        let mut mirror_error = None;
        let mirrors = self.registries.mirrored(pull.reference, pull.patience);
        for repository in mirrors.into_iter().filter(|_| !pull.peers.are_only_source) {
            let mirror = repository.mirror().unwrap_or_default();
            let mirror = swarm_text::secrets::mask_address(mirror).into_owned();
            match attempt(repository).await {
                Ok(done) => return Ok(done),
                Err(Failure { error, verdict }) => {
                    // The next endpoint cannot help with a wrong platform or a full disk.
                    if let ImageError::Invalid(_)
                    | ImageError::NoSpace(_)
                    | ImageError::Failed { .. } = error
                    {
                        return Err(Failure { error, verdict });
                    }
                    tracing::info!(mirror, %error, "a mirror failed; trying the next endpoint");
                    if let ImageError::Pull { reason, .. } = error {
                        mirror_error = Some(format!("; mirror {mirror}: {reason}"));
                    }
                }
            }
        }
        let auth = pull.credentials.auth.as_ref();
        let own = self
            .registries
            .repository(pull.reference, auth, pull.patience);
        attempt(own).await.map_err(|mut failure| {
            if let ImageError::Pull { reason, .. } = &mut failure.error {
                reason.extend(mirror_error);
            }
            failure
        })
    }

    /// Fetches and stores the image whose manifest or index is `body`.
    async fn store_image(
        &self,
        remote: Remote<'_>,
        body: Vec<u8>,
        digest: String,
    ) -> Result<ImageRecord, ImageError> {
        let Pull {
            reference,
            credentials,
            progress,
            ..
        } = remote.pull;
        let status = format!("Pulling from {}", reference.repository());
        progress
            .status(reference.tag().unwrap_or(""), &status)
            .await;
        let found = remote.select_image(body, &digest).await?;
        let layers = self.ensure_layers(&remote, &found).await?;
        let mut documents = found.indexes.clone();
        // A task needs no attestations, and each one would count as a pull.
        if progress.has_receiver() {
            match self.fetch_attestations(&remote, &found).await {
                Ok(manifests) => documents.extend(manifests),
                Err(error) => tracing::info!(%error, "cannot fetch the image's attestations"),
            }
        }
        let attached = documents.iter().map(|bytes| digest_of(bytes));
        let attached = attached.filter(|other| *other != digest).collect();
        let mut digests = vec![found.digest.clone()];
        let index = (digest != found.digest).then_some(digest);
        digests.extend(index.clone());
        let mut record = ImageRecord {
            reference: reference.whole(),
            digests,
            manifest: found.digest,
            config: found.config,
            index: index.unwrap_or_default(),
            attached,
            layers,
            ..ImageRecord::default()
        };
        let is_anonymous = !remote.repository.used_credentials();
        // A helper's credentials belong to the node, so they say nothing about any user.
        let is_grant = is_anonymous || !credentials.is_from_helper;
        let auth = credentials.auth.clone().filter(|_| !is_anonymous);
        let (store, has_registry) = (self.store.clone(), !remote.pull.peers.are_only_source);
        // Concurrent pulls with different credentials must not lose each other's grants.
        let guard = self.locks.lock(&record.reference).await;
        blocking(move || {
            let _guard = guard;
            let before = store.find(&record.reference);
            let before = before.filter(|before| before.config == record.config);
            record.access = before.map(|before| before.access).unwrap_or_default();
            if has_registry && is_grant {
                record.access.grant(auth.as_ref());
            } else if !has_registry && record.access.is_unknown() {
                record.access = ImageAccess::nobody();
            }
            for document in &documents {
                store.put_content(document)?;
            }
            store.put_blob(&record.manifest, &found.bytes)?;
            store.put_blob(&record.config, &found.config_bytes)?;
            store.put_record(&record).map(|()| record)
        })
        .await
    }
}

/// Returns `name:tag`, unless `tag` is not a tag. An entry such as "5000/app" would turn the name
/// into that of another registry, which would get the credentials.
fn with_tag(name: &str, tag: &str) -> Option<String> {
    let image = format!("{name}:{tag}");
    (parse(&image).ok()?.tag() == Some(tag)).then_some(image)
}

/// Returns what a failed request for the manifest shows about access. An unexpected response counts
/// as a denial, because malformed credentials can provoke one.
fn verdict_of(error: &RegistryError) -> Verdict {
    match error {
        RegistryError::Missing => Verdict::Absent,
        error if error.is_outage() => Verdict::Undecided,
        _ => Verdict::Denied,
    }
}

/// Truncates an error message to 500 bytes, because it may be stored in a task's status.
fn truncated(mut reason: String) -> String {
    if reason.len() > 500 {
        reason.truncate(reason.floor_char_boundary(500));
        reason.push('…');
    }
    reason
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_listed_tag_cannot_name_another_registry_or_a_digest() {
        assert_eq!(with_tag("app", "1.0").unwrap(), "app:1.0");
        for tag in ["5000/app", "", &format!("1@sha256:{}", "ab".repeat(32))] {
            assert_eq!(with_tag("app", tag), None, "{tag}");
        }
    }

    #[test]
    fn long_reasons_are_cut_between_characters() {
        let cut = truncated("ä".repeat(1000));
        assert!(cut.len() < 510 && cut.ends_with('…'));
    }
}
