//! Tells a file that a user has not written from one that cannot be read.

use std::io::ErrorKind;
use std::path::Path;

/// Whether nothing is at `path`. That is not so behind a directory that cannot be entered, or behind a
/// link whose target is missing, as on a file system that is not mounted.
#[must_use]
pub fn is_absent(path: &Path) -> bool {
    let is_missing = |path: &&Path| {
        path.metadata()
            .is_err_and(|it| matches!(it.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory))
    };
    is_missing(&path)
        && !path
            .ancestors()
            .take_while(is_missing)
            .any(Path::is_symlink)
}
