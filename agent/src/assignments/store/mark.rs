//! The `mark` file, which detects a database that has lost durable commits.

use std::path::Path;

use swarm_disk::{Disk, File};

use super::error::{LocalError, failed};
use super::records::digest;

/// Encodes the `mark` file: the number of durable commits, followed by its digest.
pub(super) fn mark(commits: u64) -> Vec<u8> {
    let commits = commits.to_be_bytes();
    [&commits[..], &digest(b"mark", &commits).to_be_bytes()].concat()
}

/// Opens the `mark` file, which records the number of durable commits. Fails if the database has
/// fewer commits than that.
pub(super) async fn open_mark(
    disk: &dyn Disk,
    dir: &Path,
    commits: u64,
) -> Result<Box<dyn File>, LocalError> {
    let path = dir.join("mark");
    let io = |step, error: std::io::Error| failed(step, &path, error.into());
    let corrupt = |reason: String| LocalError::Corrupt {
        path: path.clone(),
        reason,
    };
    if disk.exists(&path) {
        let content = disk.read(&path).map_err(|error| io("read", error))?;
        let durable = content
            .first_chunk()
            .map(|bytes| u64::from_be_bytes(*bytes));
        let durable = durable.filter(|durable| mark(*durable) == content);
        let durable =
            durable.ok_or_else(|| corrupt("the commit marker file is damaged".to_owned()))?;
        if commits < durable {
            return Err(LocalError::Corrupt {
                path: dir.join("db"),
                reason: format!(
                    "the database has lost data: it ends at commit {commits}, but commit {durable} was synced to disk"
                ),
            });
        }
    } else if commits > 0 {
        return Err(corrupt(
            "the commit marker file is missing although the database exists".to_owned(),
        ));
    } else {
        // Create the `mark` file atomically, before the first commit. Later writes can overwrite it
        // in place, because it fits into one disk sector and so cannot be torn.
        let aside = dir.join("mark.new");
        swarm_disk::replace(disk, &path, &aside, &[&mark(0)])
            .await
            .map_err(|error| io("write", error))?;
    }
    disk.open(&path).map_err(|error| io("open", error))
}
