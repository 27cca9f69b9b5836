use std::fs;
use std::io::Write;
use std::os::unix::fs::PermissionsExt;

use tar::EntryType;

use super::*;

fn unpack_bytes(archive: &[u8], max_bytes: u64) -> Result<tempfile::TempDir, LayerError> {
    let dir = tempfile::tempdir().unwrap();
    let mut file = tempfile::tempfile().unwrap();
    file.write_all(archive).unwrap();
    std::io::Seek::rewind(&mut file).unwrap();
    let diff_id = crate::digest::digest_of(archive);
    unpack(file, dir.path(), &diff_id, max_bytes).map(|_| dir)
}

fn header(kind: EntryType, size: u64) -> tar::Header {
    let mut header = tar::Header::new_gnu();
    header.set_entry_type(kind);
    header.set_mode(0o644);
    header.set_uid(nix::unistd::getuid().as_raw().into());
    header.set_gid(nix::unistd::getgid().as_raw().into());
    header.set_size(size);
    header
}

#[test]
fn a_huge_file_name_does_not_exhaust_memory() {
    let mut builder = tar::Builder::new(Vec::new());
    let name = vec![b'n'; 8 << 20];
    let mut long = header(EntryType::GNULongName, name.len() as u64);
    long.set_path("././@LongLink").unwrap();
    long.set_cksum();
    builder.append(&long, name.as_slice()).unwrap();
    let mut file = header(EntryType::Regular, 0);
    file.set_path("x").unwrap();
    file.set_cksum();
    builder.append(&file, &[][..]).unwrap();
    let err = unpack_bytes(&builder.into_inner().unwrap(), 1 << 30).unwrap_err();
    assert!(err.to_string().contains("metadata exceeds"), "{err}");
}

#[test]
fn a_path_longer_than_the_kernel_limit_is_refused() {
    for name in ["d/".repeat(3000), "n".repeat(300)] {
        let mut builder = tar::Builder::new(Vec::new());
        let mut long = header(EntryType::GNULongName, name.len() as u64);
        long.set_path("././@LongLink").unwrap();
        long.set_cksum();
        builder.append(&long, name.as_bytes()).unwrap();
        let mut file = header(EntryType::Regular, 0);
        file.set_path("x").unwrap();
        file.set_cksum();
        builder.append(&file, &[][..]).unwrap();
        let err = unpack_bytes(&builder.into_inner().unwrap(), 1 << 20).unwrap_err();
        assert!(matches!(err, LayerError::Write { .. }), "{err}");
    }
}

#[test]
fn a_sparse_file_counts_with_its_full_size() {
    let mut sparse = header(EntryType::GNUSparse, 0);
    sparse.set_path("hole").unwrap();
    let gnu = sparse.as_gnu_mut().unwrap();
    gnu.set_real_size(1 << 30);
    gnu.sparse[0].set_offset(1 << 30);
    gnu.sparse[0].set_length(0);
    sparse.set_cksum();
    let mut archive = sparse.as_bytes().to_vec();
    archive.extend([0; 1024]);
    let err = unpack_bytes(&archive, 1 << 20).unwrap_err();
    assert!(
        matches!(err, LayerError::TooLarge { limit: 1_048_576 }),
        "{err}"
    );
}

#[test]
fn overlayfs_attributes_cannot_be_forged() {
    let mut builder = tar::Builder::new(Vec::new());
    let pairs = [
        ("SCHILY.xattr.trusted.overlay.redirect", &b"/etc"[..]),
        ("SCHILY.xattr.user.note", &b"hello"[..]),
    ];
    builder.append_pax_extensions(pairs).unwrap();
    let mut file = header(EntryType::Regular, 0);
    file.set_path("x").unwrap();
    file.set_cksum();
    builder.append(&file, &[][..]).unwrap();
    let dir = unpack_bytes(&builder.into_inner().unwrap(), 1 << 20).unwrap();
    let names: Vec<_> = xattr::list(dir.path().join("x")).unwrap().collect();
    assert_eq!(names, ["user.note"]);
}

#[test]
fn noise_is_an_error_and_not_a_panic() {
    let mut seed = 1u64;
    for length in [0usize, 1, 511, 512, 513, 2048, 10_000] {
        let noise: Vec<u8> = (0..length)
            .map(|_| {
                seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
                (seed >> 33) as u8
            })
            .collect();
        let _ = unpack_bytes(&noise, 1 << 20);
    }
}

#[test]
#[ignore = "needs root"]
fn a_later_entry_replaces_an_earlier_one() {
    let mut builder = tar::Builder::new(Vec::new());
    for (kind, path) in [
        (EntryType::Directory, "a"),
        (EntryType::Regular, "a/inner"),
        (EntryType::Regular, "a"),
        (EntryType::Directory, "a"),
        (EntryType::Directory, "a"),
    ] {
        let mut entry = header(kind, 0);
        entry.set_path(path).unwrap();
        entry.set_cksum();
        builder.append(&entry, &[][..]).unwrap();
    }
    let dir = unpack_bytes(&builder.into_inner().unwrap(), 1 << 20).unwrap();
    assert_eq!(std::fs::read_dir(dir.path().join("a")).unwrap().count(), 0);
}

/// Builds an archive from the type, path and data of each entry.
fn archive_of(entries: &[(EntryType, &str, &str)]) -> Vec<u8> {
    let mut builder = tar::Builder::new(Vec::new());
    for &(kind, path, data) in entries {
        let mut entry = header(kind, data.len() as u64);
        builder
            .append_data(&mut entry, path, data.as_bytes())
            .unwrap();
    }
    builder.into_inner().unwrap()
}

/// Unpacks an archive as `docker cp` does, into the directory `prefix` of `root`.
fn upload(archive: &[u8], root: &Path, prefix: &str) -> Result<(), LayerError> {
    let rules = LiveTreeOptions {
        prefix: prefix.into(),
        upload: true,
        ..LiveTreeOptions::default()
    };
    let root = File::open(root).unwrap();
    unpack_into(archive, root.as_fd(), rules, 1 << 20)
}

#[test]
fn an_upload_leaves_its_destination_directory_as_it_is() {
    for prefix in ["", "dest"] {
        let root = tempfile::tempdir().unwrap();
        let dest = root.path().join(prefix);
        fs::create_dir_all(&dest).unwrap();
        fs::set_permissions(&dest, fs::Permissions::from_mode(0o1777)).unwrap();
        let contents = archive_of(&[
            (EntryType::Directory, "./", ""),
            (EntryType::Regular, "./file", "text"),
        ]);
        upload(&contents, root.path(), prefix).unwrap();
        let mode = fs::metadata(&dest).unwrap().permissions().mode();
        assert_eq!(mode & 0o7777, 0o1777);

        let file = archive_of(&[(EntryType::Regular, ".", "")]);
        let err = upload(&file, root.path(), prefix).unwrap_err();
        assert!(
            err.to_string()
                .contains("cannot overwrite directory with non-directory"),
            "{err}"
        );
        assert_eq!(fs::read_to_string(dest.join("file")).unwrap(), "text");
    }
}

#[test]
fn a_failed_upload_keeps_the_existing_file() {
    let root = tempfile::tempdir().unwrap();
    let conf = root.path().join("conf");
    fs::write(&conf, "old").unwrap();
    let new = "n".repeat(2000);
    let whole = archive_of(&[(EntryType::Regular, "conf", new.as_str())]);
    let unknown = archive_of(&[(EntryType::new(b'Z'), "conf", "")]);
    let empty_link = archive_of(&[(EntryType::Symlink, "conf", "")]);
    for archive in [&whole[..1500], unknown.as_slice(), empty_link.as_slice()] {
        upload(archive, root.path(), "").unwrap_err();
        assert_eq!(fs::read_to_string(&conf).unwrap(), "old");
        assert_eq!(fs::read_dir(root.path()).unwrap().count(), 1);
    }

    // A complete file replaces a file, and without `keep_kinds` a directory.
    upload(&whole, root.path(), "").unwrap();
    assert_eq!(fs::read_to_string(&conf).unwrap(), new);
    fs::remove_file(&conf).unwrap();
    fs::create_dir_all(conf.join("inner")).unwrap();
    upload(&whole, root.path(), "").unwrap();
    assert_eq!(fs::read_to_string(&conf).unwrap(), new);
    assert_eq!(fs::read_dir(root.path()).unwrap().count(), 1);
}
