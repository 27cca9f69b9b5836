//! Creates the mount points in a container's root file system.
//!
//! Images can have symlinks at mount targets: `/etc/resolv.conf` often points to a file that is
//! created at boot. Each target is resolved as the container would resolve it and then created, so
//! that the OCI runtime (libcontainer, `crun` or `runc`) finds a plain file or directory. This
//! module modifies only the container's writable layer.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};

use nix::fcntl::AtFlags;
use nix::sys::stat::{Mode, SFlag, fstatat, mknodat};
use nix::unistd::{UnlinkatFlags, unlinkat};
use oci_spec::runtime::Mount;
use swarm_sys::tree;

use super::error::{ShimError, cannot_at};
use super::record::names;
use crate::spec::parts::MountExt;

/// Creates the target of every mount in an OCI spec, and rewrites each destination to its resolved
/// path. `own` is the directory of the files that the runtime generates, such as `/etc/hosts`.
/// Image entries that would prevent mounting a generated file are removed.
pub(crate) fn prepare(root: &Path, own: &Path, mounts: &mut [Mount]) -> Result<(), ShimError> {
    let root = File::open(root).map_err(cannot_at("open", root))?;
    let mut covered: Vec<PathBuf> = Vec::new();
    let mut shared: Vec<PathBuf> = Vec::new();
    let parts = own.join(names::PARTS);
    for mount in mounts {
        let target = mount.destination().clone();
        let source = mount.source_path();
        let kind = match mount.kind() {
            _ if target == Path::new("/dev") => Kind::System,
            "bind" if source.starts_with(own) && !source.starts_with(&parts) => Kind::OwnFile,
            "bind" if !source.is_dir() => Kind::File,
            "bind" => Kind::Directory,
            // Any other top-level mount is a kernel file system, such as `/proc` or `/sys`. The OCI
            // runtime mounts over fixed paths inside it, so its mount point must not be a symlink.
            _ if target.parent() == Some(Path::new("/")) && mount.kind() != "tmpfs" => Kind::System,
            _ => Kind::Directory,
        };
        let place = make(&root, &target, kind, &covered);
        let place = place.map_err(cannot_at("create mount point", &target))?;
        // Reject a mount inside a shared bind mount, because it would propagate to the host and
        // remain there.
        if let Some(above) = shared.iter().find(|above| place.starts_with(above)) {
            return Err(ShimError::InsideSharedMount {
                shared: above.clone(),
                place,
            });
        }
        if mount.kind() == "bind" && (mount.has_option("shared") || mount.has_option("rshared")) {
            shared.push(place.clone());
        }
        mount.set_destination(
            Path::new("/")
                .join(&place)
                .to_string_lossy()
                .into_owned()
                .into(),
        );
        covered.push(place);
    }
    Ok(())
}

/// The kind of mount point to create.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Directory,
    File,
    /// A file that the runtime generates, such as `/etc/hosts`.
    OwnFile,
    /// A kernel file system: `/proc`, `/sys` or `/dev`.
    System,
}

/// Creates one mount point and returns its path, relative to the root and free of symlinks.
/// `covered` lists the targets of earlier mounts. A mount point inside one of those is not created
/// here; the OCI runtime creates it.
fn make(root: &File, target: &Path, kind: Kind, covered: &[PathBuf]) -> io::Result<PathBuf> {
    let is_covered = |path: &Path| covered.iter().any(|mount| mount == path);
    let plain = target.strip_prefix("/").unwrap_or(target);
    if kind == Kind::System {
        // Replace a symlink at /proc, /sys or /dev instead of following it, because programs and
        // the OCI masked paths rely on these exact locations.
        make_room(root, plain, libc::S_IFDIR)?;
        tree::make_dirs(root, plain, |_| Ok(()))?;
        return Ok(plain.to_owned());
    }
    let kernels = |path: &Path| path.starts_with("proc") || path.starts_with("sys");
    let place = match tree::resolve(root, target, is_covered) {
        Ok(place) if kind != Kind::OwnFile || !kernels(&place) => place,
        Err(err) if kind != Kind::OwnFile => return Err(err),
        // The target is a symlink loop or links into /proc or /sys, where no file can be created.
        // Replace the symlink with a file.
        _ => {
            let (parent, name) = tree::split(plain);
            tree::resolve(root, parent, is_covered)?.join(name)
        }
    };
    if place.ancestors().any(is_covered) {
        return Ok(place);
    }
    let (parent, name) = tree::split(&place);
    if kind == Kind::Directory {
        tree::make_dirs(root, &place, |_| Ok(()))?;
        return Ok(place);
    }
    if kind == Kind::OwnFile {
        for above in parent.ancestors().collect::<Vec<_>>().into_iter().rev() {
            make_room(root, above, libc::S_IFDIR)?;
        }
        make_room(root, &place, libc::S_IFREG)?;
    }
    tree::make_dirs(root, parent, |_| Ok(()))?;
    let parent = tree::open_dir(root, parent)?;
    match fstatat(&parent, name, AtFlags::AT_SYMLINK_NOFOLLOW) {
        Err(nix::Error::ENOENT) => {
            let mode = Mode::from_bits_truncate(0o644);
            mknodat(&parent, name, SFlag::S_IFREG, mode, 0)?;
            Ok(place)
        }
        Ok(stat) if tree::kind(&stat) == libc::S_IFDIR => {
            let text = "the mount target is a directory in the image, but the source is a file";
            Err(tree::with_path(&place, io::Error::other(text)))
        }
        other => Ok(other.map(|_| place)?),
    }
}

/// Removes the entry at `path` if it cannot serve as a mount point of the file type `kind`.
fn make_room(root: &File, path: &Path, kind: u32) -> io::Result<()> {
    let Some(stat) = tree::lstat(root, path)? else {
        return Ok(());
    };
    let (found, directory) = (tree::kind(&stat), libc::S_IFDIR);
    // Keep an entry that can serve as the mount point. A file can be mounted over anything except a
    // directory or a symlink.
    if found == kind || (kind != directory && found != directory && found != libc::S_IFLNK) {
        return Ok(());
    }
    let (parent, name) = tree::split(path);
    let parent = tree::open_dir(root, parent)?;
    let removed = if found == directory {
        let parent = format!("/proc/self/fd/{}", parent.as_raw_fd());
        tree::remove(&Path::new(&parent).join(name))
    } else {
        unlinkat(&parent, name, UnlinkatFlags::NoRemoveDir).map_err(Into::into)
    };
    removed.map_err(|err| tree::with_path(path, err))
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;

    use super::*;
    use crate::spec::parts::mount;

    fn mounts(own: &Path) -> Vec<Mount> {
        let bind = |target: &str, source: &Path| mount(target, "bind", source, &["rw"]);
        let system = |target: &str, kind: &str| mount(target, kind, kind, &["rw"]);
        vec![
            system("/proc", "proc"),
            system("/dev", "tmpfs"),
            system("/dev/shm", "tmpfs"),
            system("/sys", "sysfs"),
            bind("/etc/hosts", &own.join("hosts")),
            bind("/etc/resolv.conf", &own.join("resolv.conf")),
            bind("/data", Path::new("/usr")),
            bind("/data/sub", Path::new("/usr")),
            bind("/one/file", Path::new("/etc/passwd")),
        ]
    }

    /// Prepares the mount points and returns their resolved paths. Checks that nothing outside the
    /// root is touched.
    fn prepared(make: impl FnOnce(&Path)) -> (tempfile::TempDir, Result<Vec<String>, ShimError>) {
        let dir = tempfile::tempdir().unwrap();
        let (root, own) = (dir.path().join("root"), dir.path().join("own"));
        let outside = dir.path().join("outside");
        for dir in [&root, &own, &outside] {
            fs::create_dir(dir).unwrap();
        }
        make(&root);
        let mut mounts = mounts(&own);
        let done = prepare(&root, &own, &mut mounts).map(|()| {
            let target = |mount: &Mount| mount.destination().display().to_string();
            mounts.iter().map(target).collect()
        });
        assert_eq!(fs::read_dir(outside).unwrap().count(), 0);
        (dir, done)
    }

    fn target(make: impl FnOnce(&Path), number: usize) -> String {
        let (dir, targets) = prepared(make);
        let target = targets.unwrap()[number].clone();
        let place = dir.path().join("root").join(&target[1..]);
        let found = fs::symlink_metadata(place).unwrap().file_type();
        let file = matches!(number, 4 | 5 | 8);
        assert!(
            if file {
                found.is_file()
            } else {
                found.is_dir()
            },
            "{target}"
        );
        target
    }

    #[test]
    fn an_empty_image_gets_all_mount_points() {
        for number in [0, 1, 3, 4, 5, 6, 8] {
            target(|_| {}, number);
        }
    }

    #[test]
    fn mount_points_of_runtime_files_follow_symlinks() {
        let resolv = |to: &'static str| {
            target(
                move |root| {
                    fs::create_dir(root.join("etc")).unwrap();
                    symlink(to, root.join("etc/resolv.conf")).unwrap();
                },
                5,
            )
        };
        assert_eq!(
            resolv("../run/systemd/resolve/stub"),
            "/run/systemd/resolve/stub"
        );
        assert_eq!(resolv("/run/resolv"), "/run/resolv");
        assert_eq!(resolv("../../../../../outside/x"), "/outside/x");
        // No file can be created at these targets.
        assert_eq!(resolv("resolv.conf"), "/etc/resolv.conf");
        assert_eq!(resolv("/proc/net/pnp"), "/etc/resolv.conf");
        let through = |root: &Path| {
            symlink("/private/etc", root.join("etc")).unwrap();
            fs::create_dir_all(root.join("private/etc")).unwrap();
            symlink("loop", root.join("private/etc/loop")).unwrap();
            symlink("loop", root.join("private/etc/resolv.conf")).unwrap();
        };
        assert_eq!(target(through, 4), "/private/etc/hosts");
        assert_eq!(target(through, 5), "/private/etc/resolv.conf");
    }

    #[test]
    fn obstructing_image_entries_are_replaced() {
        let directory = |root: &Path| fs::create_dir_all(root.join("etc/hosts/x")).unwrap();
        assert_eq!(target(directory, 4), "/etc/hosts");
        let file = |root: &Path| fs::write(root.join("etc"), "").unwrap();
        assert_eq!(target(file, 4), "/etc/hosts");
        for (number, name) in [(0, "proc"), (1, "dev"), (3, "sys")] {
            let link = |root: &Path| symlink("../outside", root.join(name)).unwrap();
            assert_eq!(target(link, number), format!("/{name}"));
            let file = |root: &Path| fs::write(root.join(name), "").unwrap();
            assert_eq!(target(file, number), format!("/{name}"));
        }
    }

    #[test]
    fn mounts_of_the_user_follow_links_and_hide_nothing_by_mistake() {
        let link = |root: &Path| symlink("srv/data", root.join("data")).unwrap();
        let (_dir, targets) = prepared(link);
        let targets = targets.unwrap();
        assert_eq!(targets[6..8], ["/srv/data", "/srv/data/sub"]);
        let (_dir, refused) = prepared(|root| fs::write(root.join("data"), "").unwrap());
        let err = refused.unwrap_err().to_string();
        assert_eq!(
            err,
            "cannot create mount point /data: /data: Not a directory (os error 20)"
        );
        let (_dir, refused) = prepared(|root| fs::create_dir_all(root.join("one/file")).unwrap());
        assert!(
            refused
                .unwrap_err()
                .to_string()
                .contains("/one/file: the mount target is a directory")
        );
    }
}
