//! Requests that tell the managers about this node's volumes.

use std::sync::Arc;

use swarm_engine::ContainerError;
use swarm_engine::copies::VolumeCopies;
use swarm_proto::v1::node_volumes_client::NodeVolumesClient;
use swarm_proto::v1::{
    BindVolumeRequest, BindVolumeResponse, VolumeReport, VolumeReportResponse, VolumeRole,
};
use tokio::sync::{Mutex, Notify, RwLock, watch};
use tonic::Status;

use super::{ManagerLink, Session};
use crate::directories::Directories;

/// The client of the `NodeVolumes` service. Its requests wait for a session.
pub(crate) struct VolumeLink {
    pub manager: ManagerLink,
    pub copies: Arc<dyn VolumeCopies>,
    pub directories: Directories,
    /// Notified when a binding may replace reported details with its own, which lack the size.
    pub bound: Notify,
    /// Notified after a promotion, whose slots wait for the report.
    pub promoted: Notify,
    /// The last session in which a report has succeeded.
    reported_in: watch::Sender<Option<Session>>,
    /// Write-locked from taking a report until its response, and read-locked during a binding. A
    /// report that arrived after a later binding would mark the bound volume as missing.
    order: RwLock<()>,
    /// Keeps concurrent callers from renewing one identity twice.
    renewing: Mutex<()>,
}

impl VolumeLink {
    pub fn new(
        manager: ManagerLink,
        copies: Arc<dyn VolumeCopies>,
        directories: Directories,
    ) -> Self {
        Self {
            manager,
            copies,
            directories,
            reported_in: watch::Sender::default(),
            bound: Notify::new(),
            promoted: Notify::new(),
            order: RwLock::default(),
            renewing: Mutex::default(),
        }
    }

    /// Reports the node's volumes and directories. Returns the report of the volumes, and the response.
    pub async fn report(&self) -> Result<(VolumeReport, VolumeReportResponse), Status> {
        let send = |channel| async {
            let mut client = NodeVolumesClient::new(channel);
            let _order = self.order.write().await;
            let report = self.copies.report();
            let (directories, directories_revision) = self.directories.read();
            let request = VolumeReport {
                directories,
                directories_revision,
                ..report.clone()
            };
            let response = client.report_volumes(request).await?;
            Ok(response.map(|response| (report, response)))
        };
        let session = self.manager.session().await;
        let reported = self.manager.request(send).await?;
        self.reported_in.send_replace(Some(session));
        Ok(reported)
    }

    /// Waits until a report has succeeded in the current session.
    pub async fn reported(&self) {
        let is_current = |it: &Option<Session>| it.is_some() && *it == self.manager.current();
        // This cannot fail, because `self` has the sender.
        let _ = self.reported_in.subscribe().wait_for(is_current).await;
    }

    /// Calls `BindVolume`.
    pub async fn bind(&self, request: BindVolumeRequest) -> Result<BindVolumeResponse, Status> {
        let send = |channel| async {
            let mut client = NodeVolumesClient::new(channel);
            let _order = self.order.read().await;
            if request.copy.is_some() {
                self.bound.notify_one();
            }
            client.bind_volume(request.clone()).await
        };
        self.manager.session().await;
        self.manager.request(send).await
    }

    /// Gives new identities to the volumes that still have one of these IDs, except superseded
    /// copies, which rightly share their ID with the authoritative copy.
    pub async fn renew_identities(&self, ids: &[String]) -> Result<(), ContainerError> {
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
}
