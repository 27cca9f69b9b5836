//! Deletes unreferenced directory trees in the background.
//!
//! A container can leave millions of files, and on some disks each takes milliseconds to delete. A
//! deletion may safely be interrupted at any point, because the caller first moves the tree into a
//! directory that is emptied at start-up.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use tokio::sync::oneshot;

use crate::tree::remove_tree;

/// How long the removal of a volume or container waits for its files to be deleted. After this
/// time, deletion continues in the background.
pub const DELETION_WAIT: Duration = Duration::from_secs(1);

/// Starts deleting `paths` on a detached thread, which does not delay process exit. Failures are
/// logged.
pub fn start(paths: Vec<PathBuf>) -> oneshot::Receiver<io::Result<()>> {
    let (done, result) = oneshot::channel();
    if paths.is_empty() {
        return result;
    }
    let delete = move || {
        let mut deleted = Ok(());
        for path in paths {
            if let Err(error) = remove_tree(&path) {
                tracing::warn!(%error, "cannot delete unused files");
                deleted = Err(error);
            }
        }
        let _ = done.send(deleted);
    };
    let thread = std::thread::Builder::new().name("delete".to_owned());
    if let Err(error) = thread.spawn(delete) {
        tracing::warn!(%error, "cannot start the deletion thread; unused files stay until swarmd restarts");
    }
    result
}

/// Deletes `path`, waiting at most [`DELETION_WAIT`]. Any remaining files are then deleted in the
/// background.
///
/// # Errors
/// Fails if the deletion fails within that time.
pub async fn delete(path: PathBuf) -> io::Result<()> {
    match tokio::time::timeout(DELETION_WAIT, start(vec![path])).await {
        Ok(Ok(deleted)) => deleted,
        Ok(Err(_)) | Err(_) => Ok(()),
    }
}
