//! Tests that need root.

use std::fs::{self, Permissions};
use std::os::unix::fs::{FileExt as _, PermissionsExt, lchown, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;

use nix::mount::{MntFlags, MsFlags, mount, umount2};
use rustix::fs::{CWD, FileType, makedev, mknodat};
use swarm_sys::inode::Time;
use swarm_sys::metadata::Handle;

use super::pair::{Fault, Pair, noise};
use crate::{Control, Error, Mode, can_clone, clone_tree, measure};

/// A mount that lasts as long as the value.
struct Mount(PathBuf);

impl Mount {
    fn tmpfs(path: &Path, options: &str) -> Self {
        Self::new("tmpfs", path, options)
    }

    fn new(kind: &str, path: &Path, options: &str) -> Self {
        fs::create_dir(path).unwrap();
        mount(
            Some(kind),
            path,
            Some(kind),
            MsFlags::empty(),
            Some(options),
        )
        .unwrap();
        Self(path.to_owned())
    }

    /// Mounts a new file system of this kind over the directory `path`, which keeps its image.
    fn disk(kind: &str, path: &Path) -> Self {
        let script =
            format!("truncate -s 300M disk && mkfs.{kind} -q disk && mount -o loop disk \"$PWD\"");
        let mut shell = Command::new("sh");
        let output = shell
            .args(["-c", &script])
            .current_dir(path)
            .output()
            .unwrap();
        assert!(output.status.success(), "{output:?}");
        Self(path.to_owned())
    }

    fn bind(from: &Path, path: &Path) -> Self {
        mount(
            Some(from),
            path,
            None::<&str>,
            MsFlags::MS_BIND,
            None::<&str>,
        )
        .unwrap();
        Self(path.to_owned())
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        let _ = umount2(&self.0, MntFlags::MNT_DETACH);
    }
}

/// Returns an ACL, in the kernel's format, that lets user 1234 read.
fn acl() -> Vec<u8> {
    let entries = [
        (1_u16, 7_u16, !0_u32),
        (2, 4, 1234),
        (4, 5, !0),
        (0x10, 5, !0),
        (0x20, 0, !0),
    ];
    let mut bytes = 2_u32.to_le_bytes().to_vec();
    for (tag, rights, id) in entries {
        bytes.extend(
            [
                &tag.to_le_bytes()[..],
                &rights.to_le_bytes(),
                &id.to_le_bytes(),
            ]
            .concat(),
        );
    }
    bytes
}

#[test]
#[ignore = "needs root"]
fn owners_devices_capabilities_and_acls_are_kept() {
    let pair = Pair::on_disk();
    let program = pair.source("program");
    let install = |content: &str| {
        fs::write(&program, content).unwrap();
        lchown(&program, Some(999), Some(70)).unwrap();
        fs::set_permissions(&program, Permissions::from_mode(0o6555)).unwrap();
        let capability = [0x0200_0001_u32, 1 << 10, 0, 0, 0].map(u32::to_le_bytes);
        xattr::set(&program, "security.capability", capability.as_flattened()).unwrap();
    };
    install("first");
    let (device, link) = (pair.source("null"), pair.source("link"));
    mknodat(
        CWD,
        &device,
        FileType::CharacterDevice,
        0o640.into(),
        makedev(1, 3),
    )
    .unwrap();
    xattr::set(&device, "system.posix_acl_access", &acl()).unwrap();
    symlink("program", &link).unwrap();
    lchown(&link, Some(5), Some(6)).unwrap();
    xattr::set(&link, "trusted.note", b"").unwrap();
    xattr::set(&pair.source, "system.posix_acl_default", &acl()).unwrap();
    pair.pass(Mode::Live);

    // Entries that are moved in do not inherit the default ACL, so their copies must not either.
    fs::create_dir(pair.source("../dir")).unwrap();
    fs::write(pair.source("../dir/file"), "").unwrap();
    fs::rename(pair.source("../dir"), pair.source("dir")).unwrap();
    install("second");
    pair.finish();
}

#[test]
#[ignore = "needs root"]
fn mount_points_are_refused() {
    let pair = Pair::new();
    fs::create_dir(pair.source("dir")).unwrap();
    fs::write(pair.source("file"), "").unwrap();
    for path in [pair.source("dir"), pair.source("file")] {
        let _mount = Mount::bind(&path, &path);
        let err = measure(&pair.source).unwrap_err();
        assert!(err.to_string().contains("mount point"), "{err}");
        assert!(pair.try_pass(Mode::Live, Fault::None).1.is_err());
    }
}

#[test]
#[ignore = "needs root"]
fn free_space_is_checked_first_and_the_copy_counts() {
    let pair = Pair::new();
    let _mount = Mount::tmpfs(&pair.target, "size=4m,nr_inodes=50");
    let assert_refused = |lacking: &str| {
        let (sent, received) = pair.try_pass(Mode::Live, Fault::None);
        for err in [sent.unwrap_err(), received.unwrap_err()] {
            assert!(
                matches!(&err, Error::NoSpace { detail } if detail.contains(lacking)),
                "{err}"
            );
        }
    };
    fs::write(pair.source("file"), noise(1, 5 << 20)).unwrap();
    assert_refused("needs 6 MiB, and 3 MiB are free above the disk's reserve");
    assert_eq!(fs::read_dir(&pair.target).unwrap().count(), 0);

    pair.open("file").set_len(3 << 20).unwrap();
    pair.pass(Mode::Live);
    pair.finish();
    for number in 0..50 {
        pair.open(&number.to_string());
    }
    assert_refused("inodes");
}

#[test]
#[ignore = "needs root"]
fn a_disk_that_fills_up_ends_the_pass() {
    let pair = Pair::new();
    let _mount = Mount::tmpfs(&pair.target, "size=64m");
    // So many requests fill the stream in both directions.
    for number in 0..5000 {
        fs::write(pair.source(format!("{number:0200}")), "data").unwrap();
    }
    let fill = |_, _| drop(fs::write(pair.target.join("filler"), vec![0; 64 << 20]));
    let (sent, received) = pair.try_pass_with(Mode::Live, Fault::None, &fill);
    assert!(sent.is_err());
    assert!(
        matches!(received, Err(Error::NoSpace { .. })),
        "{received:?}"
    );
    fs::remove_file(pair.target.join("filler")).unwrap();
    pair.finish();
}

#[test]
#[ignore = "needs root"]
fn a_target_without_extended_attributes_refuses_only_essential_ones() {
    let pair = Pair::on_disk();
    let _mount = Mount::new("ramfs", &pair.target, "");
    fs::write(pair.source("file"), "data").unwrap();
    fs::hard_link(pair.source("file"), pair.source("hard")).unwrap();
    symlink("file", pair.source("link")).unwrap();
    for name in ["", "file", "link"] {
        xattr::set(pair.source(name), "trusted.hint", b"x").unwrap();
    }
    pair.pass(Mode::Live);
    assert_eq!(pair.pass(Mode::Final).changed_entries, 0);
    xattr::remove(pair.source("file"), "trusted.hint").unwrap();
    pair.pass(Mode::Final);
    assert_eq!(fs::read(pair.target.join("hard")).unwrap(), b"data");

    xattr::set(pair.source("file"), "user.note", b"x").unwrap();
    let err = pair.try_pass(Mode::Final, Fault::None).1.unwrap_err();
    assert!(err.to_string().contains("user.note"), "{err}");
}

#[test]
#[ignore = "needs root"]
fn a_clone_keeps_every_kind_of_file_and_ignores_later_writes() {
    for kind in ["xfs", "btrfs"] {
        let dir = tempfile::tempdir().unwrap();
        let _mount = Mount::disk(kind, dir.path());
        let pair = Pair::within(tempfile::tempdir_in(dir.path()).unwrap());
        assert!(can_clone(&pair.source, dir.path()));
        assert!(!can_clone(&pair.source, Path::new("/dev/shm")));
        fs::create_dir_all(pair.source("a/b")).unwrap();
        let file = pair.open("a/file");
        if kind == "btrfs" {
            rustix::fs::ioctl_setflags(&file, rustix::fs::IFlags::NOCOW).unwrap();
        }
        file.write_all_at(&noise(1, 1 << 20), 1 << 20).unwrap();
        lchown(pair.source("a/file"), Some(999), Some(70)).unwrap();
        file.set_permissions(Permissions::from_mode(0o6555))
            .unwrap();
        xattr::set(pair.source("a/file"), "user.note", b"x").unwrap();
        fs::hard_link(pair.source("a/file"), pair.source("a/b/hard")).unwrap();
        pair.open("empty");
        for (name, kind) in [
            ("fifo", FileType::Fifo),
            ("null", FileType::CharacterDevice),
        ] {
            mknodat(CWD, pair.source(name), kind, 0o640.into(), makedev(1, 3)).unwrap();
        }
        symlink("/etc/passwd", pair.source("link")).unwrap();
        // Reading a symlink updates an access time that is not later than its last change.
        let (future, link) = (
            Time {
                seconds: 1 << 33,
                nanos: 0,
            },
            pair.source("link"),
        );
        let link = Handle::Named(CWD, link.as_os_str());
        link.set_times(future, Time::default()).unwrap();
        for dir in ["", "a"] {
            xattr::set(pair.source(dir), "system.posix_acl_default", &acl()).unwrap();
        }
        let control = Control::default();
        clone_tree(&pair.source, &pair.target, &pair.scratch, &control).unwrap();
        pair.assert_equal();
        file.write_all_at(b"later", 0).unwrap();
        assert_eq!(fs::read(pair.target.join("a/file")).unwrap()[..5], [0; 5]);

        control.stop();
        let (to, scratch) = (dir.path().join("to"), dir.path().join("scratch"));
        let stopped = clone_tree(&pair.source, &to, &scratch, &control)
            .err()
            .unwrap();
        assert!(stopped.to_string().contains("stopped"), "{stopped}");
    }
}

#[test]
#[ignore = "needs root"]
fn an_overlay_is_not_cloned_although_its_upper_layer_has_reflinks() {
    let dir = tempfile::tempdir().unwrap();
    let _disk = Mount::disk("xfs", dir.path());
    let layers = ["lower", "upper", "work"].map(|name| {
        let layer = dir.path().join(name);
        fs::create_dir(&layer).unwrap();
        format!("{name}dir={}", layer.display())
    });
    let merged = dir.path().join("merged");
    let _overlay = Mount::new("overlay", &merged, &layers.join(","));
    assert!(can_clone(dir.path(), dir.path()));
    assert!(!can_clone(&merged, &merged));
}
