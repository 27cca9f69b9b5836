//! Requests about this node's tasks.

use bytes::Bytes;
use swarm_proto::v1::tasks_client::TasksClient;
use swarm_proto::v1::{
    AwaitSuccessorRequest, ForgottenRequest, ForgottenResponse, GetTaskFileRequest, Task,
};
use tonic::Status;

use super::ManagerLink;

impl ManagerLink {
    /// Fetches the data of a secret or config for one of this node's tasks.
    pub(crate) async fn file(&self, request: GetTaskFileRequest) -> Result<Bytes, Status> {
        let get = |channel| async { TasksClient::new(channel).get_file(request.clone()).await };
        Ok(self.request(get).await?.data)
    }

    /// Waits until the task that replaces `stopped` serves.
    pub(crate) async fn await_successor(&self, stopped: &Task) -> Result<(), Status> {
        let request = AwaitSuccessorRequest {
            service_id: stopped.service_id.clone(),
            slot: stopped.slot,
            created_at: stopped.meta.and_then(|it| it.created_at),
        };
        let ask = |channel| async {
            TasksClient::new(channel)
                .await_successor(request.clone())
                .await
        };
        loop {
            match self.request(ask).await {
                Ok(response) if response.starting => {}
                done => return done.map(drop),
            }
        }
    }

    /// Returns those of the tasks and services that are no longer in the cluster state.
    pub(crate) async fn forgotten(
        &self,
        task_ids: Vec<String>,
        service_ids: Vec<String>,
    ) -> Result<ForgottenResponse, Status> {
        let request = ForgottenRequest {
            task_ids,
            service_ids,
        };
        let ask = |channel| async { TasksClient::new(channel).forgotten(request.clone()).await };
        self.request(ask).await
    }
}
