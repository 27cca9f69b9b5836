//! Parses a mount table in the format of `/proc/PID/mountinfo`.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt as _;
use std::path::{Path, PathBuf};

/// One mount.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MountEntry {
    /// The file system's device, as "major:minor".
    pub device: String,
    /// The path within the file system that is mounted.
    pub root: PathBuf,
    /// Whether `root` has been deleted or replaced since it was mounted.
    pub is_deleted: bool,
    /// Where it is mounted.
    pub point: PathBuf,
    /// Whether the mount is read-only.
    pub is_read_only: bool,
    /// The file system's type, such as "ext4" or "fuse.sshfs".
    pub file_system: String,
}

/// Returns the mounts in `table`, in its order.
pub fn parse(table: &[u8]) -> impl Iterator<Item = MountEntry> {
    table.split(|byte| *byte == b'\n').filter_map(|line| {
        let mut fields = line.split(|byte| *byte == b' ').skip(2);
        let (device, root, point) = (fields.next()?, fields.next()?, fields.next()?);
        let former = root.strip_suffix(b"//deleted");
        Some(MountEntry {
            device: String::from_utf8_lossy(device).into_owned(),
            root: unescape(former.unwrap_or(root)),
            is_deleted: former.is_some(),
            point: unescape(point),
            is_read_only: fields.next()?.starts_with(b"ro"),
            file_system: String::from_utf8_lossy(
                fields
                    .skip_while(|it| it != b"-")
                    .nth(1)
                    .unwrap_or_default(),
            )
            .into_owned(),
        })
    })
}

/// Returns the mount that contains `path`, which must be canonical.
#[must_use]
pub fn containing<'a>(mounts: &'a [MountEntry], path: &Path) -> Option<&'a MountEntry> {
    // Of several mounts at one point, the last is on top.
    let above = mounts.iter().filter(|mount| path.starts_with(&mount.point));
    above.max_by_key(|mount| mount.point.as_os_str().len())
}

/// Decodes the octal escapes that the kernel writes for white space and backslashes.
fn unescape(mut field: &[u8]) -> PathBuf {
    let mut path = Vec::with_capacity(field.len());
    while let Some((&first, rest)) = field.split_first() {
        let digits = rest.get(..3).filter(|_| first == b'\\');
        let escaped = digits.and_then(|it| u8::from_str_radix(str::from_utf8(it).ok()?, 8).ok());
        path.push(escaped.unwrap_or(first));
        field = &rest[escaped.map_or(0, |_| 3)..];
    }
    OsString::from_vec(path).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn escapes_and_deleted_sources_are_decoded() {
        let table = b"36 35 0:25 /a\\040b//deleted /m\\134n ro,nosuid - tmpfs tmpfs rw\nshort\n";
        let expected = MountEntry {
            device: "0:25".to_owned(),
            root: "/a b".into(),
            is_deleted: true,
            point: "/m\\n".into(),
            is_read_only: true,
            file_system: "tmpfs".to_owned(),
        };
        assert_eq!(parse(table).collect::<Vec<_>>(), [expected]);
    }

    #[test]
    fn a_path_is_in_the_top_mount_of_its_closest_mount_point() {
        let table = b"2 1 0:2 / /nas rw shared:2 - autofs systemd-1 rw\n\
            3 2 0:3 / /nas rw shared:3 - nfs4 nas:/ rw\n\
            1 0 8:1 / / rw - ext4 /dev/sda1 rw\n";
        let mounts: Vec<_> = parse(table).collect();
        let kind = |path| &containing(&mounts, Path::new(path)).unwrap().file_system;
        assert_eq!(["/nas/db", "/nasa"].map(kind), ["nfs4", "ext4"]);
    }
}
