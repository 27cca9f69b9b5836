//! The loop that stores the assigned claims of this node's bound directories.

use std::sync::Arc;

use tokio::sync::watch;

use super::managers::Assigned;
use crate::manager_link::volumes::VolumeLink;

/// Stores each change. A failed write is repeated with the next assignments.
pub(super) async fn follow(
    link: &VolumeLink,
    mut latest: watch::Receiver<Option<Arc<Assigned>>>,
) -> ! {
    // Even an empty list is stored once, since its revision shows that the node has no directory.
    let (copies, revision) = link.directories.read();
    let mut stored = (revision > 0).then_some(copies);
    while latest.changed().await.is_ok() {
        // After a restore, only this node knows of the claims that the assignments would replace.
        link.reported().await;
        let assigned = latest.borrow_and_update().clone();
        let Some(assignments) = assigned.as_ref().map(|it| &it.assignments) else {
            continue;
        };
        let wanted = &assignments.directories;
        if !assignments.has_directories || stored.as_ref() == Some(wanted) {
            continue;
        }
        let writing = link.directories.write(wanted.clone(), assignments.revision);
        match writing.await {
            Ok(()) => stored = Some(wanted.clone()),
            Err(error) => {
                tracing::warn!(%error, "cannot store the slots of the bound directories");
            }
        }
    }
    std::future::pending().await
}
