//! Rewrites the small files in a container's directory.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

/// Like [`std::fs::write`], but keeps the file's blocks. Truncating it first would free them, and
/// make ext4 and XFS write the file back when it is closed.
pub(crate) fn overwrite(path: impl AsRef<Path>, contents: impl AsRef<[u8]>) -> io::Result<()> {
    let file = File::options()
        .write(true)
        .create(true)
        .truncate(false)
        .open(path)?;
    file.write_all_at(contents.as_ref(), 0)?;
    file.set_len(contents.as_ref().len() as u64)
}

#[cfg(test)]
mod tests {
    #[test]
    fn nothing_of_a_longer_file_remains() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("hosts");
        for text in ["a long text", "short", "", "longer"] {
            super::overwrite(&path, text).unwrap();
            assert_eq!(std::fs::read_to_string(&path).unwrap(), text);
        }
    }
}
