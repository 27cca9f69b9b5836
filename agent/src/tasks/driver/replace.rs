//! Replaces a task whose container a user restarts.

use swarm_engine::tasks::view::Replace;
use swarm_proto::v1::Task;
use tokio_util::sync::CancellationToken;

use crate::manager_link::ManagerLink;

pub(super) struct Replacer {
    /// The task's loop waits for it.
    pub requested: CancellationToken,
    pub link: ManagerLink,
}

#[async_trait::async_trait]
impl Replace for Replacer {
    fn stop(&self) {
        self.requested.cancel();
    }

    async fn await_successor(&self, stopped: &Task) -> Result<(), tonic::Status> {
        self.link.await_successor(stopped).await
    }
}
