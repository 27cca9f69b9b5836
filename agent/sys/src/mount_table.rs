//! Parses a mount table in the format of `/proc/PID/mountinfo`.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt as _;
use std::path::PathBuf;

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
        })
    })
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
        };
        assert_eq!(parse(table).collect::<Vec<_>>(), [expected]);
    }
}
