//! The depth-first walk over a directory tree that is being archived.

use std::ffi::OsStr;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use nix::dir::Dir;
use nix::fcntl::OFlag;
use nix::sys::stat::Mode;

use crate::tree;

/// The order in which the entries of a directory are visited.
#[derive(Clone, Copy)]
pub(super) enum Order {
    /// By name, which makes archives reproducible but holds all names of a directory in memory.
    Sorted,
    /// As the file system returns them, in constant memory.
    Stored,
}

type Names = Box<dyn Iterator<Item = io::Result<PathBuf>>>;

/// An open directory whose entries are being visited.
struct Level {
    dir: OwnedFd,
    names: Names,
    /// Length of the directory's path in the archive, with its trailing slash.
    prefix: usize,
}

/// Visits everything below the directory `top`, whose path in the archive is `path`.
///
/// `visit` receives an entry's directory, its name there and its path in the archive. To descend
/// into a directory, it returns that directory, opened.
pub(super) fn walk(
    top: OwnedFd,
    mut path: Vec<u8>,
    order: Order,
    mut visit: impl FnMut(&OwnedFd, &Path, &[u8]) -> io::Result<Option<OwnedFd>>,
) -> io::Result<()> {
    let (mut levels, mut entered) = (Vec::new(), Some(top));
    loop {
        if let Some(dir) = entered.take() {
            if levels.len() >= tree::DEPTH_MAX {
                return Err(tree::too_deep());
            }
            if !path.ends_with(b"/") {
                path.push(b'/');
            }
            let (names, prefix) = (names(&dir, order)?, path.len());
            levels.push(Level { dir, names, prefix });
        }
        let Some(level) = levels.last_mut() else {
            return Ok(());
        };
        let Some(name) = level.names.next().transpose()? else {
            levels.pop();
            continue;
        };
        path.truncate(level.prefix);
        path.extend_from_slice(name.as_os_str().as_bytes());
        entered = visit(&level.dir, &name, &path)?;
    }
}

fn names(dir: &OwnedFd, order: Order) -> io::Result<Names> {
    if let Order::Sorted = order {
        return Ok(Box::new(tree::list(dir)?.into_iter().map(Ok)));
    }
    let flags = OFlag::O_RDONLY | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC;
    let entries = Dir::openat(dir, ".", flags, Mode::empty())?.into_iter();
    Ok(Box::new(entries.filter_map(|entry| match entry {
        Ok(entry) => match entry.file_name().to_bytes() {
            b"." | b".." => None,
            name => Some(Ok(OsStr::from_bytes(name).into())),
        },
        Err(err) => Some(Err(err.into())),
    })))
}
