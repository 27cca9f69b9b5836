//! Makes downloads and unpacked layers durable, without waiting for other workloads' writes.
//!
//! One `syncfs` is the fastest way to sync thousands of small files, but it also writes all that
//! containers have left unsynced. If that is much, each of the layer's files is synced instead.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use swarm_sys::writeback::{skip_past_errors, unsynced_bytes};

/// Unsynced bytes of other workloads that a sync of the file system may write too.
const FOREIGN_MAX: u64 = 64 << 20;
/// Number of files that are synced at once, so that they share the commits of the journal.
const THREADS: usize = 16;

/// Opens a new directory for [`tree`]. An earlier write error of another file then does not fail
/// that call, unless skipping it would take other workloads' writes along.
pub(crate) fn open(dir: &Path) -> io::Result<File> {
    let handle = File::open(dir)?;
    if unsynced_bytes() <= FOREIGN_MAX {
        skip_past_errors(&handle);
    }
    Ok(handle)
}

/// Syncs the directory `dir` with all that is below it. `handle` is that directory, opened before the
/// first write.
pub(crate) fn tree(dir: &Path, handle: &File) -> io::Result<()> {
    tree_beside(dir, handle, unsynced_bytes())
}

fn tree_beside(dir: &Path, handle: &File, unsynced: u64) -> io::Result<()> {
    // A tree whose paths are too long for the listing is synced with its file system.
    if unsynced > FOREIGN_MAX
        && let Ok((paths, own)) = list(dir)
        && unsynced > own.saturating_add(FOREIGN_MAX)
    {
        return sync_each(&paths);
    }
    Ok(nix::unistd::syncfs(handle)?)
}

/// Syncs a growing download and, unless that takes other workloads' writes along, the files that
/// were unpacked from it. `own` estimates the unsynced bytes of both.
pub(crate) fn download(file: &File, own: u64) -> io::Result<()> {
    if unsynced_bytes() > own.saturating_add(FOREIGN_MAX) {
        return file.sync_data();
    }
    Ok(nix::unistd::syncfs(file)?)
}

/// Returns `root` with the directories and regular files below it, and the size of those files.
/// Other entries are synced with their directories.
fn list(root: &Path) -> io::Result<(Vec<PathBuf>, u64)> {
    let (mut paths, mut bytes) = (Vec::new(), 0_u64);
    let mut unvisited = vec![root.to_owned()];
    while let Some(dir) = unvisited.pop() {
        for entry in fs::read_dir(&dir)? {
            let path = entry?.path();
            let metadata = fs::symlink_metadata(&path)?;
            if metadata.is_dir() {
                unvisited.push(path);
            } else if metadata.is_file() {
                bytes = bytes.saturating_add(metadata.len());
                paths.push(path);
            }
        }
        paths.push(dir);
    }
    Ok((paths, bytes))
}

fn sync_each(paths: &[PathBuf]) -> io::Result<()> {
    let sync = |share: &[PathBuf]| share.iter().try_for_each(|it| File::open(it)?.sync_all());
    std::thread::scope(|scope| {
        let mut threads = Vec::new();
        for share in paths.chunks(paths.len().div_ceil(THREADS).max(1)) {
            threads.push(std::thread::Builder::new().spawn_scoped(scope, move || sync(share))?);
        }
        let mut results = threads.into_iter().map(|thread| thread.join());
        results.try_for_each(|it| it.map_err(|_| io::Error::other("a sync has panicked"))?)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_file_and_directory_is_synced_and_nothing_else_is_opened() {
        let root = tempfile::tempdir().unwrap();
        let path = |name| root.path().join(name);
        fs::create_dir_all(path("etc/empty")).unwrap();
        fs::write(path("etc/file"), "abc").unwrap();
        std::os::unix::fs::symlink("/nowhere", path("link")).unwrap();
        nix::unistd::mkfifo(&path("fifo"), nix::sys::stat::Mode::S_IRWXU).unwrap();
        let (mut paths, bytes) = list(root.path()).unwrap();
        paths.sort();
        assert_eq!(paths, ["", "etc", "etc/empty", "etc/file"].map(path));
        assert_eq!(bytes, 3);
        tree_beside(root.path(), &File::open(root.path()).unwrap(), u64::MAX).unwrap();
        fs::remove_file(path("etc/file")).unwrap();
        assert!(sync_each(&paths).is_err());
    }
}
