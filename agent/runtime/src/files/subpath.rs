//! Opens a path inside a volume, in which containers can have placed symlinks. All functions block.

use std::fs::File;
use std::io;
use std::path::Path;

use nix::errno::Errno;
use nix::fcntl::{OFlag, OpenHow, ResolveFlag, openat2};

/// Number of attempts at a lookup through "..", which fails if a rename or mount races with it.
const ATTEMPTS: usize = 32;

/// Opens the file or directory `path` of the volume with `O_PATH`.
///
/// # Errors
/// Fails if the path does not exist, or leaves the volume through ".." or a symlink.
pub(crate) fn open(volume: &Path, path: &str) -> io::Result<File> {
    open_with(volume, path, OFlag::O_PATH)
}

/// Like [`open`], but opens a directory for reading. An empty `path` is the volume itself.
pub(crate) fn open_dir(volume: &Path, path: &str) -> io::Result<File> {
    open_with(volume, path, OFlag::O_DIRECTORY | OFlag::O_RDONLY)
}

fn open_with(volume: &Path, path: &str, flags: OFlag) -> io::Result<File> {
    let volume = File::open(volume)?;
    let path = if path.is_empty() { "." } else { path };
    let how = OpenHow::new()
        .flags(flags | OFlag::O_CLOEXEC)
        .resolve(ResolveFlag::RESOLVE_BENEATH | ResolveFlag::RESOLVE_NO_MAGICLINKS);
    let mut attempts = (0..ATTEMPTS).map(|_| openat2(&volume, path, how));
    let opened = attempts.find(|opened| !matches!(opened, Err(Errno::EAGAIN)));
    match opened.unwrap_or(Err(Errno::EAGAIN)) {
        Err(Errno::EXDEV) => Err(io::Error::other("the path leads out of the volume")),
        opened => Ok(opened?.into()),
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn only_links_that_stay_inside_the_volume_are_followed() {
        let dir = tempfile::tempdir().unwrap();
        let volume = dir.path().join("volume");
        fs::create_dir_all(volume.join("a/b")).unwrap();
        for (link, to) in [("a/in", "../a/b"), ("root", "/"), ("a/up", "../..")] {
            symlink(to, volume.join(link)).unwrap();
        }
        for inside in ["", "a/b", "a/in", "a/../a"] {
            open_dir(&volume, inside).unwrap();
        }
        for outside in ["root", "a/up", "a/up/volume", "../volume", "/a"] {
            let error = open(&volume, outside).unwrap_err().to_string();
            assert_eq!(error, "the path leads out of the volume", "{outside}");
        }
    }
}
