//! The node's images as one pull sees them: which match its reference, and which it may use.

use std::collections::BTreeSet;
use std::io;

use swarm_proto::image::ImageRef;
use swarm_proto::v1::RegistryAuth;

use crate::access::Verdict;
use crate::error::{ImageError, blocking};
use crate::reference::repository_of;
use crate::store::{ImageRecord, ImageStore};

/// The stored content that a pull may use instead of fetching it.
pub(super) enum Reusable {
    All,
    /// The documents, layers and blobs with these digests. Knowing the digest of other content proves no
    /// right to it, so the registry must serve that content.
    Only(BTreeSet<String>),
}

impl Reusable {
    /// Returns the content of these images.
    pub async fn of(store: &ImageStore, records: Vec<ImageRecord>) -> Result<Self, ImageError> {
        let store = store.clone();
        blocking(move || {
            let mut digests = BTreeSet::new();
            for record in &records {
                let manifest = store.document(&record.manifest).unwrap_or_default();
                let blobs = manifest.layers.iter().map(|layer| &layer.digest);
                let documents = digests_of(record).chain(&record.attached);
                let all = documents.chain([&record.config]).chain(&record.layers);
                digests.extend(all.chain(blobs).cloned());
            }
            Ok(Self::Only(digests))
        })
        .await
    }

    pub fn contains(&self, digest: &str) -> bool {
        match self {
            Self::All => true,
            Self::Only(digests) => digests.contains(digest),
        }
    }
}

pub(super) struct LocalImages {
    /// The registry and repository of the reference.
    repository: String,
    /// The complete images that the reference names, the one stored under it first.
    matching: Vec<ImageRecord>,
    all: Vec<ImageRecord>,
}

impl LocalImages {
    /// Reads the store's records. Blocks.
    pub fn read(store: &ImageStore, reference: &ImageRef) -> io::Result<Self> {
        let whole = reference.whole();
        let all: Vec<ImageRecord> = store.records()?.collect();
        let named = all.iter().filter(|it| is_named(it, reference));
        let mut matching: Vec<_> = named.filter(|it| store.is_complete(it)).cloned().collect();
        matching.sort_by_key(|record| record.reference != whole);
        Ok(Self {
            repository: repository_of(&whole).to_owned(),
            matching,
            all,
        })
    }

    /// Like [`Self::read`], for an image ID, which belongs to no repository.
    pub fn with_id(store: &ImageStore, id: &str) -> io::Result<Self> {
        let is_wanted = |it: &ImageRecord| it.config == id && store.is_complete(it);
        let all: Vec<ImageRecord> = store.records()?.filter(is_wanted).collect();
        Ok(Self {
            repository: String::new(),
            matching: all.clone(),
            all,
        })
    }

    /// Returns the image that the reference names, without checking access.
    pub fn any(&self) -> Option<&ImageRecord> {
        self.matching.first()
    }

    /// Returns the image that the reference names, if `auth` gives access to it. `verdict` is the
    /// result of asking the registry, which speaks only for the reference's own repository.
    pub fn accessible(
        &self,
        auth: Option<&RegistryAuth>,
        verdict: Option<Verdict>,
    ) -> Option<&ImageRecord> {
        self.matching.iter().find(|record| {
            let mut copies = self.all.iter().filter(|it| it.config == record.config);
            let is_granted = verdict.is_some_and(|verdict| record.access.admits_after(verdict));
            copies.any(|copy| copy.access.admits(auth))
                || (is_granted && self.is_in_repository(record))
        })
    }

    /// Returns the images whose content a client with `auth` may use once the registry has served it
    /// the reference's manifest.
    pub fn visible(&self, auth: Option<&RegistryAuth>) -> Vec<ImageRecord> {
        let is_visible = |it: &&ImageRecord| self.is_in_repository(it) || it.access.admits(auth);
        self.all.iter().filter(is_visible).cloned().collect()
    }

    /// Returns the images with these references.
    pub fn named(mut self, references: &BTreeSet<String>) -> Vec<ImageRecord> {
        self.all.retain(|it| references.contains(&it.reference));
        self.all
    }

    fn is_in_repository(&self, record: &ImageRecord) -> bool {
        repository_of(&record.reference) == self.repository
    }
}

/// Returns the complete image that `reference` names, without checking access. Reads the other
/// records only for a digest that is not stored under this reference. Blocks.
pub(super) fn find(store: &ImageStore, reference: &ImageRef) -> io::Result<Option<ImageRecord>> {
    let own = store.find(&reference.whole());
    let own = own.filter(|it| is_named(it, reference));
    if own.is_some() || reference.digest().is_none() {
        return Ok(own);
    }
    let mut records = store.records()?;
    Ok(records.find(|it| is_named(it, reference) && store.is_complete(it)))
}

fn is_named(record: &ImageRecord, reference: &ImageRef) -> bool {
    match reference.digest() {
        Some(pin) => digests_of(record).any(|digest| digest == pin),
        None => record.reference == reference.whole(),
    }
}

/// Returns the digests by which a reference can pin the image.
fn digests_of(record: &ImageRecord) -> impl Iterator<Item = &String> {
    record
        .digests
        .iter()
        .chain([&record.manifest, &record.index])
}
