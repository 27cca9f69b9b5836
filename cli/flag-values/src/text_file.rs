//! Reads the text files that users save, in the encodings that editors and shells write.

use std::fs::File;
use std::io::Read as _;
use std::path::Path;

use swarm_text::{Decoded, is_absent};

/// Maximum file size in bytes.
const SIZE_MAX: u64 = 16 << 20;
/// The extensions by which a word is taken for a file's name, and not for a password.
const EXTENSIONS: [&str; 12] = [
    "cfg", "conf", "crt", "env", "ini", "json", "key", "pem", "toml", "txt", "yaml", "yml",
];

/// Reads the file that a flag names.
pub fn text_file(path: impl AsRef<Path>) -> Result<String, String> {
    read(path.as_ref(), &path.as_ref().to_string_lossy())
}

/// Reads a file that need not exist.
pub fn optional_text_file(path: &Path) -> Result<Option<String>, String> {
    if is_absent(path) {
        return Ok(None);
    }
    text_file(path).map(Some)
}

/// Reads a file with a secret. Errors call it by its [`secret_file_name`].
pub fn secret_file(path: impl AsRef<Path>) -> Result<String, String> {
    read(path.as_ref(), &secret_file_name(path.as_ref()))
}

/// Returns how an error refers to a file with a secret. Users also pass the secret itself, so this
/// is the path only if the file or its directory exists, or if it has a usual extension.
#[must_use]
pub fn secret_file_name(path: &Path) -> String {
    let is_directory = |dir: &Path| dir.file_name().is_some() && dir.is_dir();
    let extension = path.extension().and_then(|it| it.to_str());
    if path.exists()
        || path.parent().is_some_and(is_directory)
        || extension.is_some_and(|it| EXTENSIONS.contains(&it))
    {
        path.display().to_string()
    } else {
        "the given file (not named here, in case the argument is the secret instead of a path)"
            .to_owned()
    }
}

fn read(path: &Path, shown: &str) -> Result<String, String> {
    let mut data = Vec::new();
    File::open(path)
        .and_then(|file| file.take(SIZE_MAX + 1).read_to_end(&mut data))
        .map_err(|error| format!("open {shown}: {error}"))?;
    if data.len() as u64 > SIZE_MAX {
        return Err(format!(
            "{shown} exceeds the limit of {} MiB",
            SIZE_MAX >> 20
        ));
    }
    let decoded = Decoded::new(&data);
    match decoded.damaged_line() {
        Some(line) => Err(format!(
            "line {line} of {shown} is not valid text: save it as UTF-8"
        )),
        None => Ok(decoded.text),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_endless_file_is_refused() {
        assert!(text_file("/dev/zero").unwrap_err().contains("16 MiB"));
    }
}
