//! Prepares the images of an archive for sending them blob by blob. All functions block.

use std::collections::BTreeMap;
use std::io::{self, Read, Seek};
use std::path::Path;

use swarm_proto::v1::Platform;

use crate::config::ImageConfig;
use crate::error::ArchiveError;
use crate::load::{Extracted, Files, Selected};
use crate::platform::Platforms;

/// One image of an archive, for one platform.
#[derive(Clone, Debug)]
pub struct Bundle {
    /// Its tags in the archive.
    pub names: Vec<String>,
    /// Its manifest, which has the digest that `load` would give it.
    pub manifest: Vec<u8>,
    /// The platform in its configuration.
    pub platform: Platform,
    /// The digests of its layers.
    pub layers: Vec<String>,
    /// The file of each layer and of the configuration, by digest.
    pub files: BTreeMap<String, Extracted>,
}

impl Bundle {
    /// Extracts a `docker save` archive or an OCI layout into the empty directory `dir`, and returns
    /// its images. Of an image for several platforms, takes the one for `platform` ("linux/arm64").
    ///
    /// # Errors
    /// Fails if the archive is invalid or incomplete, or cannot be written.
    pub fn read(archive: impl Read, dir: &Path, platform: &str) -> Result<Vec<Self>, ArchiveError> {
        let machine = Platforms::only(platform)?;
        Self::all(
            Files::collect(archive, dir, crate::UNPACKED_MAX),
            dir,
            &machine,
        )
    }

    /// Like [`Self::read`] for the regular file at `path`. The large layers of an uncompressed OCI
    /// layout stay in that file, and are not verified.
    ///
    /// # Errors
    /// As for [`Self::read`].
    pub fn read_file(
        archive: impl Read + Seek,
        path: &Path,
        dir: &Path,
        platform: &str,
    ) -> Result<Vec<Self>, ArchiveError> {
        let machine = Platforms::only(platform)?;
        Self::all(Files::locate(archive, path, dir), dir, &machine)
    }

    fn all(
        files: io::Result<Files>,
        dir: &Path,
        machine: &Platforms,
    ) -> Result<Vec<Self>, ArchiveError> {
        let files = files.map_err(|source| ArchiveError::Extract {
            dir: dir.to_owned(),
            source,
        })?;
        let origins = files.origins();
        let mut bundles: Vec<Self> = Vec::new();
        for image in files.images(machine)? {
            for selected in files.select(&image, &origins, machine)? {
                let bundle = Self::of(&files, selected)?;
                match bundles.iter_mut().find(|it| it.manifest == bundle.manifest) {
                    Some(known) => known.names.extend(bundle.names),
                    None => bundles.push(bundle),
                }
            }
        }
        Ok(bundles)
    }

    fn of(files: &Files, Selected { image, origin }: Selected<'_>) -> Result<Self, ArchiveError> {
        let layers = image.layers.iter().map(|path| files.file(path));
        let layers = layers.collect::<Result<Vec<_>, _>>()?;
        let manifest = match origin {
            Some((manifest, _)) => manifest.clone(),
            None => files.generate_manifest(&image, &files.read(&image.config)?)?,
        };
        let config: ImageConfig = files.json(&image.config)?;
        let all = layers.iter().copied().chain([files.file(&image.config)?]);
        Ok(Self {
            names: image
                .names
                .into_iter()
                .filter(|name| !name.contains('@'))
                .collect(),
            manifest: manifest.bytes,
            platform: Platform {
                architecture: config.architecture,
                os: config.os,
            },
            layers: layers.iter().map(|file| file.digest.clone()).collect(),
            files: all
                .map(|file| (file.digest.clone(), file.clone()))
                .collect(),
        })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::digest::digest_of;
    use crate::document::{Descriptor, Document, TAG_ANNOTATION, layout_path};

    const ARCHITECTURES: [&str; 2] = ["amd64", "arm64"];

    /// Returns an OCI layout whose `index.json` lists each architecture, as `entry` describes it.
    fn layout(layers: &[Descriptor], entry: impl Fn(&str) -> Value) -> Vec<u8> {
        let mut archive = tar::Builder::new(Vec::new());
        let mut add = |path: &str, bytes: &[u8]| {
            let mut header = tar::Header::new_gnu();
            header.set_size(bytes.len() as u64);
            archive.append_data(&mut header, path, bytes).unwrap();
        };
        let entries = ARCHITECTURES.map(|architecture| {
            let config =
                json!({"os": "linux", "architecture": architecture, "rootfs": {"diff_ids": []}});
            let config = config.to_string().into_bytes();
            let manifest = Document::generate(&config, layers);
            add(&layout_path(&digest_of(&config)), &config);
            add(&layout_path(&manifest.digest), &manifest.bytes);
            let mut entry = entry(architecture);
            entry["digest"] = json!(manifest.digest);
            entry
        });
        add(
            "index.json",
            json!({"manifests": entries}).to_string().as_bytes(),
        );
        archive.into_inner().unwrap()
    }

    fn architectures(archive: &[u8], platform: &str) -> Result<Vec<String>, ArchiveError> {
        let dir = tempfile::tempdir().unwrap();
        let bundles = Bundle::read(archive, dir.path(), platform)?.into_iter();
        Ok(bundles.map(|it| it.platform.architecture).collect())
    }

    #[test]
    fn platforms_that_the_top_index_lists_under_one_name_are_one_image() {
        let named = |name: &str| json!({"annotations": {TAG_ANNOTATION: name}});
        for archive in [
            layout(&[], |_| named("shop:1")),
            layout(&[], |_| named("latest")),
            layout(&[], |it| json!({"platform": {"architecture": it}})),
        ] {
            assert!(crate::archive::is_archive(&*archive));
            for wanted in ARCHITECTURES {
                assert_eq!(architectures(&archive, wanted).unwrap(), [wanted]);
            }
        }
        let two_names = layout(&[], named);
        assert_eq!(architectures(&two_names, "amd64").unwrap(), ARCHITECTURES);
    }

    #[test]
    fn a_large_layer_stays_in_its_archive() {
        let layer = vec![7_u8; crate::MAX_JSON as usize + 1];
        let (digest, size) = (digest_of(&layer), layer.len() as u64);
        let archive = |claim: &str, listed_size: u64| {
            let mut builder = tar::Builder::new(Vec::<u8>::new());
            let mut header = tar::Header::new_gnu();
            header.set_size(size);
            builder
                .append_data(&mut header, layout_path(claim), layer.as_slice())
                .unwrap();
            let rest = layout(&[Descriptor::new("", claim, listed_size)], |_| json!({}));
            [builder.get_ref().as_slice(), rest.as_slice()].concat()
        };
        let file = tempfile::NamedTempFile::new().unwrap();
        let read = |bytes: &[u8]| {
            std::fs::write(file.path(), bytes).unwrap();
            let dir = tempfile::tempdir().unwrap();
            Bundle::read_file(file.as_file(), file.path(), dir.path(), "amd64")
        };
        // The second has a wrong name, which no valid manifest confirms.
        for bytes in [archive(&digest, size), archive(&digest_of(b"x"), 1)] {
            let (found, dir) = (read(&bytes).unwrap(), tempfile::tempdir().unwrap());
            let extracted = Bundle::read(bytes.as_slice(), dir.path(), "amd64").unwrap();
            assert_eq!(found[0].manifest, extracted[0].manifest);
            let blob = &found[0].files[&digest];
            assert_eq!(blob.place, file.path());
            assert_eq!(blob.compute_digest().unwrap(), digest);
            assert_eq!(blob.open(size - 2).unwrap().limit(), 2);
            let error = read(&bytes[..9000]).unwrap_err().to_string();
            assert!(error.contains("end of file"));
        }
    }

    /// moby/moby#49473
    #[test]
    fn an_archive_without_its_layers_is_refused_with_a_remedy() {
        let archive = layout(&[Descriptor::new("", &digest_of(b"x"), 1)], |_| json!({}));
        let error = architectures(&archive, "amd64").unwrap_err().to_string();
        assert!(error.contains("--output type=oci"), "{error}");
    }
}
