//! Leaves the large blobs of an archive where they are, so that a push starts without reading them.

use std::collections::BTreeMap;
use std::io::{self, Read, Seek};
use std::path::Path;

use super::{Extracted, Files};
use crate::archive::{Archive, Compression};
use crate::digest::parse_digest;
use crate::{MAX_JSON, UNPACKED_MAX};

impl Files {
    /// Like [`Self::collect`] for the file at `place`, but does not read a large blob that a manifest
    /// lists with its size. Whoever stores such a blob must verify it.
    pub(crate) fn locate<R: Read + Seek>(
        mut archive: R,
        place: &Path,
        dir: &Path,
    ) -> io::Result<Self> {
        archive.rewind()?;
        let compression = Compression::of_file(&mut archive)?;
        archive.rewind()?;
        if compression != Compression::None {
            return Self::collect(archive, dir, UNPACKED_MAX);
        }
        let locate = |archive: &mut Archive<R>, path: &Path, size: u64| -> io::Result<_> {
            // Anything smaller may be a document, which must be verified here.
            let Some(digest) = claimed_digest(path).filter(|_| size > MAX_JSON) else {
                return Ok(None);
            };
            Ok(archive.seek_past(size)?.map(|start| Extracted {
                place: place.to_owned(),
                start,
                digest,
                size,
            }))
        };
        let mut files = Self::collect_except(archive, dir, UNPACKED_MAX, locate)?;
        files.hash_unlisted()?;
        Ok(files)
    }

    /// Computes each digest that only the name of a file claims.
    fn hash_unlisted(&mut self) -> io::Result<()> {
        let origins = self.origins();
        let documents = origins.iter().flat_map(|it| &it.documents);
        let listed = documents.flat_map(|it| it.blobs());
        // Maps claims to digests, so that a file with many links is read once.
        let mut known: BTreeMap<String, String> = listed
            .map(|it| (it.digest.clone(), it.digest.clone()))
            .collect();
        for file in self.0.values_mut().filter(|it| it.start > 0) {
            let digest = match known.get(&file.digest) {
                Some(digest) => digest.clone(),
                None => file.compute_digest()?,
            };
            known.insert(file.digest.clone(), digest.clone());
            file.digest = digest;
        }
        Ok(())
    }
}

/// Returns the digest of the blob that an OCI layout has at `path`.
fn claimed_digest(path: &Path) -> Option<String> {
    let hex = path.strip_prefix("blobs/sha256").ok()?.to_str()?;
    let digest = format!("sha256:{hex}");
    parse_digest(&digest)?;
    Some(digest)
}
