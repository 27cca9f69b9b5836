//! Finds images in the store by name or ID, and describes them in Docker's format. All functions
//! block.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use serde_json::Value;
use swarm_proto::image::ImageRef;

use crate::digest::{digest_of, parse_digest};
use crate::error::{ImageError, failed};
use crate::model::Image;
use crate::reference::{familiar, repository_of};
use crate::store::{ImageRecord, ImageStore};

/// One image, with a store record for each tag or digest reference that points to it.
#[derive(Clone, Debug)]
pub(super) struct NamedImage {
    /// The digest of the image configuration.
    pub id: String,
    pub records: Vec<ImageRecord>,
}

impl NamedImage {
    /// Returns the digests of the image's unpacked layers.
    pub(super) fn layers(&self) -> &[String] {
        self.records.first().map_or(&[], |record| &record.layers)
    }

    /// Returns the image's tags, such as "nginx:latest".
    pub(super) fn tags(&self) -> Vec<String> {
        let names = self.records.iter().map(|record| record.reference.as_str());
        let tags = names.filter(|name| !name.contains('@') && parse_digest(name).is_none());
        tags.map(|name| familiar(name).to_owned()).collect()
    }

    /// Returns the image's repository digests, such as "nginx@sha256:…".
    pub(super) fn digests(&self) -> Vec<String> {
        let found = self.records.iter().filter_map(|record| {
            let (name, digest) = match record.reference.split_once('@') {
                None if parse_digest(&record.reference).is_some() => return None,
                Some((name, digest)) => (name, digest),
                None => (record.reference.as_str(), record.digests.last()?.as_str()),
            };
            Some(format!("{}@{digest}", repository_of(familiar(name))))
        });
        found.collect::<BTreeSet<String>>().into_iter().collect()
    }
}

/// Returns all images whose configuration and layers are present, by ID.
pub(super) fn all(store: &ImageStore) -> io::Result<BTreeMap<String, NamedImage>> {
    let mut images: BTreeMap<String, NamedImage> = BTreeMap::new();
    for record in store.records()? {
        if store.is_complete(&record) {
            let id = record.config.clone();
            let image = images.entry(id.clone()).or_insert(NamedImage {
                id,
                records: Vec::new(),
            });
            image.records.push(record);
        }
    }
    Ok(images)
}

/// Finds an image by name, ID or ID prefix. Also returns whether it matched by ID. If it matched
/// by name, the record with that name is the first.
pub(super) fn find(store: &ImageStore, wanted: &str) -> Result<(NamedImage, bool), ImageError> {
    let images = all(store).map_err(failed("cannot look up the image"))?;
    if let Ok(name) = ImageRef::parse(wanted) {
        let whole = name.whole();
        // A record with the exact name ranks before one that only has the digest.
        let rank = |record: &ImageRecord| {
            let mut digests = record.digests.iter();
            let is_pinned = digests.any(|known| Some(known.as_str()) == name.digest());
            (record.reference == whole, is_pinned)
        };
        let records = images.values().flat_map(|image| &image.records);
        let named = records.filter(|record| rank(record) != (false, false));
        let best = named.max_by_key(|record| rank(record));
        if let Some(mut image) = best.and_then(|best| images.get(&best.config)).cloned() {
            image.records.sort_by_key(|it| std::cmp::Reverse(rank(it)));
            return Ok((image, false));
        }
    }
    let digits = wanted.strip_prefix("sha256:").unwrap_or(wanted);
    let is_hex = !digits.is_empty() && digits.bytes().all(|byte| byte.is_ascii_hexdigit());
    let mut found = images
        .values()
        .filter(|image| image.id[7..].starts_with(digits));
    match (is_hex.then(|| found.next()).flatten(), found.next()) {
        (Some(image), None) => Ok((image.clone(), true)),
        (Some(_), Some(_)) => Err(ImageError::Invalid(format!(
            "ambiguous image ID {wanted:?}: the prefix matches several images; specify more digits"
        ))),
        _ => Err(ImageError::NoSuchImage {
            image: wanted.to_owned(),
        }),
    }
}

pub(super) fn describe(store: &ImageStore, image: &NamedImage) -> io::Result<Image> {
    let config = raw_config(store, &image.id)?;
    let text = |name: &str| config[name].as_str().unwrap_or_default().to_owned();
    let (mut layer_sizes, mut blob_sizes) = (BTreeMap::new(), BTreeMap::new());
    for layer in image.layers() {
        layer_sizes.insert(layer.clone(), store.layer_size(layer)?);
    }
    for record in &image.records {
        blob_sizes.extend(store.content_sizes(record)?);
    }
    let layers = config["rootfs"]["diff_ids"].clone();
    Ok(Image {
        id: image.id.clone(),
        tags: image.tags(),
        digests: image.digests(),
        created: text("created"),
        last_tagged: image.records.iter().filter_map(|it| it.last_tagged).max(),
        size: layer_sizes.values().sum(),
        layer_sizes,
        blob_sizes,
        lacks_blobs: !image.records.iter().any(|it| store.has_content(it)),
        architecture: text("architecture"),
        variant: text("variant"),
        os: text("os"),
        os_version: text("os.version"),
        docker_version: text("docker_version"),
        author: text("author"),
        comment: text("comment"),
        layers: serde_json::from_value(layers).unwrap_or_default(),
        config: config["config"].clone(),
    })
}

pub(super) fn raw_config(store: &ImageStore, id: &str) -> io::Result<Value> {
    let bytes = store.blob(id).ok_or(io::ErrorKind::NotFound)?;
    serde_json::from_slice(&bytes).map_err(io::Error::other)
}

/// Computes Docker's chain IDs for `layers`, lowest first.
pub(super) fn chain(layers: &[String]) -> Vec<String> {
    let mut chain: Vec<String> = Vec::new();
    for layer in layers {
        chain.push(match chain.last() {
            None => layer.clone(),
            Some(below) => digest_of(format!("{below} {layer}").as_bytes()),
        });
    }
    chain
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn references_are_shown_in_familiar_form() {
        let record = |reference: &str| ImageRecord {
            reference: reference.into(),
            digests: vec!["sha256:own".into(), "sha256:index".into()],
            ..ImageRecord::default()
        };
        let id = digest_of(b"x");
        let image = NamedImage {
            id: id.clone(),
            records: vec![
                record("docker.io/library/nginx:1"),
                record("docker.io/me/app:2"),
                record("host:5000/app:3@sha256:pin"),
                record(&id),
            ],
        };
        assert_eq!(image.tags(), ["nginx:1", "me/app:2"]);
        let digests = image.digests();
        assert!(
            digests.contains(&"nginx@sha256:index".to_owned()),
            "{digests:?}"
        );
        assert!(
            digests.contains(&"host:5000/app@sha256:pin".to_owned()),
            "{digests:?}"
        );
    }

    #[test]
    fn chain_ids_match_dockers() {
        let layers = ["sha256:a".to_owned(), "sha256:b".to_owned()];
        let expected = digest_of(b"sha256:a sha256:b");
        assert_eq!(chain(&layers), ["sha256:a".to_owned(), expected]);
    }
}
