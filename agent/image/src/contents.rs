//! Looks into an unpacked image without mounting it. All functions block.

use std::fs::File;
use std::io;
use std::path::{Component, Path, PathBuf};

use swarm_sys::tree;

use crate::implicit::{ImplicitEntries, Layer, Stack};
use crate::store::{ImageStore, at};

/// Maximum number of entries that one search visits. A directory with more counts as having files.
const ENTRIES_MAX: usize = 10_000;
/// Maximum number of symbolic links that are followed in one path.
const LINKS_MAX: usize = 40;

/// Whether the image with these layers, lowest first, has a regular file in or below `directory`.
pub(crate) fn has_files(
    store: &ImageStore,
    layers: &[String],
    directory: &Path,
) -> io::Result<bool> {
    let open = |id: &String| {
        let files = store
            .layers_dir()
            .join(ImageStore::layer_name(id))
            .join("fs");
        Ok(Layer {
            files: File::open(&files).map_err(|err| at(&files, err))?.into(),
            implicit: ImplicitEntries::default(),
        })
    };
    let layers = layers.iter().map(open).collect::<io::Result<Vec<_>>>()?;
    search(&mut Stack::new(&layers), directory)
}

fn search(stack: &mut Stack<'_>, directory: &Path) -> io::Result<bool> {
    let mut pending = vec![resolve(stack, directory)?];
    for _ in 0..ENTRIES_MAX {
        let Some(path) = pending.pop() else {
            return Ok(false);
        };
        match stack.shown(&path)?.as_ref().map(tree::kind) {
            Some(libc::S_IFREG) => return Ok(true),
            Some(libc::S_IFDIR) => {
                let names = stack.names(&path)?;
                pending.extend(names.iter().map(|name| path.join(name)));
            }
            _ => {}
        }
    }
    Ok(true)
}

/// Returns `path` without symbolic links, relative to the root.
fn resolve(stack: &Stack<'_>, path: &Path) -> io::Result<PathBuf> {
    let (mut resolved, mut rest) = (PathBuf::new(), path.to_owned());
    let mut links = 0;
    loop {
        let mut parts = rest.components();
        let Some(first) = parts.next() else {
            return Ok(resolved);
        };
        let mut next = parts.as_path().to_owned();
        match first {
            Component::RootDir => resolved.clear(),
            Component::ParentDir => drop(resolved.pop()),
            Component::CurDir | Component::Prefix(_) => {}
            Component::Normal(name) => match stack.link_target(&resolved.join(name))? {
                Some(_) if links == LINKS_MAX => return Err(nix::Error::ELOOP.into()),
                Some(target) => {
                    links += 1;
                    next = target.join(next);
                }
                None => resolved.push(name),
            },
        }
        rest = next;
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn only_regular_files_that_the_container_sees_count() {
        let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let [lower, upper] = dirs.each_ref().map(|it| it.path());
        for dir in ["site/css", "empty/sub", "replaced/old"] {
            fs::create_dir_all(lower.join(dir)).unwrap();
        }
        fs::write(lower.join("site/css/main.css"), "").unwrap();
        fs::write(lower.join("replaced/old/file"), "").unwrap();
        symlink("../site", lower.join("empty/link")).unwrap();
        symlink("/empty/../site", upper.join("www")).unwrap();
        symlink("empty", upper.join("replaced")).unwrap();
        let layers = [lower, upper].map(|dir| Layer {
            files: File::open(dir).unwrap().into(),
            implicit: ImplicitEntries::default(),
        });
        for (path, expected) in [
            ("/site", true),
            ("/www/css", true),
            ("/empty", false),
            ("/replaced", false),
            ("/missing/below", false),
        ] {
            let found = search(&mut Stack::new(&layers), Path::new(path));
            assert_eq!(found.unwrap(), expected, "{path}");
        }
    }
}
