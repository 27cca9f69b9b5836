//! Reads the environment of the command.

use std::env::VarError;
use std::path::PathBuf;

/// Returns a variable's value, if it is set. The error does not quote it.
pub fn variable(name: &str) -> Result<Option<String>, String> {
    match std::env::var(name) {
        Ok(value) => Ok(Some(value)),
        Err(VarError::NotPresent) => Ok(None),
        Err(VarError::NotUnicode(_)) => Err(format!(
            "the environment variable {name} is not valid text: set it in UTF-8"
        )),
    }
}

/// Returns the user's home directory. There is none if the user cannot enter it, as when `su` or
/// `sudo` has kept another user's `HOME`.
#[must_use]
pub fn home_dir() -> Option<PathBuf> {
    std::env::home_dir().filter(|home| home.join(".").try_exists().is_ok())
}
