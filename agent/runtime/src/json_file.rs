//! Reads the JSON files in a container's directory.

use std::path::Path;
use std::{fs, io};

use serde::de::DeserializeOwned;

/// A file of a container is unusable. The first field is its name.
#[derive(Debug, thiserror::Error)]
pub(crate) enum JsonFileError {
    #[error("cannot read {0}: {1}")]
    Read(&'static str, io::Error),
    #[error("cannot read {0}: {1}")]
    Parse(&'static str, serde_json::Error),
}

/// Reads and parses the file `name` in `dir`.
pub(crate) fn read<T: DeserializeOwned>(
    dir: &Path,
    name: &'static str,
) -> Result<T, JsonFileError> {
    let bytes = fs::read(dir.join(name)).map_err(|err| JsonFileError::Read(name, err))?;
    serde_json::from_slice(&bytes).map_err(|err| JsonFileError::Parse(name, err))
}
