//! Reads the text files that users save, in the encodings that editors and shells write.

use std::fs::File;
use std::io::Read as _;
use std::path::Path;

use swarm_text::Decoded;

/// Maximum file size in bytes.
const SIZE_MAX: u64 = 16 << 20;

/// Reads the file that a flag names.
pub fn text_file(path: impl AsRef<Path>) -> Result<String, String> {
    let mut data = Vec::new();
    let shown = path.as_ref().display();
    File::open(&path)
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
