//! Requests about this node's tasks.

use bytes::Bytes;
use swarm_proto::v1::tasks_client::TasksClient;
use swarm_proto::v1::{ForgottenRequest, GetTaskFileRequest};
use tonic::Status;

use super::ManagerLink;

impl ManagerLink {
    /// Fetches the data of a secret or config for one of this node's tasks.
    pub(crate) async fn file(&self, request: GetTaskFileRequest) -> Result<Bytes, Status> {
        let get = |channel| async { TasksClient::new(channel).get_file(request.clone()).await };
        Ok(self.request(get).await?.data)
    }

    /// Returns those of `task_ids` that are no longer in the cluster state.
    pub(crate) async fn forgotten(&self, task_ids: Vec<String>) -> Result<Vec<String>, Status> {
        let request = ForgottenRequest { task_ids };
        let ask = |channel| async { TasksClient::new(channel).forgotten(request.clone()).await };
        Ok(self.request(ask).await?.task_ids)
    }
}
