//! Stores the swarmd binaries ("builds") uploaded for upgrades, and records which one to run at
//! startup.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

/// Name of the file that records which uploaded swarmd binary to run at startup. It also holds the
/// size and mtime of the installed binary, to detect when that one is replaced.
const RECORD: &str = "current";
/// Number of uploaded swarmd binaries to keep besides the running one. An upgrade in progress needs
/// two: the new binary and the one to roll back to.
const OTHERS_KEPT: usize = 2;

/// The swarmd executables available on a node. A build's name is its SHA-256 in hex; the empty name
/// means the installed binary.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Builds {
    dir: PathBuf,
    installed: PathBuf,
    /// Size and mtime of the installed binary when swarmd started.
    stamp: String,
}

impl Builds {
    /// Creates the store in `data_dir`, for the binary installed at `installed`.
    #[must_use]
    pub fn new(data_dir: &Path, installed: PathBuf) -> Self {
        Self {
            dir: data_dir.join("builds"),
            stamp: stamp(&installed),
            installed,
        }
    }

    /// Returns the path of a swarmd binary, which need not exist; `None` if the name is invalid.
    #[must_use]
    pub fn path(&self, build: &str) -> Option<PathBuf> {
        match build {
            "" => Some(self.installed.clone()),
            _ => hex::decode(build)
                .is_ok_and(|digest| digest.len() == 32)
                .then(|| self.dir.join(build).join("swarmd")),
        }
    }

    /// Returns the path of the small shim of an uploaded build; `None` for the installed binary.
    pub(super) fn shim_path(&self, build: &str) -> Option<PathBuf> {
        let program = self.path(build).filter(|_| !build.is_empty())?;
        Some(program.with_file_name(swarm_runtime::shim_program::NAME))
    }

    /// Returns whether the installed binary changed since startup, which makes rollback impossible.
    pub(super) fn is_replaced(&self) -> bool {
        stamp(&self.installed) != self.stamp
    }

    /// Returns the name of the swarmd binary to run at startup. If the installed binary has been
    /// replaced, for example by a package upgrade, it takes precedence over any uploaded one.
    #[must_use]
    pub fn current(&self) -> String {
        let record = fs::read_to_string(self.dir.join(RECORD)).unwrap_or_default();
        let build = record.strip_suffix(&stamp(&self.installed));
        build
            .filter(|build| self.path(build).is_some_and(|path| path.exists()))
            .unwrap_or_default()
            .to_owned()
    }

    /// Records that `build` is the swarmd binary to run at startup.
    pub(super) fn record(&self, build: &str) -> io::Result<()> {
        let mut file = self.scratch()?;
        write!(file, "{build}{}", self.stamp)?;
        file.as_file().sync_all()?;
        file.persist(self.dir.join(RECORD))?;
        File::open(&self.dir)?.sync_all()
    }

    /// Creates a temporary file that can be renamed to any path in the store.
    pub(super) fn scratch(&self) -> io::Result<tempfile::NamedTempFile> {
        fs::create_dir_all(&self.dir)?;
        tempfile::NamedTempFile::new_in(&self.dir)
    }

    /// Removes incomplete uploads and old swarmd binaries. Keeps the running binary and the newest
    /// `OTHERS_KEPT` others.
    #[expect(clippy::disallowed_methods, reason = "only swarmd writes there")]
    pub(super) fn prune(&self, running: &str) -> io::Result<()> {
        fs::create_dir_all(&self.dir)?;
        let mut others = Vec::new();
        for entry in fs::read_dir(&self.dir)?.flatten() {
            match entry.file_name() {
                name if name == running || name == RECORD => {}
                _ if entry.file_type()?.is_dir() => {
                    others.push((entry.metadata()?.modified()?, entry.path()))
                }
                _ => fs::remove_file(entry.path())?,
            }
        }
        others.sort();
        others
            .iter()
            .rev()
            .skip(OTHERS_KEPT)
            .try_for_each(|(_, path)| fs::remove_dir_all(path))
    }
}

/// Checks that the file system of `program` allows executing it.
pub(super) fn check_executable(program: &Path) -> Result<(), String> {
    use nix::sys::statvfs::{FsFlags, statvfs};
    match statvfs(program) {
        Ok(mount) if mount.flags().contains(FsFlags::ST_NOEXEC) => Err(format!(
            "{} is on a file system that is mounted with noexec: remount it without that option, or upgrade the installed package instead",
            program.display()
        )),
        _ => Ok(()),
    }
}

/// Returns a file's size and mtime, which change when the file is replaced.
fn stamp(path: &Path) -> String {
    let (size, seconds, nanos) = fs::metadata(path)
        .map(|file| (file.len(), file.mtime(), file.mtime_nsec()))
        .unwrap_or_default();
    format!(" {size} {seconds}.{nanos}\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_recorded_build_runs_until_another_file_is_installed() {
        let dir = tempfile::tempdir().unwrap();
        let (installed, build) = (dir.path().join("swarmd"), "ab".repeat(32));
        fs::write(&installed, "one").unwrap();
        let builds = Builds::new(dir.path(), installed.clone());
        fs::create_dir_all(builds.path(&build).unwrap()).unwrap();
        assert_eq!(builds.current(), "");
        builds.record(&build).unwrap();
        assert_eq!(builds.current(), build);
        fs::write(&installed, "another").unwrap();
        assert_eq!(builds.current(), "");
        assert!(builds.is_replaced());
        assert_eq!(builds.path("../../bin"), None);
    }
}
