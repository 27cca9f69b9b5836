//! Copies a directory out of a container's tree, to populate a volume. All functions block.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;

use nix::fcntl::OFlag;
use swarm_image::layer::{LayerError, LiveTreeOptions, unpack_into};
use swarm_sys::pack::Packer;
use swarm_sys::tree;

/// Copies the contents of the directory `from` into the empty directory `to`. Also copies the
/// owner, mode and extended attributes of `from` itself.
pub(crate) fn copy(root: &OwnedFd, from: &Path, to: File) -> io::Result<()> {
    let (read, write) = nix::unistd::pipe2(OFlag::O_CLOEXEC)?;
    let unpack = std::thread::Builder::new()
        .name("fill-volume".to_owned())
        .spawn(move || {
            unpack_into(
                File::from(read),
                to.as_fd(),
                LiveTreeOptions::default(),
                u64::MAX,
            )
        })?;
    let mut packer = Packer::new(io::BufWriter::with_capacity(64 << 10, File::from(write)));
    let packed = packer
        .add(root, from, ".")
        .and_then(|()| packer.finish())
        .map(drop);
    let unpacked = unpack.join();
    // Report the unpacking error first, because it makes packing fail with only "broken pipe".
    unpacked
        .map_err(|_| io::Error::other("the thread that copies files panicked"))?
        .map_err(|err| match &err {
            LayerError::Write { source, .. } => io::Error::new(source.kind(), err),
            _ => io::Error::other(err),
        })?;
    packed
}

/// Returns whether the directory is empty.
pub(crate) fn is_empty(dir: &File) -> io::Result<bool> {
    // Ignore `lost+found`, which a freshly formatted file system contains.
    let names = tree::list(tree::open_dir(dir, Path::new("."))?)?;
    Ok(names.iter().all(|name| name == Path::new("lost+found")))
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};

    use xattr::FileExt as _;

    use super::*;

    #[test]
    #[ignore = "needs root"]
    fn packing_and_unpacking_preserves_files_and_metadata() {
        let dir = tempfile::tempdir().unwrap();
        let (from, to) = (dir.path().join("from"), dir.path().join("to"));
        let long = "long".repeat(60);
        fs::create_dir_all(from.join("data/sub").join(&long)).unwrap();
        fs::create_dir(&to).unwrap();
        let data = from.join("data");
        fs::write(data.join("file"), vec![b'x'; 100_000]).unwrap();
        fs::hard_link(data.join("file"), data.join("sub/link")).unwrap();
        symlink("/etc/passwd", data.join("symlink")).unwrap();
        fs::set_permissions(&data, fs::Permissions::from_mode(0o2750)).unwrap();
        std::os::unix::fs::chown(data.join("sub"), Some(12), Some(3_000_000)).unwrap();
        File::open(data.join("file"))
            .unwrap()
            .set_xattr("user.note", b"a\nb")
            .unwrap();
        let root = OwnedFd::from(File::open(&from).unwrap());
        assert!(is_empty(&File::open(&to).unwrap()).unwrap());
        copy(&root, Path::new("data"), File::open(&to).unwrap()).unwrap();
        assert!(!is_empty(&File::open(&to).unwrap()).unwrap());
        let meta = |path: &str| fs::symlink_metadata(to.join(path)).unwrap();
        assert_eq!(meta("").mode() & 0o7777, 0o2750);
        assert_eq!((meta("sub").uid(), meta("sub").gid()), (12, 3_000_000));
        assert_eq!(meta("file").ino(), meta("sub/link").ino());
        assert_eq!(meta("file").len(), 100_000);
        assert_eq!(
            meta("file").modified().unwrap(),
            fs::metadata(data.join("file")).unwrap().modified().unwrap()
        );
        let link = fs::read_link(to.join("symlink")).unwrap();
        assert_eq!(link, Path::new("/etc/passwd"));
        assert!(to.join("sub").join(long).is_dir());
        let note = File::open(to.join("file")).unwrap().get_xattr("user.note");
        assert_eq!(note.unwrap().unwrap(), b"a\nb");
    }
}
