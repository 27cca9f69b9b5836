//! Creates the data and run directories, and keeps other users out of them.

use std::fs::{self, DirBuilder, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, PermissionsExt as _, chown};
use std::path::Path;

use anyhow::{Context as _, Result};
use nix::unistd::Uid;

use crate::config::Args;

/// One of swarmd's two directories.
struct Layout {
    /// The names of swarmd's entries, up to their first dot.
    entries: &'static [&'static str],
    /// The permission bits that the directory may have.
    mode: u32,
}

const DATA: Layout = Layout {
    entries: &[
        "agent",
        "backup-directory",
        "builds",
        "certificates",
        "containers",
        "dashboard",
        "https",
        "kept-logs",
        "left",
        "machine",
        "node",
        "quorum-notices",
        "raft",
        "runtime",
        "spare",
        "tunnel-key",
        "volumes",
    ],
    mode: 0o700,
};

const RUN: Layout = Layout {
    entries: &[
        "boot-id",
        "cluster",
        "docker",
        "https",
        "ipv6-settings",
        "mesh",
        "names",
        "netns",
        "proxy",
        "reply-paths",
        "runtime",
        "swarm",
        "volume-backups",
    ],
    // The group `docker` passes through to its sockets.
    mode: 0o710,
};

/// What may follow the first dot in the name of an entry.
const SUFFIXES: &[&str] = &["", "json", "pem", "lock", "log", "sock", "making", "new"];

/// The root directory of the HTTPS proxy, which outlives swarmd and writes there as another user.
const PROXY_ROOT: &str = "https";

/// The directory that `mkfs` creates at the root of a file system.
const LOST_AND_FOUND: &str = "lost+found";

/// Creates the directories that do not exist.
pub(super) fn create(args: &Args) -> Result<()> {
    for dir in [&args.data_dir, &args.run_dir] {
        let made = DirBuilder::new().recursive(true).mode(0o700).create(dir);
        made.with_context(|| format!("cannot create directory {}", dir.display()))?;
    }
    Ok(())
}

/// Makes the directories and swarmd's entries in them private to the user of this process.
pub(super) fn restrict(args: &Args) -> Result<()> {
    DATA.restrict(&args.data_dir)?;
    RUN.restrict(&args.run_dir)
}

impl Layout {
    /// Leaves `dir` itself alone if it has other entries: their owners need it, as with `/srv`.
    fn restrict(&self, dir: &Path) -> Result<()> {
        let entries = fs::read_dir(dir).and_then(Iterator::collect::<io::Result<Vec<_>>>);
        let entries = entries.with_context(|| format!("cannot list {}", dir.display()))?;
        let mut is_shared = false;
        for entry in entries {
            let name = entry.file_name().to_string_lossy().into_owned();
            let (stem, suffix) = name.split_once('.').unwrap_or((&name, ""));
            if !self.entries.contains(&stem) {
                is_shared |= name != LOST_AND_FOUND;
            } else if SUFFIXES.contains(&suffix) {
                let owner = (name != PROXY_ROOT).then(Uid::effective);
                make_private(&entry.path(), owner, 0o700)?;
            }
        }
        if is_shared {
            Ok(())
        } else {
            make_private(dir, Some(Uid::effective()), self.mode)
        }
    }
}

/// Gives a file or directory to `owner`, if any, and removes the permission bits outside `allowed`.
/// Sockets get their permissions when they are bound.
fn make_private(path: &Path, owner: Option<Uid>, allowed: u32) -> Result<()> {
    let restricted = fs::metadata(path).and_then(|found| {
        if !found.is_dir() && !found.is_file() {
            return Ok(());
        }
        if let Some(owner) = owner.map(Uid::as_raw)
            && found.uid() != owner
        {
            chown(path, Some(owner), None)?;
        }
        if found.mode() & 0o777 & !allowed != 0 {
            fs::set_permissions(path, Permissions::from_mode(found.mode() & allowed))?;
        }
        Ok(())
    });
    match restricted {
        // A symbolic link may point to a disk that is not mounted yet.
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result.with_context(|| {
            format!(
                "cannot make {} root-only; use a writable file system that has owners and permissions",
                path.display()
            )
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the modes of a directory and of its `entries` after a start.
    fn modes_after_start(layout: &Layout, entries: &[&str]) -> Vec<u32> {
        let dir = tempfile::tempdir().unwrap();
        let paths = [""].iter().chain(entries).map(|it| dir.path().join(it));
        for path in paths.clone() {
            fs::create_dir_all(&path).unwrap();
            fs::set_permissions(&path, Permissions::from_mode(0o755)).unwrap();
        }
        layout.restrict(dir.path()).unwrap();
        let mode = |path| fs::metadata(path).unwrap().mode() & 0o7777;
        paths.map(mode).collect()
    }

    #[test]
    fn the_root_of_a_data_disk_becomes_private() {
        let entries = ["volumes", "agent.making", LOST_AND_FOUND];
        let modes = modes_after_start(&DATA, &entries);
        assert_eq!(modes, [0o700, 0o700, 0o700, 0o755]);
        assert_eq!(modes_after_start(&RUN, &["netns"]), [0o710, 0o700]);
    }

    #[test]
    fn in_a_shared_directory_only_the_own_entries_change() {
        let modes = modes_after_start(&DATA, &["volumes", "www", "dashboard.example.com"]);
        assert_eq!(modes, [0o755, 0o700, 0o755, 0o755]);
    }

    #[test]
    #[ignore = "needs root"]
    fn the_running_proxy_keeps_the_directory_of_its_log() {
        let dir = tempfile::tempdir().unwrap();
        let owners = [PROXY_ROOT, "volumes"].map(|name| {
            let path = dir.path().join(name);
            fs::create_dir(&path).unwrap();
            chown(&path, Some(65534), None).unwrap();
            DATA.restrict(dir.path()).unwrap();
            fs::metadata(path).unwrap().uid()
        });
        assert_eq!(owners, [65534, 0]);
    }
}
