use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{FileExt as _, MetadataExt as _, symlink};
use std::path::PathBuf;
use std::process::Command;

use swarm_backup::encryption::{Encryption, ScheduleKey};
use swarm_backup::manifest::FORMAT;
use tar::EntryType;

use super::*;

fn sh(dir: &Path, script: &str) {
    let mut command = Command::new("bash");
    command.args(["-euo", "pipefail", "-c", script]);
    let output = command.current_dir(dir).output().unwrap();
    assert!(output.status.success(), "{script}: {output:?}");
}

/// Creates a tree with every kind of file and metadata that does not need root.
fn sample(dir: &Path) {
    fs::create_dir(dir).unwrap();
    sh(
        dir,
        "mkdir -p a/b empty; echo one >a/file; chmod 4751 a/file; ln a/file a/b/hard
        ln -s /etc/passwd link; ln -P link a/link; mkfifo fifo; : >none; truncate -s 1M hole
        touch -d '1960-01-01 00:00:00.25' none; touch -d '2001-02-03 04:05:06.123456789' a/b
        chmod 2750 .",
    );
    let odd = [&b"\xff\n="[..], &[b'x'; 200]].concat();
    fs::write(dir.join(OsStr::from_bytes(&odd)), "odd").unwrap();
    symlink(OsStr::from_bytes(&odd), dir.join("to odd")).unwrap();
    let sparse = File::create(dir.join("a").join("s".repeat(120))).unwrap();
    sparse.write_all_at(b"start", 0).unwrap();
    sparse.write_all_at(b"end", 8 << 20).unwrap();
    xattr::set(dir.join("a/file"), "user.a=b%", b"\0\n\xff").unwrap();
    xattr::set(dir, "user.root", b"").unwrap();
    // The version, then the tag, permissions and ID for the owner, user 7, group, mask and others.
    let mut acl = 2_u32.to_le_bytes().to_vec();
    for (tag, id) in [(1, !0), (2, 7_u32), (4, !0), (16, !0), (32, !0)] {
        acl.extend([[tag, 0, 5, 0], id.to_le_bytes()].concat());
    }
    xattr::set(dir.join("a"), "system.posix_acl_default", &acl).unwrap();
    xattr::set(dir.join("fifo"), "system.posix_acl_access", &acl).unwrap();
}

/// Describes each entry of a tree, with all the metadata that a backup keeps.
fn describe(root: &Path) -> BTreeMap<PathBuf, String> {
    let (mut found, mut todo) = (BTreeMap::new(), vec![root.to_owned()]);
    while let Some(path) = todo.pop() {
        let meta = path.symlink_metadata().unwrap();
        if meta.is_dir() {
            todo.extend(path.read_dir().unwrap().map(|entry| entry.unwrap().path()));
        }
        let attributes: BTreeMap<_, _> = xattr::list(&path)
            .unwrap()
            .map(|key| (key.clone(), xattr::get(&path, key).unwrap()))
            .collect();
        let data = meta.is_file().then(|| {
            let data = zstd::encode_all(File::open(&path).unwrap(), 1).unwrap();
            (data, meta.blocks() < 100)
        });
        let stat = (meta.mode(), meta.uid(), meta.gid(), meta.nlink());
        let (time, target) = (meta.modified().unwrap(), path.read_link().ok());
        let text = format!("{stat:?} {time:?} {target:?} {attributes:?} {data:?}");
        found.insert(path.strip_prefix(root).unwrap().to_owned(), text);
    }
    found
}

fn manifest() -> Manifest {
    Manifest {
        format: FORMAT,
        name: "db".to_owned(),
        ..Manifest::default()
    }
}

fn archive_of(dir: &Path) -> Vec<u8> {
    let (root, mut archive) = (File::open(dir).unwrap().into(), Vec::new());
    let scratch = tempfile::tempfile().unwrap();
    write(&manifest(), &root, scratch, &0.into(), &mut archive).unwrap();
    archive
}

fn restore(archive: &[u8], target: &Path) -> Result<(), RestoreError> {
    fs::create_dir(target).unwrap();
    let reader = Reader::open(archive)?;
    assert_eq!(reader.manifest(), &manifest());
    reader.unpack(target)
}

#[test]
fn a_restored_tree_equals_the_original() {
    let dir = tempfile::tempdir().unwrap();
    let (source, target) = (dir.path().join("source"), dir.path().join("target"));
    sample(&source);
    restore(&archive_of(&source), &target).unwrap();
    assert_eq!(describe(&target), describe(&source));
    let size = swarm_sys::pack::data_size(&File::open(&source).unwrap().into()).unwrap();
    assert!((1..1 << 20).contains(&size), "{size}");
}

#[test]
fn a_path_longer_than_the_kernels_limit_is_restored() {
    let dir = tempfile::tempdir().unwrap();
    let descend = "n=$(printf %0250d 0); for i in $(seq 20); do mkdir -p $n; cd $n; done";
    let make = format!("mkdir source; cd source; {descend}; echo x >f; ln f g");
    sh(dir.path(), &make);
    let archive = archive_of(&dir.path().join("source"));
    restore(&archive, &dir.path().join("target")).unwrap();
    sh(dir.path(), &format!("cd target; {descend}; [ f -ef g ]"));
}

#[test]
fn age_zstd_and_gnu_tar_open_a_backup() {
    let dir = tempfile::tempdir().unwrap();
    let source = dir.path().join("source");
    sample(&source);
    let key = ScheduleKey::generate("secret").unwrap();
    fs::write(dir.path().join("key.age"), &key.key_file).unwrap();
    for (name, encryption, flags) in [
        ("single", Encryption::passphrase("secret"), ""),
        ("scheduled", key.encryption().unwrap(), "-i ../key.age"),
    ] {
        let mut file = encryption.wrap(Vec::new()).unwrap();
        file.write_all(&archive_of(&source)).unwrap();
        let out = dir.path().join(name);
        fs::create_dir(&out).unwrap();
        fs::write(out.join("file"), file.finish().unwrap()).unwrap();
        // age reads a passphrase only from a terminal, which `script` provides.
        let open = format!("age -d {flags} file | zstd -d | tar xp --xattrs-include=\\*");
        sh(
            &out,
            &format!("echo secret | script -qec '{open}' /dev/null"),
        );
        assert_eq!(describe(&out.join("data")), describe(&source));
        assert!(out.join("manifest.json").is_file());
    }
}

#[test]
fn a_truncated_archive_is_refused_at_any_length() {
    let dir = tempfile::tempdir().unwrap();
    sample(&dir.path().join("source"));
    let archive = archive_of(&dir.path().join("source"));
    for length in (0..archive.len()).rev().step_by(37) {
        let restored = restore(&archive[..length], &dir.path().join(length.to_string()));
        assert!(restored.is_err(), "{length}");
    }
}

/// Builds an archive from entries given as type, path and link target.
fn crafted(entries: &[(EntryType, &str, &str)]) -> Vec<u8> {
    let mut builder = tar::Builder::new(Vec::new());
    let mut add = |kind, path: &str, link: &str, data: &[u8]| {
        let mut header = tar::Header::new_ustar();
        header.as_old_mut().name[..path.len()].copy_from_slice(path.as_bytes());
        header.set_link_name_literal(link).unwrap();
        header.set_entry_type(kind);
        header.set_mode(0o755);
        header.set_uid(nix::unistd::getuid().as_raw().into());
        header.set_gid(nix::unistd::getgid().as_raw().into());
        header.set_mtime(0);
        header.set_size(data.len() as u64);
        header.set_cksum();
        builder.append(&header, data).unwrap();
    };
    let json = serde_json::to_vec(&manifest()).unwrap();
    add(EntryType::Regular, MANIFEST_FILE, "", &json);
    add(EntryType::Directory, "data/", "", b"");
    for (kind, path, link) in entries {
        // An entry with a body has its contents in place of the link target.
        match kind {
            EntryType::Regular | EntryType::XHeader => add(*kind, path, "", link.as_bytes()),
            _ => add(*kind, path, link, b""),
        }
    }
    zstd::encode_all(&builder.into_inner().unwrap()[..], 1).unwrap()
}

#[test]
fn no_entry_reaches_outside_the_target() {
    use EntryType::{Directory, Link, Regular, Symlink};
    let dir = tempfile::tempdir().unwrap();
    let outside = dir.path().join("outside");
    sh(dir.path(), "mkdir outside; echo kept >outside/file");
    let before = describe(&outside);
    let (up, absolute) = ((Symlink, "data/up", "../outside"), outside.join("new"));
    let to_file = (Symlink, "data/f", "../outside/file");
    restore(&crafted(&[up, to_file]), &dir.path().join("valid")).unwrap();
    let cases: [&[_]; 6] = [
        &[(Regular, "data/../outside/new", "")],
        &[(Regular, absolute.to_str().unwrap(), "")],
        &[(Regular, "other", "")],
        &[up, (Regular, "data/up/new", "")],
        &[up, (Link, "data/hard", "data/up/file")],
        &[(Link, "data/hard", "../outside/file")],
    ];
    for (number, entries) in cases.into_iter().enumerate() {
        let restored = restore(&crafted(entries), &dir.path().join(number.to_string()));
        assert!(restored.is_err(), "{entries:?}");
    }
    // An entry with the path of a symlink replaces the symlink itself.
    let (new, file) = ((Regular, "data/up/new", ""), (Regular, "data/f", "x"));
    let replacing = crafted(&[up, (Directory, "data/up", ""), new, to_file, file]);
    restore(&replacing, &dir.path().join("replaced")).unwrap();
    sh(
        dir.path(),
        "cd replaced; test ! -L up -a ! -L f -a -f up/new",
    );
    assert_eq!(describe(&outside), before);
}

#[test]
fn a_path_that_was_recreated_during_the_backup_is_restored() {
    use EntryType::{Directory, Link, Regular};
    let dir = tempfile::tempdir().unwrap();
    let archive = crafted(&[
        (Regular, "data/f", "old"),
        (Link, "data/hard", "data/f"),
        (Link, "data/f", "data/f"),
        (Directory, "data/d", ""),
        (Regular, "data/d/first", ""),
        (Regular, "data/f", "new"),
        (Directory, "data/d", ""),
        (Regular, "data/d/second", ""),
        (Regular, "data/d", "skipped"),
        (Link, "data/to-skipped", "data/d"),
    ]);
    let target = dir.path().join("target");
    restore(&archive, &target).unwrap();
    let check = r#"[ "$(cat f hard) $(echo d/*)" = "newold d/first d/second" ]"#;
    sh(&target, check);
}

#[test]
fn an_attribute_of_another_file_system_is_skipped() {
    let dir = tempfile::tempdir().unwrap();
    let archive = crafted(&[
        (
            EntryType::XHeader,
            "x",
            "34 SCHILY.xattr.system.nfs4_acl=a\n",
        ),
        (EntryType::Regular, "data/f", ""),
    ]);
    restore(&archive, &dir.path().join("skipped")).unwrap();
    let archive = crafted(&[
        (
            EntryType::XHeader,
            "x",
            "37 SCHILY.xattr.system.posix_acl_x=a\n",
        ),
        (EntryType::Regular, "data/f", ""),
    ]);
    let error = restore(&archive, &dir.path().join("refused")).unwrap_err();
    assert!(error.to_string().contains("not supported"), "{error}");
}

#[test]
fn a_manifest_that_no_restore_could_read_fails_the_backup() {
    let dir = tempfile::tempdir().unwrap();
    let manifest = Manifest {
        labels: [(String::new(), "x".repeat(MANIFEST_MAX as usize))].into(),
        ..manifest()
    };
    let (root, scratch) = (
        File::open(&dir).unwrap().into(),
        tempfile::tempfile().unwrap(),
    );
    let error = write(&manifest, &root, scratch, &0.into(), io::sink()).unwrap_err();
    assert!(error.to_string().contains("exceed 4 MiB"), "{error}");
}
