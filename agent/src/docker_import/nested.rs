//! Turns Docker's anonymous volumes into directories of the volume inside which they were mounted.
//!
//! Each is copied into the outer volume's scratch directory, where the passes over the outer volume
//! do not delete it. After the final passes it changes places with its mount point.

use std::fs::File;
use std::io;
use std::path::{Component, Path, PathBuf};

use nix::errno::Errno;
use nix::fcntl::{AT_FDCWD, RenameFlags, renameat2};
use swarm_engine::copies::Staged;
use swarm_proto::v1::NestedVolume;
use swarm_sys::tree;
use tonic::Status;

/// Maximum number of volumes inside one other.
const NESTED_MAX: usize = 64;

/// Checks a request's volumes, and sorts them so that each follows those that it is inside of.
pub(super) fn in_order(nested: &[NestedVolume]) -> Result<Vec<NestedVolume>, Status> {
    if nested.len() > NESTED_MAX {
        return Err(Status::invalid_argument(format!(
            "at most {NESTED_MAX} volumes can be nested in one"
        )));
    }
    for NestedVolume { name, path } in nested {
        let is_name = !name.is_empty() && name.bytes().all(|it| it.is_ascii_alphanumeric());
        let mut parts = Path::new(path).components();
        if !is_name || path.is_empty() || !parts.all(|it| matches!(it, Component::Normal(_))) {
            return Err(Status::invalid_argument(format!(
                "invalid nested volume {name:?} at {path:?}: expected an anonymous volume, and a relative path inside the outer one"
            )));
        }
    }
    let mut nested = nested.to_vec();
    nested.sort_by_key(|one| one.path.len());
    Ok(nested)
}

/// Returns the directories for the data of a nested volume, and for the index of its copy.
pub(super) fn directories(outer: &Staged, name: &str) -> (PathBuf, PathBuf) {
    let dir = outer.scratch.join("nested").join(name);
    (dir.join("data"), dir.join("transfer"))
}

/// Moves the finished copy of a nested volume to its path. The files that its mount has hidden go
/// to the scratch directory. Blocks.
pub(super) fn insert(outer: &Staged, nested: &NestedVolume) -> io::Result<()> {
    let (data, index) = directories(outer, &nested.name);
    // After a crash, the next pass must not trust what it knew about `data`.
    tree::remove_tree(&index)?;
    let (parent, name) = tree::split(Path::new(&nested.path));
    let parent = File::from(tree::open_dir(File::open(&outer.data)?, parent)?);
    let rename = |flags| renameat2(AT_FDCWD, &data, &parent, name, flags);
    match rename(RenameFlags::RENAME_EXCHANGE) {
        Err(Errno::ENOENT) => rename(RenameFlags::RENAME_NOREPLACE),
        done => done,
    }?;
    parent.sync_all()
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    fn nested(name: &str, path: &str) -> NestedVolume {
        NestedVolume {
            name: name.to_owned(),
            path: path.to_owned(),
        }
    }

    #[test]
    fn a_name_or_path_that_leaves_the_volume_is_refused() {
        for (name, path) in [("a", ""), ("a", "/x"), ("a", "x/../.."), ("../a", "x")] {
            assert!(in_order(&[nested(name, path)]).is_err(), "{name} {path}");
        }
    }

    #[test]
    fn nested_volumes_replace_their_mount_points_from_the_outside_in() {
        let dir = tempfile::tempdir().unwrap();
        let outer = Staged {
            volume: Default::default(),
            data: dir.path().join("data"),
            scratch: dir.path().join("scratch"),
        };
        fs::create_dir_all(outer.data.join("db/hidden")).unwrap();
        for one in in_order(&[nested("b", "db/wal"), nested("a", "db")]).unwrap() {
            let (data, index) = directories(&outer, &one.name);
            fs::create_dir_all(&data).unwrap();
            fs::create_dir_all(index).unwrap();
            fs::write(data.join("file"), &one.name).unwrap();
            insert(&outer, &one).unwrap();
        }
        let read = |path| fs::read_to_string(outer.data.join(path)).unwrap();
        assert_eq!([read("db/file"), read("db/wal/file")], ["a", "b"]);
        assert!(!outer.data.join("db/hidden").exists());
    }
}
