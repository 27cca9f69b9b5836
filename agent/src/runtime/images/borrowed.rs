//! What layers take from those below them, which overlayfs does not know.
//!
//! Many builders write a layer of files without the directories that they are in, and some write hard links to
//! files of earlier layers. Overlayfs takes a directory's owner and mode from the topmost layer that has it, so
//! `/tmp` would be closed to users because of one file in it. So an image with such layers gets one more on
//! top, the *supplement*: these directories as they should be, and these links. Blocking; touches only the given
//! directories.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};

use nix::fcntl::AtFlags;
use nix::sys::stat::{FileStat, Mode, fchmod};
use nix::unistd::{Gid, Uid, fchown, linkat};
use serde::{Deserialize, Serialize};
use xattr::FileExt;

use crate::runtime::tree::{self, OPAQUE_MARK, is_removed};

/// What a layer has at a path, with the number of that layer.
type Found = (usize, FileStat);

/// Hard links that lead to each other.
const MAX_STEPS: usize = 100;

/// What one layer takes from those below it. Paths have no links on their way.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Borrowed {
    /// Directories that the layer has files in and says nothing about: owner and mode are those from below.
    pub directories: BTreeSet<PathBuf>,
    /// Hard links to files that are not in the layer, with their targets. An empty file holds the place.
    pub links: BTreeMap<PathBuf, PathBuf>,
}

/// As it is on disk: paths are bytes.
#[derive(Serialize, Deserialize)]
struct Stored {
    directories: Vec<Vec<u8>>,
    links: Vec<(Vec<u8>, Vec<u8>)>,
}

impl Borrowed {
    pub fn is_empty(&self) -> bool {
        self.directories.is_empty() && self.links.is_empty()
    }

    pub fn to_bytes(&self) -> io::Result<Vec<u8>> {
        let bytes = |path: &PathBuf| path.as_os_str().as_bytes().to_vec();
        let stored = Stored {
            directories: self.directories.iter().map(bytes).collect(),
            links: self
                .links
                .iter()
                .map(|(path, target)| (bytes(path), bytes(target)))
                .collect(),
        };
        postcard::to_stdvec(&stored).map_err(io::Error::other)
    }

    pub fn from_bytes(bytes: &[u8]) -> io::Result<Self> {
        let stored: Stored = postcard::from_bytes(bytes).map_err(io::Error::other)?;
        let path = |bytes: Vec<u8>| PathBuf::from(std::ffi::OsString::from_vec(bytes));
        Ok(Self {
            directories: stored.directories.into_iter().map(path).collect(),
            links: stored
                .links
                .into_iter()
                .map(|(name, target)| (path(name), path(target)))
                .collect(),
        })
    }
}

/// An unpacked layer.
pub(crate) struct Layer {
    /// Its files.
    pub files: OwnedFd,
    pub borrowed: Borrowed,
}

/// Writes the supplement of these layers, lowest first, into the empty directory `target`.
/// Returns `false` if they need none.
pub(crate) fn supplement(layers: &[Layer], target: &Path) -> io::Result<bool> {
    let mut stack = Stack::new(layers);
    let target: OwnedFd = File::open(target)?.into();
    let mut needed = false;
    let borrowed = layers.iter().flat_map(|layer| &layer.borrowed.directories);
    let borrowed: BTreeSet<&PathBuf> = borrowed.collect();
    for path in borrowed {
        let shown = stack.directories(path)?.first().copied();
        let right = stack.owner_of(path)?;
        if let (Some(shown), Some(right)) = (shown, right)
            && shown != right
            && stack.rights(shown, path)? != stack.rights(right, path)?
        {
            stack.copy_directory(path, &target)?;
            needed = true;
        }
    }
    for (number, layer) in layers.iter().enumerate() {
        for (path, link) in &layer.borrowed.links {
            // Unless a later layer has something else there.
            let shown = stack.find(path, layers.len())?;
            if shown.is_some_and(|(top, _)| top == number) {
                stack.link(path, link, number, &target)?;
                needed = true;
            }
        }
    }
    Ok(needed)
}

/// Layers over each other.
pub(crate) struct Stack<'a> {
    layers: &'a [Layer],
    /// What [`Stack::directories`] has found.
    directories: HashMap<PathBuf, Vec<usize>>,
}

impl<'a> Stack<'a> {
    /// Lowest first.
    pub fn new(layers: &'a [Layer]) -> Self {
        Self {
            layers,
            directories: HashMap::new(),
        }
    }

    /// What all layers together show at `path`.
    pub fn shown(&self, path: &Path) -> io::Result<Option<FileStat>> {
        let found = self.find(path, self.layers.len())?;
        Ok(found.map(|(_, stat)| stat))
    }

    /// The names that they may show in the directory at `path`; of some, a layer says that they are removed.
    pub fn names(&mut self, path: &Path) -> io::Result<BTreeSet<PathBuf>> {
        let mut names = BTreeSet::new();
        for number in self.directories(path)? {
            names.extend(tree::list(tree::open_dir(
                &self.layers[number].files,
                path,
            )?)?);
        }
        Ok(names)
    }

    /// The layers whose directory at `path` is visible, the topmost first.
    fn directories(&mut self, path: &Path) -> io::Result<Vec<usize>> {
        let known = |dir: &&Path| self.directories.contains_key(*dir);
        let unknown: Vec<&Path> = path.ancestors().take_while(|dir| !known(dir)).collect();
        for dir in unknown.into_iter().rev() {
            let found = match dir.parent() {
                None => (0..self.layers.len()).rev().collect(),
                Some(parent) => self.step(&self.directories[parent], dir)?.1,
            };
            self.directories.insert(dir.to_owned(), found);
        }
        Ok(self.directories[path].clone())
    }

    /// What is at `path` in the lowest `count` layers, and the number of the one that shows it.
    fn find(&self, path: &Path, count: usize) -> io::Result<Option<Found>> {
        let mut visible: Vec<usize> = (0..count).rev().collect();
        let mut found = None;
        let mut at = PathBuf::new();
        for part in path.components() {
            if visible.is_empty() {
                return Ok(None);
            }
            at.push(part);
            (found, visible) = self.step(&visible, &at)?;
        }
        Ok(found)
    }

    /// From the layers in which the directory above `path` is visible to what is at `path`, and to those in which
    /// that is a visible directory.
    fn step(&self, above: &[usize], path: &Path) -> io::Result<(Option<Found>, Vec<usize>)> {
        let (mut found, mut directories) = (None, Vec::new());
        for &number in above {
            let files = &self.layers[number].files;
            let Some(stat) = tree::look(files, path)? else {
                continue;
            };
            if is_removed(&stat) {
                break;
            }
            found = found.or(Some((number, stat)));
            if tree::kind(&stat) != libc::S_IFDIR {
                break;
            }
            directories.push(number);
            let directory = File::from(tree::open_dir(files, path)?);
            if directory.get_xattr(OPAQUE_MARK)?.is_some() {
                break;
            }
        }
        Ok((found, directories))
    }

    /// The layer that says whose directory `path` is.
    fn owner_of(&mut self, path: &Path) -> io::Result<Option<usize>> {
        let directories = self.directories(path)?;
        let says = |number: &&usize| !self.layers[**number].borrowed.directories.contains(path);
        let owner = directories.iter().find(says).or(directories.last());
        Ok(owner.copied())
    }

    /// Mode, user and group of the directory in this layer.
    fn rights(&self, number: usize, path: &Path) -> io::Result<Option<(u32, u32, u32)>> {
        let stat = tree::look(&self.layers[number].files, path)?;
        Ok(stat.map(|stat| (stat.st_mode & 0o7777, stat.st_uid, stat.st_gid)))
    }

    /// Makes the directory and those above it, each as it should be.
    fn copy_directory(&mut self, path: &Path, target: impl AsFd) -> io::Result<()> {
        tree::make_dirs(&target, path, |made| {
            let Some(number) = self.owner_of(made)? else {
                return Ok(());
            };
            let Some((mode, uid, gid)) = self.rights(number, made)? else {
                return Ok(());
            };
            let from = File::from(tree::open_dir(&self.layers[number].files, made)?);
            let to = File::from(tree::open_dir(&target, made)?);
            fchown(&to, Some(Uid::from_raw(uid)), Some(Gid::from_raw(gid)))?;
            fchmod(&to, Mode::from_bits_truncate(mode))?;
            for name in from.list_xattr()? {
                // Overlayfs' own marks are about the layer that they are in.
                if !name.as_bytes().starts_with(b"trusted.")
                    && let Some(value) = from.get_xattr(&name)?
                {
                    to.set_xattr(&name, &value)?;
                }
            }
            Ok(())
        })
    }

    /// Makes the hard link that layer `number` has at `path`, to a file of a layer below.
    fn link(
        &mut self,
        path: &Path,
        to: &Path,
        mut number: usize,
        target: impl AsFd,
    ) -> io::Result<()> {
        let failed = |why: &str| {
            let text = format!("a hard link to {}, {why}", to.display());
            tree::named(path, io::Error::other(text))
        };
        let mut file = to;
        for _ in 0..MAX_STEPS {
            // One link may lead to another.
            if let Some(next) = self.layers[number].borrowed.links.get(file) {
                file = next;
                continue;
            }
            let Some((found, stat)) = self.find(file, number)? else {
                return Err(failed("which is in no layer"));
            };
            if self.layers[found].borrowed.links.contains_key(file) {
                number = found;
                continue;
            }
            if tree::kind(&stat) == libc::S_IFDIR {
                return Err(failed("which is a directory"));
            }
            let (from, from_name) = tree::split(file);
            let from = tree::open_dir(&self.layers[found].files, from)?;
            let (parent, name) = tree::split(path);
            self.copy_directory(parent, &target)?;
            let parent = tree::open_dir(&target, parent)?;
            linkat(&from, from_name, &parent, name, AtFlags::empty())?;
            return Ok(());
        }
        Err(failed("which leads to itself"))
    }
}
