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
    let (mut stored, _) = link.directories.read();
    while latest.changed().await.is_ok() {
        let assigned = latest.borrow_and_update().clone();
        let assignments = assigned.as_ref().map(|it| &it.assignments);
        let Some(assignments) = assignments.filter(|it| it.directories != stored) else {
            continue;
        };
        // After a restore, only this node knows of the claims that the assignments would replace.
        link.reported().await;
        let wanted = &assignments.directories;
        let writing = link.directories.write(wanted.clone(), assignments.revision);
        match writing.await {
            Ok(()) => stored.clone_from(wanted),
            Err(error) => {
                tracing::warn!(%error, "cannot store the slots of the bound directories");
            }
        }
    }
    std::future::pending().await
}
