//! Parses a release's checksums, which are also its table of contents. Pure.

use std::collections::BTreeMap;

use hex::FromHex as _;

/// The name of the file, which holds the output of `sha256sum`.
pub const FILE: &str = "SHA256SUMS";

/// The archives of one release.
pub struct Checksums {
    pub version: String,
    /// By architecture.
    pub archives: BTreeMap<String, Listed>,
}

/// A file and its SHA-256.
pub struct Listed {
    pub name: String,
    pub digest: [u8; 32],
}

impl Checksums {
    /// Parses [`FILE`], ignoring lines that name no archive. Fails unless it lists one release.
    pub fn parse(text: &str) -> Result<Self, String> {
        let (mut release, mut archives) = (None, BTreeMap::new());
        for (version, architecture, listed) in text.lines().filter_map(archive_line) {
            let is_repeated = archives.insert(architecture.to_owned(), listed).is_some();
            if is_repeated || *release.get_or_insert(version) != version {
                return Err(format!(
                    "{FILE} lists more than one release: keep each in its own directory"
                ));
            }
        }
        let version = release.ok_or_else(|| {
            format!("{FILE} has no checksum of an archive: use a directory that deploy/release has built")
        })?;
        Ok(Self {
            version: version.to_owned(),
            archives,
        })
    }
}

/// Parses `DIGEST  swarm-VERSION-linux-ARCHITECTURE.tar.gz` into version, architecture and file.
fn archive_line(line: &str) -> Option<(&str, &str, Listed)> {
    let (digest, rest) = line.split_once(' ')?;
    let name = rest.strip_prefix([' ', '*'])?;
    let stem = name.strip_prefix("swarm-")?.strip_suffix(".tar.gz")?;
    let (version, architecture) = stem.split_once("-linux-")?;
    let listed = Listed {
        name: name.to_owned(),
        digest: <[u8; 32]>::from_hex(digest).ok()?,
    };
    // The name becomes part of a path or URL.
    let is_plain = |it: char| it.is_ascii_alphanumeric() || "._+~-".contains(it);
    name.chars()
        .all(is_plain)
        .then_some((version, architecture, listed))
}
