//! The step that decides between restarting a container and leaving its task to the managers.

use std::time::Duration;

use swarm_proto::TaskId;
use swarm_proto::v1::{Mount, Task};

use super::Deps;
use super::mount::{Mounted, mount_again};
use crate::tasks::waiting::Waiting;

/// Returns the task's mounts once `delay` has passed and the node has no leader. Returns `None` if
/// the managers commit the task's newest status first, or if its volumes forbid a restart.
///
/// Only a commit proves that a manager answers: a session takes seconds to fail.
pub(super) async fn prepare(
    deps: &Deps,
    task: &Task,
    image_volumes: &[Mount],
    delay: Duration,
    waiting: &Waiting,
) -> Option<Mounted> {
    let alone = async {
        tokio::time::sleep(delay).await;
        deps.link
            .state
            .clone()
            .wait_for(|session| !session.has_leader())
            .await
            .ok()?;
        let mounted = mount_again(deps, task, image_volumes, waiting).await;
        match &mounted {
            Ok(_) => tracing::warn!("no manager answers; restarting the task's container"),
            Err(failure) => tracing::warn!(
                reason = failure.text,
                "cannot restart the task's container without a manager"
            ),
        }
        mounted.ok()
    };
    let id = TaskId::from(&task.id);
    tokio::select! {
        biased;
        () = deps.reporter.until_committed(&id) => None,
        mounted = alone => mounted,
    }
}
