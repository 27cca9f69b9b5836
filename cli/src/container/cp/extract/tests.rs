use std::fs;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _, symlink};

use EntryType::{Directory, Fifo, Link, Regular, Symlink};

use super::*;

const MTIME: i64 = 1_000_000;

/// Builds an archive of (type, path, contents or link target).
fn archive(entries: &[(EntryType, &str, &str)]) -> Vec<u8> {
    let mut builder = tar::Builder::new(Vec::new());
    for &(kind, path, text) in entries {
        let mut header = Header::new_gnu();
        header.set_entry_type(kind);
        // Extraction must drop the setuid and setgid bits of files.
        header.set_mode(if kind == Regular { 0o6750 } else { 0o750 });
        header.set_mtime(MTIME.unsigned_abs());
        let data = if kind == Regular { text } else { "" };
        header.set_size(data.len() as u64);
        if matches!(kind, Link | Symlink) {
            header.set_link_name_literal(text).unwrap();
        }
        if path.contains("..") {
            // The builder refuses such a path.
            header.as_old_mut().name[..path.len()].copy_from_slice(path.as_bytes());
            header.set_cksum();
            builder.append(&header, data.as_bytes()).unwrap();
        } else {
            builder
                .append_data(&mut header, path, data.as_bytes())
                .unwrap();
        }
    }
    builder.into_inner().unwrap()
}

/// A destination `out`, and next to it `host/marker`, which no copy may touch.
struct Machine(tempfile::TempDir);

impl Machine {
    fn new() -> Self {
        let machine = Self(tempfile::tempdir().unwrap());
        fs::create_dir(machine.path("out")).unwrap();
        fs::create_dir(machine.path("host")).unwrap();
        fs::write(machine.path("host/marker"), "mine").unwrap();
        machine
    }

    fn path(&self, path: &str) -> PathBuf {
        self.0.path().join(path)
    }

    fn read(&self, path: &str) -> String {
        fs::read_to_string(self.path(path)).unwrap()
    }

    /// Extracts into `out/d`, and checks that `host` is as before.
    fn copy(&self, entries: &[(EntryType, &str, &str)]) -> io::Result<()> {
        let state = || {
            ["host", "host/marker"].map(|path| {
                let found = fs::metadata(self.path(path)).unwrap();
                (
                    found.ino(),
                    found.mode(),
                    found.nlink(),
                    found.modified().unwrap(),
                )
            })
        };
        let before = state();
        let copied = extract(&archive(entries)[..], &self.path("out"), Some("d".as_ref()));
        assert_eq!(state(), before, "{entries:?}");
        assert_eq!(self.read("host/marker"), "mine", "{entries:?}");
        assert_eq!(fs::read_dir(self.path("host")).unwrap().count(), 1);
        copied
    }
}

#[test]
fn nothing_is_written_through_a_link() {
    let link = [(Directory, "d", ""), (Symlink, "d/x", "../../host")];
    for entry in [
        (Directory, "d/x", ""),
        (Regular, "d/x/marker", "theirs"),
        (Regular, "d/x/new/file", "theirs"),
        (Symlink, "d/x/marker", "/"),
        (Fifo, "d/x/marker", ""),
        (Link, "d/stolen", "d/x/marker"),
        (Link, "d/stolen", "d/../../host/marker"),
        (Regular, "d/../../host/marker", "theirs"),
        (Regular, "sibling", "theirs"),
    ] {
        let same_archive = Machine::new().copy(&[link[0], link[1], entry]);
        assert!(same_archive.is_err(), "{entry:?}");
        let machine = Machine::new();
        machine.copy(&link).unwrap();
        assert!(machine.copy(&[link[0], entry]).is_err(), "{entry:?}");
    }
}

#[test]
fn a_file_replaces_a_link_and_leaves_its_target() {
    for target in ["../../host", "../../host/marker", "../../host/missing"] {
        let machine = Machine::new();
        let links = [
            (Directory, "d", ""),
            (Symlink, "d/x", target),
            (Link, "d/y", "d/x"),
        ];
        machine.copy(&links).unwrap();
        machine.copy(&links).unwrap();
        assert!(machine.path("out/d/y").is_symlink());
        machine.copy(&[links[0], (Regular, "d/x", "new")]).unwrap();
        assert!(!machine.path("out/d/x").is_symlink());
        assert_eq!(machine.read("out/d/x"), "new");
    }
    let machine = Machine::new();
    symlink("../host", machine.path("out/d")).unwrap();
    assert!(machine.copy(&[(Directory, "d", "")]).is_err());
    machine.copy(&[(Regular, "d", "new")]).unwrap();
    assert_eq!(machine.read("out/d"), "new");
}

#[test]
fn types_modes_times_and_hard_links_are_kept() {
    let machine = Machine::new();
    let entries = [
        (Directory, "./", ""),
        (Regular, "./a", "text"),
        (Link, "./b", "./a"),
        (Fifo, "./pipe", ""),
    ];
    machine.copy(&entries).unwrap();
    let found = |path| fs::symlink_metadata(machine.path(path)).unwrap();
    for path in ["out/d", "out/d/a"] {
        assert_eq!(
            (found(path).mode() & 0o7777, found(path).mtime()),
            (0o750, MTIME)
        );
    }
    assert_eq!(found("out/d/a").ino(), found("out/d/b").ino());
    assert_eq!(
        found("out/d/pipe").file_type().is_fifo(),
        cfg!(target_os = "linux")
    );
    let error = machine.copy(&[(Regular, "d", "")]).unwrap_err();
    assert!(error.to_string().contains("over the directory"), "{error}");
    assert_eq!(fs::read_dir(machine.path("out")).unwrap().count(), 1);
}

#[test]
fn a_truncated_archive_keeps_the_earlier_file() {
    let machine = Machine::new();
    machine.copy(&[(Regular, "d", "old")]).unwrap();
    let new = archive(&[(Regular, "d", "new text")]);
    assert!(extract(&new[..515], &machine.path("out"), Some("d".as_ref())).is_err());
    assert_eq!(machine.read("out/d"), "old");
    assert_eq!(fs::read_dir(machine.path("out")).unwrap().count(), 1);
}

#[test]
fn a_deep_tree_needs_no_stack_and_a_deeper_one_is_refused() {
    let machine = Machine::new();
    let copy = |depth: usize| {
        let path = "d/".repeat(depth) + "file";
        let archive = archive(&[(Regular, &path, "text")]);
        let out = machine.path("out");
        let small = std::thread::Builder::new().stack_size(128 << 10);
        let thread = small.spawn(move || extract(&archive[..], &out, Some("d".as_ref())));
        thread.unwrap().join().unwrap().map(|()| path)
    };
    copy(900).unwrap();
    let path = copy(900).unwrap();
    assert_eq!(machine.read(&format!("out/{path}")), "text");
    let error = copy(100_000).unwrap_err();
    assert!(error.to_string().contains("2048 levels"), "{error}");
}
