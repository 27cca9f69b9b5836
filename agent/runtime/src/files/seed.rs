//! Copies the files of one volume into another that is new. All functions block.
//!
//! A container may have mounted the target already, and has made its mount points there. So the
//! files are copied to a scratch directory in the target, and then merged into it by renames. The
//! next call completes an interrupted merge. Nothing in the target is deleted or replaced; an empty
//! file there gets the content of its namesake.

use std::fs::File;
use std::io::{self, Read as _};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::fs::{MetadataExt as _, fchown};
use std::path::{Path, PathBuf};

use nix::fcntl::OFlag;
use parking_lot::Mutex;
use rustix::fs::{Mode, mkdirat, renameat, syncfs};
use swarm_sys::{metadata, tree};

use super::copy::copy;

/// The scratch directory while the copy is incomplete.
const COPYING: &str = ".swarm-copying";
/// The scratch directory once the copy is on disk.
const COPIED: &str = ".swarm-copied";

/// Number of bytes that are compared at once.
const BLOCK: usize = 64 << 10;

/// Two tasks may mount one new volume at the same time.
static SEEDING: Mutex<()> = Mutex::new(());

/// A directory in a volume.
#[derive(Clone, Debug)]
pub struct Place {
    /// The volume's directory on this node.
    pub volume: PathBuf,
    /// The directory within it. Symbolic links do not lead out of the volume.
    pub path: PathBuf,
}

impl Place {
    /// Returns the volume's root, and the path from there without symbolic links.
    fn resolve(&self) -> io::Result<(OwnedFd, PathBuf)> {
        let root = File::open(&self.volume).map_err(|err| tree::with_path(&self.volume, err))?;
        let path = tree::resolve(&root, &self.path, |_| false)?;
        Ok((root.into(), path))
    }

    /// Opens the directory. If it is missing, creates it with the owner and the mode of the volume's.
    ///
    /// # Errors
    /// Fails if the volume is not writable.
    pub fn create(&self) -> io::Result<File> {
        let (root, path) = self.resolve()?;
        let top = open(&root, Path::new(""))?.metadata()?;
        tree::make_dirs(&root, &path, |made| {
            let made = open(&root, made)?;
            fchown(&made, Some(top.uid()), Some(top.gid()))?;
            made.set_permissions(top.permissions())
        })?;
        open(&root, &path)
    }

    /// Whether it has a file with content. Mount points and an unfinished copy do not count.
    ///
    /// # Errors
    /// Fails if the volume cannot be read.
    pub fn has_data(&self) -> io::Result<bool> {
        let (root, path) = self.resolve()?;
        if tree::lstat(&root, &path.join(COPIED))?.is_some() {
            return Ok(false);
        }
        let mut pending = vec![path];
        while let Some(path) = pending.pop() {
            let Some(stat) = tree::lstat(&root, &path)? else {
                continue;
            };
            match tree::kind(&stat) {
                libc::S_IFREG if stat.st_size > 0 => return Ok(true),
                libc::S_IFDIR if !path.ends_with(COPYING) => {
                    let names = tree::list(tree::open_dir(&root, &path)?)?;
                    pending.extend(names.iter().map(|name| path.join(name)));
                }
                _ => {}
            }
        }
        Ok(false)
    }
}

/// What the target of a copy may contain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Target {
    /// No data.
    Empty,
    /// Files with other paths, because another task has begun to use the new volume first.
    Joined,
}

/// Whether `to` can take all files of `from`.
///
/// # Errors
/// Fails if a volume cannot be read.
pub fn fits_into(from: &Place, to: &Place, target: Target) -> io::Result<bool> {
    if !to.has_data()? {
        return Ok(true);
    }
    Ok(target == Target::Joined && !have_common_file(from, to)?)
}

/// Whether both have different things at one path. An empty file is no obstacle to another file.
fn have_common_file(from: &Place, to: &Place) -> io::Result<bool> {
    let ((source, from), (target, to)) = (from.resolve()?, to.resolve()?);
    let mut pending = vec![(from, to)];
    while let Some((from, to)) = pending.pop() {
        let Some((own, other)) = tree::lstat(&source, &from)?.zip(tree::lstat(&target, &to)?)
        else {
            continue;
        };
        match (tree::kind(&own), tree::kind(&other)) {
            (libc::S_IFDIR, libc::S_IFDIR) => {
                let names = tree::list(tree::open_dir(&source, &from)?)?;
                pending.extend(names.iter().map(|name| (from.join(name), to.join(name))));
            }
            (libc::S_IFREG, _) if own.st_size == 0 => {}
            (libc::S_IFREG, libc::S_IFREG) if other.st_size == 0 => {}
            _ => return Ok(true),
        }
    }
    Ok(false)
}

/// Copies the contents, the owner and the mode of `from` to `to`. Returns false, and copies nothing,
/// unless that [fits](fits_into).
///
/// # Errors
/// Fails if a file cannot be copied. `to` then has none of them yet, and the next call tries again.
pub fn copy_into(from: &Place, to: &Place, target: Target) -> io::Result<bool> {
    let _seeding = SEEDING.lock();
    if !fits_into(from, to, target)? {
        return Ok(false);
    }
    let (source, from) = from.resolve()?;
    let found = tree::lstat(&source, &from)?;
    if found.is_none_or(|it| tree::kind(&it) != libc::S_IFDIR) {
        return Ok(true);
    }
    let target = to.create()?;
    swarm_sys::writeback::skip_past_errors(&target);
    if tree::lstat(&target, Path::new(COPIED))?.is_none() {
        remove(&target, COPYING)?;
        mkdirat(&target, COPYING, Mode::RWXU)?;
        let copied = copy(&source, &from, open(&target, Path::new(COPYING))?);
        if let Err(error) = copied.and_then(|()| Ok(syncfs(&target)?)) {
            // This frees the space. The next call tries again if it fails too.
            let _ = remove(&target, COPYING);
            return Err(error);
        }
        renameat(&target, COPYING, &target, COPIED)?;
        target.sync_all()?;
    }
    merge(&open(&target, Path::new(COPIED))?, &target, 0)?;
    syncfs(&target)?;
    remove(&target, COPIED)?;
    target.sync_all()?;
    Ok(true)
}

fn open(root: &impl AsFd, path: &Path) -> io::Result<File> {
    Ok(tree::open_dir(root, path)?.into())
}

fn remove(dir: &File, name: &str) -> io::Result<()> {
    let dir = PathBuf::from(format!("/proc/self/fd/{}", dir.as_raw_fd()));
    tree::remove_tree(&dir.join(name))
}

/// Renames the entries of `from` into `to`, and into its directories of the same names.
fn merge(from: &File, to: &File, depth: usize) -> io::Result<()> {
    if depth > tree::DEPTH_MAX {
        return Err(tree::too_deep());
    }
    metadata::copy(from, to, b"security.")?;
    for name in tree::list(from)? {
        let kind = |dir: &File| io::Result::Ok(tree::lstat(dir, &name)?.as_ref().map(tree::kind));
        match (kind(from)?, kind(to)?) {
            (_, None) => renameat(from, &name, to, &name)?,
            (Some(libc::S_IFDIR), Some(libc::S_IFDIR)) => {
                merge(&open(from, &name)?, &open(to, &name)?, depth + 1)?;
            }
            (Some(libc::S_IFREG), Some(libc::S_IFREG)) => {
                // A running container may replace the target meanwhile.
                let flags = OFlag::O_RDWR | OFlag::O_NOFOLLOW | OFlag::O_NONBLOCK;
                let source = File::from(tree::open(from, &name, OFlag::O_RDONLY)?);
                complete(&source, &File::from(tree::open(to, &name, flags)?))?;
            }
            _ => {}
        }
    }
    Ok(())
}

/// Gives `target` the rest of `source`, if it is empty or has the beginning from an interrupted call. A
/// rename would detach a mount on it, and hide it from a program that has it open.
fn complete(mut source: &File, mut target: &File) -> io::Result<()> {
    let found = target.metadata()?;
    if !found.is_file() || found.len() >= source.metadata()?.len() {
        return Ok(());
    }
    let (mut own, mut other) = (vec![0; BLOCK], vec![0; BLOCK]);
    loop {
        let length = target.read(&mut own)?;
        if length == 0 {
            break;
        }
        source.read_exact(&mut other[..length])?;
        if own[..length] != other[..length] {
            return Ok(());
        }
    }
    io::copy(&mut source, &mut target)?;
    metadata::copy(source, target, b"security.")
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    /// Creates a volume with these files, and returns its directory `path`.
    fn volume(files: &[(&str, &str)], path: &str) -> (tempfile::TempDir, Place) {
        let dir = tempfile::tempdir().unwrap();
        for (name, text) in files {
            let file = dir.path().join(name);
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            fs::write(file, text).unwrap();
        }
        let (volume, path) = (dir.path().to_owned(), path.into());
        (dir, Place { volume, path })
    }

    fn read(place: &Place, name: &str) -> Option<String> {
        fs::read_to_string(place.volume.join(&place.path).join(name)).ok()
    }

    const FILES: [(&str, &str); 2] = [("log/1", "one"), ("top", "two")];

    #[test]
    fn files_are_merged_around_mount_points_and_an_unfinished_copy() {
        let (_dir, from) = volume(&FILES, "");
        let before = [("sub/log/mounted", ""), ("sub/.swarm-copying/top", "t")];
        let (_dir, to) = volume(&before, "sub");
        assert!(copy_into(&from, &to, Target::Empty).unwrap());
        for (name, text) in FILES.into_iter().chain([("log/mounted", "")]) {
            assert_eq!(read(&to, name).as_deref(), Some(text));
        }
        assert_eq!(fs::read_dir(to.volume.join("sub")).unwrap().count(), 2);
        assert!(from.has_data().unwrap());
    }

    #[test]
    fn an_interrupted_merge_is_completed() {
        let (_dir, from) = volume(&FILES, "");
        let (_dir, to) = volume(&[("top", "two"), (".swarm-copied/log/1", "one")], "");
        assert!(copy_into(&from, &to, Target::Empty).unwrap());
        assert_eq!(read(&to, "log/1").as_deref(), Some("one"));
        assert!(to.has_data().unwrap());
    }

    #[test]
    fn a_volume_with_data_is_left_alone() {
        let (_dir, from) = volume(&FILES, "");
        let (_dir, to) = volume(&[("deep/own", "rows")], "");
        assert!(!copy_into(&from, &to, Target::Empty).unwrap());
        assert_eq!(read(&to, "top"), None);
    }

    #[test]
    fn a_new_volume_with_the_files_of_another_task_gets_all_or_none() {
        let (_dir, from) = volume(&[("log/1", "one"), ("top", "two"), ("lock", "")], "");
        let (_dir, to) = volume(&[("log/2", "theirs"), ("lock", "7")], "");
        assert!(copy_into(&from, &to, Target::Joined).unwrap());
        for (name, text) in [("log/1", "one"), ("log/2", "theirs"), ("lock", "7")] {
            assert_eq!(read(&to, name).as_deref(), Some(text));
        }

        let (_dir, to) = volume(&[("log/1", "theirs")], "");
        assert!(!copy_into(&from, &to, Target::Joined).unwrap());
        assert_eq!(read(&to, "top"), None);
    }

    #[test]
    fn an_empty_or_half_filled_file_gets_the_content_of_its_namesake() {
        let (_dir, from) = volume(&FILES, "");
        let interrupted = [("top", "t"), (".swarm-copied/top", "two")];
        for before in [
            &[("top", "")][..],
            &[("top", ""), ("own", "x")],
            &interrupted,
        ] {
            let (_dir, to) = volume(before, "");
            assert!(copy_into(&from, &to, Target::Joined).unwrap());
            assert_eq!(read(&to, "top").as_deref(), Some("two"));
        }
    }
}
