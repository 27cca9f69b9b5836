//! Keeps a schedule from writing into the mount point of an absent disk.
//!
//! A manager remembers the directories that its schedules have used. It writes into such a
//! directory again only if that has a file that no command writes: the [`MARKER`], or a scheduled
//! backup of the state.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write as _};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use swarm_backup::layout::{MANUAL, StateFile};

/// The name of the file that marks a schedule's directory. An admin creates it to start over.
const MARKER: &str = ".schedule";
/// Maximum number of remembered directories. The least recently used one is forgotten first.
const REMEMBERED_MAX: usize = 64;

/// A schedule's directory on one manager.
pub(crate) struct Directory<'a> {
    pub path: &'a Path,
    /// The manager's node ID.
    pub node_id: &'a str,
    /// The file with one line for each remembered directory, the most recently used one last.
    pub history_file: &'a Path,
}

impl Directory<'_> {
    /// Fails if a schedule has used this path, but the directory has no trace of that. Its disk is
    /// probably not mounted, and new backups in the mount point would hide that.
    pub fn check(&self) -> Result<()> {
        if self.has_scheduled_files()? {
            self.remember();
            return Ok(());
        }
        let history = self
            .history()
            .with_context(|| format!("cannot read {}", self.history_file.display()))?;
        ensure!(
            !history.contains(&self.entry()),
            "the scheduled backups in this directory have disappeared: mount its disk; to begin \
             again without them, create the empty file {}",
            self.path.join(MARKER).display()
        );
        Ok(())
    }

    /// Records that the schedule uses the directory, which must exist. An error is only logged,
    /// because it must not cost a backup. The next check tries again.
    pub fn remember(&self) {
        if let Err(error) = self.try_remember() {
            tracing::warn!(%error, "cannot remember the directory of the backups");
        }
    }

    fn try_remember(&self) -> io::Result<()> {
        let entry = self.entry();
        let mut history = self.history()?;
        if history.last() == Some(&entry) {
            return Ok(());
        }
        // A volume's backup may precede the first backup of the state.
        if !self.has_scheduled_files()? {
            File::create(self.path.join(MARKER))?;
            File::open(self.path)?.sync_all()?;
        }
        history.retain(|other| *other != entry);
        history.push(entry);
        let kept = &history[history.len().saturating_sub(REMEMBERED_MAX)..];
        let temporary = self.history_file.with_extension("new");
        let mut file = File::create(&temporary)?;
        writeln!(file, "{}", kept.join("\n"))?;
        file.sync_all()?;
        fs::rename(temporary, self.history_file)
    }

    fn has_scheduled_files(&self) -> io::Result<bool> {
        if !self.path.try_exists()? {
            return Ok(false);
        }
        for entry in fs::read_dir(self.path)? {
            let name = entry?.file_name().to_string_lossy().into_owned();
            if name == MARKER || StateFile::parse(&name).is_some_and(|file| file.writer != MANUAL) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn history(&self) -> io::Result<Vec<String>> {
        match fs::read_to_string(self.history_file) {
            Ok(text) => Ok(text.lines().map(str::to_owned).collect()),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
            Err(error) => Err(error),
        }
    }

    /// Returns the directory's line in the history.
    fn entry(&self) -> String {
        let path: PathBuf = self.path.components().collect();
        format!("{} {}", self.node_id, path.to_string_lossy().escape_debug())
    }
}

#[cfg(test)]
mod tests {
    use tempfile::TempDir;

    use super::*;

    const SCHEDULED: &str = "swarm-20270101T000000Z-m1.backup";

    struct Host(TempDir);

    impl Host {
        fn new() -> Self {
            Self(TempDir::new().unwrap())
        }

        fn write(&self, path: &str) {
            let path = self.0.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, "").unwrap();
        }

        fn with<T>(&self, dir: &str, action: impl FnOnce(&Directory<'_>) -> T) -> T {
            action(&Directory {
                path: &self.0.path().join(dir),
                node_id: "m1",
                history_file: &self.0.path().join("history"),
            })
        }

        fn accepts(&self, dir: &str) -> bool {
            self.with(dir, |directory| directory.check().is_ok())
        }

        fn back_up(&self, dir: &str, file: &str) {
            assert!(self.accepts(dir));
            self.write(&format!("{dir}/{file}"));
            self.with(dir, |directory| directory.remember());
        }

        fn unmount(&self, dir: &str) {
            let path = self.0.path().join(dir);
            let elsewhere = tempfile::tempdir_in(self.0.path()).unwrap();
            fs::rename(&path, elsewhere.path()).unwrap();
            fs::create_dir(path).unwrap();
        }
    }

    #[test]
    fn a_manual_backup_in_the_mount_point_does_not_resume_the_schedule() {
        let host = Host::new();
        host.back_up("b", SCHEDULED);
        host.unmount("b");
        for file in [
            "cluster.backup",
            "swarm-20270101T000000Z-manual.backup",
            ".owner-1-0-c-manual",
            "volumes/db/file",
            "images/file",
        ] {
            host.write(&format!("b/{file}"));
            assert!(!host.accepts("b"), "{file}");
        }
        host.write("b/.schedule");
        assert!(host.accepts("b"));
    }

    #[test]
    fn a_directory_is_remembered_while_the_schedule_uses_others() {
        let host = Host::new();
        host.back_up("b", SCHEDULED);
        host.unmount("b");
        host.back_up("other", SCHEDULED);
        assert!(!host.accepts("b") && !host.accepts("./b//"));
        for number in 1..REMEMBERED_MAX {
            host.back_up(&number.to_string(), SCHEDULED);
        }
        assert!(host.accepts("b"));
    }

    #[test]
    fn a_directory_without_a_marker_is_recognized_by_its_backups() {
        let host = Host::new();
        host.write(&format!("b/{SCHEDULED}"));
        assert!(host.accepts("b") && host.accepts("b"));
        host.unmount("b");
        assert!(!host.accepts("b"));
    }

    #[test]
    fn the_first_backup_may_be_that_of_a_volume() {
        let host = Host::new();
        host.back_up("b", "volumes/db/file");
        assert!(host.accepts("b"));
        host.unmount("b");
        assert!(!host.accepts("b"));
    }
}
