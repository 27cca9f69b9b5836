//! Probes the files that the engine generates, and the image's file tree.

use std::collections::BTreeMap;
use std::ffi::CString;
use std::fs;
use std::io::Read as _;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use crate::facts::{Facts, errno};

/// Records the content, type, owner and mode of the files that the engine generates.
pub fn runtime_files(facts: &mut Facts) {
    for path in ["/etc/hosts", "/etc/hostname", "/etc/resolv.conf"] {
        let text = fs::read_to_string(path)
            .unwrap_or_else(|error| errno(error.raw_os_error().unwrap_or(0)));
        for (number, line) in text.lines().enumerate() {
            facts.add(
                format!("{path}/{:02}", number + 1),
                line.split_whitespace().collect::<Vec<_>>().join(" "),
            );
        }
    }
    for path in [
        "/etc/hosts",
        "/etc/hostname",
        "/etc/resolv.conf",
        "/etc/mtab",
        "/.dockerenv",
        "/dev/init",
        "/sbin/docker-init",
    ] {
        facts.add(
            format!("file{path}"),
            describe_file(Path::new(path), &mut BTreeMap::new()),
        );
    }
    facts.add("file/ can be written", can_be_written("/"));
    facts.add("file/tmp can be written", can_be_written("/tmp"));
    facts.add(
        "file/etc/hosts can be written",
        can_be_written("/etc/hosts"),
    );
}

fn can_be_written(path: &str) -> String {
    let Ok(text) = CString::new(path) else {
        return String::new();
    };
    // SAFETY: a valid string; nothing is opened.
    let may =
        unsafe { libc::faccessat(libc::AT_FDCWD, text.as_ptr(), libc::W_OK, libc::AT_EACCESS) };
    crate::facts::returned(may.into())
}

/// Records [`describe_file`] for every file in the image, without descending into other mounts.
pub fn tree(facts: &mut Facts) {
    let mut links = BTreeMap::new();
    let Ok(root) = fs::symlink_metadata("/") else {
        return;
    };
    let mut dirs = vec![PathBuf::from("/")];
    facts.add("tree/", describe_file(Path::new("/"), &mut links));
    while let Some(dir) = dirs.pop() {
        let mut entries: Vec<PathBuf> = fs::read_dir(&dir)
            .into_iter()
            .flatten()
            .flatten()
            .map(|e| e.path())
            .collect();
        entries.sort();
        for path in entries {
            let Ok(meta) = fs::symlink_metadata(&path) else {
                continue;
            };
            // Mounts have their own section, and their contents are not part of the image.
            if meta.dev() != root.dev() && meta.is_dir() {
                facts.add(format!("tree{}", path.display()), "a mount");
                continue;
            }
            if path.starts_with("/.probe") {
                continue;
            }
            facts.add(
                format!("tree{}", path.display()),
                describe_file(&path, &mut links),
            );
            if meta.is_dir() {
                dirs.push(path);
            }
        }
    }
}

/// Describes a file: type, mode, owner, size, mtime, hard links, xattrs and content hash.
fn describe_file(path: &Path, links: &mut BTreeMap<u64, PathBuf>) -> String {
    let meta = match fs::symlink_metadata(path) {
        Ok(meta) => meta,
        Err(error) => return errno(error.raw_os_error().unwrap_or(0)),
    };
    let kind = meta.file_type();
    let what = if kind.is_dir() {
        "directory".to_owned()
    } else if kind.is_symlink() {
        format!("-> {}", fs::read_link(path).unwrap_or_default().display())
    } else if kind.is_file() {
        format!("file of {} ({:08x})", meta.len(), sum(path))
    } else if kind.is_fifo() {
        "pipe".to_owned()
    } else if kind.is_socket() {
        "socket".to_owned()
    } else {
        let letter = if kind.is_block_device() { 'b' } else { 'c' };
        format!(
            "device {letter} {}:{}",
            libc::major(meta.rdev()),
            libc::minor(meta.rdev())
        )
    };
    let mut more = String::new();
    if !kind.is_dir() && meta.nlink() > 1 {
        let first = links.entry(meta.ino()).or_insert_with(|| path.to_owned());
        more = format!(", {} links, first {}", meta.nlink(), first.display());
    }
    for (name, value) in attributes(path) {
        more += &format!(", {name}={value}");
    }
    format!(
        "{what}, {:o} {}:{}, {}.{:09}{more}",
        meta.mode() & 0o7777,
        meta.uid(),
        meta.gid(),
        meta.mtime(),
        meta.mtime_nsec()
    )
}

/// Hashes the content with FNV-1a folded to 32 bits, which is enough to detect differences.
fn sum(path: &Path) -> u32 {
    let mut hash = 0xcbf2_9ce4_8422_2325_u64;
    let Ok(mut file) = fs::File::open(path) else {
        return 0;
    };
    let mut part = vec![0; 1 << 16];
    while let Ok(count @ 1..) = file.read(&mut part) {
        for byte in &part[..count] {
            hash = (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3);
        }
    }
    (hash >> 32) as u32 ^ hash as u32
}

fn attributes(path: &Path) -> Vec<(String, String)> {
    let Ok(text) = CString::new(path.as_os_str().as_bytes()) else {
        return Vec::new();
    };
    let mut names = vec![0_u8; 4096];
    // SAFETY: valid strings, and buffers with their lengths.
    let count = unsafe { libc::llistxattr(text.as_ptr(), names.as_mut_ptr().cast(), names.len()) };
    let names = &names[..usize::try_from(count).unwrap_or(0)];
    let mut all = Vec::new();
    for name in names
        .split(|byte| *byte == 0)
        .filter(|name| !name.is_empty())
    {
        let Ok(key) = CString::new(name) else {
            continue;
        };
        let mut value = vec![0_u8; 4096];
        // SAFETY: as above.
        let count = unsafe {
            libc::lgetxattr(
                text.as_ptr(),
                key.as_ptr(),
                value.as_mut_ptr().cast(),
                value.len(),
            )
        };
        let value = &value[..usize::try_from(count).unwrap_or(0)];
        all.push((
            String::from_utf8_lossy(name).into_owned(),
            value.escape_ascii().to_string(),
        ));
    }
    all.sort();
    all
}
