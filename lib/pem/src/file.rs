//! Reads a PEM file, and names it in errors.

use std::fs::File;
use std::io::{self, Read as _};
use std::path::Path;

use crate::parse::PemError;

/// Maximum size of a file, in bytes.
const FILE_MAX: u64 = 4 << 20;

/// A PEM file that cannot be used. `name` is its path, masked in case a key was given in its place.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum FileError {
    #[error("cannot read {name}: {cause}")]
    Unreadable { name: String, cause: io::Error },
    #[error("{name} is larger than {} MiB, which no PEM file is", FILE_MAX >> 20)]
    TooLarge { name: String },
    #[error("{name} {cause}")]
    Invalid { name: String, cause: PemError },
}

/// Reads a file with `parse`, such as [`crate::private_key`]. Blocks.
///
/// # Errors
/// Fails if the file is unreadable or larger than 4 MiB, or if `parse` fails.
pub fn read_file<T>(
    path: impl AsRef<Path>,
    parse: impl FnOnce(&[u8]) -> Result<T, PemError>,
) -> Result<T, FileError> {
    let path = path.as_ref();
    let name = swarm_text::secrets::mask(&path.to_string_lossy()).into_owned();
    let mut data = Vec::new();
    match File::open(path).and_then(|file| file.take(FILE_MAX + 1).read_to_end(&mut data)) {
        Err(cause) => Err(FileError::Unreadable { name, cause }),
        Ok(size) if size as u64 > FILE_MAX => Err(FileError::TooLarge { name }),
        Ok(_) => parse(&data).map_err(|cause| FileError::Invalid { name, cause }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::parse::private_key;

    #[test]
    fn an_error_names_the_file_but_not_a_key_in_its_place() {
        let error = |path| read_file(path, private_key).unwrap_err().to_string();
        assert!(error("/dev/null").starts_with("/dev/null has no unencrypted PEM private key"));
        assert!(error("/dev/zero").starts_with("/dev/zero is larger than 4 MiB"));
        let key = "-----BEGIN PRIVATE KEY-----\nc2VzYW1l\n-----END PRIVATE KEY-----";
        assert!(error(key).starts_with("cannot read ********: No such file"));
    }
}
