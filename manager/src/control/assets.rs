//! The `NodeAssets` gRPC service: agents watch their certificates and images, and report their
//! copies of images.

use futures::stream::BoxStream;
use swarm_proto::NodeId;
use swarm_proto::actions::update;
use swarm_proto::v1::node_assets_server::{NodeAssets, NodeAssetsServer};
use swarm_proto::v1::{
    Assets, ClusterImage, ReportImageRequest, ReportImageResponse, WatchAssetsRequest,
};
use swarm_store::State;
use tokio::sync::watch;
use tonic::{Request, Response, Status};

use super::Control;
use super::attachment::node_of;
use crate::assets::{self, AssetChanges};

/// Maximum length of the error in a node's report, in characters.
const ERROR_MAX: usize = 500;

/// The `NodeAssets` API of one manager.
pub(crate) struct AssetService {
    control: Control,
    changes: AssetChanges,
}

impl Control {
    /// Returns the gRPC service through which agents get their assets.
    pub(crate) fn node_assets(&self, changes: AssetChanges) -> NodeAssetsServer<AssetService> {
        let control = self.clone();
        NodeAssetsServer::new(AssetService { control, changes })
    }
}

/// The state of one node's stream.
struct NodeStream {
    control: Control,
    node_id: NodeId,
    wants_certificates: bool,
    changed: watch::Receiver<()>,
    sent: Option<Assets>,
}

impl NodeStream {
    /// Waits until the node's assets differ from the last message.
    async fn next(&mut self) -> Result<Assets, Status> {
        loop {
            self.changed.mark_unchanged();
            let state = self.control.consensus.store().state();
            if state.node(&self.node_id).is_none() {
                return Err(Status::permission_denied(
                    "this node is not a member of the cluster",
                ));
            }
            if state.is_gathering() {
                return Err(Status::unavailable(crate::ca::GATHERING));
            }
            let current = assets::of(&state, &self.node_id, self.wants_certificates);
            if self.sent.as_ref() != Some(&current) {
                return Ok(self.sent.insert(current).clone());
            }
            drop(state);
            let changed = self
                .control
                .stopping
                .run_until_cancelled(self.changed.changed());
            if !matches!(changed.await, Some(Ok(()))) {
                return Err(Status::unavailable("the manager is stopping"));
            }
        }
    }
}

impl NodeAssets for AssetService {
    type WatchAssetsStream = BoxStream<'static, Result<Assets, Status>>;

    async fn watch_assets(
        &self,
        request: Request<WatchAssetsRequest>,
    ) -> Result<Response<Self::WatchAssetsStream>, Status> {
        let node_id = node_of(&request)?;
        // A replica that lags would take back a renewed certificate, or release a new image.
        self.control.state().await?;
        let stream = NodeStream {
            control: self.control.clone(),
            node_id,
            wants_certificates: request.get_ref().certificates,
            changed: self.changes.subscribe(),
            sent: None,
        };
        let messages = futures::stream::try_unfold(stream, |mut stream| async move {
            Ok(Some((stream.next().await?, stream)))
        });
        Ok(Response::new(Box::pin(messages)))
    }

    async fn report_image(
        &self,
        request: Request<ReportImageRequest>,
    ) -> Result<Response<ReportImageResponse>, Status> {
        let node_id = node_of(&request)?;
        let ReportImageRequest { id, copy } = request.into_inner();
        let mut copy = copy.unwrap_or_default();
        copy.error = copy.error.chars().take(ERROR_MAX).collect();
        let decide = |state: &State| {
            let changed = state.image(&id).filter(|image| {
                let old = image.copies.get(node_id.as_str());
                old.is_some_and(|old| *old != copy)
            });
            let actions = changed.map(|image| {
                let mut image = ClusterImage::clone(image);
                image.copies.insert(node_id.to_string(), copy.clone());
                vec![update(image)]
            });
            Ok((Vec::from_iter(actions), ReportImageResponse {}))
        };
        let written = self.control.write_decided(|| async {}, decide).await;
        written.map(Response::new)
    }
}
