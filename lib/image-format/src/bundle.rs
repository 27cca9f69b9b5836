//! Prepares the images of an archive for sending them blob by blob. All functions block.

use std::collections::BTreeMap;
use std::io::Read;
use std::path::{Path, PathBuf};

use swarm_proto::v1::Platform;

use crate::config::ImageConfig;
use crate::load::{Files, Selected};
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
    pub files: BTreeMap<String, PathBuf>,
}

impl Bundle {
    /// Extracts a `docker save` archive or an OCI layout into the empty directory `dir`, and returns
    /// its images. Of an image for several platforms, takes the one for `platform` ("linux/arm64").
    ///
    /// # Errors
    /// Fails if the archive is invalid or incomplete, or cannot be written.
    pub fn read(archive: impl Read, dir: &Path, platform: &str) -> Result<Vec<Self>, String> {
        let machine = Platforms::only(platform)?;
        let files = Files::collect(archive, dir, crate::UNPACKED_MAX).map_err(|err| {
            format!(
                "cannot extract the image archive into {}: {err}",
                dir.display()
            )
        })?;
        let origins = files.origins();
        let mut bundles: Vec<Self> = Vec::new();
        for image in files.images(&machine)? {
            for selected in files.select(&image, &origins, &machine)? {
                let bundle = Self::of(&files, selected)?;
                match bundles.iter_mut().find(|it| it.manifest == bundle.manifest) {
                    Some(known) => known.names.extend(bundle.names),
                    None => bundles.push(bundle),
                }
            }
        }
        Ok(bundles)
    }

    fn of(files: &Files, Selected { image, origin }: Selected<'_>) -> Result<Self, String> {
        let layers = image.layers.iter().map(|path| files.file(path));
        let layers = layers.collect::<Result<Vec<_>, _>>()?;
        let manifest = match origin {
            Some((manifest, _)) => manifest.clone(),
            None => files.generate_manifest(&image, &files.read(&image.config)?)?,
        };
        let config: ImageConfig = files.json(&image.config)?;
        let all = layers.iter().copied().chain([files.file(&image.config)?]);
        Ok(Self {
            names: (image.names.into_iter().filter(|name| !name.contains('@'))).collect(),
            manifest: manifest.bytes,
            platform: Platform {
                architecture: config.architecture,
                os: config.os,
            },
            layers: layers.iter().map(|file| file.digest.clone()).collect(),
            files: (all.map(|file| (file.digest.clone(), file.place.clone()))).collect(),
        })
    }
}
