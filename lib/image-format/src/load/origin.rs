//! Finds the manifest and index that an archive carries for an image.
//!
//! A service that is pinned to a digest runs whatever image has that digest, so a document counts
//! only if it and every blob that it lists match their digests.

use std::path::{Path, PathBuf};

use swarm_proto::image::ImageRef;

use super::{ArchivedImage, Files};
use crate::document::{Descriptor, Document, Platform, layout_path, walk};
use crate::error::ArchiveError;
use crate::platform::Platforms;

/// Maximum total size of the documents that are examined in one archive, in bytes.
const DOCUMENTS_MAX: u64 = 64 << 20;

/// An entry of `index.json`.
#[derive(Debug)]
pub struct Origin {
    name: Option<String>,
    /// The verified documents that the entry leads to. The last one is the entry's own.
    pub documents: Vec<Document>,
}

/// One image to store, with the names that share its manifest.
#[derive(Debug)]
pub struct Selected<'a> {
    /// Its files and names.
    pub image: ArchivedImage,
    /// The image's verified manifest, and the entry that leads to it.
    pub origin: Option<(&'a Document, &'a Origin)>,
}

impl Origin {
    /// Returns the manifest of the image with this configuration digest.
    fn manifest_of(&self, config: &str) -> Option<&Document> {
        let mut all = self.documents.iter();
        all.find(|it| it.config.as_ref().is_some_and(|it| it.digest == config))
    }

    /// Returns whether `name` is pinned to the digest of one of the entry's documents.
    fn verifies(&self, name: &str) -> bool {
        let digest = name.rsplit_once('@').map(|(_, digest)| digest);
        let mut all = self.documents.iter();
        all.any(|document| Some(document.digest.as_str()) == digest)
    }
}

impl Files {
    /// Returns the entries of `index.json` that can be verified.
    pub fn origins(&self) -> Vec<Origin> {
        let index = self.document(Path::new("index.json")).unwrap_or_default();
        let mut left = DOCUMENTS_MAX;
        let mut read = |digest: &str| {
            let file = self.file(Path::new(&layout_path(digest))).ok()?;
            left = left.checked_sub(file.size)?;
            let document = self.document(Path::new(&layout_path(digest))).ok()?;
            let is_valid = document.digest == digest && document.blobs().all(|it| self.has(it));
            is_valid.then_some(document)
        };
        let origins = index.manifests.iter().map(|entry| Origin {
            name: entry.image_name().cloned(),
            documents: walk(&entry.digest, &mut read),
        });
        origins.filter(|it| !it.documents.is_empty()).collect()
    }

    fn has(&self, blob: &Descriptor) -> bool {
        let file = self.file(Path::new(&layout_path(&blob.digest)));
        file.is_ok_and(|file| file.digest == blob.digest && file.size == blob.size)
    }

    /// Ranks the platform in an image configuration. Returns `None` if `machine` cannot run it.
    pub fn rank(&self, config: &Path, machine: &Platforms) -> Option<usize> {
        let it: Platform = self.json(config).ok()?;
        machine.rank(&it.os, &it.architecture, &it.variant)
    }

    /// Pairs each name of `image` with the manifest that the archive has for it. Drops a name whose
    /// digest the archive cannot prove.
    pub fn select<'a>(
        &self,
        image: &ArchivedImage,
        origins: &'a [Origin],
        machine: &Platforms,
    ) -> Result<Vec<Selected<'a>>, ArchiveError> {
        let config = &self.file(&image.config)?.digest;
        let found = origins.iter();
        let found = found.filter_map(|origin| Some((origin.manifest_of(config)?, origin)));
        let found: Vec<(&Document, &Origin)> = found.collect();
        let tags = image.names.iter().filter(|name| !name.contains('@'));
        let mut named: Vec<_> = tags
            .map(|tag| {
                let own = found.iter().find(|it| is_same(it.1.name.as_deref(), tag));
                (vec![tag.clone()], own.or(found.first()).copied())
            })
            .collect();
        for &(manifest, origin) in &found {
            if let Some(name) = origin.name.as_ref().filter(|name| origin.verifies(name)) {
                named.push((vec![name.clone()], Some((manifest, origin))));
            }
        }
        if named.is_empty() {
            named.push((Vec::new(), found.first().copied()));
        }
        // `manifest.json` lists one platform of an index, which need not be this machine's.
        let fits = self.rank(&image.config, machine).is_some();
        let selected = named.into_iter().map(|(names, origin)| {
            let origin = origin.map(|(manifest, origin)| {
                if fits {
                    (manifest, origin)
                } else {
                    self.best(origin, origins, machine)
                        .unwrap_or((manifest, origin))
                }
            });
            let files = origin.and_then(|(manifest, _)| files_of(manifest));
            let (config, layers) =
                files.unwrap_or_else(|| (image.config.clone(), image.layers.clone()));
            let image = ArchivedImage {
                config,
                layers,
                names,
            };
            Selected { image, origin }
        });
        Ok(selected.collect())
    }

    /// Returns the manifest that suits `machine` best, in `origin` or another entry with its name.
    fn best<'a>(
        &self,
        origin: &'a Origin,
        all: &'a [Origin],
        machine: &Platforms,
    ) -> Option<(&'a Document, &'a Origin)> {
        let others = all
            .iter()
            .filter(|it| it.name.is_some() && it.name == origin.name);
        let entries = std::iter::once(origin).chain(others);
        let manifests = entries.flat_map(|entry| entry.documents.iter().map(move |it| (it, entry)));
        let ranked = manifests.filter_map(|(manifest, entry)| {
            let (config, _) = files_of(manifest)?;
            Some((self.rank(&config, machine)?, (manifest, entry)))
        });
        ranked.min_by_key(|(rank, _)| *rank).map(|(_, best)| best)
    }
}

/// Returns the archive paths of a manifest's configuration and layers.
fn files_of(manifest: &Document) -> Option<(PathBuf, Vec<PathBuf>)> {
    let path = |blob: &Descriptor| PathBuf::from(layout_path(&blob.digest));
    let layers = manifest.layers.iter().map(path).collect();
    Some((path(manifest.config.as_ref()?), layers))
}

/// Returns whether two spellings, such as "nginx" and "docker.io/library/nginx:latest", are the
/// same name.
fn is_same(one: Option<&str>, other: &str) -> bool {
    let whole = |name| ImageRef::parse(name).ok().map(|name| name.whole());
    one.is_some_and(|one| whole(one) == whole(other))
}
