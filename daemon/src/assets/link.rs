//! Requests to the manager that holds this node's session, among them those for blobs.

use futures::TryStreamExt as _;
use swarm_agent::session::{Connector as _, SessionState};
use swarm_image::{BlobSource, BlobStream};
use swarm_proto::v1::GetBlobRequest;
use swarm_proto::v1::blob_relay_client::BlobRelayClient;
use tokio::sync::watch;
use tonic::Status;
use tonic::transport::Channel;

use crate::local_connector::LocalConnector;

#[derive(Clone)]
pub(crate) struct SessionLink {
    connector: LocalConnector,
    session: watch::Receiver<SessionState>,
}

impl SessionLink {
    pub(crate) fn new(connector: LocalConnector, session: watch::Receiver<SessionState>) -> Self {
        Self { connector, session }
    }

    /// Waits for a session. Returns its manager's address, and a future that ends with the session.
    pub(super) async fn next_session(&self) -> (String, impl Future<Output = ()>) {
        let mut session = self.session.clone();
        let begun = session.wait_for(|state| state.manager.is_some()).await;
        let begun = begun
            .ok()
            .map(|state| (state.manager.clone(), state.session_id.clone()));
        let Some((Some(manager), id)) = begun else {
            return std::future::pending().await;
        };
        let ended = async move {
            let _ = session
                .wait_for(|state| state.manager.is_none() || state.session_id != id)
                .await;
        };
        (manager, ended)
    }

    pub(super) fn channel_to(&self, manager: &str) -> Result<Channel, Status> {
        self.connector.channel(manager).map_err(Status::internal)
    }

    /// Returns a channel to the current session's manager, without waiting for one.
    pub(super) fn channel(&self) -> Result<Channel, Status> {
        let manager = self.session.borrow().manager.clone();
        let lost = || Status::unavailable("this node is not connected to a manager");
        self.channel_to(&manager.ok_or_else(lost)?)
    }
}

#[async_trait::async_trait]
impl BlobSource for SessionLink {
    async fn open(&self, image: &str, digest: &str, offset: u64) -> Result<BlobStream, String> {
        let reason = |status: Status| status.message().to_owned();
        let request = GetBlobRequest {
            image: image.to_owned(),
            digest: digest.to_owned(),
            offset,
        };
        let mut client = BlobRelayClient::new(self.channel().map_err(reason)?);
        let chunks = client.get_blob(request).await.map_err(reason)?.into_inner();
        Ok(Box::pin(chunks.map_ok(|chunk| chunk.data).map_err(reason)))
    }
}
