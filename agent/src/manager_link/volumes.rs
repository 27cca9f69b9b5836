//! Requests that tell the managers about this node's volumes.

use std::sync::Arc;

use swarm_engine::copies::VolumeCopies;
use swarm_proto::SessionId;
use swarm_proto::v1::node_volumes_client::NodeVolumesClient;
use swarm_proto::v1::{
    BindVolumeRequest, BindVolumeResponse, VolumeReport, VolumeReportResponse, VolumeRole,
};
use tokio::sync::{Mutex, Notify, RwLock};
use tonic::{Code, Response, Status};

use super::{ManagerLink, with_timeout};

/// The client of the `NodeVolumes` service. Its requests wait for a session, and fail with
/// `Unimplemented` if the manager is too old to record volumes.
pub(crate) struct VolumeLink {
    link: ManagerLink,
    pub copies: Arc<dyn VolumeCopies>,
    /// Notified when a binding may replace reported details with its own, which lack the size.
    pub bound: Notify,
    /// Write-locked from taking a report until its response, and read-locked during a binding. A
    /// report that arrived after a later binding would mark the bound volume as missing.
    order: RwLock<()>,
    /// Keeps concurrent callers from renewing one identity twice.
    renewing: Mutex<()>,
}

impl VolumeLink {
    pub fn new(link: ManagerLink, copies: Arc<dyn VolumeCopies>) -> Self {
        Self {
            link,
            copies,
            bound: Notify::new(),
            order: RwLock::default(),
            renewing: Mutex::default(),
        }
    }

    /// Reports the node's volumes. Returns the report and the response.
    pub async fn report(&self) -> Result<(VolumeReport, VolumeReportResponse), Status> {
        self.in_session(async {
            let mut client = NodeVolumesClient::new(self.link.channel().await?);
            let _order = self.order.write().await;
            let report = self.copies.report();
            let response = client.report_volumes(report.clone()).await?;
            Ok((report, response.into_inner()))
        })
        .await
    }

    /// Calls `BindVolume`.
    pub async fn bind(&self, request: BindVolumeRequest) -> Result<BindVolumeResponse, Status> {
        self.in_session(async {
            let mut client = NodeVolumesClient::new(self.link.channel().await?);
            let _order = self.order.read().await;
            if request.copy.is_some() {
                self.bound.notify_one();
            }
            client.bind_volume(request).await.map(Response::into_inner)
        })
        .await
    }

    /// Gives new identities to the volumes that still have one of these IDs, except superseded
    /// copies, which rightly share their ID with the authoritative copy.
    pub async fn renew_identities(&self, ids: &[String]) -> Result<(), String> {
        if ids.is_empty() {
            return Ok(());
        }
        let _renewing = self.renewing.lock().await;
        for volume in self.copies.volumes() {
            if volume.role() != VolumeRole::Superseded && ids.contains(&volume.id()) {
                tracing::warn!(
                    volume = volume.name,
                    "another node has a volume with the same identity; giving this one a new identity"
                );
                self.copies.renew_identity(&volume.name).await?;
            }
        }
        Ok(())
    }

    /// Returns the ID of the current session.
    pub fn session(&self) -> Option<SessionId> {
        self.link.session.borrow().session_id.clone()
    }

    /// Waits until the current session is another one than `known`.
    pub async fn session_after(&self, known: Option<SessionId>) {
        let mut session = self.link.session.clone();
        let other =
            session.wait_for(|state| state.session_id.is_some() && state.session_id != known);
        if other.await.is_err() {
            // The agent is stopping.
            std::future::pending().await
        }
    }

    /// Runs `work`, or returns `None` as soon as a new session begins.
    pub async fn or_new_session<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            () = self.session_after(self.session()) => None,
            done = work => Some(done),
        }
    }

    /// Runs a request with a timeout, and gives it up if the node switches to another manager.
    async fn in_session<T>(
        &self,
        request: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, Status> {
        self.session_after(None).await;
        match self.or_new_session(with_timeout(request)).await {
            None => Err(Status::unavailable(
                "the session with the manager has ended",
            )),
            Some(Err(status)) if is_unsupported(&status) => {
                Err(Status::unimplemented(status.message()))
            }
            Some(result) => result,
        }
    }
}

/// Whether a `NodeVolumes` request has failed because the managers do not record volumes yet. A
/// manager whose release lacks the service denies access to the method, and names it.
pub(crate) fn is_unsupported(status: &Status) -> bool {
    match status.code() {
        Code::Unimplemented => true,
        Code::PermissionDenied => {
            status.message().contains("/swarm.v1.NodeVolumes/")
                && !swarm_identity::is_removed(status)
        }
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_denial_of_the_method_itself_means_an_old_manager() {
        let denied = |text| is_unsupported(&Status::permission_denied(text));
        assert!(denied("may not call /swarm.v1.NodeVolumes/WatchVolumes"));
        assert!(!denied("the task does not mount the requested volume"));
        assert!(is_unsupported(&Status::unimplemented("")));
    }
}
