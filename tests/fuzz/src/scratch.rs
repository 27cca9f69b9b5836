//! Directories for the targets that write files.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Read as _;
use std::os::unix::fs::{FileExt as _, MetadataExt as _, symlink};
use std::path::{Path, PathBuf};

use nix::sys::stat::Mode;
use tempfile::TempDir;

/// The content of `victim/file`.
pub const SECRET: &str = "the victim's secret";

/// Creates a temporary directory, on tmpfs unless `TMPDIR` is set.
pub fn directory() -> TempDir {
    let parent = std::env::var_os("TMPDIR").unwrap_or("/dev/shm".into());
    tempfile::tempdir_in(parent).unwrap()
}

/// Calls `work` with an empty directory. Checks that nothing around it changes, such as
/// `../victim/file`.
pub fn confined(work: impl FnOnce(&Path)) {
    let dir = directory();
    let [inside, victim] = ["inside", "victim"].map(|name| dir.path().join(name));
    fs::create_dir(&inside).unwrap();
    fs::create_dir(&victim).unwrap();
    fs::write(victim.join("file"), SECRET).unwrap();
    let around = || {
        let (names, meta) = (fs::read_dir(&dir).unwrap(), fs::metadata(&dir).unwrap());
        (names.count(), meta.mode(), meta.uid(), describe(&victim))
    };
    let before = around();
    work(&inside);
    assert_eq!(around(), before);
    swarm_sys::tree::remove_tree(&inside).unwrap();
}

/// Fills `dir` with a small tree that has links, a FIFO, a hole and an extended attribute.
pub fn fill(dir: &Path) {
    fs::create_dir(dir.join("d")).unwrap();
    fs::write(dir.join("d/file"), "text").unwrap();
    fs::hard_link(dir.join("d/file"), dir.join("hard")).unwrap();
    symlink("../victim", dir.join("up")).unwrap();
    nix::unistd::mkfifo(&dir.join("fifo"), Mode::S_IRWXU).unwrap();
    let sparse = File::create(dir.join("sparse")).unwrap();
    sparse.write_all_at(b"end", 1 << 16).unwrap();
    // tmpfs has `user.*` attributes only since Linux 6.6.
    let _ = xattr::set(dir.join("hard"), "user.note", b"\0a");
}

/// Describes each entry of a tree by its metadata and the start of its content.
pub fn describe(root: &Path) -> BTreeMap<PathBuf, String> {
    let (mut found, mut todo) = (BTreeMap::new(), vec![root.to_owned()]);
    while let Some(path) = todo.pop() {
        let meta = match path.symlink_metadata() {
            // The path exceeds the kernel's limit.
            Err(error) if error.kind() == std::io::ErrorKind::InvalidFilename => continue,
            meta => meta.unwrap(),
        };
        let mut content = Vec::new();
        if meta.is_dir() {
            todo.extend(path.read_dir().unwrap().map(|entry| entry.unwrap().path()));
        } else if meta.is_file() {
            let mut start = File::open(&path).unwrap().take(128 << 10);
            start.read_to_end(&mut content).unwrap();
        }
        let copied = xattr::list(&path)
            .unwrap()
            .filter(|key| key != "security.selinux");
        let xattrs: BTreeMap<_, _> = copied
            .map(|key| (key.clone(), xattr::get(&path, key).ok()))
            .collect();
        let properties = (
            (
                meta.mode(),
                meta.uid(),
                meta.gid(),
                meta.nlink(),
                meta.rdev(),
            ),
            (
                meta.mtime(),
                meta.mtime_nsec(),
                xattrs,
                path.read_link().ok(),
            ),
            meta.is_file()
                .then(|| (meta.len(), swarm_image_format::digest::digest_of(&content))),
        );
        found.insert(
            path.strip_prefix(root).unwrap().into(),
            format!("{properties:?}"),
        );
    }
    found
}
