//! The records that tasks have acknowledged, in one file for each slot.

use std::collections::HashSet;
use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};

/// The directory in which tasks acknowledge records. Power cuts do not affect it.
pub(super) struct Ledger(pub(super) PathBuf);

impl Ledger {
    /// Returns the acknowledged records of a slot such as "app_pair.1", one on each line.
    pub(super) fn records(&self, slot: &str) -> Result<String> {
        let mut text = read(&self.0.join(slot))?;
        // A task may be in the middle of a write.
        text.truncate(text.rfind('\n').map_or(0, |end| end + 1));
        Ok(text)
    }

    /// Goes back to an earlier result of [`Self::records`], as a restore does. No task of the slot
    /// may run.
    pub(super) fn revert(&self, slot: &str, records: &str) -> Result<()> {
        Ok(fs::write(self.0.join(slot), records)?)
    }

    /// Checks that the volume in `dir` has all of a slot's records, and returns their number.
    pub(super) fn check(&self, slot: &str, dir: &Path) -> Result<usize> {
        // In this order, because a task writes a record before it acknowledges it.
        let acknowledged = self.records(slot)?;
        let stored = read(&dir.join(slot))?;
        let stored: HashSet<&str> = stored.lines().collect();
        let lost: Vec<&str> = (acknowledged.lines())
            .filter(|record| !stored.contains(record))
            .collect();
        let count = acknowledged.lines().count();
        ensure!(
            lost.is_empty(),
            "{slot} has lost {} of {count} acknowledged records in {}, from {:?} to {:?}",
            lost.len(),
            dir.display(),
            lost.first(),
            lost.last()
        );
        Ok(count)
    }
}

fn read(path: &Path) -> Result<String> {
    match fs::read(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(String::new()),
        bytes => {
            let bytes = bytes.with_context(|| format!("reading {}", path.display()))?;
            Ok(String::from_utf8_lossy(&bytes).into_owned())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_record_or_an_empty_volume_is_a_violation() {
        let (acknowledged, volume) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let ledger = Ledger(acknowledged.path().to_owned());
        ledger.revert("db.1", "a 1\na 2\nb ").unwrap();
        assert!(ledger.check("db.1", volume.path()).is_err());
        fs::write(volume.path().join("db.1"), "\na 1\n\na 3\n").unwrap();
        assert!(ledger.check("db.1", volume.path()).is_err());
        fs::write(volume.path().join("db.1"), "\na 1\n\0\0\na 2\n\na 3\n").unwrap();
        assert_eq!(ledger.check("db.1", volume.path()).unwrap(), 2);
    }
}
