//! Handles image layers that overlayfs cannot stack correctly: those with files whose parent
//! directories have no tar entry (implicit directories), or with hard links to lower layers.
//!
//! Many image builders omit parent directories, and some write cross-layer hard links. Overlayfs
//! takes a directory's owner and mode from the topmost layer that has it, so an implicit `/tmp`
//! would be unwritable for non-root users. An image with such layers therefore gets an extra top
//! layer, the *supplement*. It holds the implicit directories with the correct owner and mode, and
//! the hard links. All functions block, and access only the given directories.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};

use nix::fcntl::AtFlags;
use nix::sys::stat::FileStat;
use nix::unistd::linkat;
use serde::{Deserialize, Serialize};
use swarm_sys::tree::{OPAQUE_XATTR, is_whiteout};
use swarm_sys::{metadata, tree};
use xattr::FileExt;

/// The index of the layer that provides a path, and the path's metadata in that layer.
type Found = (usize, FileStat);

/// Maximum length of a chain of cross-layer hard links, in which each link's target is another
/// link.
const MAX_STEPS: usize = 100;

/// The entries of a layer that depend on lower layers. Paths contain no symlinks.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ImplicitEntries {
    /// Directories that contain files of this layer but have no tar entry. They inherit owner and
    /// mode from lower layers.
    pub directories: BTreeSet<PathBuf>,
    /// Hard links to files in lower layers, as a map from link path to target path. The layer holds
    /// an empty placeholder file at each link path.
    pub links: BTreeMap<PathBuf, PathBuf>,
}

/// The on-disk form of [`ImplicitEntries`], with paths as bytes.
#[derive(Serialize, Deserialize)]
struct Stored {
    directories: Vec<Vec<u8>>,
    links: Vec<(Vec<u8>, Vec<u8>)>,
}

impl ImplicitEntries {
    pub(crate) fn is_empty(&self) -> bool {
        self.directories.is_empty() && self.links.is_empty()
    }

    pub(crate) fn to_bytes(&self) -> io::Result<Vec<u8>> {
        let bytes = |path: &PathBuf| path.as_os_str().as_bytes().to_vec();
        let stored = Stored {
            directories: self.directories.iter().map(bytes).collect(),
            links: self
                .links
                .iter()
                .map(|(path, target)| (bytes(path), bytes(target)))
                .collect(),
        };
        postcard::to_vec(&stored).map_err(io::Error::other)
    }

    pub(crate) fn from_bytes(bytes: &[u8]) -> io::Result<Self> {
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
pub struct Layer {
    /// The layer's root directory.
    pub files: OwnedFd,
    /// The entries that depend on lower layers.
    pub implicit: ImplicitEntries,
}

/// Writes an extra top layer (the supplement) for `layers`, lowest first, into the empty directory
/// `target`. It gives directories without a tar entry their correct owner and mode, and recreates
/// cross-layer hard links. Returns `false` if no such layer is needed.
pub(crate) fn supplement(layers: &[Layer], target: &Path) -> io::Result<bool> {
    let mut stack = Stack::new(layers);
    let target: OwnedFd = File::open(target)?.into();
    let mut needed = false;
    let implicit = layers.iter().flat_map(|layer| &layer.implicit.directories);
    let implicit: BTreeSet<&PathBuf> = implicit.collect();
    for path in implicit {
        let shown = stack.directories(path)?.first().copied();
        let right = stack.owner_of(path)?;
        if let (Some(shown), Some(right)) = (shown, right)
            && shown != right
            && stack.mode_and_owner(shown, path)? != stack.mode_and_owner(right, path)?
        {
            stack.copy_directory(path, &target)?;
            needed = true;
        }
    }
    for (number, layer) in layers.iter().enumerate() {
        for (path, link) in &layer.implicit.links {
            // Skip the link if a higher layer replaces it.
            let shown = stack.find(path, layers.len())?;
            if shown.is_some_and(|(top, _)| top == number) {
                stack.link(path, link, number, &target)?;
                needed = true;
            }
        }
    }
    Ok(needed)
}

/// A stack of layers, merged as overlayfs would merge them.
pub struct Stack<'a> {
    layers: &'a [Layer],
    /// Cached results of [`Stack::directories`].
    directories: HashMap<PathBuf, Vec<usize>>,
}

impl<'a> Stack<'a> {
    /// Creates a stack from `layers`, lowest first.
    pub fn new(layers: &'a [Layer]) -> Self {
        Self {
            layers,
            directories: HashMap::new(),
        }
    }

    /// Returns the metadata of `path` in the merged view.
    pub fn shown(&self, path: &Path) -> io::Result<Option<FileStat>> {
        let found = self.find(path, self.layers.len())?;
        Ok(found.map(|(_, stat)| stat))
    }

    /// Returns the target of `path` in the merged view, if it is a symbolic link.
    pub(crate) fn link_target(&self, path: &Path) -> io::Result<Option<PathBuf>> {
        match self.find(path, self.layers.len())? {
            Some((number, stat)) if tree::kind(&stat) == libc::S_IFLNK => {
                let (parent, name) = tree::split(path);
                let parent = tree::open_dir(&self.layers[number].files, parent)?;
                Ok(Some(nix::fcntl::readlinkat(parent, name)?.into()))
            }
            _ => Ok(None),
        }
    }

    /// Returns the names in the directory `path` across all visible layers, including whiteouts.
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

    /// Returns the indexes of the layers that contribute to the merged directory `path`, topmost
    /// first.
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

    /// Looks up `path` in the merged view of the lowest `count` layers.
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

    /// Looks up `path` in the layers that contribute to its parent directory, whose indexes are in
    /// `above`. Returns the topmost entry for `path` and, if it is a directory, the layers that
    /// contribute to it.
    fn step(&self, above: &[usize], path: &Path) -> io::Result<(Option<Found>, Vec<usize>)> {
        let (mut found, mut directories) = (None, Vec::new());
        for &number in above {
            let files = &self.layers[number].files;
            let Some(stat) = tree::lstat(files, path)? else {
                continue;
            };
            if is_whiteout(&stat) {
                break;
            }
            found = found.or(Some((number, stat)));
            if tree::kind(&stat) != libc::S_IFDIR {
                break;
            }
            directories.push(number);
            let directory = File::from(tree::open_dir(files, path)?);
            if directory.get_xattr(OPAQUE_XATTR)?.is_some() {
                break;
            }
        }
        Ok((found, directories))
    }

    /// Returns the index of the layer that defines the owner and mode of the directory `path`.
    fn owner_of(&mut self, path: &Path) -> io::Result<Option<usize>> {
        let directories = self.directories(path)?;
        let is_explicit =
            |number: &&usize| !self.layers[**number].implicit.directories.contains(path);
        let owner = directories.iter().find(is_explicit).or(directories.last());
        Ok(owner.copied())
    }

    /// Returns the mode, UID and GID of the directory `path` in the layer at index `number`.
    fn mode_and_owner(&self, number: usize, path: &Path) -> io::Result<Option<(u32, u32, u32)>> {
        let stat = tree::lstat(&self.layers[number].files, path)?;
        Ok(stat.map(|stat| (stat.st_mode & 0o7777, stat.st_uid, stat.st_gid)))
    }

    /// Creates the directory `path` and its parents in `target`, with the correct owners, modes and
    /// attributes.
    fn copy_directory(&mut self, path: &Path, target: impl AsFd) -> io::Result<()> {
        tree::make_dirs(&target, path, |made| {
            let Some(number) = self.owner_of(made)? else {
                return Ok(());
            };
            let from = tree::open_dir(&self.layers[number].files, made)?;
            // Skip overlayfs attributes, which are valid only in their original layer.
            metadata::copy(from, tree::open_dir(&target, made)?, b"trusted.")
        })
    }

    /// Recreates a cross-layer hard link under the directory `target`. `path` is the link's path,
    /// `number` is the index of its layer, and `to` is the path of the linked file in a lower
    /// layer.
    fn link(
        &mut self,
        path: &Path,
        to: &Path,
        mut number: usize,
        target: impl AsFd,
    ) -> io::Result<()> {
        let failed = |why: &str| {
            let text = format!("cannot create a hard link to {}: {why}", to.display());
            tree::with_path(path, io::Error::other(text))
        };
        let mut file = to;
        for _ in 0..MAX_STEPS {
            // The target may itself be a cross-layer link.
            if let Some(next) = self.layers[number].implicit.links.get(file) {
                file = next;
                continue;
            }
            let Some((found, stat)) = self.find(file, number)? else {
                return Err(failed("the target does not exist in any layer"));
            };
            if self.layers[found].implicit.links.contains_key(file) {
                number = found;
                continue;
            }
            if tree::kind(&stat) == libc::S_IFDIR {
                return Err(failed("the target is a directory"));
            }
            let (from, from_name) = tree::split(file);
            let from = tree::open_dir(&self.layers[found].files, from)?;
            let (parent, name) = tree::split(path);
            self.copy_directory(parent, &target)?;
            let parent = tree::open_dir(&target, parent)?;
            linkat(&from, from_name, &parent, name, AtFlags::empty())?;
            return Ok(());
        }
        Err(failed("the target is part of a link cycle"))
    }
}
