//! Opens the files in the scratch directory.

use std::fs::File;
use std::io;
use std::path::Path;

/// Opens a file for reading and writing, keeping its contents. Creates it if it is missing.
pub fn open(path: &Path) -> io::Result<File> {
    File::options()
        .read(true)
        .write(true)
        .create(true)
        .truncate(false)
        .open(path)
}
