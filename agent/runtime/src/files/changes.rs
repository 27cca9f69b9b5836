//! Implements `docker diff` by comparing a container's writable layer with its image layers. All
//! functions block.

use std::collections::{BTreeSet, HashSet};
use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

use nix::fcntl::AtFlags;
use nix::sys::stat::{FileStat, fstatat};
use swarm_image::implicit::{Layer, Stack};
use swarm_sys::tree;
use swarm_sys::tree::{OPAQUE_XATTR, is_whiteout};
use xattr::FileExt as _;

use crate::standalone::{Change, ChangeKind};

/// Paths that the runtime creates in every container. They are not reported as changes.
const RUNTIME_PATHS: [&str; 8] = [
    ".dockerenv",
    "dev",
    "etc/hostname",
    "etc/hosts",
    "etc/mtab",
    "etc/resolv.conf",
    "proc",
    "sys",
];

/// Lists the container's changes, sorted by path. `upper` is the container's writable layer, and
/// `layers` are the image layers, lowest first.
pub(crate) fn changes(layers: &[Layer], upper: &OwnedFd) -> io::Result<Vec<Change>> {
    let mut comparison = Comparison {
        stack: Stack::new(layers),
        upper,
        found: Vec::new(),
    };
    let mut todo = vec![(PathBuf::new(), true)];
    // Directories that also exist in the image, parents before children.
    let mut shared = Vec::new();
    while let Some((dir, below)) = todo.pop() {
        if dir.components().count() > tree::DEPTH_MAX {
            return Err(tree::too_deep());
        }
        comparison.directory(&dir, below, &mut todo, &mut shared)?;
    }
    let Comparison { mut found, .. } = comparison;
    let mut touched: HashSet<PathBuf> = HashSet::new();
    for change in &found {
        touch_parents(&mut touched, &change.path);
    }
    for (path, differs) in shared.into_iter().rev() {
        let path = Path::new("/").join(path);
        if differs || touched.contains(&path) {
            touch_parents(&mut touched, &path);
            let kind = ChangeKind::Modified;
            found.push(Change { kind, path });
        }
    }
    found.sort_by(|one, other| one.path.cmp(&other.path));
    found.dedup_by(|one, other| one.path == other.path);
    Ok(found)
}

/// Adds the ancestors of `path` to `touched`. Stops at the first ancestor that `touched` already
/// contains, because its own ancestors were added with it.
fn touch_parents(touched: &mut HashSet<PathBuf>, path: &Path) {
    for parent in path.ancestors().skip(1) {
        if !touched.insert(parent.to_owned()) {
            break;
        }
    }
}

struct Comparison<'a> {
    stack: Stack<'a>,
    upper: &'a OwnedFd,
    found: Vec<Change>,
}

impl Comparison<'_> {
    /// Compares one directory of the writable layer with the image. `below` is false if an opaque
    /// directory hides the image's entries in that directory from the container.
    fn directory(
        &mut self,
        dir: &Path,
        below: bool,
        todo: &mut Vec<(PathBuf, bool)>,
        shared: &mut Vec<(PathBuf, bool)>,
    ) -> io::Result<()> {
        let files = tree::open_dir(self.upper, dir)?;
        let names = tree::list(&files)?;
        for name in &names {
            let path = dir.join(name);
            if RUNTIME_PATHS.iter().any(|given| path == Path::new(given)) {
                continue;
            }
            let stat = fstatat(&files, name, AtFlags::AT_SYMLINK_NOFOLLOW)?;
            let before = self.stack.shown(&path)?;
            let is_dir = tree::kind(&stat) == libc::S_IFDIR;
            match before {
                _ if is_whiteout(&stat) => {
                    if before.is_some() {
                        self.report(ChangeKind::Deleted, &path);
                    }
                }
                None => {
                    self.report(ChangeKind::Added, &path);
                    if is_dir {
                        todo.push((path, false));
                    }
                }
                Some(before) if is_dir && tree::kind(&before) == libc::S_IFDIR => {
                    let own = File::from(tree::open_dir(self.upper, &path)?);
                    let hides = own.get_xattr(OPAQUE_XATTR)?.is_some() || !below;
                    if hides {
                        self.hidden(&path, &own.into())?;
                    }
                    shared.push((path.clone(), differs(&path, &stat, &before)));
                    todo.push((path, !hides));
                }
                Some(_) => {
                    self.report(ChangeKind::Modified, &path);
                    if is_dir {
                        todo.push((path, false));
                    }
                }
            }
        }
        Ok(())
    }

    /// Reports as deleted the image's entries in `dir` that the container no longer sees. Deleting
    /// and recreating a directory makes it opaque in overlayfs, which hides them without whiteouts.
    fn hidden(&mut self, dir: &Path, own: &OwnedFd) -> io::Result<()> {
        let now: BTreeSet<PathBuf> = tree::list(own)?.into_iter().collect();
        for name in self.stack.names(dir)?.difference(&now) {
            let path = dir.join(name);
            if self.stack.shown(&path)?.is_some() {
                self.report(ChangeKind::Deleted, &path);
            }
        }
        Ok(())
    }

    fn report(&mut self, kind: ChangeKind, path: &Path) {
        let path = Path::new("/").join(path);
        self.found.push(Change { kind, path });
    }
}

/// Returns whether the directory's own owner, mode or mtime differs from the image. A directory
/// that overlayfs copied up only because a descendant changed keeps the image's mtime.
fn differs(path: &Path, now: &FileStat, before: &FileStat) -> bool {
    let rights = |stat: &FileStat| (stat.st_mode, stat.st_uid, stat.st_gid);
    let time = |stat: &FileStat| (stat.st_mtime, stat.st_mtime_nsec);
    // Ignore the mtime of `/etc`, because the runtime changes it by creating files there.
    let ours = path == Path::new("etc");
    rights(now) != rights(before) || (!ours && time(now) != time(before))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use nix::sys::stat::{Mode, SFlag, mknod};
    use swarm_image::implicit::ImplicitEntries;

    use super::*;

    fn layer(dir: &Path) -> Layer {
        Layer {
            files: File::open(dir).unwrap().into(),
            implicit: ImplicitEntries::default(),
        }
    }

    #[test]
    #[ignore = "needs root"]
    fn changes_match_docker_diff() {
        let temp = tempfile::tempdir().unwrap();
        let at = |path: &str| temp.path().join(path);
        for dir in [
            "low/etc/app",
            "low/kept",
            "low/anew/old",
            "top/kept",
            "up/etc/app",
        ] {
            fs::create_dir_all(at(dir)).unwrap();
        }
        for dir in ["up/kept", "up/anew/new", "up/added/deep"] {
            fs::create_dir_all(at(dir)).unwrap();
        }
        for file in ["low/etc/app/one", "low/gone", "low/anew/both", "top/kept/x"] {
            fs::write(at(file), "").unwrap();
        }
        for file in [
            "up/etc/app/one",
            "up/etc/hosts",
            "up/.dockerenv",
            "up/anew/both",
        ] {
            fs::write(at(file), "new").unwrap();
        }
        let removed = |path: &str| mknod(&at(path), SFlag::S_IFCHR, Mode::empty(), 0).unwrap();
        removed("up/gone");
        removed("up/kept/x");
        let anew = File::open(at("up/anew")).unwrap();
        anew.set_xattr(OPAQUE_XATTR, b"y").unwrap();
        let layers = [layer(&at("low")), layer(&at("top"))];
        let upper = OwnedFd::from(File::open(at("up")).unwrap());
        let found = changes(&layers, &upper).unwrap();
        let found: Vec<String> = found
            .iter()
            .map(|change| {
                let kind = match change.kind {
                    ChangeKind::Modified => 'C',
                    ChangeKind::Added => 'A',
                    ChangeKind::Deleted => 'D',
                };
                format!("{kind} {}", change.path.display())
            })
            .collect();
        let expected = [
            "A /added",
            "A /added/deep",
            "C /anew",
            "C /anew/both",
            "A /anew/new",
            "D /anew/old",
            "C /etc",
            "C /etc/app",
            "C /etc/app/one",
            "D /gone",
            "C /kept",
            "D /kept/x",
        ];
        assert_eq!(found, expected);
        assert_eq!(tree::size(&at("up")).unwrap(), 12);
    }
}
