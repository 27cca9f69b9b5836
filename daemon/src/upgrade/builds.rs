//! The builds of swarmd that a node has beside the installed one, and which of them is to run.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

/// Names the build that is to run, and the installed file that it takes the place of.
const RECORD: &str = "current";
/// An upgrade that is under way needs them: the one that it brings, and the one to go back to.
const OTHERS_KEPT: usize = 2;

/// A build is named by its SHA-256 in hex; "" is the installed one.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Builds {
    dir: PathBuf,
    installed: PathBuf,
    /// Of the installed file, when swarmd was started.
    stamp: String,
}

impl Builds {
    /// Those of the node with this directory, whose swarmd is installed at that path.
    #[must_use]
    pub fn new(data_dir: &Path, installed: PathBuf) -> Self {
        Self {
            dir: data_dir.join("builds"),
            stamp: stamp(&installed),
            installed,
        }
    }

    /// Where a build is or would be; `None` if this is no name of one.
    #[must_use]
    pub fn path(&self, build: &str) -> Option<PathBuf> {
        match build {
            "" => Some(self.installed.clone()),
            _ => hex::decode(build)
                .is_ok_and(|digest| digest.len() == 32)
                .then(|| self.dir.join(build).join("swarmd")),
        }
    }

    /// Another file was installed since swarmd was started: there is no way back to the one that ran.
    pub(super) fn is_replaced(&self) -> bool {
        stamp(&self.installed) != self.stamp
    }

    /// The one that is to run. Whoever installs another file, as a package does, has the last word.
    #[must_use]
    pub fn current(&self) -> String {
        let record = fs::read_to_string(self.dir.join(RECORD)).unwrap_or_default();
        let build = record.strip_suffix(&stamp(&self.installed));
        build
            .filter(|build| self.path(build).is_some_and(|path| path.exists()))
            .unwrap_or_default()
            .to_owned()
    }

    /// This one is to run from now on, durably.
    pub(super) fn record(&self, build: &str) -> io::Result<()> {
        let mut file = self.scratch()?;
        write!(file, "{build}{}", self.stamp)?;
        file.as_file().sync_all()?;
        file.persist(self.dir.join(RECORD))?;
        File::open(&self.dir)?.sync_all()
    }

    /// A file that can be renamed to any path here.
    pub(super) fn scratch(&self) -> io::Result<tempfile::NamedTempFile> {
        fs::create_dir_all(&self.dir)?;
        tempfile::NamedTempFile::new_in(&self.dir)
    }

    /// Removes all but the one that runs and the newest others, and what is left of files that were being written.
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

/// Changes when another file is put there.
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
