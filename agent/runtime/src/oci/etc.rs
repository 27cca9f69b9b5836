//! Writes and updates a container's `/etc/hosts` and `/etc/resolv.conf`. Both are bind-mounted, so
//! the container can modify them.

use std::fs;
use std::io::{self, Read as _};
use std::path::Path;

use crate::overwrite::overwrite;

/// Maximum bytes read from `hosts` or `resolv.conf`. A hosts file used as a blocklist can be
/// several megabytes.
const LENGTH_MAX: u64 = 16 << 20;
/// Name of the file mounted at `/etc/hosts`.
pub(super) const HOSTS: &str = "hosts";
/// Name of the file mounted at `/etc/resolv.conf`.
pub(super) const RESOLV_CONF: &str = "resolv.conf";

/// Returns the name of the backup file that holds the generated contents, without the container's
/// edits.
fn original_name(name: &str) -> String {
    format!("{name}.made")
}

/// Writes `hosts` or `resolv.conf`, and an unedited backup of it, before the container starts.
pub(super) fn write(dir: &Path, name: &str, text: &str) -> io::Result<()> {
    overwrite(dir.join(name), text)?;
    overwrite(dir.join(original_name(name)), text)
}

/// Updates `hosts` or `resolv.conf` in a running container, preserving the container's own edits.
/// Writes in place, because the bind mount would not show a file replaced by a rename.
pub(super) fn update(dir: &Path, name: &str, text: &str) -> io::Result<()> {
    let original = fs::read_to_string(dir.join(original_name(name)));
    // Containers created by an earlier release have no backup of the generated file.
    let original = original.unwrap_or_default();
    if original == text {
        return Ok(());
    }
    let mut now = Vec::new();
    // Limit the read: the container can make the file arbitrarily large.
    let file = fs::File::open(dir.join(name))?;
    let length = file.take(LENGTH_MAX).read_to_end(&mut now)?;
    let now = String::from_utf8_lossy(&now);
    write(dir, name, text)?;
    if now != original && !original.is_empty() && (length as u64) < LENGTH_MAX {
        overwrite(dir.join(name), merged(&now, &original, text))?;
    }
    Ok(())
}

/// Performs a line-based three-way merge. `before` is the old generated file, `after` is the new
/// one, and `now` is `before` with the container's edits.
fn merged(now: &str, before: &str, after: &str) -> String {
    let is_in = |text: &str, line: &str| text.lines().any(|other| other == line);
    let kept = now
        .lines()
        .filter(|line| is_in(after, line) || !is_in(before, line));
    let new = after.lines().filter(|line| !is_in(before, line));
    kept.chain(new).map(|line| format!("{line}\n")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_update_preserves_the_containers_edits() {
        let dir = tempfile::tempdir().unwrap();
        let (dir, read) = (dir.path(), || {
            fs::read_to_string(dir.path().join(HOSTS)).unwrap()
        });
        write(dir, HOSTS, "a\nb\n").unwrap();
        update(dir, HOSTS, "a\nc\n").unwrap();
        assert_eq!(read(), "a\nc\n");
        fs::write(dir.join(HOSTS), "a\nc\nown\n").unwrap();
        update(dir, HOSTS, "a\nd\n").unwrap();
        assert_eq!(read(), "a\nown\nd\n");
    }
}
