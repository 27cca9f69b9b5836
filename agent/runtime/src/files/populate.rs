//! Copies an image's directory into an empty volume. All functions block.
//!
//! A half-populated volume would pass for a populated one. So the files are first copied to a
//! scratch directory beside the volume, and then renamed into it; the next call completes
//! interrupted renames. The files are on disk before the first rename, so a power cut leaves no
//! truncated file in the volume. Nothing in the volume is ever deleted or replaced.
//!
//! A volume that is a mount of its own is written directly, because a rename cannot reach it.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::fd::OwnedFd;
use std::path::Path;

use nix::fcntl::{OFlag, OpenHow, ResolveFlag, openat2};
use rustix::fs::{RenameFlags, renameat_with, syncfs};
use rustix::io::Errno;
use swarm_sys::writeback::skip_past_errors;
use swarm_sys::{metadata, tree};

use super::copy::{copy, is_empty};
use super::subpath;
use crate::Fill;

/// The copy of the image's directory, in the scratch directory.
const FILES: &str = "files";
/// A file in the scratch directory that exists once the copy is complete. It holds the subpath.
const COMPLETE: &str = "complete";

/// Copies the directory `from` of `root` to the mounted directory, if that is empty and writable.
pub(crate) fn populate(root: &OwnedFd, from: &Path, fill: &Fill) -> io::Result<()> {
    let to = match subpath::open_dir(&fill.volume, &fill.sub_path) {
        Ok(to) => to,
        Err(err) if fill.sub_path.is_empty() && !is_refusal(&err) => return Err(err),
        // A subpath may be a file. If it is invalid, mounting it reports the error.
        Err(_) => return Ok(()),
    };
    if has_files_to_copy(root, from, &to).unwrap_or(false) {
        skip_past_errors(&to);
    }
    let copied = if is_on_parent_mount(fill) {
        match copy_through_scratch(root, from, fill, &to) {
            // A quota project or a subvolume also stops renames.
            Err(err) if err.kind() == ErrorKind::CrossesDevices => copy_directly(root, from, &to),
            copied => copied,
        }
    } else {
        copy_directly(root, from, &to)
    };
    match copied {
        // The storage is read-only, or its server denies root access.
        Err(err) if is_refusal(&err) && is_empty(&to).unwrap_or(true) => Ok(()),
        copied => copied,
    }
}

fn has_files_to_copy(root: &OwnedFd, from: &Path, to: &File) -> io::Result<bool> {
    Ok(is_empty(to)? && !is_empty(&tree::open_dir(root, from)?.into())?)
}

fn is_refusal(err: &io::Error) -> bool {
    matches!(
        err.kind(),
        ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem
    )
}

/// Whether the mounted directory is on the same mount as the volume's parent directory.
fn is_on_parent_mount(fill: &Fill) -> bool {
    let (parent, name) = tree::split(&fill.volume);
    let how = OpenHow::new()
        .flags(OFlag::O_PATH | OFlag::O_CLOEXEC)
        .resolve(ResolveFlag::RESOLVE_BENEATH | ResolveFlag::RESOLVE_NO_XDEV);
    let path = Path::new(name).join(&fill.sub_path);
    File::open(parent).is_ok_and(|parent| openat2(&parent, &path, how).is_ok())
}

fn copy_directly(root: &OwnedFd, from: &Path, to: &File) -> io::Result<()> {
    if is_empty(to)? {
        copy(root, from, to.try_clone()?)?;
        if !is_empty(to)? {
            syncfs(to)?;
        }
    }
    Ok(())
}

fn copy_through_scratch(root: &OwnedFd, from: &Path, fill: &Fill, to: &File) -> io::Result<()> {
    let scratch = fill.volume.with_extension("fill");
    let (files, complete) = (scratch.join(FILES), scratch.join(COMPLETE));
    if !fs::read_to_string(&complete).is_ok_and(|sub_path| sub_path == fill.sub_path) {
        if !is_empty(to)? {
            return Ok(());
        }
        tree::remove_tree(&scratch)?;
        let prepared = fs::create_dir_all(&files).and_then(|()| {
            let opened = File::open(&files)?;
            copy(root, from, File::open(&files)?)?;
            metadata::copy(&opened, to, b"security.")?;
            mark_complete(&scratch, &opened, &fill.sub_path)
        });
        if prepared.is_err() {
            // The next call tries again if this fails too.
            let _ = tree::remove_tree(&scratch);
            return prepared;
        }
    }
    match move_entries(&File::open(files)?, to) {
        Err(err) if err.kind() != ErrorKind::CrossesDevices => Err(err),
        moved => {
            fs::remove_file(complete)?;
            tree::remove_tree(&scratch).and(moved)
        }
    }
}

/// Writes the copy to disk, and then the file that declares it complete. `files` must have been
/// opened before the copy, or `syncfs` misses an error that another sync has reported.
fn mark_complete(scratch: &Path, files: &File, sub_path: &str) -> io::Result<()> {
    let complete = scratch.join(COMPLETE);
    // Most mounts have nothing to copy, and their containers need not wait for the disk.
    if is_empty(files)? {
        return fs::write(complete, sub_path);
    }
    syncfs(files)?;
    fs::write(&complete, sub_path)?;
    File::open(complete)?.sync_all()?;
    File::open(scratch)?.sync_all()
}

/// Durably renames the entries of `from` into `to`, except those whose name is taken.
fn move_entries(from: &File, to: &File) -> io::Result<()> {
    let modified = from.metadata()?.modified()?;
    let mut has_moved = false;
    for name in tree::list(from)? {
        match renameat_with(from, &name, to, &name, RenameFlags::NOREPLACE) {
            Ok(()) => has_moved = true,
            Err(Errno::EXIST) => {}
            // The file system lacks `RENAME_NOREPLACE`, so no rename can reach the volume.
            Err(Errno::INVAL) => return Err(ErrorKind::CrossesDevices.into()),
            Err(err) => return Err(err.into()),
        }
    }
    to.set_modified(modified)?;
    if has_moved { to.sync_all() } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Creates `files` in a directory, populates its volume, and returns the volume's contents.
    fn populated(files: &[(&str, &str)]) -> Vec<String> {
        let dir = tempfile::tempdir().unwrap();
        for (path, text) in [("image/a", "image"), ("image/b", "image")]
            .iter()
            .chain(files)
        {
            let path = dir.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        let fill = Fill {
            target: "/image".to_owned(),
            name: "db".to_owned(),
            volume: dir.path().join("_data"),
            sub_path: String::new(),
        };
        fs::create_dir_all(&fill.volume).unwrap();
        let root = OwnedFd::from(File::open(dir.path()).unwrap());
        populate(&root, Path::new("image"), &fill).unwrap();
        assert!(!dir.path().join("_data.fill").exists());
        let read = |name| fs::read_to_string(fill.volume.join(name)).unwrap_or_default();
        ["a", "b"].map(read).to_vec()
    }

    #[test]
    fn an_interrupted_copy_starts_again() {
        assert_eq!(
            populated(&[("_data.fill/files/a", "im")]),
            ["image", "image"]
        );
    }

    #[test]
    fn interrupted_renames_are_completed_and_replace_nothing() {
        let left = [
            ("_data.fill/complete", ""),
            ("_data.fill/files/a", "image"),
            ("_data.fill/files/b", "image"),
            ("_data/a", "own"),
        ];
        assert_eq!(populated(&left), ["own", "image"]);
    }

    #[test]
    fn a_volume_with_files_is_left_alone() {
        assert_eq!(populated(&[("_data/a", "own")]), ["own", ""]);
    }
}
