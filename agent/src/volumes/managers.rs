//! The requests to managers that moves, standbys and promotions need.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use swarm_identity::Tunnel;
use swarm_identity::net::BoxStream;
use swarm_identity::tunnel::{CHUNKS, MOVE_KEY};
use swarm_proto::defaults::MESSAGE_MAX;
use swarm_proto::v1::node_volumes_client::NodeVolumesClient;
use swarm_proto::v1::volume_transfers_client::VolumeTransfersClient;
use swarm_proto::v1::{
    FailRestoreRequest, MoveUpdate, StandbyReport, StandbyReportResponse, VolumeAssignments,
    VolumeMove, WatchVolumesRequest,
};
use tokio::sync::{mpsc, watch};
use tokio::time::{sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::{Code, Request, Status};

use crate::manager_link::ManagerLink;
use crate::timing::LINK_BACKOFF;

/// Timeout of `Pair`; longer than the manager waits for the other node.
const PAIR_TIMEOUT: Duration = Duration::from_secs(35);
/// Maximum size of the assignments, which list every local volume of the node.
const ASSIGNMENTS_MAX: usize = 4 * MESSAGE_MAX;

/// This node's volume assignments, and the epoch of the manager that sent them.
#[derive(Debug, Default)]
pub(super) struct Assigned {
    pub epoch: u64,
    /// The IDs of the staged copies whose records the assignments include, if the state has them.
    pub staged_ids: BTreeSet<String>,
    pub assignments: VolumeAssignments,
}

impl ManagerLink {
    /// Publishes this node's assignments, which never go back in time. `staged` holds the IDs of
    /// further volumes whose records they must include.
    pub(super) async fn watch_volumes(
        &self,
        mut staged: watch::Receiver<BTreeSet<String>>,
        latest: watch::Sender<Option<Arc<Assigned>>>,
    ) -> ! {
        loop {
            let ids = staged.borrow_and_update().clone();
            let publish = |epoch, assignments: VolumeAssignments| {
                let is_outdated = latest.borrow().as_ref().is_some_and(|known| {
                    (epoch, assignments.revision) < (known.epoch, known.assignments.revision)
                });
                if !is_outdated {
                    latest.send_replace(Some(Arc::new(Assigned {
                        epoch,
                        staged_ids: ids.clone(),
                        assignments,
                    })));
                }
                std::future::ready(Ok(()))
            };
            let open = |channel| async {
                let client = NodeVolumesClient::new(channel);
                let mut client = client.max_decoding_message_size(ASSIGNMENTS_MAX);
                let staged_ids = ids.iter().cloned().collect();
                client
                    .watch_volumes(WatchVolumesRequest { staged_ids })
                    .await
            };
            let more_staged = async { staged.wait_for(|now| !now.is_subset(&ids)).await.is_ok() };
            tokio::select! {
                biased;
                true = more_staged => {}
                never = self.follow("volumes", open, publish) => never,
            }
        }
    }

    /// Sends `update` until a manager has answered it. Returns the updated move, or `None` if that
    /// attempt of the move is over.
    pub(super) async fn update_move(&self, update: MoveUpdate) -> Option<VolumeMove> {
        let mut backoff = LINK_BACKOFF;
        let send = |channel| async {
            VolumeTransfersClient::new(channel)
                .update_move(update.clone())
                .await
        };
        loop {
            self.session().await;
            match self.request(send).await {
                Ok(moving) => return Some(moving),
                Err(status) if matches!(status.code(), Code::Aborted | Code::NotFound) => {
                    return None;
                }
                Err(status) => tracing::warn!(%status, "cannot update the move; retrying"),
            }
            sleep(backoff.next_delay()).await;
        }
    }

    /// Sends `failure` until a manager has answered it.
    pub(super) async fn fail_promotion(&self, failure: FailRestoreRequest) {
        let mut backoff = LINK_BACKOFF;
        let send = |channel| async {
            let mut client = VolumeTransfersClient::new(channel);
            client.fail_promotion(failure.clone()).await
        };
        loop {
            self.session().await;
            match self.request(send).await {
                Err(status) if !matches!(status.code(), Code::Aborted | Code::NotFound) => {
                    tracing::warn!(%status, "cannot report a failed promotion; retrying");
                }
                _ => return,
            }
            sleep(backoff.next_delay()).await;
        }
    }

    pub(super) async fn report_standbys(
        &self,
        report: &StandbyReport,
    ) -> Result<StandbyReportResponse, Status> {
        let send = |channel| async {
            let mut client = VolumeTransfersClient::new(channel);
            client.report_standbys(report.clone()).await
        };
        self.request(send).await
    }

    /// Returns a stream to the move's other node, once that has called the manager at `addr` too.
    pub(super) async fn pair(&self, addr: &str, move_id: &str) -> io::Result<BoxStream> {
        let channel = self.connect(addr).map_err(io::Error::other)?;
        let (outbound, sent) = mpsc::channel(CHUNKS);
        let mut request = Request::new(ReceiverStream::new(sent));
        let move_id = move_id.parse().map_err(io::Error::other)?;
        request.metadata_mut().insert(MOVE_KEY, move_id);
        let mut client = VolumeTransfersClient::new(channel);
        let response = timeout(PAIR_TIMEOUT, client.pair(request)).await?;
        let response = response.map_err(|status| io::Error::other(status.message().to_owned()))?;
        let tunnel = Tunnel::new(response.into_inner(), outbound, CancellationToken::new());
        Ok(Box::new(tunnel))
    }
}
