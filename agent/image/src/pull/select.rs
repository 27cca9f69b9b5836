//! Finds the image for this machine in an index.

use std::collections::BTreeSet;

use super::manifest::{Descriptor, FetchedImage};
use super::remote::Remote;
use crate::digest::parse_digest;
use crate::error::ImageError;
use crate::registry::RegistryError;

/// Maximum number of manifests examined to find the one for this machine.
const MAX_MANIFESTS: usize = 100;

impl Remote<'_> {
    /// Selects the image for this machine from a manifest or a possibly nested index. Prefers the
    /// best variant that the CPU supports. For an entry without a platform, reads the platform from
    /// its configuration.
    pub(super) async fn select_image(
        &self,
        body: Vec<u8>,
        digest: &str,
    ) -> Result<FetchedImage, ImageError> {
        let machine = self.pull.machine;
        let mut manifest = self.parse(&body)?;
        let (mut body, mut digest) = (body, digest.to_owned());
        // The index entries still to examine, sorted so that the best platform match is last.
        let mut waiting: Vec<Descriptor> = Vec::new();
        let mut others = BTreeSet::new();
        let mut indexes = Vec::new();
        let mut missing = None;
        // Whether the current manifest needs no platform check, because the user referenced it
        // directly or its index entry matched this machine.
        let mut known = true;
        for _ in 0..MAX_MANIFESTS {
            if let Some(entries) = manifest.manifests.take() {
                indexes.push(body);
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
                match self.image(manifest, body, digest).await? {
                    Ok(found) if known || found.image.runs_on(machine) => {
                        return Ok(FetchedImage { indexes, ..found });
                    }
                    Ok(found) => drop(others.insert(found.platform().to_string())),
                    // Skip an entry that is not an image, because indexes also list signatures and
                    // the like.
                    Err(_) if !known => {}
                    Err(error) => return Err(self.fail(error.to_string())),
                }
            }
            (manifest, body, digest) = loop {
                let Some(entry) = waiting.pop() else {
                    if let Some(err) = missing {
                        return Err(self.error(err));
                    }
                    others.remove("unknown/unknown");
                    return Err(self.platform_mismatch(machine, others));
                };
                if parse_digest(&entry.digest).is_none() {
                    return Err(self.fail(format!("unsupported digest {:?}", entry.digest)));
                }
                known = entry.platform.is_some();
                match self.manifest(&entry.digest).await {
                    Ok(body) => break (self.parse(&body)?, body, entry.digest),
                    // Try the next index entry. An index copied from another registry often lists
                    // images that were not copied with it.
                    Err(err @ RegistryError::Missing) => missing = Some(err),
                    Err(err) => return Err(self.error(err)),
                }
            };
        }
        Err(self.fail(format!(
            "the index has more than {MAX_MANIFESTS} candidate manifests for this platform"
        )))
    }
}
