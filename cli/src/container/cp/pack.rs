//! Archives a local file or directory for upload to a container, using blocking I/O.
//!
//! `tar::Builder`'s directory walker is not used: it reads each file to EOF, so a file that changes
//! size would corrupt the archive.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::mem::ManuallyDrop;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use nix::libc::{dev_t, major, minor};
use tar::{Builder, Header};

use super::at;

/// Writes a tar archive that contains `source` as `name`. With `follow`, `source` is resolved first
/// if it is a symbolic link.
///
/// If a file grows during the copy, only the size that it had when opened is archived. Sockets are
/// skipped, as in Docker.
///
/// # Errors
/// Fails if a file cannot be read or shrinks while it is read. The error names the file, and the
/// archive is truncated at that point.
pub fn pack(source: &Path, name: &str, follow: bool, out: &mut dyn Write) -> io::Result<()> {
    let source = if follow {
        fs::canonicalize(source).map_err(|error| at(source, error))?
    } else {
        source.to_owned()
    };
    // Never drop the builder: that writes tar's end marker, and after an error the receiver could
    // mistake the marker's zero bytes for the rest of a truncated file.
    let mut archive = ManuallyDrop::new(Builder::new(out));
    let mut pending = vec![(source, PathBuf::from(name))];
    while let Some((path, name)) = pending.pop() {
        append(&mut archive, &path, &name, &mut pending).map_err(|error| at(&path, error))?;
    }
    archive.finish()
}

/// Appends one entry. For a directory, adds the local path and the archive name of each child to
/// `pending`.
fn append<W: Write>(
    archive: &mut Builder<W>,
    path: &Path,
    name: &Path,
    pending: &mut Vec<(PathBuf, PathBuf)>,
) -> io::Result<()> {
    let metadata = fs::symlink_metadata(path)?;
    let kind = metadata.file_type();
    if kind.is_socket() {
        return Ok(());
    }
    let mut header = Header::new_gnu();
    if kind.is_file() {
        let file = File::open(path)?;
        let opened = file.metadata()?;
        header.set_metadata(&opened);
        return archive.append_data(&mut header, name, Exact(file.take(opened.len())));
    }
    header.set_metadata(&metadata);
    if kind.is_symlink() {
        return archive.append_link(&mut header, name, fs::read_link(path)?);
    }
    if kind.is_dir() {
        for child in fs::read_dir(path)? {
            let child = child?;
            pending.push((child.path(), name.join(child.file_name())));
        }
    } else {
        // This is a device or a named pipe. The types of device numbers differ between systems.
        let device = metadata.rdev() as dev_t;
        header.set_size(0);
        header.set_device_major(major(device) as _)?;
        header.set_device_minor(minor(device) as _)?;
    }
    archive.append_data(&mut header, name, io::empty())
}

/// A reader that yields exactly the file size declared in the tar header, or fails.
struct Exact(io::Take<File>);

impl Read for Exact {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.0.read(buffer)?;
        let missing = self.0.limit();
        if length == 0 && missing > 0 && !buffer.is_empty() {
            return Err(io::Error::new(
                io::ErrorKind::UnexpectedEof,
                format!(
                    "the file shrank during the copy ({missing} bytes are missing): retry when no process is writing to the file"
                ),
            ));
        }
        Ok(length)
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixListener;

    use nix::sys::stat::Mode;
    use tar::EntryType;

    use super::*;

    /// Collects an archive, and resizes `file` on each write: first between its header and its
    /// data.
    struct Resizing {
        file: File,
        length: u64,
        archive: Vec<u8>,
    }

    impl Write for Resizing {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.file.set_len(self.length)?;
            self.archive.write(bytes)
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    /// Packs a file of 1,000 bytes that changes to `length` bytes meanwhile.
    fn pack_resized(length: u64) -> (io::Result<()>, Vec<u8>) {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("log");
        fs::write(&path, [b'x'; 1000]).unwrap();
        let mut out = Resizing {
            file: File::options().write(true).open(&path).unwrap(),
            length,
            archive: Vec::new(),
        };
        let packed = pack(&path, "log", false, &mut out);
        (packed, out.archive)
    }

    #[test]
    fn a_growing_file_is_archived_at_its_initial_size() {
        let (packed, archive) = pack_resized(5000);
        packed.unwrap();
        // The header, two blocks of data and the end marker.
        assert_eq!(archive.len(), 512 + 1024 + 1024);
        let header = Header::from_byte_slice(&archive[..512]);
        assert_eq!(header.size().unwrap(), 1000);
    }

    #[test]
    fn a_shrinking_file_fails_the_copy_and_is_not_padded() {
        let (packed, archive) = pack_resized(900);
        let error = packed.unwrap_err().to_string();
        assert!(error.contains("/log: the file shrank"), "{error}");
        assert!(archive.len() <= 512 + 900);
    }

    #[test]
    fn sockets_are_skipped_and_everything_else_is_archived() {
        let dir = tempfile::tempdir().unwrap();
        let _socket = UnixListener::bind(dir.path().join("socket")).unwrap();
        fs::write(dir.path().join("file"), "text").unwrap();
        std::os::unix::fs::symlink("file", dir.path().join("link")).unwrap();
        nix::unistd::mkfifo(&dir.path().join("pipe"), Mode::S_IRWXU).unwrap();
        let mut out = Vec::new();
        pack(dir.path(), "src", false, &mut out).unwrap();

        let mut archive = tar::Archive::new(out.as_slice());
        let mut found = Vec::new();
        for entry in archive.entries().unwrap() {
            let entry = entry.unwrap();
            let path = entry.path().unwrap().into_owned();
            found.push((path, entry.header().entry_type()));
        }
        found.sort_by_key(|(path, _)| path.clone());
        let expected = [
            ("src", EntryType::Directory),
            ("src/file", EntryType::Regular),
            ("src/link", EntryType::Symlink),
            ("src/pipe", EntryType::Fifo),
        ];
        assert_eq!(
            found,
            expected.map(|(path, kind)| (PathBuf::from(path), kind))
        );
    }
}
