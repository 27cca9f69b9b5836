//! Reads a release directory as `deploy/release` builds it, for `node add` and `upgrade`.

pub mod archive;
mod checksums;
pub mod files;
mod location;
#[cfg(test)]
pub mod tests;

use sha2::{Digest as _, Sha256};

use self::checksums::Checksums;
pub use self::location::Location;

/// Maximum size of the list of checksums, in bytes.
const CHECKSUMS_MAX: u64 = 1 << 20;

/// A release directory whose checksums have been read.
pub struct Release {
    location: Location,
    checksums: Checksums,
}

impl Release {
    /// Reads the directory's checksums.
    pub async fn open(location: &Location) -> Result<Self, String> {
        let text = location.read(checksums::FILE, CHECKSUMS_MAX).await?;
        let checksums = Checksums::parse(&String::from_utf8_lossy(&text))
            .map_err(|cause| format!("cannot use the release {location}: {cause}"))?;
        Ok(Self {
            location: location.clone(),
            checksums,
        })
    }

    /// Returns the release's number.
    pub fn version(&self) -> &str {
        &self.checksums.version
    }

    /// Fetches and verifies the archive for an architecture, which is named as by `uname -m`.
    pub async fn archive(&self, architecture: &str) -> Result<Vec<u8>, String> {
        let location = &self.location;
        let listed = self.checksums.archives.get(architecture).ok_or_else(|| {
            format!("the release {location} has no checksum of an archive for {architecture}: use a release that includes this architecture")
        })?;
        let name = &listed.name;
        let contents = location.read(name, archive::BYTES_MAX).await?;
        if Sha256::digest(&contents)[..] != listed.digest {
            return Err(format!(
                "{name} does not match its checksum: it is damaged or incomplete, so get the release again"
            ));
        }
        match archive::architecture(contents.as_slice()) {
            Ok(found) if found == architecture => Ok(contents),
            Ok(found) => Err(format!(
                "{name} contains programs for {found}: build the release again"
            )),
            Err(error) => Err(format!("cannot use the archive {name}: {error}")),
        }
    }
}
